"""The actions and views that API routes and web pages share, so that both apply the same rules and permissions."""
