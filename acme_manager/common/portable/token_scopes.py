"""Describes the scopes of API tokens, for the web UI and the command line."""

SCOPE_DESCRIPTIONS = {
    "view": "Read-only, no private keys. For dashboards and monitoring",
    "read": "Download certificates and private keys",
    "create": "Request certificates",
    "update": "Edit and renew certificates",
    "delete": "Revoke and delete certificates",
    "report": "Submit discovery results. Included in all scopes except view",
}


def list_default_agent_scopes(*, has_domains: bool) -> list[str]:
    """Return the scopes of an agent's token. An agent with domains requests certificates; others only install them."""
    return ["create", "read", "update", "delete"] if has_domains else ["read"]
