"""The entry points of the server and the agent, Go-style flags, help texts and exit codes."""
