"""A row of a host index: a host's status, and everything that can make that status outdated."""

from __future__ import annotations

import enum
from collections.abc import Collection, Iterator, Sequence
from datetime import datetime

import msgspec

from acme_manager.common.ports.clock import Clock
from acme_manager.common.util.paging import SortKey
from acme_manager.domain.access.filter import CertificateAccessFilter
from acme_manager.domain.certificates.names import normalize_for_search
from acme_manager.domain.certificates.version import is_same_version
from acme_manager.domain.health.health import IMMINENT_OUTAGE_PERIOD, HealthProblem
from acme_manager.domain.health.status_labels import HOST_USE_LABELS
from acme_manager.domain.hosts.host_report import InstalledCertificate
from acme_manager.server.services.hosts.reports.record import HostReport
from acme_manager.server.services.hosts.reports.registry import HostReportRegistry
from acme_manager.server.services.hosts.status.automatic_sync import iter_automatic_sync_transition_times
from acme_manager.server.services.hosts.status.crls import iter_crl_transition_times
from acme_manager.server.services.hosts.status.evaluator import (
    HostEvaluator,
    HostState,
    HostStatus,
    get_agent_request_deadline,
    split_by_service,
)
from acme_manager.server.services.hosts.status.faults import HostFault
from acme_manager.server.services.hosts.status.health import evaluate_host_problem
from acme_manager.server.services.hosts.status.outages import HostOutage, HostOutagePredictor, OutagePhase
from acme_manager.server.services.hosts.status.refusal import iter_refusal_transition_times
from acme_manager.server.services.hosts.status.summary import summarize_host
from acme_manager.server.services.state.state import ClusterState

OFFLINE_SEARCH_TERM = "silent"
DISCONNECTED_SEARCH_TERM = "disconnected"
REFUSED_SEARCH_TERM = "refused"
UNREPORTED_SEARCH_TERM = "unreported"


class Input(enum.IntEnum):
    """The kinds of inputs that a row depends on, apart from the host's report and the certificates in it."""

    TOKEN = enum.auto()  # by ID
    RENEWAL_STATE = enum.auto()  # by certificate key
    RENEWAL_POLICY = enum.auto()  # the configuration and the bulk operations
    REVOCATION = enum.auto()  # by serial number
    CRL_ISSUER = enum.auto()  # the availability of an issuer, by name
    OTHER_OWNERS_CERTIFICATE = enum.auto()  # by certificate key without the owner
    OTHER_OWNERS_HOST = enum.auto()  # by host name
    EXPIRED_UNMANAGED = enum.auto()  # the discovered certificates that cause an outage


Dependency = tuple[Input, str]


class HostRow(msgspec.Struct, frozen=True, kw_only=True, eq=False, weakref=True):
    """A host's status for one viewer, with the values by which hosts are searched, sorted and counted."""

    key: str
    report: HostReport
    status: HostStatus
    state: HostState
    urgency: SortKey  # problems first, and among offline hosts the longest offline
    search_text: str
    problems: Sequence[HostFault]  # the faults that raise alerts
    outages: Sequence[HostOutage]  # the earliest of each obstacle, the earliest first
    certificate_outages: Sequence[HostOutage]  # those of managed certificates, the earliest first
    health_problem: HealthProblem | None  # from all other outages
    dependencies: Sequence[Dependency]


def build_host_row(
    evaluator: HostEvaluator,
    state: ClusterState,
    reports: HostReportRegistry,
    clock: Clock,
    host: HostReport,
    access: CertificateAccessFilter,
    unavailable_issuers: Collection[str],
) -> tuple[HostRow, list[float]] | None:
    """Return a host's row and the Unix times at which time alone can change it; None if the host is not visible.

    The times don't include those at which the report ages, because the report registry announces these.
    """
    status = evaluator.evaluate_host(host, access)
    if status is None:
        return None
    now = clock.now()
    predictor = HostOutagePredictor(
        evaluator=evaluator,
        state=state,
        reports=reports,
        host=host,
        refusal=status.refusal,
        access=access,
        unavailable_issuers=unavailable_issuers,
        now=now,
    )
    outages = predictor.predict_outages()
    earliest_outages = dict[str, HostOutage]()
    for outage in outages:
        earliest_outages.setdefault(outage.prediction.obstacle, outage)
    inputs = _RowInputs(evaluator, state, host)
    # An outage without a known start has the current time. As a transition, that time would outdate the row at once.
    inputs.times += [outage.prediction.at for outage in outages if outage.phase is not OutagePhase.NOW]
    certificate_outages = tuple(outage for outage in outages if evaluator.get_facts(outage.prediction.certificate))
    other_outages = [outage for outage in outages if not evaluator.get_facts(outage.prediction.certificate)]
    health_problem = evaluate_host_problem(host, other_outages, now)
    inputs.times += [outage.prediction.at - IMMINENT_OUTAGE_PERIOD.total_seconds() for outage in other_outages]
    summary = summarize_host(status)
    offline_since = status.reported.timestamp() if status.is_offline else 0
    row = HostRow(
        key=host.key,
        report=host,
        status=status,
        state=summary.state,
        urgency=(
            summary.severity.rank,
            status.is_offline,
            -len(status.problem_deployments),
            offline_since,
            status.name,
            status.owner,
        ),
        search_text=_build_search_text(status),
        problems=tuple(fault for fault in summary.faults if fault.raises_alert),
        outages=tuple(earliest_outages.values()),
        certificate_outages=certificate_outages,
        health_problem=health_problem,
        dependencies=tuple(dict.fromkeys(inputs.dependencies)),
    )
    return row, inputs.times


def remove_owner_from_key(key: str) -> str:
    """Return the key of a host or certificate without its owner."""
    return key.partition("/")[2]


class _RowInputs:
    """Collects the dependencies and transition times of a host's status and outages."""

    def __init__(self, evaluator: HostEvaluator, state: ClusterState, host: HostReport) -> None:
        self._evaluator = evaluator
        self._host = host
        self.times = [*iter_crl_transition_times(host), *iter_refusal_transition_times(host, state.tokens)]
        self.times += iter_automatic_sync_transition_times(host)
        self.dependencies: list[Dependency] = [(Input.TOKEN, token_id) for token_id in host.senders]
        self.dependencies += [(Input.CRL_ISSUER, crl.issuer) for crl in host.report.crls]
        if host.report.foreign:
            self.dependencies.append((Input.EXPIRED_UNMANAGED, ""))
        for installed in host.report.certificates:
            for entry in (installed, *split_by_service(installed)):
                self.times += [at.timestamp() for at in self._inspect_deployment(entry) if at is not None]

    def _inspect_deployment(self, installed: InstalledCertificate) -> Iterator[datetime | None]:
        """Add the dependencies of one deployment, and yield its transition times."""
        key = installed.build_certificate_key(self._host.owner)
        served = installed.served
        facts = self._evaluator.get_facts(key)
        if facts is None:
            self.dependencies.append((Input.OTHER_OWNERS_CERTIFICATE, remove_owner_from_key(key)))
            self.dependencies.append((Input.OTHER_OWNERS_HOST, self._host.report.host))
            if served is not None:
                self.dependencies.append((Input.REVOCATION, served.serial_number))
                yield served.end
            yield get_agent_request_deadline(installed)
            return
        yield facts.validity.end if facts.validity else None
        self.dependencies.append((Input.REVOCATION, installed.serial_number))
        if is_same_version(installed.fingerprint, facts.certificate) and (served is None or served.ok):
            return  # the usual case: only the certificate's expiry, revocation or replacement changes anything
        self.dependencies.append((Input.RENEWAL_STATE, key))
        self.dependencies.append((Input.RENEWAL_POLICY, ""))
        if served is not None:
            self.dependencies.append((Input.REVOCATION, served.serial_number))
        yield installed.expiry_in_use
        self.times += self._evaluator.get_schedule(facts).transition_times


def _build_search_text(host: HostStatus) -> str:
    labels = {HOST_USE_LABELS[deployment.use] for deployment in host.certificates}
    if host.refusal:
        labels.add(REFUSED_SEARCH_TERM)
    if host.is_offline:
        labels.update(("offline", OFFLINE_SEARCH_TERM))
    if host.disconnected_at:
        labels.add(DISCONNECTED_SEARCH_TERM)
    if host.unreported:
        labels.update(("certificate not reported", UNREPORTED_SEARCH_TERM))
    labels.update(deployment.label for deployment in host.certificates)
    titles = (deployment.title for deployment in host.certificates)
    return normalize_for_search(" ".join((host.name, host.owner, host.version, *labels, *host.senders, *titles)))
