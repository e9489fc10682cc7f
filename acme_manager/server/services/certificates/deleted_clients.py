"""Finds the client certificates of private CAs that were deleted without a revocation, and still grant access.

Only storage knows deleted certificates, so the leader publishes its findings for the alerts of all nodes.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from datetime import datetime

import msgspec
import trio

from acme_manager.common.util.concurrency import CooperativeIterator, WakeupEvent
from acme_manager.domain.certificates.certificate import CertificateId
from acme_manager.server.services.certificates.deleted_list import DeletedCertificateList
from acme_manager.server.services.revocation.unrevoked import UnrevokedCertificates
from acme_manager.server.services.runtime.dependencies import NodeDeps
from acme_manager.server.services.state.tables import SharedMapRecords

_REREAD_INTERVAL_SECONDS = 3600.0  # ends findings whose records have changed unnoticed


class DeletedClientVersion(msgspec.Struct, frozen=True, kw_only=True):
    """A version of a deleted client certificate that was valid when the leader read storage."""

    serial: str
    issuer: str
    expires: datetime


class DeletedClientFinding(msgspec.Struct, frozen=True):
    """The versions of all deleted client certificates that had one ID."""

    versions: tuple[DeletedClientVersion, ...]


class DeletedClientCertificates:
    """The deleted client certificates that still grant access. The leader runs `run_once` within `leadership_term`."""

    def __init__(self, deps: NodeDeps, deleted: DeletedCertificateList, copies: UnrevokedCertificates) -> None:
        self.wakeup = WakeupEvent()
        self._deps = deps
        self._deleted = deleted
        self._copies = copies
        self._findings = SharedMapRecords(deps.ring, "deleted-clients/", DeletedClientFinding)  # by certificate key
        self._scanned_issuers = frozenset[str]()
        self._unread_keys = set[str]()
        self._reread_at = 0.0  # on Trio's clock

    async def list_working(self) -> Sequence[str]:
        """Return the sorted keys of the certificates, on any node. A revocation or a restore counts at once."""
        findings = CooperativeIterator(tuple(self._findings.items()))
        return sorted([key async for key, finding in findings if await self._grants_access(finding)])

    @asynccontextmanager
    async def leadership_term(self) -> AsyncIterator[None]:
        """Start with a scan of storage, and notice deletions while the block runs."""
        self._scanned_issuers = frozenset()
        self._reread_at = trio.current_time()
        with self._deps.state.certificates.watch_changes(self._on_certificate_changed):
            yield

    async def run_once(self) -> None:
        """Publish the findings. Raises StillStarting, StorageUnavailable, StorageDenied, NotLeader, NoQuorum."""
        self._deps.state.require_loaded()
        issuers = frozenset(filter(self._deps.issuers.is_private_ca, self._deps.issuers.names()))
        if issuers != self._scanned_issuers:
            # Every deletion without a revocation has left a copy of each valid version.
            copy_keys = await self._copies.copies.stored.list_names()
            self._unread_keys.update(copy_key.rpartition("/")[0] for copy_key in copy_keys)
            self._scanned_issuers = issuers
            self._reread_at = trio.current_time()
        if self._reread_at <= trio.current_time():
            self._unread_keys.update(key for key, _ in self._findings.items())
            self._reread_at = trio.current_time() + _REREAD_INTERVAL_SECONDS
        while self._unread_keys:
            key = self._unread_keys.pop()
            try:
                await self._publish_finding(key)
            except BaseException:
                self._unread_keys.add(key)
                raise
        async for key, finding in CooperativeIterator(tuple(self._findings.items())):
            if not await self._grants_access(finding):
                self._findings.remove(key)

    def _on_certificate_changed(self, key: str) -> None:
        if self._scanned_issuers and self._deps.state.certificates.get(key) is None:
            self._unread_keys.add(key)
            self.wakeup.notify()

    async def _publish_finding(self, key: str) -> None:
        versions = tuple(
            DeletedClientVersion(serial=version.serial, issuer=version.issuer, expires=version.not_after)
            for deleted in await self._deleted.find(CertificateId.from_key(key))
            for version in deleted.client_versions
            if version.not_after is not None
        )
        published = self._findings.get(key)
        if versions and published != DeletedClientFinding(versions):
            self._findings.put(key, DeletedClientFinding(versions))
        elif not versions and published is not None:
            self._findings.remove(key)

    async def _grants_access(self, finding: DeletedClientFinding) -> bool:
        for version in finding.versions:
            status = self._deps.state.serials.look_up(version.serial, [version.issuer])
            is_valid = not status.is_revoked and version.expires > self._deps.clock.now()
            if is_valid and not await status.find_records():  # a restored certificate has a record
                return True
        return False
