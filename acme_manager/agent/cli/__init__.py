"""The command line of the agent: parses flags, asks questions and prints results."""
