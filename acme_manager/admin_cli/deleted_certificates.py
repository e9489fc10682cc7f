"""Looks up deleted certificates, so that other commands can say what becomes of them."""

from __future__ import annotations

from collections.abc import Collection

from acme_manager.admin_cli.client import ApiClient, JsonObject
from acme_manager.admin_cli.errors import ApiError

_DELETED_PATH = "/certificates/deleted"


def find_deleted_certificate(client: ApiClient, owner: str, certificate_path: str) -> JsonObject | None:
    """Return the deleted certificate with a `NAME` or `ISSUER/DOMAIN`. Without `owner`, the token's owner applies.

    Returns None if there is none, and also if the server can't tell: the answer only improves a message.
    """
    try:
        entries = client.get_all(_DELETED_PATH, {"owner": owner, "q": certificate_path})
    except ApiError:
        return None
    return next((entry for entry in entries if entry["certificate"]["id"].partition("/")[2] == certificate_path), None)


def find_restorable_ids(client: ApiClient, owner: str, new_ids: Collection[str]) -> set[str]:
    """List an owner's deleted certificates. If these outnumber the new certificates, search for each new ID instead."""
    entries = client.get_all(_DELETED_PATH, {"owner": owner}, limit=len(new_ids) + 1)
    if len(entries) > len(new_ids):
        listed_ids = {entry["certificate"]["id"] for entry in entries}
        for certificate_id in sorted(set(new_ids) - listed_ids):
            entries += client.get_all(_DELETED_PATH, {"owner": owner, "q": certificate_id})
    return {entry["certificate"]["id"] for entry in entries if entry["restorable"]}
