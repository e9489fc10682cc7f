"""Pages for login, tokens, teams, approvals and offboarding."""
