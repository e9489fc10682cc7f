"""Finds the problems of the node, its cluster and its CAs."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from datetime import UTC, datetime, timedelta
from functools import partial
from operator import attrgetter

import attrs
from msgspec.structs import replace

from acme_manager.common.config.model import VAULT_PKI, IssuerConfig
from acme_manager.common.errors import HookFailed, StorageUnavailable, WrongStorage
from acme_manager.common.observability.recent_warnings import LoggedWarning
from acme_manager.common.ports.clock import Clock
from acme_manager.common.ports.cluster import ClusterPort
from acme_manager.domain.alerts.active_alert import describe_from_runbook, summarize_problem
from acme_manager.domain.alerts.alert import Alert
from acme_manager.domain.alerts.explanation import ISSUER_ALERT_CAUSES, ISSUER_ALERT_PREFIX
from acme_manager.domain.alerts.problem import Blockage, Fix, Problem, Symptoms
from acme_manager.domain.alerts.runbook import get_runbook_entry, load_runbook_entries
from acme_manager.domain.alerts.severity import Severity
from acme_manager.domain.alerts.text import AlertText
from acme_manager.domain.alerts.visibility import Reader, Subject, Visibility
from acme_manager.domain.certificates.titles import build_page_url
from acme_manager.domain.orders.causes import PRIVATE_CA
from acme_manager.domain.refs import ObjectKind, Ref
from acme_manager.domain.text.name_lists import format_truncated_name_list
from acme_manager.domain.text.sentences import append_error, format_as_sentence
from acme_manager.domain.times import format_rfc3339, format_utc_time, parse_timestamp
from acme_manager.server.dns.solver_factory import DnsSolverFactory
from acme_manager.server.embedded_storage.decisions import CLUSTER_COMPONENT, is_message_about_down_hosts
from acme_manager.server.ring.seeds import parse_seed
from acme_manager.server.services.access.offboarding.offboarded_users import OffboardedUsers
from acme_manager.server.services.access.restore_review import RestoreReviews
from acme_manager.server.services.activity.node_status import NodeStatusExchange
from acme_manager.server.services.activity.plain_http import PlainHttpMonitor
from acme_manager.server.services.activity.refused_agents import RefusedAgentMonitor
from acme_manager.server.services.backup.backup import LastBackupMonitor
from acme_manager.server.services.backup.status import BackupStatus
from acme_manager.server.services.certificates.identity_scan import IdentityReports
from acme_manager.server.services.collections.damage import list_damaged_paths
from acme_manager.server.services.issuers.defining_files import find_credentials_files, find_issuer_files
from acme_manager.server.services.issuers.dns_status import DnsStatusRecords
from acme_manager.server.services.issuers.health import IssuerHealth, IssuerHealthRegistry
from acme_manager.server.services.issuers.issuers import IssuerRegistry
from acme_manager.server.services.issuers.renewability_monitor import RenewabilityMonitor
from acme_manager.server.services.limits.ca_budgets import CaRateLimitBudgets
from acme_manager.server.services.renewal.ari import MovedRenewalWindows
from acme_manager.server.services.runtime.background_tasks import WorkerRunTracker
from acme_manager.server.services.runtime.readiness import (
    DependencyHealthTracker,
    LatestDenial,
    NodeHealthChecker,
    get_write_unavailable_error,
)
from acme_manager.server.services.settings import Settings
from acme_manager.server.services.state.tables import SharedMapRecords

ACCOUNT_ALERT_PREFIX = "account at "
OTHER_CA_ALERT_PREFIX = "other CA of "
WINDOWS_ALERT_PREFIX = "windows of "
DNS_CREDENTIALS_ALERT_PREFIX = "failed DNS credentials "
NO_LEADER_ALERT_KEY = "leader"
_READ_ONLY_MESSAGE = "Without a leader, certificates can be downloaded, but not requested, renewed or changed."
_ISSUANCE = Subject(visibility=Visibility.EVERYONE)
_WITHOUT_LEADER = Blockage(explains=Symptoms(causes=("cluster",), runbook_keys=("overdue",)), stops_crls=True)
_WITHOUT_STORAGE = Blockage(
    explains=Symptoms(causes=("storage", "cluster"), runbook_keys=("overdue",)), stops_crls=True
)
_CA_CERTIFICATE_FAILURES = Symptoms(causes=(PRIVATE_CA, "wrong_certificate", "order_held"))
# The runbook entries of failures to write a TXT record. The CA's lookups and DNSSEC fail for other reasons.
_DNS_WRITE_FAILURES = ("credentials", "unknown_zone", "dns", "DNS provider unavailable", "TSIG response", "TSIG clock")
_LEADER_START_PERIOD = timedelta(minutes=1)
_CLUSTER = Subject(visibility=Visibility.PUBLIC)


@attrs.frozen(kw_only=True, eq=False, repr=False)
class SystemAlertContext:
    """The inputs from which the problems of the installation are found."""

    cluster: ClusterPort
    settings: Settings
    clock: Clock
    health: NodeHealthChecker
    storage_denial: LatestDenial
    dependencies: DependencyHealthTracker
    budgets: CaRateLimitBudgets
    backups: BackupStatus
    last_backup: LastBackupMonitor
    issuers: IssuerRegistry
    issuer_findings: IssuerHealthRegistry
    dns_solvers: DnsSolverFactory
    dns_status: DnsStatusRecords
    renewability: RenewabilityMonitor
    worker_runs: WorkerRunTracker
    plain_http: PlainHttpMonitor
    refused_agents: RefusedAgentMonitor
    node_status: NodeStatusExchange
    moved_windows: SharedMapRecords[MovedRenewalWindows]
    identity_reports: IdentityReports
    restore_reviews: RestoreReviews
    offboarded_users: OffboardedUsers


def build_issuer_subject(name: str, visibility: Visibility = Visibility.PUBLIC) -> Subject:
    """Return an issuer as the subject of a problem."""
    return Subject(ref=Ref(kind=ObjectKind.ISSUER, name=name), visibility=visibility)


def find_issuance_blockers(context: SystemAlertContext) -> Iterator[Problem]:
    """Yield the problems that stop all orders and renewals. No leader can notify about them: see dispatcher.py."""
    yield from _find_missing_leader(context)
    yield from _find_unavailable_storage(context)


def _find_missing_leader(context: SystemAlertContext) -> Iterator[Problem]:
    error = get_write_unavailable_error(context.cluster)
    if error is None or _is_leader_unreachable_from_here(context):
        return
    if isinstance(error, WrongStorage):
        key = f"storage of {context.cluster.name}"
        yield Problem(
            key=key,
            code=error.runbook_key,
            subject=_ISSUANCE,
            blocks=(_WITHOUT_STORAGE,),
            names=("This node",),
            reason=str(error),
            severity=Severity.BAD,
        )
        return
    runbook_key = "cluster without storage" if isinstance(error, StorageUnavailable) else error.runbook_key or "cluster"
    detail = append_error(_READ_ONLY_MESSAGE, format_as_sentence(error))
    yield Problem(
        key=NO_LEADER_ALERT_KEY,
        code=runbook_key,
        subject=_ISSUANCE,
        blocks=(_WITHOUT_STORAGE if isinstance(error, StorageUnavailable) else _WITHOUT_LEADER,),
        reason=detail,
        severity=Severity.BAD,
        fix=Fix("cluster"),
        needs_person=False,
    )


def _find_unavailable_storage(context: SystemAlertContext) -> Iterator[Problem]:
    error = context.health.latest.get("storage")
    if error:
        detail = append_error(
            "Until storage works again, no certificate can be saved, and server-generated "
            "private keys can't be downloaded. Only certificates in this node's memory can be downloaded.",
            format_as_sentence(error),
        )
        denial = context.storage_denial()
        runbook_key = denial.runbook_key if denial else "storage"
        yield Problem(
            key="storage",
            code=runbook_key,
            case=_get_storage_case(context),
            subject=_ISSUANCE,
            blocks=(_WITHOUT_STORAGE,),
            severity=Severity.BAD,
            title=get_runbook_entry("storage").title,
            reason=detail,
            needs_person=False,
        )


def _get_storage_case(context: SystemAlertContext) -> str:
    """Return the runbook case for advice that depends on the kind of storage."""
    return "external" if context.settings.config.embedded is None else "embedded"


def find_storage_rollback(context: SystemAlertContext) -> Iterator[Problem]:
    """Yield a problem if storage was restored from a snapshot."""
    if rollback := context.health.latest.get("restored"):
        yield Problem(key="restored", code="restored", subject=_CLUSTER, reason=rollback)


def find_damaged_records(context: SystemAlertContext) -> Iterator[Problem]:
    """Yield a problem if records in storage can't be read."""
    paths = list_damaged_paths(context.cluster)
    if paths:
        reason = f"Unreadable: {format_truncated_name_list(paths)}"
        yield Problem(key="damaged records", code="damaged records", reason=reason, severity=Severity.BAD)


def find_issuer_problems(context: SystemAlertContext) -> Iterator[Problem]:
    """Yield the failed health checks of issuers, and their warnings."""
    for name, finding in context.issuer_findings.all().items():
        subject = build_issuer_subject(name, Visibility.EVERYONE)
        files = find_issuer_files(context.settings.config, name)
        problem = partial(Problem, subject=subject, names=(name,), fix=Fix("issuers"), defining_files=files)
        if not finding.ok:
            code = _issuer_runbook_key(context.settings.issuers.get(name), finding)
            summary = f"This issuer can't issue or renew certificates.{_describe_failover(context, name)}"
            reason = append_error(summary, format_as_sentence(finding.error))
            outage = Blockage(issuer=name, explains=Symptoms(causes=ISSUER_ALERT_CAUSES), stops_crls=True)
            yield problem(
                key=ISSUER_ALERT_PREFIX + name,
                code=code,
                case=_get_storage_case(context),
                reason=reason,
                since=finding.since,
                blocks=(outage,),
            )
        if finding.warning:
            blocks = tuple(_iter_warning_blockages(name, finding))
            yield problem(
                key=ACCOUNT_ALERT_PREFIX + name, code=finding.warning_key, reason=finding.warning, blocks=blocks
            )


def _iter_warning_blockages(issuer: str, finding: IssuerHealth) -> Iterator[Blockage]:
    whole_issuer = partial(Blockage, issuer=issuer, is_forecast=finding.ok)
    if finding.chain_defect:
        yield whole_issuer(explains=_CA_CERTIFICATE_FAILURES)
    elif finding.own_end is not None:
        yield whole_issuer(explains=_CA_CERTIFICATE_FAILURES, starts_at=finding.own_end, limits_validity=True)
    for profile in finding.withdrawn:  # an order checks its profile before the CA can reject anything else
        yield Blockage(issuer=issuer, profile=profile, explains=Symptoms(runbook_keys=("rejected",)))


def find_failed_dns_credentials(context: SystemAlertContext) -> Iterator[Problem]:
    """Yield the DNS credentials whose failure blocks renewals."""
    for name, failures in context.dns_status.find_blocking_failures().items():
        status = max(failures.values(), key=lambda failure: failure.at)
        reason = append_error(f"The last {status.source} failed for {status.domain}.", status.error)
        if len(failures) > 1:
            zones = (zone or failure.domain for zone, failure in failures.items())
            reason = f"Failed zones: {format_truncated_name_list(zones, len(failures))}. {reason}"
        yield Problem(
            key=DNS_CREDENTIALS_ALERT_PREFIX + name,
            code="failed DNS credentials",
            subject=Subject(ref=Ref(kind=ObjectKind.DNS_CREDENTIALS, name=name), visibility=Visibility.PUBLIC),
            names=(name,),
            reason=reason,
            blocks=(
                Blockage(
                    dns_credentials=name,
                    zones=tuple(sorted(failures)),
                    explains=Symptoms(runbook_keys=_DNS_WRITE_FAILURES),
                ),
            ),
            silence_parts=tuple(failures),
            fix=_build_credentials_fix(context, name),
            defining_files=find_credentials_files(context.settings.config, [name]),
        )


def _build_credentials_fix(context: SystemAlertContext, name: str) -> Fix:
    if not context.settings.config.dns_credentials[name].is_stored:
        return Fix("dns")
    form = build_page_url("dns-credentials-edit", edited=name)
    return Fix(form, "Edit DNS credentials", read_only_page="dns")


def _describe_failover(context: SystemAlertContext, issuer: str) -> str:
    """Return a sentence that names an issuer's healthy fallback CAs; empty if there are none."""
    config = context.settings.issuers.get(issuer)
    if config is None:
        return ""
    findings = context.issuer_findings.all()
    healthy = [name for name in config.fallback if name in findings and findings[name].ok]
    return f" Until this CA recovers, orders can fail over to: {', then '.join(healthy)}." if healthy else ""


def _issuer_runbook_key(config: IssuerConfig | None, finding: IssuerHealth) -> str:
    """Return the runbook entry for a failed health check. A private CA has neither an ACME URL nor an account."""
    if config is None or config.type != VAULT_PKI:
        return finding.cause
    return PRIVATE_CA if finding.directory else "private CA unavailable"


def find_certificates_of_previous_cas(context: SystemAlertContext) -> Iterator[Problem]:
    """Yield the issuers that still have certificates from their previous CA."""
    for name, finding in context.issuer_findings.all().items():
        if finding.from_before:
            subject = "A certificate" if finding.from_before == 1 else f"{finding.from_before} certificates"
            since = finding.new_ca_since  # unknown for a CA without an ACME account
            detail = f"The issuer has used its current CA since {format_utc_time(since)}." if since else ""
            yield Problem(
                key=OTHER_CA_ALERT_PREFIX + name,
                code="other CA",
                subject=build_issuer_subject(name, Visibility.ADMINISTRATORS),
                names=(subject, name),
                arguments={"TIME": format_rfc3339(since)} if since else {},
                reason=detail,
                since=since,
                fix=Fix("operations"),
            )


def _storage_error_caused_by_down_nodes(context: SystemAlertContext) -> str:
    """Return embedded storage's error if it concerns only nodes that are down, so that both become one alert."""
    down = [
        member["address"]
        for member in context.cluster.describe_members()
        if member.get("state") == "Unhealthy" and "address" in member
    ]
    error = context.dependencies.latest_results().get(CLUSTER_COMPONENT) or ""
    return (
        error
        if is_message_about_down_hosts(error, [parse_seed(member_address).host for member_address in down])
        else ""
    )


def find_member_problems(context: SystemAlertContext) -> Iterator[Problem]:
    """Yield the other nodes that are down, use the wrong storage, or block a new storage format."""
    members = context.cluster.describe_members()
    _, _, storage = _storage_error_caused_by_down_nodes(context).partition(": ")
    for member in members:
        if member.get("trouble") and member["name"] != context.cluster.name:
            key = f"storage of {member['name']}"
            name = f"Node {member['name']}"
            yield Problem(
                key=key,
                code="wrong storage",
                subject=_CLUSTER,
                names=(name,),
                reason=member["trouble"],
                severity=Severity.BAD,
                fix=Fix("cluster"),
            )
        if member.get("state") == "Unhealthy":
            key = f"node {member['name']}"
            detail = storage and f"Embedded storage reports: {storage}"
            yield Problem(
                key=key,
                code="node",
                subject=_CLUSTER,
                names=(member["name"],),
                reason=detail,
                since=member.get("heartbeat"),
                fix=Fix("cluster"),
            )
    member_names = {member["name"] for member in members}
    statistics = context.cluster.get_statistics()
    if missing_voters := [name for name in statistics.get("voters", ()) if name not in member_names]:
        yield Problem(
            key="voters",
            code="node",
            subject=_CLUSTER,
            names=(format_truncated_name_list(missing_voters),),
            fix=Fix("cluster"),
        )
    if blocking_hosts := statistics.get("format_blocked_by"):
        yield Problem(
            key="format blocked",
            code="format blocked",
            names=(format_truncated_name_list(blocking_hosts),),
            reason=f"The cluster keeps storage format {context.cluster.get_data_format()}, so features that need a "
            "newer format are unavailable",
        )


def _is_leader_unreachable_from_here(context: SystemAlertContext) -> bool:
    """Return whether there is a leader that this node can't reach. Others can, so orders and renewals go on."""
    return context.cluster.get_statistics().get("leader_elsewhere") is not None


def _find_failing_dependencies(context: SystemAlertContext) -> Iterator[Problem]:
    if _is_leader_unreachable_from_here(context):
        detail = f"{format_as_sentence(context.cluster.explain_why_not_writable())} Write requests to this node fail."
        yield Problem(key="leader elsewhere", code="forwarding", subject=_CLUSTER, reason=detail, fix=Fix("cluster"))
    for part, error in context.dependencies.latest_results().items():
        if error and error != _storage_error_caused_by_down_nodes(context):
            yield replace(build_dependency_problem(part, error), case=_get_storage_case(context))


def build_dependency_problem(part: str, error: str = "") -> Problem:
    """Return the problem of a part of `/ready`, which has failed or will expire."""
    _, _, name = part.partition(" ")
    blocks = tuple(iter_dependency_blockages(part))
    return Problem(key=part, code=part, subject=_CLUSTER, names=(name,), reason=error, blocks=blocks)


def iter_dependency_blockages(part: str) -> Iterator[Blockage]:
    """Yield what the failure of a part of `/ready` stops. Other nodes derive this from the problem's key."""
    kind, _, name = part.partition(" ")
    if name and kind == "plugin":
        yield Blockage(explains=Symptoms(runbook_keys=(HookFailed.runbook_key,)))
    elif name and kind == "dns":
        yield Blockage(dns_provider=name, explains=Symptoms(runbook_keys=("configuration", *_DNS_WRITE_FAILURES)))


def find_failing_workers(context: SystemAlertContext) -> Iterator[Problem]:
    """Yield the workers whose last run has failed, or whose next run is overdue."""
    now = context.clock.now()
    for run in context.worker_runs.latest_runs():
        if run.error or (run.is_overdue(now) and (not run.leader_only or _has_established_leader(context))):
            key = f"worker {run.worker}"
            shared_cause = run.cause if run.error else "overdue"
            yield Problem(
                key=key,
                code="worker",
                subject=_CLUSTER,
                names=(run.title, run.node),
                reason=run.error or "The next run is overdue",
                since=run.succeeded if run.error else run.ended,
                fix=Fix("cluster"),
                group=f"workers {shared_cause}" if shared_cause else "",
                blocks=(Blockage(explains=Symptoms(runbook_keys=("overdue",))),) if run.worker == "renewal" else (),
                notified_as=key,
                facts=run,
                describe=_describe_workers,
            )


def _has_established_leader(context: SystemAlertContext) -> bool:
    """Return True if the cluster has a leader that has had time to load the state and start its workers."""
    if context.cluster.get_leader_name() is None:
        return False
    elected_at = parse_timestamp(context.cluster.get_statistics().get("leader_since") or "")
    return elected_at is None or abs(context.clock.now() - elected_at) >= _LEADER_START_PERIOD


def _describe_workers(problems: Sequence[Problem], reader: Reader) -> AlertText:
    text = describe_from_runbook(problems, reader)
    if len(problems) == 1:
        return replace(text, alert_key=problems[0].key)
    nodes = format_truncated_name_list(sorted({problem.names[1] for problem in problems}))
    return replace(text, title=f"{len(problems)} workers are failing on {nodes}")


def find_moved_renewal_windows(context: SystemAlertContext) -> Iterator[Problem]:
    """Yield the issuers that ask for the early renewal of many certificates."""
    for name, moved in context.moved_windows.items():
        if moved.should_alert(context.clock.now().timestamp()):
            yield Problem(
                key=WINDOWS_ALERT_PREFIX + name,
                code="windows",
                subject=build_issuer_subject(name),
                names=(name,),
                reason=f"Certificates affected so far: {moved.number:,}",
                since=datetime.fromtimestamp(moved.many_since, UTC),
                is_urgent=True,
                fix=Fix(
                    build_page_url("operation-new", kind="replace", ari="on", issuers=name),
                    "Replace now",
                    read_only_page="issuers",
                ),
            )


def _find_configuration_problems(context: SystemAlertContext) -> Iterator[Problem]:
    if context.settings.reload_error:
        yield Problem(key="config.yml", code="config.yml", reason=context.settings.reload_error)
    if context.settings.pending_restart:
        yield Problem(key="restart", code="restart", reason=context.settings.pending_restart)
    if lockout := context.settings.config.admin_lockout_error:
        yield Problem(
            key="locked out", code="locked out", reason=f"{lockout.where} {lockout.message}", severity=Severity.BAD
        )


def find_plain_http_callers(context: SystemAlertContext) -> Iterator[Problem]:
    """Yield a reminder during a migration to TLS. Operators know of the migration, so they are not notified."""
    callers = context.plain_http.recent_callers()
    if callers or context.plain_http.is_plain_http_unused:
        unused_message = "No client has used plain HTTP for a day. Also check jobs that run only weekly or monthly"
        reason = f"These clients use plain HTTP: {format_truncated_name_list(callers)}" if callers else unused_message
        yield Problem(key="plain callers", code="plain callers", reason=reason, needs_person=False)


def _find_clients_without_tls(monitor: PlainHttpMonitor) -> Iterator[Problem]:
    """Yield one problem if this node has served or refused a client without TLS. It lists the clients of all nodes."""
    refused_clients = list(dict.fromkeys(map(str, monitor.list_refused_clients())))
    if not refused_clients and not monitor.exposed_callers.list_local():
        return
    sentences = []
    exposed_clients = monitor.exposed_callers.list_all()
    if exposed_clients:
        sentences.append(f"Others can read the credentials of {format_truncated_name_list(exposed_clients)}")
    if refused_clients:
        sentences.append(f"A private key or a backup was refused to {format_truncated_name_list(refused_clients)}")
    yield Problem(key="plain http refused", code="plain http", reason=". ".join(sentences))


def find_log_warnings(context: SystemAlertContext) -> Iterator[Problem]:
    """Yield each warning that only logs report, merged across nodes. Transient warnings have an end."""
    warnings_by_text = defaultdict[str, dict[str, LoggedWarning]](dict)
    now = context.clock.now()
    for node, warnings in sorted(context.node_status.log_warnings_by_node().items()):
        for warning in warnings:
            if now < warning.until:
                warnings_by_text[warning.text][node] = warning
    for text, warnings_by_node in warnings_by_text.items():
        last = max(warnings_by_node.values(), key=attrgetter("last"))
        runbook_key = last.row if last.row in load_runbook_entries() else "log"  # a later release may know more
        names = (format_truncated_name_list(warnings_by_node), text)
        yield Problem(
            key=f"log {text}",
            code=runbook_key,
            names=names[: get_runbook_entry(runbook_key).placeholder_count],
            reason=last.about,
            since=last.first,
            until=None if last.is_recurring else last.until,
            fix=Fix("cluster"),
            needs_person=last.is_recurring,
        )


def get_no_leader_alert(context: SystemAlertContext) -> Alert | None:
    """Return the alert for a cluster without a leader, with an episode ID that all nodes share, or None."""
    for problem in _find_missing_leader(context):
        if problem.key == NO_LEADER_ALERT_KEY:
            episode = str(context.cluster.get_statistics().get("leader_since") or "")
            return replace(summarize_problem(problem, Reader()), episode=episode)
    return None


def find_local_problems(context: SystemAlertContext) -> Iterator[Problem]:
    """Yield the problems that only this node can detect about itself. node_alerts.py limits their fields."""
    yield from _find_failing_dependencies(context)
    yield from _find_configuration_problems(context)
    yield from _find_clients_without_tls(context.plain_http)
