"""Looks up deleted certificates, so that other commands can say what becomes of them."""

from __future__ import annotations

from collections.abc import Collection

from acme_manager.admin_cli.api.client import ApiClient, JsonObject
from acme_manager.admin_cli.messages.errors import ApiError

_DELETED_PATH = "/certificates/deleted"


def find_deleted_certificates(client: ApiClient, certificate_id: str) -> list[JsonObject]:
    """Return the deleted certificates that had an ID. Recent deletions come first.

    Returns none if the server can't tell: the answer only improves a message.
    """
    try:
        entries = client.get_all(_DELETED_PATH, {"owner": certificate_id.partition("/")[0], "q": certificate_id})
    except ApiError:
        return []
    return [entry for entry in entries if entry["certificate"]["id"] == certificate_id]


def find_restorable_ids(client: ApiClient, owner: str, new_ids: Collection[str]) -> set[str]:
    """List an owner's deleted certificates. If these outnumber the new certificates, search for each new ID instead."""
    entries = client.get_all(_DELETED_PATH, {"owner": owner}, limit=len(new_ids) + 1)
    if len(entries) > len(new_ids):
        listed_ids = {entry["certificate"]["id"] for entry in entries}
        for certificate_id in sorted(set(new_ids) - listed_ids):
            entries += client.get_all(_DELETED_PATH, {"owner": owner, "q": certificate_id})
    return {entry["certificate"]["id"] for entry in entries if entry["restorable"]}
