"""Records added and removed API keys in the audit log."""

from __future__ import annotations

import msgspec

from acme_manager.common.storage import keys
from acme_manager.domain.access.session import compute_truncated_sha256
from acme_manager.domain.refs import ObjectKind, Ref
from acme_manager.domain.relations import STANDALONE
from acme_manager.server.services.access.api_keys.rotation import API_KEY_ROTATIONS, DEFAULT_API_KEY_PURPOSE
from acme_manager.server.services.audit.log import AuditLog
from acme_manager.server.services.collections.declaration import Declaration, Retention
from acme_manager.server.services.collections.layouts import RecordPerKey
from acme_manager.server.services.runtime.dependencies import NodeDeps


class AuditedApiKeys(msgspec.Struct, frozen=True):
    """The purposes of the API keys that were valid at the last comparison, by the digest of the key's hash."""

    keys: dict[str, str]


AUDITED_API_KEYS = Declaration[AuditedApiKeys](
    kind=keys.API_KEYS,
    title="Audited admin API keys",
    entry_type=AuditedApiKeys,
    layout=RecordPerKey(None),
    sharing=None,
    retention=Retention("While the key is valid"),
    references=STANDALONE,
    is_optional=True,
)


class ApiKeyChangeAuditor:
    """Records added and removed API keys in the audit log, including changes made while no server was running."""

    def __init__(self, deps: NodeDeps, audit: AuditLog) -> None:
        self.deps = deps
        self.audit = audit
        self._rotations = deps.collections.open(API_KEY_ROTATIONS)
        self._audited_keys = deps.collections.open(AUDITED_API_KEYS)

    async def audit_key_changes(self) -> None:
        """Compare the valid API keys with the stored list, and audit the differences.

        Runs on the leader, and first writes back the rotations that a restore has undone.
        Raises Unavailable and Conflict.
        """
        settings = self.deps.settings
        await self._rotations.edit_many([""], self._rotations.remember_fact)
        rotations = self._rotations.get_fact("")
        settings.replaced_keys = rotations.keys if rotations else {}
        valid_keys = settings.valid_api_keys(self.deps.clock.now())
        current_keys = {
            compute_truncated_sha256(api_key.hash): api_key.purpose or DEFAULT_API_KEY_PURPOSE for api_key in valid_keys
        }
        previous = await self._audited_keys.stored.read("")
        if previous == AuditedApiKeys(current_keys):
            return
        await self._audited_keys.edit("", lambda _previous: AuditedApiKeys(current_keys))
        if previous is None:  # first run: there is no earlier list to compare with
            return
        previous_keys = previous.keys
        for digest in sorted(previous_keys.keys() - current_keys.keys()):
            self.audit.record_system_action("api_key.remove", Ref(kind=ObjectKind.API_KEY, name=previous_keys[digest]))
        for digest in sorted(current_keys.keys() - previous_keys.keys()):
            self.audit.record_system_action("api_key.add", Ref(kind=ObjectKind.API_KEY, name=current_keys[digest]))
