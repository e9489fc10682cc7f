"""Remembers the IDs that certificates had before a rename, so that links to the web UI keep working."""

from __future__ import annotations

from contextlib import suppress
from datetime import timedelta

import msgspec

from acme_manager.common.errors import Conflict
from acme_manager.common.storage import keys
from acme_manager.common.util.concurrency import CooperativeIterator
from acme_manager.domain.certificates.certificate import Certificate, CertificateId
from acme_manager.domain.relations import HISTORY
from acme_manager.domain.times import from_unix_milliseconds, to_unix_milliseconds
from acme_manager.server.services.collections.declaration import Declaration, Retention, ShareValues
from acme_manager.server.services.collections.layouts import GrowingShards
from acme_manager.server.services.runtime.dependencies import NodeDeps

_RETENTION = timedelta(days=730)


class FormerId(msgspec.Struct, frozen=True, kw_only=True):
    """The certificate that was the last to leave an ID."""

    uid: str
    renamed_at: int  # Unix milliseconds


# By the key of the former ID.
FORMER_IDS = Declaration[FormerId](
    kind=keys.FORMER_IDS,
    title="Former IDs of renamed certificates",
    entry_type=FormerId,
    layout=GrowingShards(),
    sharing=ShareValues("former-id/"),
    retention=Retention("2 years", lambda former, now: now - from_unix_milliseconds(former.renamed_at) >= _RETENTION),
    references=HISTORY,
)


class FormerIds:
    """The leader records former IDs, and every node reads them."""

    def __init__(self, deps: NodeDeps) -> None:
        self._clock = deps.clock
        self._certificates = deps.state.certificates
        self._collection = deps.collections.open(FORMER_IDS)

    async def record(self, old_id: CertificateId, renamed: Certificate) -> None:
        """Record that a certificate has left an ID. Raises Unavailable."""
        former = FormerId(uid=renamed.ref.uid, renamed_at=to_unix_milliseconds(self._clock.now()))
        with suppress(Conflict):  # a damaged record must not prevent a rename
            await self._collection.edit(old_id.key, lambda _: former)

    def is_former_id(self, certificate_id: CertificateId) -> bool:
        """Return True if a certificate has left an ID, and no other certificate has taken the ID."""
        key = certificate_id.key
        return self._collection.table.get(key) is not None and self._certificates.get(key) is None

    async def find_renamed(self, old_id: CertificateId) -> Certificate | None:
        """Return the certificate that had an ID, if it still exists and has the same owner."""
        former = self._collection.table.get(old_id.key)
        if former is None:
            return None
        async for certificate in CooperativeIterator(self._certificates.records_of_owner(old_id.owner)):
            if certificate.uid == former.uid:
                return certificate
        return None
