"""The agent's record next to the certificates, shared with other agents that use the folder."""
