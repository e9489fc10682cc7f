"""Describes the scopes of API tokens, for the web UI and the command line."""

SCOPE_DESCRIPTIONS = {
    "read": "Download certificates and private keys",
    "create": "Request certificates",
    "update": "Edit and renew certificates",
    "delete": "Revoke and delete certificates",
    "report": "Submit discovery results. Included in all other scopes",
}


def format_viewer_advice(where: str) -> str:
    """Return how to get read-only API access without private keys. `where` names the page or the command."""
    return (
        f"For API access without private keys, such as for a dashboard, add a viewer {where}. "
        "Open the viewer's link in a private browser window to get an API key for the header X-API-Key."
    )
