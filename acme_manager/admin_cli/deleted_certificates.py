"""Looks up a deleted certificate, so that other commands can say what becomes of it."""

from __future__ import annotations

from acme_manager.admin_cli.client import ApiClient, JsonObject
from acme_manager.admin_cli.errors import ApiError


def find_deleted_certificate(client: ApiClient, owner: str, certificate_path: str) -> JsonObject | None:
    """Return the deleted certificate with a `NAME` or `ISSUER/DOMAIN`. Without `owner`, the token's owner applies.

    Returns None if there is none, and also if the server can't tell: the answer only improves a message.
    """
    try:
        entries = client.get_all("/certificates/deleted", {"owner": owner, "q": certificate_path})
    except ApiError:
        return None
    return next((entry for entry in entries if entry["certificate"]["id"].partition("/")[2] == certificate_path), None)
