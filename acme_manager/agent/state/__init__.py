"""The agent's state file, which lies next to the certificates and is shared with other agents in that folder."""
