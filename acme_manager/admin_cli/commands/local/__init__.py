"""Commands for this program itself: logins, contexts, help and shell completion."""
