"""What only a migration has: its proposal, its requests to the server, and its result for each certificate."""
