"""Keeps the commands that write to storage away from storage that no leader has converted yet."""

from __future__ import annotations

from acme_manager.common.errors import Conflict
from acme_manager.common.ports.storage import Storage
from acme_manager.common.storage import keys
from acme_manager.server.ring.storage_guard.identity import identity_from_json
from acme_manager.server.storage_upgrade.versions import needs_conversion


async def require_converted_storage(storage: Storage, prefix: str) -> None:
    """Raise Conflict if storage is that of a release before 0.7.0. Also raises the errors of storage."""
    identity = (await storage.get(keys.IDENTITY.build_path(prefix))).value
    if identity is None:  # the first release has only a fence record
        is_old = (await storage.get(keys.FENCE.build_path(prefix))).value is not None
    else:
        is_old = needs_conversion(identity_from_json(identity).format)
    if is_old:
        raise Conflict(
            "storage has the format of a release before 0.7.0, so this command can't change it: stop all nodes of "
            "earlier releases, start the server of this release, which converts storage, and run the command again"
        )
