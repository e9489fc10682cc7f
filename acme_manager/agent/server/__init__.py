"""The agent's connection to the server: how it is reached, requests, and reports."""
