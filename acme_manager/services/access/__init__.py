"""Controls access to the API and the web UI: tokens, owners, teams, approvals and sessions.

Start with `service.py`: `Tokens.authenticate` authenticates API clients, and `Tokens.create` shows how a token is built.
`service.py` handles web UI logins.
"""
