"""The sorted and grouped rows of all hosts that one viewer may see."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from typing import Any

import structlog

from acme_manager.common.ports.clock import Clock
from acme_manager.common.util.concurrency import PeriodicYielder
from acme_manager.common.util.sorted_groups import SortedGroups
from acme_manager.domain.access.filter import CertificateAccessFilter
from acme_manager.domain.alerts.forecast import FORECAST_HORIZON_SECONDS, NEVER, PredictedOutage
from acme_manager.domain.health.health import HealthLevel, HealthReason
from acme_manager.domain.hosts.deployment_status import HostDeploymentStatus
from acme_manager.server.services.hosts.reports.registry import HostReportRegistry
from acme_manager.server.services.hosts.status.evaluator import HostEvaluator, HostState, parse_host_alert_key
from acme_manager.server.services.hosts.status.faults import HostFaultKind
from acme_manager.server.services.hosts.status.health import build_certificate_outage_reason
from acme_manager.server.services.hosts.status.outages import HostOutage, OutagePhase
from acme_manager.server.services.hosts.status.row import Dependency, HostRow, Input, build_host_row
from acme_manager.server.services.runtime.transitions import TransitionSchedule
from acme_manager.server.services.state.state import ClusterState

_log = structlog.get_logger(__name__)


HostGroupKey = tuple[HostFaultKind, tuple[str, ...]]  # the kind and the details
_RankedProblem = tuple[HostGroupKey, object]  # with the sort key of its most urgent host


class HostIndex:
    """Keeps a row for each host that `access` can see, so that totals and pages need no pass over all hosts.

    Rows are rebuilt by `refresh` after they were invalidated, or when time has changed them. The groups are correct
    from the end of `refresh` until the next checkpoint. Unless noted otherwise, they list the most urgent host first.
    """

    def __init__(
        self,
        evaluator: HostEvaluator,
        state: ClusterState,
        reports: HostReportRegistry,
        clock: Clock,
        access: CertificateAccessFilter,
    ) -> None:
        self._evaluator = evaluator
        self._state = state
        self._reports = reports
        self._clock = clock
        self._access = access
        self._rows: dict[str, HostRow] = {}
        self._outdated_keys = set[str]()
        self._transitions = TransitionSchedule()
        self._unavailable_issuers = frozenset[str]()
        self.by_state = SortedGroups(_place_by_state)  # the group None has all hosts
        self.by_owner = SortedGroups(_place_by_owner)
        self.removable_by_owner = SortedGroups(_place_removable)
        self.online_by_version = SortedGroups(_place_online_by_version)
        self.by_certificate = SortedGroups(_place_by_certificate)
        self.by_deployment = SortedGroups(_place_by_deployment)  # sorted by name
        self.by_health = SortedGroups(_place_by_health)  # only hosts with a `health_problem`
        self._outages_by_certificate = SortedGroups(_place_outage_by_certificate)
        self._outage_listeners: list[Callable[[str], None]] = []
        self._keys_by_dependency: dict[Dependency, set[str]] = {}
        self._by_outage_phase = SortedGroups(_place_by_outage_phase)
        self._by_problem = SortedGroups(_place_by_problem)
        self._problems_by_kind = SortedGroups(_place_problem_by_kind)
        self.invalidate_hosts(reports.all_reports())

    def __len__(self) -> int:
        return len(self._rows)

    def invalidate_hosts(self, keys: Iterable[str]) -> None:
        """Mark the rows of these hosts as outdated."""
        prefix = "" if self._access.owner is None else f"{self._access.owner}/"
        self._outdated_keys.update(key for key in keys if key.startswith(prefix))

    def invalidate_dependents(self, dependency: Dependency) -> None:
        """Mark the rows that depend on an input as outdated."""
        self._outdated_keys.update(self._keys_by_dependency.get(dependency, ()))

    def set_unavailable_issuers(self, issuers: Collection[str]) -> None:
        """Set the issuers from which agents can't get a new CRL."""
        for issuer in self._unavailable_issuers.symmetric_difference(issuers):
            self.invalidate_dependents((Input.CRL_ISSUER, issuer))
        self._unavailable_issuers = frozenset(issuers)

    async def refresh(self) -> None:
        """Rebuild the outdated rows, letting other tasks run in between."""
        self._outdated_keys.update(self._transitions.pop_outdated(self._clock.now().timestamp()))
        checkpoints = PeriodicYielder()
        while self._outdated_keys:
            for key in sorted(self._outdated_keys):  # neighbors are inserted much faster than random rows
                if key in self._outdated_keys:  # another task may be refreshing too
                    self._outdated_keys.remove(key)
                    self._refresh_row(key)
                    await checkpoints.yield_if_due()

    def _refresh_row(self, key: str) -> None:
        old = self._rows.pop(key, None)
        new = self._build_row(key)
        if new is not None:
            self._rows[key] = new
        all_groups: Sequence[SortedGroups[Any, HostRow]] = (
            self.by_state,
            self.by_owner,
            self.removable_by_owner,
            self.online_by_version,
            self.by_certificate,
            self.by_deployment,
            self.by_health,
            self._by_outage_phase,
        )
        for groups in all_groups:
            groups.replace(old, new)
        self._update_problems(old, new)
        self._update_certificate_outages(old, new)
        self._update_dependencies(key, old.dependencies if old else (), new.dependencies if new else ())

    def _update_certificate_outages(self, old: HostRow | None, new: HostRow | None) -> None:
        old_outages = _index_first_outages(old)
        new_outages = _index_first_outages(new)
        for key in old_outages | new_outages:
            if old_outages.get(key) != new_outages.get(key):
                self._outages_by_certificate.replace(old_outages.get(key), new_outages.get(key))
                for listener in self._outage_listeners:
                    listener(key)

    def _update_problems(self, old: HostRow | None, new: HostRow | None) -> None:
        affected = {(problem.kind, problem.details) for row in (old, new) if row for problem in row.problems}
        if not affected:
            return
        ranked_before = {problem: self._rank_problem(problem) for problem in affected}
        self._by_problem.replace(old, new)
        for problem, before in ranked_before.items():
            after = self._rank_problem(problem)
            if after != before:
                self._problems_by_kind.replace(before, after)

    def _rank_problem(self, problem: HostGroupKey) -> _RankedProblem | None:
        sort_keys = self._by_problem.sort_keys.get(problem)
        return (problem, sort_keys[0]) if sort_keys else None

    def _update_dependencies(self, key: str, old: Sequence[Dependency], new: Sequence[Dependency]) -> None:
        for dependency in old:
            keys = self._keys_by_dependency[dependency]
            keys.remove(key)
            if not keys:
                del self._keys_by_dependency[dependency]
        for dependency in new:
            self._keys_by_dependency.setdefault(dependency, set()).add(key)

    def _build_row(self, key: str) -> HostRow | None:
        self._transitions.forget(key)
        host = self._reports.all_reports().get(key)
        if host is None:
            return None
        unix_now = self._clock.now().timestamp()
        try:
            result = build_host_row(
                self._evaluator, self._state, self._reports, self._clock, host, self._access, self._unavailable_issuers
            )
        except Exception:  # noqa: BLE001 an unexpected report must not hide the other hosts
            _log.exception(
                "internal error while computing the status of a host; the host may be missing from lists. Please "
                "report this as a bug",
                key=key,
            )
            return None
        if result is None:
            return None
        row, transition_times = result
        self._transitions.track(key, transition_times, unix_now)
        return row

    def add_outage_listener(self, listener: Callable[[str], None]) -> None:
        """Call `listener` with the key of each managed certificate whose outages on hosts change."""
        self._outage_listeners.append(listener)

    def find_first_outage(self, certificate_key: str) -> HealthReason | None:
        """Return the earliest outage of a managed certificate on any host, if one is predicted."""
        outages = self._outages_by_certificate.get(certificate_key)
        return build_certificate_outage_reason(outages[0]) if outages else None

    def list_earliest_outages(self, unix_now: float) -> Iterator[PredictedOutage]:
        """Yield the earliest outage that has begun, one without a known start, and the next outage, if they exist."""
        for phase, rows in self._by_outage_phase.groups.items():
            outage = next(outage for outage in rows[0].outages if outage.phase is phase).predict_at(unix_now)
            if outage.at < unix_now + FORECAST_HORIZON_SECONDS:
                yield outage

    def find_outage_time(self, alert_key: str, unix_now: float) -> float:
        """Return when the problem with a host's alert key causes an outage; NEVER if none is predicted."""
        row = self._rows.get(parse_host_alert_key(alert_key) or "")
        for outage in row.outages if row else ():
            prediction = outage.predict_at(unix_now)
            if prediction.obstacle == alert_key and prediction.at < unix_now + FORECAST_HORIZON_SECONDS:
                return prediction.at
        return NEVER

    def count_problem_groups(self) -> int:
        """Return the number of distinct problems."""
        return len(self._by_problem.groups)

    def list_problem_groups(self, max_per_kind: int | None) -> Sequence[tuple[HostGroupKey, Sequence[HostRow]]]:
        """Return the most urgent problems of each kind, each with all hosts that have the problem."""
        keys = (key for kind in HostFaultKind for key, _ in self._problems_by_kind.get(kind)[:max_per_kind])
        return [(key, tuple(self._by_problem.get(key))) for key in keys]


def _place_by_state(row: HostRow) -> Mapping[HostState | None, object]:
    return {None: row.urgency, row.state: row.urgency}


def _place_by_owner(row: HostRow) -> Mapping[str, object]:
    return {row.status.owner: row.urgency}


def _place_removable(row: HostRow) -> Mapping[str, object]:
    return {row.status.owner: row.urgency} if row.state is HostState.OFFLINE and row.status.can_dismiss else {}


def _place_online_by_version(row: HostRow) -> Mapping[str, object]:
    is_destination = bool(row.report.report.delivering_host)  # its agent is counted in the row of the agent's host
    return {} if row.status.is_offline or is_destination else {row.status.version: row.urgency}


def _place_by_certificate(row: HostRow) -> Mapping[str, object]:
    return {deployment.id.key: row.urgency for deployment in row.status.certificates}


def _place_by_deployment(row: HostRow) -> Mapping[tuple[str, HostDeploymentStatus], str]:
    return {(key, deployment.use): row.key for key, deployment in row.status.deployments_by_key.items()}


def _place_by_health(row: HostRow) -> Mapping[HealthLevel, str]:
    return {} if row.health_problem is None else {row.health_problem.health.level: row.key}


def _index_first_outages(row: HostRow | None) -> dict[str, HostOutage]:
    outages = row.certificate_outages if row else ()
    return {outage.prediction.certificate: outage for outage in reversed(outages)}


def _place_outage_by_certificate(outage: HostOutage) -> Mapping[str, object]:
    return {outage.prediction.certificate: (outage.sort_key, outage.prediction.host)}


def _place_by_outage_phase(row: HostRow) -> Mapping[OutagePhase, object]:
    return {outage.phase: (outage.sort_key, row.key) for outage in reversed(row.outages)}


def _place_by_problem(row: HostRow) -> Mapping[HostGroupKey, object]:
    return {(problem.kind, problem.details): (problem.rank, row.urgency) for problem in row.problems}


def _place_problem_by_kind(ranked: _RankedProblem) -> Mapping[HostFaultKind, object]:
    (kind, details), sort_key = ranked
    return {kind: (sort_key, details)}
