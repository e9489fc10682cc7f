"""Accepts reports and removes hosts, and stores each change before it is acknowledged."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection

import attrs
from msgspec.structs import replace

from acme_manager.common.errors import Conflict, InvalidRequest, StaleVersion, StorageDenied
from acme_manager.common.util.concurrency import map_concurrently
from acme_manager.domain.access.token import Token
from acme_manager.domain.hosts.host_report import AgentHostReport, InstalledCertificate
from acme_manager.domain.hosts.machine_id import is_same_machine
from acme_manager.domain.hosts.report_validation import validate_host_report
from acme_manager.server.services.hosts.reports.destination_names import (
    choose_name,
    qualify_name,
    remove_merged_entries,
)
from acme_manager.server.services.hosts.reports.machines import Agent, Placement
from acme_manager.server.services.hosts.reports.merging import remove_sender
from acme_manager.server.services.hosts.reports.record import (
    HostReport,
)
from acme_manager.server.services.hosts.reports.registry import HostReportRegistry

_MAX_CONCURRENT_WRITES = 8


@attrs.frozen(eq=False, kw_only=True)
class HostChanges:
    """Changes hosts on the leader. Methods raise the errors of storage, NotLeader and NoQuorum.

    A changed report is stored before it is acknowledged: lock-outs, deletions and key renewals depend on reports, and
    an agent repeats a report only after an hour. Each host has its own record, so deferring would save no writes.
    """

    reports: HostReportRegistry
    on_host_removed: Callable[[str, str], Awaitable[None]]  # receives the owner and the host name
    _changed_keys: set[str] = attrs.field(factory=set, init=False)  # of reports that may not be stored yet

    async def accept_report(
        self,
        owner: str,
        report: AgentHostReport,
        *,
        can_see: Callable[[InstalledCertificate], bool] | None = None,
        sender: str = "",
        is_single_host: bool = False,
    ) -> None:
        """Call `HostReportRegistry.accept_report`, and store the report if its content or the host's tokens differ.

        Machines are told apart only if `is_single_host` says that `sender` is a token for a single host.
        Raises InvalidRequest, StorageUnavailable, NotLeader, NoQuorum.
        """
        agent = Agent(owner, sender, report.host, report.machine_id if is_single_host else "")
        if self.reports.collection.synchronizer.needs_comparison:
            validate_host_report(report)
            # First, because the report is merged with the host's previous report.
            await self._sync_host(f"{owner}/{report.host}")
            if report.delivering_host:
                await self._sync_host(f"{owner}/{qualify_name(report)}")
            elif agent.machine_id:
                await self._sync_host(f"{owner}/{agent.qualified_name}")
        if report.delivering_host:
            placement = Placement(choose_name(self.reports.all_reports(), owner, report), None)
        else:
            placement = self.reports.place_report(agent)
        key = f"{owner}/{placement.name}"
        previous = self.reports.all_reports().get(key)
        report = attrs.evolve(report, host=placement.name)
        self.reports.accept_report(owner, report, can_see=can_see, sender=sender, machine=placement.machine)
        current = self.reports.all_reports().get(key)
        if current is not previous and _select_content(current) != _select_content(previous):
            self._changed_keys.add(key)
        if placement.name != agent.host:
            await self._leave_namesake(agent, placement, can_see)
        if key in self._changed_keys:
            await self._sync_host(key)
            if _select_content(self.reports.all_reports().get(key)) == _select_content(current):
                self._changed_keys.discard(key)

    async def _leave_namesake(
        self, agent: Agent, placement: Placement, can_see: Callable[[InstalledCertificate], bool] | None
    ) -> None:
        """Remove what a sender has added to the row with its reported name, now that the sender has its own row."""
        namesake = self.reports.all_reports().get(f"{agent.owner}/{agent.host}")
        if namesake is None or not (placement.namesake or agent.token_id in namesake.senders):
            return
        remainder = remove_merged_entries(namesake, can_see)
        if placement.namesake is not None:
            remainder = replace(remainder, machine=placement.namesake)
            if placement.namesake.token_id != agent.token_id:
                remainder = remove_sender(remainder, agent.token_id)
        if remainder != namesake:
            self.reports.publish_report(replace(remainder, at=namesake.at + 1))  # newer than the stored copy
            await self._sync_host(namesake.key)

    async def forget_former_clone(self, copied_token: Token, machine_id: str) -> None:
        """Stop counting a machine that has its own token now as an earlier user of the copied token.

        A clone usually reports under the original's name before it is renamed, and so leaves a trace in that row.
        """
        for host in self.reports.machines.list_rows(copied_token.username, copied_token.id):
            assert host.machine is not None
            replaced = tuple(
                (id, token_id)
                for id, token_id in host.machine.replaced
                if token_id != copied_token.id or not is_same_machine(id, machine_id)
            )
            if replaced != host.machine.replaced and self.reports.all_reports().get(host.key) is host:
                machine = replace(host.machine, replaced=replaced)
                updated = replace(host, machine=machine, at=host.at + 1)  # newer than the stored copy
                self.reports.publish_report(updated)
                await self._sync_host(host.key)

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
        await self.on_host_removed(host.owner, host.report.host)

    async def _sync_host(self, key: str) -> None:
        try:
            await self.reports.collection.reread(key)
        except StaleVersion:
            raise
        except (StorageDenied, Conflict):
            pass  # a retry would fail too: the report works in memory, and the periodic flush raises an alert


def _select_content(host: HostReport | None) -> object:
    """Return a host's tokens and machine, and the part of its report whose change makes an agent send the report."""
    if host is None:
        return None
    return host.senders, host.former_senders, host.machine, host.report.comparison_key
