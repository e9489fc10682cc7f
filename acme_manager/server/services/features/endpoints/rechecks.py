"""Schedules an early check of endpoints after a revocation, the loss of a root, a renewal or a change on a host."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable

from msgspec.structs import replace

from acme_manager.common.util.concurrency import CooperativeIterator
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.endpoints.certificate_rules import is_earlier_version
from acme_manager.domain.endpoints.state import RETRY_INTERVAL_SECONDS, EndpointState
from acme_manager.domain.endpoints.status import EndpointStatus
from acme_manager.domain.hosts.host_report import InstalledCertificate
from acme_manager.domain.times import from_unix_milliseconds
from acme_manager.server.services.certificate_store.versions import RevokedSerials
from acme_manager.server.services.features.endpoints.registry import EndpointRegistry
from acme_manager.server.services.features.endpoints.trust import EndpointTrustLoader
from acme_manager.server.services.hosts.reports.record import HostReport
from acme_manager.server.services.hosts.reports.registry import HostReportRegistry
from acme_manager.server.services.hosts.reports.verified_sites import parse_verified_sites
from acme_manager.server.services.runtime.dependencies import NodeDeps

_MIN_REPORT_RECHECK_SECONDS = 60  # limits the checks that a host can cause with changing reports
_MAX_CHECK_OVERLAP_SECONDS = 30  # a result that is recorded this soon after a report may show the time before


class RecheckScheduler:
    """Makes such an endpoint due once. Only a handshake can tell whether the certificate is still served."""

    def __init__(
        self, deps: NodeDeps, registry: EndpointRegistry, trust: EndpointTrustLoader, reports: HostReportRegistry
    ) -> None:
        self._deps = deps
        self._registry = registry
        self._trust = trust
        self._reports = reports
        self._revoked = RevokedSerials(deps)
        self._scheduled_keys: set[str] = set()
        self._unheld_keys: set[str] = set()  # of the endpoints whose certificates have left their last host
        self._host_changed_at: dict[str, int] = {}  # by host key, in Unix seconds

    def note_host_change(self, host: HostReport) -> bool:
        """Note that a host or destination has other versions or results. Return True if that may end an alert now.

        Followers take notes too, so that the next leader makes the checks that the previous leader has left.
        """
        self._host_changed_at[host.key] = int(self._deps.clock.now().timestamp())
        certificate_keys = (installed.build_certificate_key(host.owner) for installed in _list_working_entries(host))
        return any(self._may_check_now(self._registry.iter_failing_statuses(key)) for key in certificate_keys)

    def forget_host(self, host_key: str) -> None:
        """Drop the note about a host that has left the list."""
        self._host_changed_at.pop(host_key, None)

    def note_last_removal(self, certificate_key: str) -> bool:
        """Note that no host has a certificate any more. Return True if a check of an automatic endpoint is due now."""
        statuses = self._registry.list_automatic_statuses(certificate_key)
        self._unheld_keys.update(status.endpoint.key for status in statuses)
        return self._may_check_now(statuses)

    def _may_check_now(self, statuses: Iterable[EndpointStatus]) -> bool:
        unix_now = self._deps.clock.now().timestamp()
        return any(status.state.checked_at + _MIN_REPORT_RECHECK_SECONDS <= unix_now for status in statuses)

    async def schedule_rechecks(self, now: int) -> None:
        """As the leader, make the newly affected endpoints due at a Unix time. Raises NotLeader, NoQuorum."""
        issuers = self._deps.state.serials.revoking_issuers.union(self._deps.issuers.names())
        affected_keys = {
            status.endpoint.key
            async for status in CooperativeIterator(self._registry.iter_all_statuses())
            for served in status.state.certificates
            if self._deps.state.serials.look_up(served.serial).is_revoked
            or self._revoked.is_untrusted(served.serial, issuers)
        }
        async for key in CooperativeIterator(affected_keys - self._scheduled_keys):
            state = self._registry.states.get(key)
            if state is not None:
                self._trust.expire_private_cas()
                self._registry.results.put(key, replace(state, due_at=min(state.due_at, now)))
        self._scheduled_keys = affected_keys
        await self._schedule_after_renewals(now)
        await self._schedule_after_removals(now)
        await self._schedule_after_host_changes(now)

    async def _schedule_after_removals(self, now: int) -> None:
        """Make the noted endpoints due. Their last results would otherwise outlast the deployment."""
        async for key in CooperativeIterator(tuple(self._unheld_keys)):
            state = self._registry.states.get(key)
            if state is not None:
                self._schedule_after_report(key, state, now)
            self._unheld_keys.discard(key)

    async def _schedule_after_host_changes(self, now: int) -> None:
        """Make the endpoints due whose last results a change on a host may have outdated.

        A note outlasts the checks that were running during the change, because their results replace the due time.
        """
        notes = dict(self._host_changed_at)
        changed_at_by_certificate = defaultdict[str, int](int)
        entries_by_certificate = defaultdict[str, list[InstalledCertificate]](list)
        async for host_key, changed_at in CooperativeIterator(notes.items()):
            host = self._reports.all_reports().get(host_key)
            if host is None:
                continue
            async for installed in CooperativeIterator(_list_working_entries(host)):
                key = installed.build_certificate_key(host.owner)
                changed_at_by_certificate[key] = max(changed_at_by_certificate[key], changed_at)
                entries_by_certificate[key].append(installed)
        async for key, entries in CooperativeIterator(entries_by_certificate.items()):
            statuses = list(self._registry.iter_failing_statuses(key))
            certificate = self._deps.state.certificates.get(key)
            if certificate is not None:
                statuses += self._list_superseded_statuses(certificate, entries)
            for status in statuses:
                if status.state.checked_at < changed_at_by_certificate[key] + _MAX_CHECK_OVERLAP_SECONDS:
                    self._schedule_after_report(status.endpoint.key, status.state, now)
        for host_key, changed_at in notes.items():
            if abs(now - changed_at) >= RETRY_INTERVAL_SECONDS and self._host_changed_at.get(host_key) == changed_at:
                del self._host_changed_at[host_key]

    def _list_superseded_statuses(
        self, certificate: Certificate, entries: Collection[InstalledCertificate]
    ) -> list[EndpointStatus]:
        """Return the endpoints that have shown an earlier version, and that a place with the current one may serve.

        Each host of a shared wildcard has its own sites, which another host's installation does not change.
        """
        superseded = [
            status
            for status in self._registry.iter_statuses_of_certificate(certificate.key)
            if any(is_earlier_version(served, certificate) for served in status.state.certificates)
        ]
        if not superseded:
            return []
        updated = [installed for installed in entries if not self._reports.is_outdated(installed, certificate)]
        if not updated:
            return []
        if not all(installed.verified_sites for installed in updated):
            return superseded
        names = {site.host for installed in updated for site in parse_verified_sites(installed)}
        return [status for status in superseded if not status.endpoint.is_automatic or status.endpoint.host in names]

    def _schedule_after_report(self, key: str, state: EndpointState, now: int) -> None:
        due_at = max(now, state.checked_at + _MIN_REPORT_RECHECK_SECONDS)
        if due_at < state.due_at:
            self._registry.results.put(key, replace(state, due_at=due_at))

    async def _schedule_after_renewals(self, now: int) -> None:
        """Make the endpoints with a problem due, once the agents have had time to deploy a new version."""
        async for status in CooperativeIterator(list(self._registry.iter_problem_statuses())):
            state = self._registry.states.get(status.endpoint.key)
            if state is None or state.is_due(now):
                continue
            certificates = filter(None, map(self._deps.state.certificates.get, status.certificate_keys))
            renewal_times = (from_unix_milliseconds(certificate.issued_at).timestamp() for certificate in certificates)
            if any(state.checked_at < renewed_at + RETRY_INTERVAL_SECONDS <= now for renewed_at in renewal_times):
                self._registry.results.put(status.endpoint.key, replace(state, due_at=now))


def _list_working_entries(host: HostReport) -> list[InstalledCertificate]:
    """Return a host's certificates, without those that fail the verification at all their sites."""
    return [
        installed
        for installed in host.report.certificates
        if installed.verified_sites or installed.served is None or installed.served.ok
    ]
