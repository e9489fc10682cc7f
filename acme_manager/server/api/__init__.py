"""The routes of the HTTP API, by topic. A route parses the request, calls an action, and renders the result."""
