"""Login with an OpenID Connect provider: the authorization code flow with PKCE (OpenID Connect Core 1.0, RFC 7636).

A returned identity has logged in at the provider of `ui.oidc`, in this browser, and for this attempt. Any other outcome
raises LoginFailed or ProviderUnavailable with the reason. The package stores nothing: an attempt's state is in a
cookie. `provider.py` implements the flow; `attempt` and `providers` are the public modules.
"""
