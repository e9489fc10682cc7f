"""Routes for agents, and for the people who manage hosts."""
