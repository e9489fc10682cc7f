"""Records added and removed API keys in the audit log."""

from __future__ import annotations

from collections.abc import Mapping

import attrs

from acme_manager.domain.formats import RECORD_OWNER
from acme_manager.domain.session import short_hash
from acme_manager.services.access.api_keys import NAMELESS, ReplacedKeys
from acme_manager.services.audit.log import Audit
from acme_manager.services.runtime.dependencies import Base
from acme_manager.storage import keys


@attrs.frozen(eq=False, repr=False)
class KeyChanges:
    """Records added and removed API keys in the audit log, including changes made while no server was running."""

    base: Base
    audit: Audit

    async def run_once(self) -> None:
        """Compare the valid API keys with the stored list, and audit the differences.

        Runs on the leader. Raises StorageUnavailable, StorageDenied, StaleVersion, ValueError.
        """
        settings = self.base.context.settings
        settings.replaced_keys, _ = await ReplacedKeys(self.base.storage, self.base.prefix).read()
        valid_keys = settings.administrators(self.base.clock.now())
        path = keys.API_KEYS.at(self.base.prefix)
        current_keys = {short_hash(api_key.hash): api_key.purpose or NAMELESS for api_key in valid_keys}
        stored = await self.base.storage.get(path)
        previous_keys = (stored.value or {}).get("keys")
        if previous_keys == current_keys:
            return
        await self.base.storage.put(path, {"owner": RECORD_OWNER, "keys": current_keys}, expected=stored.version)
        if not isinstance(previous_keys, Mapping):  # first run: there is no earlier list to compare with
            return
        for digest in sorted(previous_keys.keys() - current_keys.keys()):
            self.audit.note_own("api_key.remove", str(previous_keys[digest]))
        for digest in sorted(current_keys.keys() - previous_keys.keys()):
            self.audit.note_own("api_key.add", current_keys[digest])
