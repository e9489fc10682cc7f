"""The health of discovered certificates: those that are in use, and expire soon or have expired."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Sequence
from datetime import UTC, datetime
from typing import NamedTuple

import trio

from acme_manager.common.util.concurrency import CooperativeIterator
from acme_manager.domain.access.filter import ALL_CERTIFICATES, CertificateAccessFilter
from acme_manager.domain.certificates.titles import build_page_url
from acme_manager.domain.discovery.discovered import ENDPOINT_REPORTER, DiscoveredCertificateStatus
from acme_manager.domain.health.health import IMMINENT_OUTAGE_PERIOD, HealthProblem, SubjectKind, evaluate_health
from acme_manager.domain.health.reasons import build_expiry_reason, compute_expiry_warning_time
from acme_manager.domain.hosts.sites import SYNC_COMMAND
from acme_manager.domain.text.name_lists import format_truncated_name_list
from acme_manager.server.services.features.discovery.inventory import DiscoveryEntry, DiscoveryInventory
from acme_manager.server.services.runtime.dependencies import NodeDeps
from acme_manager.server.services.runtime.transitions import StablePeriod, compute_coarse_version

_UNMANAGED_ADVICE = (
    "Replace the certificate with a managed certificate, or ignore it if no client depends on it. For a site on a host "
    f"with an agent, run `{SYNC_COMMAND} NAME` on that host."
)
_OUTDATED_ADVICE = "Deploy the managed certificate for the same names, and reload the service."
_WATCHED_VERDICTS = frozenset({DiscoveredCertificateStatus.UNMANAGED, DiscoveredCertificateStatus.OUTDATED})
_MAX_CACHED_VIEWERS = 1000


class ExpiringCertificates(NamedTuple):
    """The discovered certificates with a problem that one viewer may see, and their problems in the same order."""

    entries: Sequence[DiscoveryEntry] = ()
    problems: Sequence[HealthProblem] = ()


class DiscoveredExpiryMonitor:
    """Finds the discovered certificates that cause an outage or are at risk, in any domain. Results are cached."""

    def __init__(self, deps: NodeDeps, inventory: DiscoveryInventory) -> None:
        self._inventory = inventory
        self._deps = deps
        self._all_entries: Sequence[DiscoveryEntry] = ()
        self._period = StablePeriod(-math.inf, math.inf)
        self._expiring: Sequence[DiscoveryEntry] = ()
        self._by_viewer: dict[CertificateAccessFilter, tuple[object, ExpiringCertificates]] = {}
        self._lock = trio.Lock()

    async def find_expiring(self, access: CertificateAccessFilter) -> ExpiringCertificates:
        """Return the visible certificates that have a problem. Raises StillStarting."""
        async with self._lock:
            now = self._deps.clock.now()
            await self._refresh(now.timestamp())
            if not self._expiring:
                return ExpiringCertificates()
            version = None if access.owner is None else self._get_ownership_version(now)
            cached = self._by_viewer.get(access)
            if cached is None or cached[0] != version:
                if len(self._by_viewer) >= _MAX_CACHED_VIEWERS:
                    self._by_viewer.clear()
                entries = await self._inventory.filter_by_access(access, self._expiring)
                problems = [_build_problem(entry, now) async for entry in CooperativeIterator(entries)]
                cached = (version, ExpiringCertificates(entries, problems))
                self._by_viewer[access] = cached
            return cached[1]

    def _get_ownership_version(self, now: datetime) -> object:
        """Return a value that changes with the certificates and teams, which decide who owns a name."""
        state = self._deps.state
        return state.teams.change_count, compute_coarse_version(state.certificates, now.timestamp())

    async def _refresh(self, unix_now: float) -> None:
        all_entries = await self._inventory.list_visible_certificates(ALL_CERTIFICATES)
        if all_entries is self._all_entries and unix_now in self._period:
            return
        latest_expiry = Counter[str]()
        candidates = list[DiscoveryEntry]()
        next_change = math.inf
        async for entry in CooperativeIterator(all_entries):
            details = entry.about
            latest_expiry[details.names] = max(details.not_after, latest_expiry[details.names])
            if entry.verdict not in _WATCHED_VERDICTS or _is_reported_by_endpoints(entry):
                continue
            warning_at = compute_expiry_warning_time(details.not_before, details.not_after)
            if unix_now < warning_at:
                next_change = min(next_change, warning_at)
                continue
            candidates.append(entry)
            change_times = (next_change, details.not_after, details.not_after - IMMINENT_OUTAGE_PERIOD.total_seconds())
            next_change = min(at for at in change_times if at > unix_now)
        expiring = [
            entry
            async for entry in CooperativeIterator(candidates)
            if _is_in_use(entry, latest_expiry[entry.about.names], unix_now)
        ]
        if unix_now not in self._period or expiring != self._expiring:
            self._by_viewer.clear()
        self._expiring = expiring
        self._all_entries = all_entries
        self._period = StablePeriod(unix_now, next_change)


def _is_reported_by_endpoints(entry: DiscoveryEntry) -> bool:
    """Return True if only monitored endpoints have the certificate, and their alerts reach its owner."""
    return all(
        seen.reporter == ENDPOINT_REPORTER and seen.assigned_owner in {"", seen.owner} for seen in entry.observations
    )


def _is_in_use(entry: DiscoveryEntry, latest_expiry: int, unix_now: float) -> bool:
    """Return True if a certificate is served, or is in a file and is the newest valid certificate for its names."""
    if entry.served:
        return True
    is_in_file = not all(observation.is_from_ct_log for observation in entry.observations)
    return is_in_file and unix_now < entry.about.not_after == latest_expiry


def _build_problem(entry: DiscoveryEntry, now: datetime) -> HealthProblem:
    details = entry.about
    reason = build_expiry_reason(
        datetime.fromtimestamp(details.not_after, UTC),
        now,
        places=format_truncated_name_list(entry.served),
        advice=_OUTDATED_ADVICE if entry.verdict is DiscoveredCertificateStatus.OUTDATED else _UNMANAGED_ADVICE,
    )
    return HealthProblem(
        kind=SubjectKind.DISCOVERED,
        id=details.certificate,
        title=entry.names[0],
        owner="",
        page=build_page_url("finding", id=details.certificate),
        health=evaluate_health([reason], now),
    )
