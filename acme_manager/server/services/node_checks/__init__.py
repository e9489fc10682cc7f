"""Health checks and monitors of this node and its issuers."""
