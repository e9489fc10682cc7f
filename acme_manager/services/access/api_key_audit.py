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
    """Has the audit log say whose API key has come or gone, also while no server was running."""

    base: Base
    audit: Audit

    async def run_once(self) -> None:
        """As the leader, note what has changed. Raises StorageUnavailable, StorageDenied, StaleVersion, ValueError."""
        settings = self.base.context.settings
        settings.replaced_keys, _ = await ReplacedKeys(self.base.storage, self.base.prefix).read()
        valid, at = settings.administrators(self.base.clock.now()), keys.API_KEYS.at(self.base.prefix)
        present = {short_hash(one.hash): one.purpose or NAMELESS for one in valid}
        found = await self.base.storage.get(at)
        known = (found.value or {}).get("keys")
        if known == present:
            return
        await self.base.storage.put(at, {"owner": RECORD_OWNER, "keys": present}, expected=found.version)
        if not isinstance(known, Mapping):  # nobody has compared them before
            return
        for digest in sorted(known.keys() - present.keys()):
            self.audit.note_own("api_key.remove", str(known[digest]))
        for digest in sorted(present.keys() - known.keys()):
            self.audit.note_own("api_key.add", present[digest])
