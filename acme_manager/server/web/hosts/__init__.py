"""Pages that list, add and remove hosts, and the scripts that install the agent."""
