"""Completes the rename of a host: the row of the old name, and its destinations, pass to the new name."""

from __future__ import annotations

from datetime import timedelta

import attrs
import structlog
from msgspec.structs import replace

from acme_manager.common.errors import AcmeManagerError
from acme_manager.domain.access.token import Token
from acme_manager.server.services.hosts.reports.changes import HostChanges
from acme_manager.server.services.hosts.reports.destination_names import get_configured_name, qualify_name
from acme_manager.server.services.hosts.reports.record import HostReport
from acme_manager.server.services.hosts.reports.registry import HostReportRegistry
from acme_manager.server.services.state.tables import ObservableTable

_log = structlog.get_logger(__name__)

# For an agent without an event stream: how long the new name must keep reporting while the old name is silent.
_CONFIRMATION_TIME = timedelta(hours=2)


@attrs.frozen(eq=False, kw_only=True)
class HostRenames:
    """Merges the rows of renamed hosts on the leader. After a failure, the next report or check retries."""

    reports: HostReportRegistry
    changes: HostChanges
    tokens: ObservableTable[Token]

    async def merge_former_names(self, token: Token) -> None:
        """Complete the renames of a token's machines, after a report with that token."""
        for host in self.reports.machines.list_rows(token.username, token.id):
            if self.reports.all_reports().get(host.key) is host:  # a report may have arrived during another merge
                await self.merge_if_renamed(host)

    async def merge_if_renamed(self, host: HostReport) -> bool:
        """Merge a host's row into the row of its new name if the old name is gone. Return True in that case."""
        successor = self.reports.machines.find_successor(host)
        if successor is None or successor.machine is None:
            return False
        token_id = successor.machine.token_id
        reporting_time = timedelta(milliseconds=successor.at - successor.machine.first_seen)
        is_gone = host.disconnected_at or (not host.keeps_stream and reporting_time >= _CONFIRMATION_TIME)
        if not (is_gone and self._belongs_to_token(host, token_id)):
            return False
        try:
            await self._merge(host, successor, token_id)
        except AcmeManagerError as error:
            _log.info("the old name of a renamed host stays listed until a retry", host=host.report.host, error=error)
        return True

    async def _merge(self, host: HostReport, successor: HostReport, token_id: str) -> None:
        self._pass_on_former_tokens(host, successor)
        obsolete_rows = [host]
        for destination in self.reports.list_reports_sent_with_token(token_id):
            if destination.report.delivering_host == host.report.host and destination.current_senders == [token_id]:
                obsolete_rows += self._pass_on_destination(destination, successor.report.host)
        await self.changes.remove_hosts(obsolete_rows)
        _log.info("a host was renamed", owner=host.owner, host=successor.report.host, previous=host.report.host)

    def _belongs_to_token(self, host: HostReport, token_id: str) -> bool:
        """Return False if a row may be another agent's, because any token can report under any name."""
        token = self.tokens.get(token_id)
        if token is None or host.earlier or host.current_senders != [token_id]:
            return False
        senders = filter(None, map(self.tokens.get, host.senders))
        return token.enrolled_host == host.report.host or all(
            sender.enrolled_host == token.enrolled_host for sender in senders
        )

    def _pass_on_former_tokens(self, host: HostReport, successor: HostReport) -> None:
        """Record the machine's earlier tokens in its new row, so that a lock-out revokes these tokens too."""
        inherited = {id: at for id, at in host.former_senders.items() if id not in successor.senders}
        if inherited:
            senders = (*inherited, *successor.senders)
            former_senders = {**inherited, **successor.former_senders}
            self.reports.publish_report(replace(successor, senders=senders, former_senders=former_senders))

    def _pass_on_destination(self, destination: HostReport, new_host: str) -> list[HostReport]:
        """List a destination as delivered by the new name, and return the rows that this makes obsolete."""
        name = get_configured_name(destination.report)
        version = destination.report.version.removesuffix(destination.report.delivering_host) + new_host
        report = attrs.evolve(destination.report, host=name, version=version)
        newer_rows = list(self.reports.reports_of_host(destination.owner, qualify_name(report)))
        if any(row.current_senders != destination.current_senders for row in newer_rows):
            return []
        latest = newer_rows[0] if newer_rows else replace(destination, report=report)
        is_qualified = destination.report.host != name
        report = attrs.evolve(latest.report, host=qualify_name(report) if is_qualified else name)
        self.reports.publish_report(replace(latest, report=report, at=latest.at + 1))  # newer than the stored copy
        return [destination] if is_qualified else newer_rows
