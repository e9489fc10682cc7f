"""Who may do what: tokens, sessions, teams, approvals, and the name patterns that limit them."""
