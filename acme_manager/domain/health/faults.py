"""Judges the places of a certificate. The result has one total for each kind of fault, however many hosts have it."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from datetime import datetime
from itertools import islice

import msgspec

from acme_manager.domain.alerts.severity import Severity
from acme_manager.domain.health.places import CertificatePlaces, FaultCode
from acme_manager.domain.health.rollout import Rollout
from acme_manager.domain.hosts.deployment_status import HostDeploymentStatus
from acme_manager.domain.renewal.plan import RenewalPlan, ValidityPeriod
from acme_manager.domain.text.name_lists import MAX_LISTED_NAMES, format_truncated_name_list

_FAULTS_OF_FAILED_DEPLOYMENTS = (
    FaultCode.REVOKED,
    FaultCode.UNTRUSTED,
    FaultCode.LEAKED_KEY,
    FaultCode.SERVER_KEY,
    FaultCode.NAME_REMOVED,
)
_FAULTS_OF_ANY_VERSION = (FaultCode.MISSING_CHAIN, FaultCode.UNCOVERED_NAMES)


class FaultTotal(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """One kind of fault at `place_count` places. `places` has the first of them, and `names` are affected there."""

    code: FaultCode
    severity: Severity
    places: tuple[str, ...]
    place_count: int
    names: Sequence[str] = ()
    outage_at: datetime | None = None  # the reported expiry of an outdated version

    @property
    def place_list(self) -> str:
        """The places, for a sentence."""
        return format_truncated_name_list(self.places, self.place_count)

    @property
    def is_failed_deployment(self) -> bool:
        """Whether the places lack the current version, rather than serving it in a wrong way."""
        return self.code not in _FAULTS_OF_ANY_VERSION


class JudgedPlaces(msgspec.Struct, frozen=True, kw_only=True):
    """The places of a certificate at one time. `faults` are in the order of their codes."""

    places: CertificatePlaces
    rollout: Rollout
    overdue_statuses: Sequence[HostDeploymentStatus]  # the worst first
    faults: Mapping[FaultCode, FaultTotal]

    def iter_transition_times(self) -> Iterator[datetime | None]:
        """Yield every time at which the result can change although the places don't."""
        yield self.rollout.deadline
        yield self.rollout.predecessor_expires_at
        for download in self.places.downloads:
            yield download.until


def judge_places(
    places: CertificatePlaces, validity: ValidityPeriod | None, plan: RenewalPlan | None, now: datetime
) -> JudgedPlaces:
    """Return the faults at the places of a certificate with this validity and renewal plan."""
    reported = places.hosts_by_fault
    rollout = Rollout(
        validity=validity,
        plan=plan,
        predecessor_end=places.predecessor_end,
        is_predecessor_rejected=FaultCode.REVOKED in reported or FaultCode.UNTRUSTED in reported,
        is_predecessor_leaked=FaultCode.LEAKED_KEY in reported,
    )
    overdue = [status for status in HostDeploymentStatus if status in places.hosts and rollout.is_overdue(status, now)]
    totals = list(_iter_failed_deployments(places, overdue, rollout.rate_overdue_host(now))) if overdue else []
    totals += [
        _add_up(places, code, Severity.BAD, [reported[code]]) for code in _FAULTS_OF_ANY_VERSION if code in reported
    ]
    faults = {total.code: total for total in totals if total.place_count}
    return JudgedPlaces(places=places, rollout=rollout, overdue_statuses=overdue, faults=faults)


def _iter_failed_deployments(
    places: CertificatePlaces, overdue: Sequence[HostDeploymentStatus], severity: Severity
) -> Iterator[FaultTotal]:
    reported = places.hosts_by_fault
    never_delivered = reported.get(FaultCode.NEVER_DELIVERED, ())
    outdated = [places.hosts[status] for status in overdue if status.is_outdated]
    yield _add_up(places, FaultCode.OUTDATED, severity, outdated, excluded=set(never_delivered))
    for code in _FAULTS_OF_FAILED_DEPLOYMENTS:
        yield _add_up(places, code, severity, [reported.get(code, ())])
    unserved = [places.hosts.get(HostDeploymentStatus.NOT_SERVED, ()), never_delivered]
    yield _add_up(places, FaultCode.NOT_SERVED, severity, unserved, set(reported.get(FaultCode.NAME_REMOVED, ())))


def _add_up(
    places: CertificatePlaces,
    code: FaultCode,
    severity: Severity,
    groups: Sequence[Collection[str]],
    excluded: Collection[str] = (),
) -> FaultTotal:
    """Return the total of the hosts in the groups, without reading thousands. `excluded` must be in the groups."""
    hosts = (host for group in groups for host in group if host not in excluded)
    return FaultTotal(
        code=code,
        severity=severity,
        places=tuple(islice(hosts, MAX_LISTED_NAMES)),
        place_count=sum(map(len, groups)) - len(excluded),
        names=places.names_by_fault.get(code, ()),
        outage_at=places.predecessor_end if code is FaultCode.OUTDATED else None,
    )
