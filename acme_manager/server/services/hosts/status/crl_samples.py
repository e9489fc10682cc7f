"""Caches the metric samples about the CRLs on hosts, so that a scrape formats only those that have changed."""

from __future__ import annotations

from collections.abc import Callable, Mapping

from acme_manager.common.ports.clock import Clock
from acme_manager.common.util.concurrency import PeriodicYielder
from acme_manager.domain.access.token import Token
from acme_manager.server.services.hosts.reports.registry import HostReportRegistry
from acme_manager.server.services.hosts.status.crls import (
    HostCrl,
    iter_crl_transition_times,
    list_most_urgent_crls,
)
from acme_manager.server.services.hosts.status.refusal import find_refusal, iter_refusal_transition_times
from acme_manager.server.services.runtime.transitions import TransitionSchedule
from acme_manager.server.services.state.tables import ObservableTable


class HostCrlSamples:
    """The text of one metric's samples for all hosts' CRLs. `format_sample` gets a host's labels and one CRL.

    A host's samples change with its report and its tokens, and when time passes a threshold. Each change puts the host
    in `_changed_hosts`, and the samples of all other hosts are current. So a scrape never has to visit every host.
    """

    def __init__(
        self,
        reports: HostReportRegistry,
        tokens: ObservableTable[Token],
        clock: Clock,
        format_sample: Callable[[Mapping[str, str], HostCrl], str],
    ) -> None:
        self._reports = reports
        self._tokens = tokens
        self._clock = clock
        self._format_sample = format_sample
        self._all: dict[str, bytes] = {}  # by host key
        self._expiring: dict[str, bytes] = {}
        self._transitions = TransitionSchedule()
        self._changed_hosts = set(reports.all_reports())
        reports.add_host_listener(self._on_host_changed)
        tokens.add_listener(self._on_token_changed)

    async def render(self, *, expiring_only: bool) -> list[bytes]:
        """Return, in chunks, the lines of all samples, or only of the CRLs that expire soon or have expired."""
        self._reports.mark_offline_hosts()
        self._changed_hosts.update(self._transitions.pop_outdated(self._clock.now().timestamp()))
        checkpoints = PeriodicYielder()
        while self._changed_hosts:
            self._refresh_host(self._changed_hosts.pop())
            await checkpoints.yield_if_due()
        return [b"".join((self._expiring if expiring_only else self._all).values())]

    def _on_token_changed(self, token_id: str) -> None:
        for host in self._reports.list_reports_sent_with_token(token_id):
            self._on_host_changed(host.key)

    def _on_host_changed(self, key: str) -> None:
        host = self._reports.all_reports().get(key)
        if key in self._all or (host is not None and host.report.crls):
            self._changed_hosts.add(key)
        else:
            self._changed_hosts.discard(key)

    def _refresh_host(self, key: str) -> None:
        self._expiring.pop(key, None)
        self._transitions.forget(key)
        host = self._reports.all_reports().get(key)
        if host is None or not host.report.crls:
            self._all.pop(key, None)
            return
        now = self._clock.now()
        labels = {"owner": host.owner, "host": host.report.host}
        crls = list_most_urgent_crls(host, now, find_refusal(host, self._tokens, now))
        lines = {crl: self._format_sample(labels, crl).encode(errors="replace") for crl in crls}
        self._all[key] = b"".join(lines.values())
        if any(crl.expiring for crl in lines):
            self._expiring[key] = b"".join(line for crl, line in lines.items() if crl.expiring)
        times = [*iter_crl_transition_times(host), *iter_refusal_transition_times(host, self._tokens)]
        self._transitions.track(key, times, now.timestamp())
