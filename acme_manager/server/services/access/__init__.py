"""Controls access to the API and the web UI: tokens, users, teams, sessions and offboarding.

Start with `tokens/service.py`: `Tokens.authenticate` authenticates API clients, and `Tokens.create` shows how a token
is built. `sessions/service.py` handles web UI logins.
"""
