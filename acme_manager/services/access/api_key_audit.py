"""Records added and removed API keys in the audit log."""

from __future__ import annotations

from collections.abc import Mapping

import attrs

from acme_manager.domain.access.session import compute_truncated_sha256
from acme_manager.domain.cluster.formats import RECORD_OWNER
from acme_manager.services.access.api_keys import DEFAULT_API_KEY_PURPOSE, ApiKeyRotationStore
from acme_manager.services.audit.log import AuditLog
from acme_manager.services.runtime.dependencies import NodeDeps
from acme_manager.storage import keys


@attrs.frozen(eq=False, repr=False)
class ApiKeyChangeAuditor:
    """Records added and removed API keys in the audit log, including changes made while no server was running."""

    deps: NodeDeps
    audit: AuditLog

    async def audit_key_changes(self) -> None:
        """Compare the valid API keys with the stored list, and audit the differences.

        Runs on the leader. Raises StorageUnavailable, StorageDenied, StaleVersion, ValueError.
        """
        settings = self.deps.context.settings
        settings.replaced_keys, _ = await ApiKeyRotationStore(
            self.deps.storage, self.deps.certificate_prefix
        ).read_rotations()
        valid_keys = settings.valid_api_keys(self.deps.clock.now())
        path = keys.API_KEYS.build_path(self.deps.certificate_prefix)
        current_keys = {
            compute_truncated_sha256(api_key.hash): api_key.purpose or DEFAULT_API_KEY_PURPOSE for api_key in valid_keys
        }
        stored = await self.deps.storage.get(path)
        previous_keys = (stored.value or {}).get("keys")
        if previous_keys == current_keys:
            return
        await self.deps.storage.put(path, {"owner": RECORD_OWNER, "keys": current_keys}, expected=stored.version)
        if not isinstance(previous_keys, Mapping):  # first run: there is no earlier list to compare with
            return
        for digest in sorted(previous_keys.keys() - current_keys.keys()):
            self.audit.record_system_action("api_key.remove", str(previous_keys[digest]))
        for digest in sorted(current_keys.keys() - previous_keys.keys()):
            self.audit.record_system_action("api_key.add", current_keys[digest])
