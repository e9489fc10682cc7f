"""Writes `kept-entries` as the releases with formats 25 and 26 do."""

import json

from acme_manager.server.services.collections.catalog import list_declarations
from acme_manager.server.services.collections.stored import StoredCollection
from acme_manager.server.storage_upgrade.kept_entries import _get_prefix

RECORD_PATH = "certificates/.acme-manager/kept-entries"
BATCH_FOLDER = "certificates/.acme-manager/compromised-keys"


async def write_old_entries(storage, entries, *, batch_size=1000):
    remaining = dict(entries)
    compromised = [key for key in entries if key.startswith("leaked/")]
    records = {RECORD_PATH: remaining}
    for end in range(batch_size, len(compromised) + 1, batch_size):
        records[f"{BATCH_FOLDER}/{end}"] = {key: remaining.pop(key) for key in compromised[end - batch_size : end]}
    for path, content in records.items():
        value = {"owner": ".acme-manager", "entries": json.dumps(content)}
        await storage.put(path, value, expected=(await storage.get(path)).version)


async def read_entries(storage):
    """Return the entries that the collections' shards have of the kinds in `kept-entries`, by their map key."""
    entries = {}
    for declaration in filter(_get_prefix, list_declarations()):
        stored = await StoredCollection(declaration, storage, "certificates").read_all()
        entries |= {_get_prefix(declaration) + key: value.decode() for key, value in stored.encoded.items()}
    return entries
