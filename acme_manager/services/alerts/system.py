"""Computes the alerts of the node, its cluster and its CAs, for the home page and for notifications."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from datetime import UTC, datetime
from functools import partial
from operator import attrgetter
from typing import Any

import attrs
from msgspec.structs import replace

from acme_manager.config.model import VAULT_PKI, IssuerConfig
from acme_manager.domain.alerts.alert import Alert
from acme_manager.domain.alerts.explanation import FAILOVER_SENTENCE_PREFIX, ISSUER_ALERT_PREFIX
from acme_manager.domain.alerts.runbook import get_runbook_entry, load_runbook_entries
from acme_manager.domain.alerts.runbook_alerts import build_runbook_alert
from acme_manager.domain.alerts.severity import Severity
from acme_manager.domain.certificates.titles import build_page_url
from acme_manager.domain.cluster import formats
from acme_manager.domain.limits.ca_budget import ACCOUNT_BUCKET, RateLimitBucket
from acme_manager.domain.limits.ca_rate_limits import RateLimitKind
from acme_manager.domain.orders.causes import PRIVATE_CA
from acme_manager.domain.text.name_lists import format_truncated_name_list
from acme_manager.domain.text.sentences import format_as_sentence
from acme_manager.domain.times import format_utc_time
from acme_manager.errors import StorageUnavailable, WrongStorage
from acme_manager.observability.recent_warnings import LoggedWarning
from acme_manager.ports.clock import Clock
from acme_manager.ports.cluster import ClusterPort
from acme_manager.ring.seeds import parse_seed
from acme_manager.services.access.offboarded_users import OffboardedUsers
from acme_manager.services.access.restore_review import RestoreReviews
from acme_manager.services.activity.node_status import NodeStatusExchange
from acme_manager.services.activity.plain_http import PlainHttpMonitor
from acme_manager.services.alerts.identities import identity_alerts
from acme_manager.services.backup.backup import LastBackupMonitor
from acme_manager.services.certificates.identity_scan import IdentityReports
from acme_manager.services.collections.damage import list_damaged_paths
from acme_manager.services.issuers.dns_status import DnsStatusRecords
from acme_manager.services.issuers.health import IssuerHealth, IssuerHealthRegistry
from acme_manager.services.issuers.renewability_monitor import RenewabilityMonitor
from acme_manager.services.limits.ca_budgets import IssuerBudget
from acme_manager.services.renewal.ari import MovedRenewalWindows
from acme_manager.services.runtime.background_tasks import WorkerRunTracker
from acme_manager.services.runtime.readiness import (
    DependencyHealthTracker,
    LatestDenial,
    NodeHealthChecker,
    get_write_unavailable_error,
)
from acme_manager.services.settings import Settings
from acme_manager.services.state.tables import SharedMapRecords
from acme_manager.storage.embedded.decisions import CLUSTER_COMPONENT, is_message_about_down_hosts

ACCOUNT_ALERT_PREFIX = "account at "
OTHER_CA_ALERT_PREFIX = "other CA of "
WINDOWS_ALERT_PREFIX = "windows of "
DNS_CREDENTIALS_ALERT_PREFIX = "failed DNS credentials "
NO_LEADER_ALERT_KEY = "leader"
_READ_ONLY_MESSAGE = "Without a leader, certificates can be downloaded, but not requested, renewed or changed."
PLAIN_HTTP_ALERT_KEY = "plain callers"  # operators know of this alert, since they are migrating to TLS


@attrs.frozen(kw_only=True, eq=False, repr=False)
class SystemAlertContext:
    """The inputs from which system alerts are computed."""

    cluster: ClusterPort
    settings: Settings
    clock: Clock
    health: NodeHealthChecker
    storage_denial: LatestDenial
    dependencies: DependencyHealthTracker
    backup: LastBackupMonitor
    issuer_findings: IssuerHealthRegistry
    dns_status: DnsStatusRecords
    renewability: RenewabilityMonitor
    worker_runs: WorkerRunTracker
    plain_http: PlainHttpMonitor
    node_status: NodeStatusExchange
    moved_windows: SharedMapRecords[MovedRenewalWindows]
    identity_reports: IdentityReports
    restore_reviews: RestoreReviews
    offboarded_users: OffboardedUsers


def compute_system_alerts(
    context: SystemAlertContext, budgets: Mapping[str, IssuerBudget], *, sees_all: bool, is_admin: bool
) -> list[Alert]:
    """Return the system alerts, the most severe first.

    Without `sees_all`, only alerts that affect an owner's certificates are included.
    """
    alerts = [
        *issuance_blocking_alerts(context, for_owner=not sees_all),
        *_issuer_health_alerts(context, for_owner=not sees_all),
    ]
    if sees_all:
        alerts += [*_storage_rollback_alerts(context), *_cluster_member_alerts(context), *_dependency_alerts(context)]
        alerts += [
            *_background_worker_alerts(context),
            *_dns_credentials_alerts(context),
            *_rate_limit_alerts(budgets),
            *_overdue_backup_alerts(context),
            *_moved_renewal_window_alerts(context),
        ]
    if is_admin:
        alerts += [*identity_alerts(context.identity_reports.latest()), *_previous_ca_certificate_alerts(context)]
        alerts += [
            *_damaged_record_alerts(context),
            *context.restore_reviews.build_alerts(),
            *context.offboarded_users.build_alerts(),
            *_configuration_alerts(context),
            *_unencrypted_api_alerts(context),
            *_plain_http_caller_alerts(context),
            *_log_warning_alerts(context),
        ]
    return sorted(alerts, key=lambda alert: alert.severity.rank)


def issuance_blocking_alerts(context: SystemAlertContext, *, for_owner: bool = False) -> Iterator[Alert]:
    """Yield the alerts that stop all orders and renewals. `for_owner` selects the wording for non-administrators."""
    yield from _no_leader_alerts(context, for_owner=for_owner)
    yield from _storage_alerts(context, for_owner=for_owner)


def _no_leader_alerts(context: SystemAlertContext, *, for_owner: bool = False) -> Iterator[Alert]:
    error = get_write_unavailable_error(context.cluster)
    if error is None or _is_leader_unreachable_from_here(context):
        return
    if isinstance(error, WrongStorage):
        key = f"storage of {context.cluster.name}"
        yield build_runbook_alert(
            key, error.runbook_key, "This node", reason=error, severity=Severity.BAD, for_owner=for_owner
        )
        return
    runbook_key = "cluster without storage" if isinstance(error, StorageUnavailable) else error.runbook_key or "cluster"
    detail = f"{format_as_sentence(error)} {_READ_ONLY_MESSAGE}"
    yield build_runbook_alert(
        NO_LEADER_ALERT_KEY, runbook_key, reason=detail, severity=Severity.BAD, page="cluster", for_owner=for_owner
    )


def _storage_alerts(context: SystemAlertContext, *, for_owner: bool) -> Iterator[Alert]:
    error = context.health.latest.get("storage")
    if error:
        detail = (
            f"{format_as_sentence(error)} Until storage works again, no certificate can be saved, and server-generated "
            "private keys can't be downloaded. Only certificates in this node's memory can be downloaded."
        )
        denial = context.storage_denial()
        runbook_key = denial.runbook_key if denial else "storage"
        alert = build_runbook_alert("storage", runbook_key, reason=detail, severity=Severity.BAD, for_owner=for_owner)
        yield replace(alert, title=get_runbook_entry("storage").title)


def _storage_rollback_alerts(context: SystemAlertContext) -> Iterator[Alert]:
    if rollback := context.health.latest.get("restored"):
        yield build_runbook_alert("restored", "restored", reason=rollback)


def _damaged_record_alerts(context: SystemAlertContext) -> Iterator[Alert]:
    paths = list_damaged_paths(context.cluster)
    if paths:
        reason = f"Unreadable: {format_truncated_name_list(paths)}"
        yield build_runbook_alert("damaged records", "damaged records", reason=reason, severity=Severity.BAD)


def _issuer_health_alerts(context: SystemAlertContext, *, for_owner: bool) -> Iterator[Alert]:
    alert = partial(build_runbook_alert, page="issuers", for_owner=for_owner)
    for name, finding in context.issuer_findings.all().items():
        if not finding.ok:
            runbook_key = _issuer_runbook_key(context.settings.issuers.get(name), finding)
            reason = format_as_sentence(finding.error) + _describe_failover(context, name)
            yield alert(ISSUER_ALERT_PREFIX + name, runbook_key, name, reason=reason, since=finding.since)
        if finding.warning:
            yield alert(ACCOUNT_ALERT_PREFIX + name, finding.warning_key, name, reason=finding.warning)


def _dns_credentials_alerts(context: SystemAlertContext) -> Iterator[Alert]:
    can_store_parts = context.cluster.get_data_format() >= formats.ALERT_PARTS
    for name, failures in context.dns_status.find_blocking_failures().items():
        status = max(failures.values(), key=lambda failure: failure.at)
        reason = f"The last {status.source} failed for {status.domain}: {status.error}"
        if len(failures) > 1:
            zones = (zone or failure.domain for zone, failure in failures.items())
            reason = f"Failed zones: {format_truncated_name_list(zones, len(failures))}. {reason}"
        yield build_runbook_alert(
            DNS_CREDENTIALS_ALERT_PREFIX + name,
            "failed DNS credentials",
            name,
            reason=reason,
            page="dns",
            parts=tuple(failures) if can_store_parts else (),
        )


def _describe_failover(context: SystemAlertContext, issuer: str) -> str:
    """Return a sentence that names an issuer's healthy fallback CAs; empty if there are none."""
    config = context.settings.issuers.get(issuer)
    if config is None:
        return ""
    findings = context.issuer_findings.all()
    healthy = [name for name in config.fallback if name in findings and findings[name].ok]
    return f"{FAILOVER_SENTENCE_PREFIX}{', then '.join(healthy)}." if healthy else ""


def _issuer_runbook_key(config: IssuerConfig | None, finding: IssuerHealth) -> str:
    """Return the runbook entry for a failed health check. A private CA has neither an ACME URL nor an account."""
    if config is None or config.type != VAULT_PKI:
        return finding.cause
    return PRIVATE_CA if finding.directory else "private CA unavailable"


def _previous_ca_certificate_alerts(context: SystemAlertContext) -> Iterator[Alert]:
    for name, finding in context.issuer_findings.all().items():
        if finding.from_before:
            subject = "A certificate" if finding.from_before == 1 else f"{finding.from_before} certificates"
            since = finding.new_ca_since  # unknown for a CA without an ACME account
            detail = f"The issuer has used its current CA since {format_utc_time(since)}." if since else ""
            yield build_runbook_alert(
                OTHER_CA_ALERT_PREFIX + name, "other CA", subject, name, reason=detail, since=since, page="operations"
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


def _cluster_member_alerts(context: SystemAlertContext) -> Iterator[Alert]:
    members = context.cluster.describe_members()
    _, _, storage = _storage_error_caused_by_down_nodes(context).partition(": ")
    for member in members:
        if member.get("trouble") and member["name"] != context.cluster.name:
            key = f"storage of {member['name']}"
            name = f"Node {member['name']}"
            yield build_runbook_alert(
                key, "wrong storage", name, reason=member["trouble"], severity=Severity.BAD, page="cluster"
            )
        if member.get("state") == "Unhealthy":
            key = f"node {member['name']}"
            detail = storage and f"Embedded storage reports: {storage}"
            yield build_runbook_alert(
                key, "node", member["name"], reason=detail, since=member.get("heartbeat"), page="cluster"
            )
    member_names = {member["name"] for member in members}
    if missing_voters := [
        name for name in context.cluster.get_statistics().get("voters", ()) if name not in member_names
    ]:
        yield build_runbook_alert("voters", "node", format_truncated_name_list(missing_voters), page="cluster")


def _is_leader_unreachable_from_here(context: SystemAlertContext) -> bool:
    """Return whether there is a leader that this node can't reach. Others can, so orders and renewals go on."""
    return context.cluster.get_statistics().get("leader_elsewhere") is not None


def _dependency_alerts(context: SystemAlertContext) -> Iterator[Alert]:
    if _is_leader_unreachable_from_here(context):
        detail = f"{format_as_sentence(context.cluster.explain_why_not_writable())} Write requests to this node fail."
        yield build_runbook_alert("leader elsewhere", "forwarding", reason=detail, page="cluster")
    for part, error in context.dependencies.latest_results().items():
        if error and error != _storage_error_caused_by_down_nodes(context):
            yield build_runbook_alert(part, part, part.partition(" ")[2], reason=error)


def _background_worker_alerts(context: SystemAlertContext) -> Iterator[Alert]:
    now = context.clock.now()
    has_leader = context.cluster.get_leader_name() is not None
    for run in context.worker_runs.latest_runs():
        if run.error or (run.is_overdue(now) and (has_leader or not run.leader_only)):
            reason = run.error or "Its next run is overdue"
            since = run.succeeded if run.error else run.ended
            yield build_runbook_alert(
                f"worker {run.worker}", "worker", run.title, run.node, reason=reason, since=since, page="cluster"
            )


def _overdue_backup_alerts(context: SystemAlertContext) -> Iterator[Alert]:
    status = context.backup.record
    if status is not None and status.is_overdue(context.clock.now()):
        reason = "The scheduled backup is overdue" if status.last else "No backup has succeeded yet"
        yield build_runbook_alert("backup", "backup", reason=reason, since=status.last)


def _moved_renewal_window_alerts(context: SystemAlertContext) -> Iterator[Alert]:
    for name, moved in context.moved_windows.items():
        if moved.should_alert(context.clock.now().timestamp()):
            yield build_runbook_alert(
                WINDOWS_ALERT_PREFIX + name,
                "windows",
                name,
                reason=f"Certificates affected so far: {moved.number:,}",
                since=datetime.fromtimestamp(moved.many_since, UTC),
                page=build_page_url("operation-new", kind="replace", ari="on", issuers=name),
                action="Replace now",
                urgent=True,
            )


def _configuration_alerts(context: SystemAlertContext) -> Iterator[Alert]:
    if context.settings.reload_error:
        yield build_runbook_alert("config.yml", "config.yml", reason=context.settings.reload_error)
    if context.settings.pending_restart:
        yield build_runbook_alert("restart", "restart", reason=context.settings.pending_restart)
    if lockout := context.settings.config.admin_lockout_error:
        yield build_runbook_alert(
            "locked out", "locked out", reason=f"{lockout.where} {lockout.message}", severity=Severity.BAD
        )


def _unencrypted_api_alerts(context: SystemAlertContext) -> Iterator[Alert]:
    if context.plain_http.exposed:
        yield build_runbook_alert("plain http", "plain http")


def _plain_http_caller_alerts(context: SystemAlertContext) -> Iterator[Alert]:
    callers = context.plain_http.recent_callers()
    if callers or context.plain_http.is_plain_http_unused:
        unused_message = "No client has used plain HTTP for a day. Also check jobs that run only weekly or monthly"
        reason = f"These clients use plain HTTP: {format_truncated_name_list(callers)}" if callers else unused_message
        yield build_runbook_alert(PLAIN_HTTP_ALERT_KEY, "plain callers", reason=reason)


def _log_warning_alerts(context: SystemAlertContext) -> Iterator[Alert]:
    """Yield an alert for each warning that only logs report, merged across nodes. Transient warnings have an end."""
    warnings_by_text = defaultdict[str, dict[str, LoggedWarning]](dict)
    now = context.clock.now()
    for node, warnings in sorted(context.node_status.log_warnings_by_node().items()):
        for warning in warnings:
            if now < warning.until:
                warnings_by_text[warning.text][node] = warning
    for text, warnings_by_node in warnings_by_text.items():
        last = max(warnings_by_node.values(), key=attrgetter("last"))
        details: dict[str, Any] = {
            "since": last.first,
            "until": None if last.is_recurring else last.until,
            "page": "notifications" if last.row == "messages" else "cluster",
        }
        runbook_key = last.row if last.row in load_runbook_entries() else "log"  # a later release may know more
        yield build_runbook_alert(
            f"log {text}", runbook_key, format_truncated_name_list(warnings_by_node), text, reason=last.about, **details
        )


def _rate_limit_alerts(budgets: Mapping[str, IssuerBudget]) -> Iterator[Alert]:
    """Yield one alert for each CA whose exhausted rate limits block all orders, or all orders for a domain."""
    for name, budget in budgets.items():
        if exhausted := list(_describe_exhausted_limits(budget)):
            detail = " ".join(detail for detail, _until in exhausted)
            until = max((until for _detail, until in exhausted if until is not None), default=None)
            yield build_runbook_alert(
                f"limits of {name}", "rate_limit", name, reason=detail, until=until, page="issuers"
            )


def _describe_exhausted_limits(budget: IssuerBudget) -> Iterator[tuple[str, datetime | None]]:
    for pause in budget.pauses:
        if not pause.about:
            yield "The CA has asked this server to pause its orders.", pause.until
    for kind in (RateLimitKind.ORDERS, RateLimitKind.DOMAIN):
        empty = [level for level in budget.levels if level.kind is kind and not level.left]
        limit = budget.limits.get_limit(kind)
        if empty and limit is not None:
            bucket = (
                ACCOUNT_BUCKET
                if kind is RateLimitKind.ORDERS
                else RateLimitBucket(kind, format_truncated_name_list(level.about for level in empty))
            )
            free = min((level.next_free for level in empty if level.next_free), default=None)
            yield f"Limit reached: {bucket.describe_limit(limit)}.", free


def get_no_leader_alert(context: SystemAlertContext) -> Alert | None:
    """Return the alert for a cluster without a leader, with an episode ID that all nodes share, or None."""
    alert = next((candidate for candidate in _no_leader_alerts(context) if candidate.key == NO_LEADER_ALERT_KEY), None)
    return alert and replace(alert, episode=str(context.cluster.get_statistics().get("leader_since") or ""))


def node_local_alerts(context: SystemAlertContext) -> Sequence[Alert]:
    """Return the alerts that only this node can detect about itself."""
    return [*_dependency_alerts(context), *_configuration_alerts(context), *_unencrypted_api_alerts(context)]
