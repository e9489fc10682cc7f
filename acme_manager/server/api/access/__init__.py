"""Routes for tokens, teams, approvals and offboarding."""
