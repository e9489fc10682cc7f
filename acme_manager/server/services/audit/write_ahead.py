"""The write-ahead record: makes audit entries durable with one storage request, before they are in the hash chain."""

from __future__ import annotations

import secrets
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import structlog

from acme_manager.common.errors import (
    NoQuorum,
    NotLeader,
    RecordTooLarge,
    StaleVersion,
    StorageDenied,
    StorageUnavailable,
)
from acme_manager.common.storage import keys
from acme_manager.domain.audit.entries import AuditRecord, audit_entry_to_json
from acme_manager.domain.cluster.formats import RECORD_OWNER
from acme_manager.server.services.audit.stored_entries import read_entries
from acme_manager.server.services.runtime.dependencies import NodeDeps

_log = structlog.get_logger(__name__)


class WriteAheadRecord:
    """One record in storage with everything that the next leader must add to the log if this leader fails.

    Each leader claims the record with check-and-set, so that a former leader can't start any further change.

    - `intents`: by ID, the provisional entries of changes in progress. The next leader logs these entries.
    - `revocations`: by ID, the entries of revocations that a CA has not confirmed. The next leader asks the CA again.
    """

    def __init__(
        self,
        deps: NodeDeps,
        list_unstored: Callable[[], Sequence[AuditRecord]],
        adopt: Callable[[Sequence[AuditRecord]], None],
    ) -> None:
        """`list_unstored` returns the entries that the hash chain lacks. `adopt` takes those of a former leader."""
        self._storage = deps.storage
        self._ring = deps.ring
        self._path = keys.AUDIT_WRITE_AHEAD.build_path(deps.certificate_prefix)
        self._list_unstored = list_unstored
        self._adopt = adopt
        self.intents: dict[str, AuditRecord] = {}
        self.revocations: dict[str, AuditRecord] = {}
        self._writer_id = secrets.token_hex(8)
        self._claimed_term: int | None = None
        self._version = 0
        self._saved_entries: Sequence[AuditRecord] = ()
        self._saved_revocations: Sequence[AuditRecord] = ()

    @property
    def is_claimed(self) -> bool:
        """Whether this node has taken over the record in its current term."""
        return self._claimed_term is not None and self._claimed_term == self._ring.leader_term()

    def has_saved(self, entry: AuditRecord) -> bool:
        """Return True if the last write has included this entry."""
        return entry in self._saved_entries

    async def read_unconfirmed_serials(self) -> tuple[str, ...]:
        """On any node, return the serial numbers that a CA may have revoked without an entry. Raises Unavailable."""
        record = await self._read_record()
        return tuple(entry.serial for entry in read_entries({"entries": record.get("revocations")}))

    async def read_entries(self) -> Sequence[AuditRecord]:
        """On any node, return the entries and intents that the hash chain may lack. Raises Unavailable."""
        return read_entries(await self._read_record())

    async def _read_record(self) -> Mapping[str, Any]:
        try:
            return (await self._storage.get(self._path)).value or {}
        except StorageDenied:  # the leader reports that error
            return {}

    async def save(self) -> None:
        """Write the record if it has changed. Calls must not overlap. Raises Unavailable."""
        try:
            while not await self._try_write():
                self._claimed_term = None  # another leader, a write whose response was lost, or restored storage
        except (NotLeader, NoQuorum) as error:  # these errors would promise that earlier steps had no effect
            raise StorageUnavailable(f"the audit log can't be written: {error}") from error
        except (StorageDenied, RecordTooLarge) as error:  # lasts, and must not block renewals and revocations
            _log.error(
                "storage rejected the write-ahead record of the audit log, so a failure of the leader can lose the "
                "newest entries. Correct the Vault policy or the limit in the error field",
                error=str(error),
            )

    async def _try_write(self) -> bool:
        term = self._ring.leader_term()
        if term is None:
            raise self._ring.explain_why_not_writable()
        was_claimed = self.is_claimed
        if not was_claimed:
            await self._read_previous_content()
        entries = [*self._list_unstored(), *self.intents.values()]
        revocations = list(self.revocations.values())
        if was_claimed and entries == self._saved_entries and revocations == self._saved_revocations:
            return True
        record = {
            "owner": RECORD_OWNER,
            "writer": self._writer_id,
            "entries": list(map(audit_entry_to_json, entries)),
            "revocations": list(map(audit_entry_to_json, revocations)),
        }
        self._saved_entries = ()  # a write that fails may still arrive
        try:
            self._version = await self._storage.put(self._path, record, expected=self._version)
        except StaleVersion:
            return False
        self._claimed_term = term
        self._saved_entries = entries
        self._saved_revocations = revocations
        return True

    async def _read_previous_content(self) -> None:
        stored = await self._storage.get_consistent(self._path)
        await self._ring.confirm_leadership()
        self._version = stored.version
        record: Mapping[str, Any] = stored.value or {}
        if record.get("writer") != self._writer_id:
            self._adopt([entry for entry in read_entries(record) if entry.id not in self.intents])
            revocations = read_entries({"entries": record.get("revocations")})
            self.revocations = {entry.id: entry for entry in revocations}
