"""What only `sync` has: its tasks, the verification of names, and its requests to the server."""
