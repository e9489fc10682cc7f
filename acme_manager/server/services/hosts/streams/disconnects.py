"""Marks a host as disconnected when its agent, which used to keep an event stream open, has been gone for minutes.

The mark is part of the host's report, so it reaches every node and survives restarts. An agent that runs from cron
never has a stream, so its host is never marked.

A second mark says that the agent was refused. Between a token's extension and the agent's next run, only that mark
shows that the reported CRLs are out of date. A third mark says that the agent has lost its newest secret.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress

import attrs
import trio
from msgspec.structs import replace

from acme_manager.common.errors import AcmeManagerError, InvalidRequest, Unavailable
from acme_manager.common.ports.clock import Clock
from acme_manager.common.ports.cluster import ClusterPort
from acme_manager.common.util.concurrency import CooperativeIterator, WakeupEvent
from acme_manager.domain.times import to_unix_milliseconds
from acme_manager.server.services.activity.fetches import CertificateFetchLog
from acme_manager.server.services.hosts.reports.record import HostReport
from acme_manager.server.services.hosts.reports.registry import HostReportRegistry
from acme_manager.server.services.hosts.reports.renames import HostRenames
from acme_manager.server.services.hosts.status.refusal import find_refusal, is_refused_while_running
from acme_manager.server.services.hosts.streams.presence import HostPresence
from acme_manager.server.services.state.state import ClusterState

_CHECK_INTERVAL_SECONDS = 30.0
# Five minutes, which is enough for a reboot. Counting checks leaves out any time in which the leader itself was down.
_MAX_MISSED_CHECKS = 10
_MAX_UPDATES_PER_CHECK = 1000  # each update is gossiped and stored


@attrs.frozen(kw_only=True, eq=False, repr=False)
class DisconnectDetector:
    """Records in the hosts' reports which agents keep a stream open, and which of these agents are gone."""

    ring: ClusterPort
    presence: HostPresence
    reports: HostReportRegistry
    renames: HostRenames
    state: ClusterState
    clock: Clock
    fetches: CertificateFetchLog

    async def check_forever(self) -> None:
        """As the leader, check all hosts periodically. Never returns."""
        missed_checks: Mapping[str, int] = {}
        while True:
            await trio.sleep(_CHECK_INTERVAL_SECONDS)
            with suppress(Unavailable):  # the next leader takes over
                missed_checks = await self._check_hosts(missed_checks)

    async def _check_hosts(self, previously_missed: Mapping[str, int]) -> Mapping[str, int]:
        """Publish the changes, and return how many checks in a row each absent host has missed."""
        is_connected = self.presence.build_connected_check()
        missed_checks: dict[str, int] = {}
        updates = 0
        async for key in CooperativeIterator(tuple(self.reports.all_reports())):
            host = self.reports.all_reports().get(key)
            if host is None:
                continue
            updated: HostReport | None = None
            if is_connected(key):
                if host.disconnected_at or not host.keeps_stream:
                    updated = replace(host, keeps_stream=True, disconnected_at=0)
            elif host.keeps_stream and not host.disconnected_at:
                missed_checks[key] = previously_missed.get(key, 0) + 1
                if missed_checks[key] > _MAX_MISSED_CHECKS:
                    updated = replace(host, disconnected_at=to_unix_milliseconds(self.clock.now()))
            updated = self._mark_refusal(updated or host) or updated
            if updated is not None and updates < _MAX_UPDATES_PER_CHECK:
                updates += 1
                if await self.renames.merge_if_renamed(updated):
                    continue
                with suppress(InvalidRequest):  # earlier releases accepted host names that can't be stored
                    self.reports.publish_report(updated)
        if updates:  # a crash of all nodes would lose the marks, and an agent that is gone can't restore them
            with suppress(AcmeManagerError):  # the periodic run retries, and raises an alert
                await self.reports.collection.flush()
        return missed_checks

    async def mark_superseded_secrets_forever(self) -> None:
        """As the leader, mark a host without waiting for the next check, because its predicted dates may be wrong."""
        token_ids = set[str]()
        wakeup = WakeupEvent()

        def on_usage_change(key: str) -> None:
            if self.fetches.was_superseded_secret_sent(key, after=0):
                token_ids.add(key)
                wakeup.notify()

        with self.fetches.watch_downloads(on_usage_change):
            while True:
                await wakeup.wait()
                while token_ids:
                    hosts = self.reports.list_reports_sent_with_token(token_ids.pop())
                    with suppress(InvalidRequest, Unavailable):  # the periodic check tries again
                        for updated in filter(None, map(self._mark_refusal, hosts[:_MAX_UPDATES_PER_CHECK])):
                            self.reports.publish_report(updated)
                    await trio.lowlevel.checkpoint()

    def _mark_refusal(self, host: HostReport) -> HostReport | None:
        """Return the report with a further mark for a refusal; None if no mark is missing."""
        if not host.sent_superseded_secret and any(
            self.fetches.was_superseded_secret_sent(token_id, after=host.at) for token_id in host.current_senders
        ):
            return replace(host, sent_superseded_secret=True)
        return replace(host, was_refused=True) if self._needs_refusal_mark(host) else None

    def _needs_refusal_mark(self, host: HostReport) -> bool:
        if host.was_refused or not host.report.crls or not self.state.loaded.is_set():
            return False
        refusal = find_refusal(host, self.state.tokens, self.clock.now())
        return is_refused_while_running(host, refusal)
