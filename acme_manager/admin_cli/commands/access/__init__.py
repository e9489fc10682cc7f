"""Commands for tokens, teams, users, approvals and ACME clients."""
