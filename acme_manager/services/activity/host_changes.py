"""Accepts reports and removes hosts, and waits for storage where a later decision depends on the change."""

from __future__ import annotations

from collections.abc import Callable, Collection

import attrs

from acme_manager.domain.hosts.host_report import AgentHostReport, InstalledCertificate, validate_host_report
from acme_manager.errors import Conflict, InvalidRequest, StaleVersion, StorageDenied
from acme_manager.services.activity.host_report_record import (
    HostReport,
)
from acme_manager.services.activity.host_reports import HostReportRegistry
from acme_manager.util.concurrency import map_concurrently

_MAX_CONCURRENT_WRITES = 8


@attrs.frozen(eq=False, kw_only=True)
class HostChanges:
    """Changes hosts on the leader. Methods raise the errors of storage, NotLeader and NoQuorum.

    Lock-outs, deletions and key renewals depend on which tokens and certificates a host uses. A report that changes
    these, or begins or ends a failed verification, is stored before it is acknowledged.
    """

    reports: HostReportRegistry
    on_host_removed: Callable[[str, str], None]  # receives the owner and the host name
    _keys_with_new_usage: set[str] = attrs.field(factory=set, init=False)  # of reports that may not be stored yet

    async def accept_report(
        self,
        owner: str,
        report: AgentHostReport,
        *,
        can_see: Callable[[InstalledCertificate], bool] | None = None,
        sender: str = "",
    ) -> None:
        """Call `HostReportRegistry.accept_report`, and store the report if the host's tokens or certificates differ.

        Raises InvalidRequest, StorageUnavailable, NotLeader, NoQuorum.
        """
        key = f"{owner}/{report.host}"
        if self.reports.collection.synchronizer.needs_comparison:
            validate_host_report(report)
            await self._sync_host(key)  # first, because the report is merged with the host's previous report
        previous = self.reports.all_reports().get(key)
        self.reports.accept_report(owner, report, can_see=can_see, sender=sender)
        current = self.reports.all_reports().get(key)
        if current is not previous and _collect_usage(current) != _collect_usage(previous):
            self._keys_with_new_usage.add(key)
        if key in self._keys_with_new_usage:
            await self._sync_host(key)
            if _collect_usage(self.reports.all_reports().get(key)) == _collect_usage(current):
                self._keys_with_new_usage.discard(key)

    async def load_reports(self) -> dict[str, int]:
        """Wait until this leader has read all stored reports, and return their number as a worker's statistics."""
        await self.reports.collection.synchronizer.compare_once()
        return {"hosts": len(self.reports.all_reports())}

    async def remove_hosts(self, hosts: Collection[HostReport]) -> None:
        """Remove hosts until they report again."""
        await map_concurrently(self._remove_host, hosts, max_concurrency=_MAX_CONCURRENT_WRITES)

    async def _remove_host(self, host: HostReport) -> None:
        try:
            await self.reports.collection.delete(host.key)
        except InvalidRequest:  # a host with such a name is not in storage
            self.reports.remove_host(host.key)
        self.on_host_removed(host.owner, host.report.host)

    async def _sync_host(self, key: str) -> None:
        try:
            await self.reports.collection.reread(key)
        except StaleVersion:
            raise
        except (StorageDenied, Conflict):
            pass  # a retry would fail too: the report works in memory, and the periodic flush raises an alert


def _collect_usage(host: HostReport | None) -> tuple[tuple[str, ...], dict[str, tuple[bool, bool]]] | None:
    """Return the IDs of a host's tokens, and for each certificate whether its key is kept and its probe has failed."""
    if host is None:
        return None
    usage = {}
    for installed in host.report.certificates:
        has_failed = installed.served is not None and not installed.served.ok
        usage[installed.build_certificate_key(host.owner)] = installed.keep_key, has_failed
    return host.senders, usage
