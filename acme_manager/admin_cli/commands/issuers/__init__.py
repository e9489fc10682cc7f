"""Commands for issuers and DNS credentials."""
