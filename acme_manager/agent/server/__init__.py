"""The agent's connection to the server: credentials, API requests and event streams."""
