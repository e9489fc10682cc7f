"""The queries and actions that API routes and web pages share, so that both apply the same permissions."""
