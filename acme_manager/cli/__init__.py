"""Command-line interfaces of the server and the agent: Go-style flags, help texts and exit codes."""
