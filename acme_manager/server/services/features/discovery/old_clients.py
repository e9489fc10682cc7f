"""Recognizes the CT log entries of the ACME clients that keep renewing on migrated hosts."""

from __future__ import annotations

from acme_manager.common.util.concurrency import CooperativeIterator
from acme_manager.domain.access.filter import ALL_CERTIFICATES
from acme_manager.domain.certificates.names import collect_certificate_names
from acme_manager.domain.certificates.wildcards import is_name_covered
from acme_manager.server.services.features.discovery.inventory import DiscoveryInventory
from acme_manager.server.services.hosts.reports.registry import HostReportRegistry
from acme_manager.server.services.state.state import ClusterState


async def mark_old_client_certificates(
    state: ClusterState, inventory: DiscoveryInventory, reports: HostReportRegistry
) -> None:
    """As the leader, mark the CT log entries and uploaded files that a host has from an old client.

    The mark is stored, because a host reports only the client's newest certificate, and the entries of earlier
    certificates stay until they expire. A host's report counts only for the names of its own certificates.
    Raises storage errors.
    """
    certificates = state.certificates
    entries = await inventory.list_visible_certificates(ALL_CERTIFICATES)
    unmarked = [
        entry
        async for entry in CooperativeIterator(entries)
        if any(seen.is_reported_once and certificates.get(seen.replaced_by) is None for seen in entry.observations)
    ]
    if not unmarked:
        return
    managed_keys_by_serial = dict[str, set[str]]()
    async for host in CooperativeIterator(tuple(reports.all_reports().values())):
        for installed in host.report.certificates:
            for old in installed.old_clients:
                managed_key = installed.build_certificate_key(host.owner)
                managed_keys_by_serial.setdefault(old.serial_number, set()).add(managed_key)
    async for entry in CooperativeIterator(unmarked):
        managed_keys = sorted(managed_keys_by_serial.get(entry.about.serial, ()))
        for managed in filter(None, map(certificates.get, managed_keys)):
            names = collect_certificate_names(managed.domain, managed.san)
            if any(is_name_covered(names, name) for name in entry.names):
                await inventory.mark_as_replaced(entry.about.certificate, managed.key)
                break
