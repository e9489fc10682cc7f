"""What only `sync` has: the verification of names, and its requests to the server."""
