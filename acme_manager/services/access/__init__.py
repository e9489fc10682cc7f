"""Controls access to the API and the web UI: tokens, owners, teams, approvals and sessions.

Start with `tokens.py`: `Tokens.authenticate` authenticates API clients, and `Tokens.create` shows how a token is built.
`sessions.py` handles web UI logins.
"""
