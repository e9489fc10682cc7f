"""Creates a host index for each kind of viewer, and keeps all indexes in sync with this node's state."""

from __future__ import annotations

from collections.abc import Collection
from contextlib import AbstractContextManager
from datetime import UTC, datetime

import trio

from acme_manager.common.ports.clock import Clock
from acme_manager.common.util.concurrency import CooperativeIterator, WakeupEvent
from acme_manager.domain.access.filter import ALL_CERTIFICATES, CertificateAccessFilter, Owner
from acme_manager.domain.certificates.serials import normalize_serial
from acme_manager.server.services.features.discovery.expiry import DiscoveredExpiryMonitor
from acme_manager.server.services.hosts.reports.registry import HostReportRegistry
from acme_manager.server.services.hosts.status.evaluator import HostEvaluator
from acme_manager.server.services.hosts.status.index import HostIndex
from acme_manager.server.services.hosts.status.row import Input, remove_owner_from_key
from acme_manager.server.services.settings import Settings
from acme_manager.server.services.state.state import ClusterState

_MIN_REFRESH_INTERVAL_SECONDS = 1.0
_IDLE_REFRESH_SECONDS = 60.0
# A host is in at most two unrestricted indexes: its owner's, and that of all owners. These limits are for the others.
_MAX_RESTRICTED_INDEXES = 50
_MAX_RESTRICTED_ROWS = 20_000


class HostIndexes:
    """The host indexes of this node. Each is built at its first use."""

    def __init__(
        self,
        evaluator: HostEvaluator,
        state: ClusterState,
        reports: HostReportRegistry,
        settings: Settings,
        clock: Clock,
    ) -> None:
        self._evaluator = evaluator
        self._state = state
        self._reports = reports
        self._clock = clock
        self._settings = settings
        self._config = settings.config
        self._indexes: dict[CertificateAccessFilter, HostIndex] = {}  # the least recently used first
        self._update_needed = WakeupEvent()
        state.certificates.add_listener(self._on_certificate_changed)
        state.tokens.add_listener(lambda token_id: self._invalidate(Input.TOKEN, token_id))
        state.renewals.add_listener(lambda key: self._invalidate(Input.RENEWAL_STATE, key))
        reports.add_host_listener(self._on_host_changed)
        reports.add_revocation_listener(lambda serial: self._invalidate(Input.REVOCATION, serial))

    def watch_directives(self) -> AbstractContextManager[None]:
        """Rebuild the rows that depend on renewal plans whenever a directive changes while the block runs."""
        return self._state.directives.watch_changes(lambda _id: self._invalidate(Input.RENEWAL_POLICY))

    async def get_index(
        self, access: CertificateAccessFilter, unavailable_issuers: Collection[str] | None = None
    ) -> HostIndex:
        """Return the up-to-date index of the visible hosts. Forecasts pass the issuers that can't provide CRLs."""
        if not access.is_restricted:
            access = CertificateAccessFilter(access.owner, own=True)
        index = self._indexes.pop(access, None)
        is_new = index is None
        if index is None:
            index = HostIndex(self._evaluator, self._state, self._reports, self._clock, access)
        self._indexes[access] = index
        if unavailable_issuers is not None:
            index.set_unavailable_issuers(unavailable_issuers)
        await self._refresh(index)
        if is_new:
            self._evict_restricted_indexes()
        return index

    async def run_refresh_loop(self) -> None:
        """Refresh the indexes in the background, so that queries don't have to wait. Never returns."""
        while True:
            with trio.move_on_after(_IDLE_REFRESH_SECONDS):
                await self._update_needed.wait()
            await trio.sleep(_MIN_REFRESH_INTERVAL_SECONDS)
            for index in tuple(self._indexes.values()):
                await self._refresh(index)

    async def update_expired_unmanaged(self, monitor: DiscoveredExpiryMonitor) -> None:
        """Mark the hosts that serve a discovered certificate which has expired, and is not ignored."""
        unix_now = self._clock.now().timestamp()
        expiring = await monitor.find_expiring(ALL_CERTIFICATES)
        expired = {
            (normalize_serial(entry.about.serial), datetime.fromtimestamp(entry.about.not_after, UTC))
            async for entry in CooperativeIterator(expiring.entries)
            if entry.about.not_after <= unix_now
        }
        if expired != self._evaluator.expired_unmanaged:
            self._evaluator.expired_unmanaged.clear()
            self._evaluator.expired_unmanaged.update(expired)
            self._invalidate(Input.EXPIRED_UNMANAGED)

    def set_unused(self, certificate_key: str, *, is_unused: bool) -> None:
        """Record whether no visitor gets a certificate. Its expiry on a host is then no outage."""
        keys = self._evaluator.unused_keys
        if is_unused == (certificate_key in keys):
            return
        if is_unused:
            keys.add(certificate_key)
        else:
            keys.remove(certificate_key)
        self._invalidate_hosts(certificate_key, self._reports.host_keys_with_certificate(certificate_key))

    async def _refresh(self, index: HostIndex) -> None:
        self._reports.mark_offline_hosts()
        if self._settings.config is not self._config:
            self._config = self._settings.config
            self._invalidate(Input.RENEWAL_POLICY)
        await index.refresh()

    def _evict_restricted_indexes(self) -> None:
        """Drop the least recently used restricted indexes beyond the limits."""
        restricted = [access for access in reversed(self._indexes) if access.is_restricted]
        row_count = 0
        for position, access in enumerate(restricted):
            row_count += len(self._indexes[access])
            if position >= _MAX_RESTRICTED_INDEXES or row_count > _MAX_RESTRICTED_ROWS:
                del self._indexes[access]

    def _on_certificate_changed(self, key: str) -> None:
        self._invalidate_hosts(key, self._reports.host_keys_with_certificate(key))
        self._invalidate(Input.OTHER_OWNERS_CERTIFICATE, remove_owner_from_key(key))

    def _on_host_changed(self, key: str) -> None:
        self._invalidate_hosts(key, (key,))
        self._invalidate(Input.OTHER_OWNERS_HOST, remove_owner_from_key(key))

    def _invalidate_hosts(self, changed_key: str, host_keys: Collection[str]) -> None:
        """Invalidate hosts in the indexes that can have hosts of the changed record's owner."""
        owner = changed_key.partition("/")[0]
        for access, index in self._indexes.items():
            if access.covers(Owner(owner)):
                index.invalidate_hosts(host_keys)

    def _invalidate(self, kind: Input, name: str = "") -> None:
        for index in self._indexes.values():
            index.invalidate_dependents((kind, name))
        if self._indexes:
            self._update_needed.notify()
