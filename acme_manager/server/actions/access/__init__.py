"""Actions and views for tokens, teams, approvals and offboarding, and the permissions of the caller."""
