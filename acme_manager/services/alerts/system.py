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
from acme_manager.domain.alerts import Trouble
from acme_manager.domain.budget import ACCOUNT, Bucket
from acme_manager.domain.causes import PRIVATE_CA
from acme_manager.domain.condition import Tone
from acme_manager.domain.rate_limits import LimitKind
from acme_manager.domain.request import listed
from acme_manager.domain.runbook import entry_of, runbook
from acme_manager.domain.runbook_alerts import as_sentence, known_trouble
from acme_manager.domain.titles import address
from acme_manager.errors import StorageUnavailable, WrongStorage
from acme_manager.observability.recent_warnings import Warned
from acme_manager.ports.clock import Clock
from acme_manager.ports.cluster import Cluster
from acme_manager.ring.seeds import parse_seed
from acme_manager.services.activity.node_status import NodeWatch
from acme_manager.services.activity.plain_http import PlainHttp
from acme_manager.services.alerts.identities import identity_alerts
from acme_manager.services.backup.backup import LatestBackup
from acme_manager.services.certificates.identity_scan import IdentityReports
from acme_manager.services.issuers.health import IssuerFinding, IssuerFindings
from acme_manager.services.limits.budgets import IssuerBudget
from acme_manager.services.renewal.ari import MovedWindows
from acme_manager.services.runtime.background_tasks import WorkerRuns
from acme_manager.services.runtime.readiness import Dependencies, Health, LatestDenial, trouble_of
from acme_manager.services.settings import Settings
from acme_manager.services.state.tables import Entries
from acme_manager.storage.embedded.decisions import CLUSTER, is_about

LEADER = "leader"
_READ_ONLY = "Without a leader, certificates can be downloaded, but not requested, renewed or changed."
PLAIN = "plain callers"  # operators know of this alert, since they are migrating to TLS


@attrs.frozen(kw_only=True, eq=False, repr=False)
class Surroundings:
    """The inputs from which system alerts are computed."""

    cluster: Cluster
    settings: Settings
    clock: Clock
    health: Health
    storage_denial: LatestDenial
    dependencies: Dependencies
    backup: LatestBackup
    issuer_findings: IssuerFindings
    worker_runs: WorkerRuns
    plain: PlainHttp
    node_watch: NodeWatch
    moved_windows: Entries[MovedWindows]
    identity_reports: IdentityReports


def troubles(around: Surroundings, budgets: Mapping[str, IssuerBudget], *, all: bool, admin: bool) -> list[Trouble]:
    """Return the system alerts, the most severe first.

    Without `sees_all`, only alerts that affect an owner's certificates are included.
    """
    alerts = [*halting(around, for_owner=not all), *_issuers(around, for_owner=not all)]
    if all:
        alerts += [*_restored(around), *_members(around), *_dependencies(around)]
        alerts += [*_workers(around), *_budgets(budgets), *_backup(around), *_windows(around)]
    if admin:
        alerts += [*identity_alerts(around.identity_reports.latest()), *_from_before(around)]
        alerts += [*_configuration(around), *_plain_http(around), *_callers(around), *_logs(around)]
    return sorted(alerts, key=lambda alert: alert.tone.rank)


def halting(around: Surroundings, *, for_owner: bool = False) -> Iterator[Trouble]:
    """Yield the alerts that stop all orders and renewals. `for_owner` selects the wording for non-administrators."""
    yield from _leader(around, for_owner=for_owner)
    yield from _store(around, for_owner=for_owner)


def _leader(around: Surroundings, *, for_owner: bool = False) -> Iterator[Trouble]:
    error = trouble_of(around.cluster)
    if error is None or _leads_elsewhere(around):
        return
    if isinstance(error, WrongStorage):
        key = f"storage of {around.cluster.name}"
        yield known_trouble(key, error.runbook_key, "This node", why=error, tone=Tone.BAD, for_owner=for_owner)
        return
    runbook_key = "cluster without storage" if isinstance(error, StorageUnavailable) else error.runbook_key or "cluster"
    detail = f"{as_sentence(error)} {_READ_ONLY}"
    yield known_trouble(LEADER, runbook_key, why=detail, tone=Tone.BAD, page="cluster", for_owner=for_owner)


def _store(around: Surroundings, *, for_owner: bool) -> Iterator[Trouble]:
    error = around.health.latest.get("storage")
    if error:
        detail = (
            f"{as_sentence(error)} Until storage works again, no certificate can be saved, and server-generated "
            "private keys can't be downloaded. Only certificates in this node's memory can be downloaded."
        )
        denial = around.storage_denial()
        runbook_key = denial.runbook_key if denial else "storage"
        alert = known_trouble("storage", runbook_key, why=detail, tone=Tone.BAD, for_owner=for_owner)
        yield replace(alert, title=entry_of("storage").title)


def _restored(around: Surroundings) -> Iterator[Trouble]:
    if rollback := around.health.latest.get("restored"):
        yield known_trouble("restored", "restored", why=rollback)


def _issuers(around: Surroundings, *, for_owner: bool) -> Iterator[Trouble]:
    alert = partial(known_trouble, page="issuers", for_owner=for_owner)
    for name, finding in around.issuer_findings.all().items():
        if not finding.ok:
            runbook_key = _issuer_runbook_key(around.settings.issuers.get(name), finding)
            yield alert(f"issuer {name}", runbook_key, name, why=finding.error, since=finding.since)
        if finding.warning:
            yield alert(f"account at {name}", finding.warning_key, name, why=finding.warning)


def _issuer_runbook_key(config: IssuerConfig | None, finding: IssuerFinding) -> str:
    """Return the runbook entry for a failed health check. A private CA has neither an ACME URL nor an account."""
    if config is None or config.type != VAULT_PKI:
        return finding.cause
    return PRIVATE_CA if finding.directory else "private CA unavailable"


def _from_before(around: Surroundings) -> Iterator[Trouble]:
    for name, finding in around.issuer_findings.all().items():
        if finding.from_before and finding.new_ca_since is not None:
            subject = "A certificate" if finding.from_before == 1 else f"{finding.from_before} certificates"
            detail = f"Issued before {finding.new_ca_since:%Y-%m-%d %H:%M} UTC."
            since = finding.new_ca_since
            yield known_trouble(
                f"other CA of {name}", "other CA", subject, name, why=detail, since=since, page="operations"
            )


def _storage_without(around: Surroundings) -> str:
    """Return embedded storage's error if it concerns only nodes that are down, so that both become one alert."""
    down = [
        member["address"]
        for member in around.cluster.members()
        if member.get("state") == "Unhealthy" and "address" in member
    ]
    error = around.dependencies.all().get(CLUSTER) or ""
    return error if is_about(error, [parse_seed(member_address).host for member_address in down]) else ""


def _members(around: Surroundings) -> Iterator[Trouble]:
    members = around.cluster.members()
    _, _, storage = _storage_without(around).partition(": ")
    for member in members:
        if member.get("trouble") and member["name"] != around.cluster.name:
            key = f"storage of {member['name']}"
            name = f"Node {member['name']}"
            yield known_trouble(key, "wrong storage", name, why=member["trouble"], tone=Tone.BAD, page="cluster")
        if member.get("state") == "Unhealthy":
            key = f"node {member['name']}"
            detail = storage and f"Embedded storage reports: {storage}"
            yield known_trouble(key, "node", member["name"], why=detail, since=member.get("heartbeat"), page="cluster")
    member_names = {member["name"] for member in members}
    if missing_voters := [name for name in around.cluster.statistics().get("voters", ()) if name not in member_names]:
        yield known_trouble("voters", "node", listed(missing_voters), page="cluster")


def _leads_elsewhere(around: Surroundings) -> bool:
    """Return whether there is a leader that this node can't reach. Others can, so orders and renewals go on."""
    return around.cluster.statistics().get("leader_elsewhere") is not None


def _dependencies(around: Surroundings) -> Iterator[Trouble]:
    if _leads_elsewhere(around):
        detail = f"{as_sentence(around.cluster.why_not())} Write requests to this node fail."
        yield known_trouble("leader elsewhere", "forwarding", why=detail, page="cluster")
    for part, error in around.dependencies.all().items():
        if error and error != _storage_without(around):
            yield known_trouble(part, part, part.partition(" ")[2], why=error)


def _workers(around: Surroundings) -> Iterator[Trouble]:
    now = around.clock.now()
    has_leader = around.cluster.leader() is not None
    for run in around.worker_runs.all():
        if run.error or (run.late(now) and (has_leader or not run.leader_only)):
            reason = run.error or "Its next run is overdue"
            since = run.succeeded if run.error else run.ended
            yield known_trouble(
                f"worker {run.worker}", "worker", run.title, run.node, why=reason, since=since, page="cluster"
            )


def _backup(around: Surroundings) -> Iterator[Trouble]:
    status = around.backup.note
    if status is not None and status.late(around.clock.now()):
        reason = "The scheduled backup is overdue" if status.last else "No backup has succeeded yet"
        yield known_trouble("backup", "backup", why=reason, since=status.last)


def _windows(around: Surroundings) -> Iterator[Trouble]:
    for name, moved in around.moved_windows.items():
        if moved.tells(around.clock.now().timestamp()):
            yield known_trouble(
                f"windows of {name}",
                "windows",
                name,
                why=f"Certificates affected so far: {moved.number:,}",
                since=datetime.fromtimestamp(moved.many_since, UTC),
                page=address("operation-new", kind="replace", ari="on", issuers=name),
                action="Replace now",
                urgent=True,
            )


def _configuration(around: Surroundings) -> Iterator[Trouble]:
    if around.settings.refused:
        yield known_trouble("config.yml", "config.yml", why=around.settings.refused)
    if around.settings.postponed:
        yield known_trouble("restart", "restart", why=around.settings.postponed)
    if lockout := around.settings.config.locked_out:
        yield known_trouble("locked out", "locked out", why=f"{lockout.where} {lockout.message}", tone=Tone.BAD)


def _plain_http(around: Surroundings) -> Iterator[Trouble]:
    if around.plain.exposed:
        yield known_trouble("plain http", "plain http")


def _callers(around: Surroundings) -> Iterator[Trouble]:
    callers = around.plain.callers()
    if callers or around.plain.is_left_over:
        unused_message = "No client has used plain HTTP for a day. Also check jobs that run only weekly or monthly"
        reason = f"These clients use plain HTTP: {listed(callers)}" if callers else unused_message
        yield known_trouble(PLAIN, "plain callers", why=reason)


def _logs(around: Surroundings) -> Iterator[Trouble]:
    """Yield an alert for each warning that only logs report, merged across nodes. Transient warnings have an end."""
    warnings_by_text = defaultdict[str, dict[str, Warned]](dict)
    now = around.clock.now()
    for node, warnings in sorted(around.node_watch.warned().items()):
        for warning in warnings:
            if now < warning.until:
                warnings_by_text[warning.text][node] = warning
    for text, warnings_by_node in warnings_by_text.items():
        last = max(warnings_by_node.values(), key=attrgetter("last"))
        details: dict[str, Any] = {
            "since": last.first,
            "until": None if last.goes_on else last.until,
            "page": "cluster",
        }
        runbook_key = last.row if last.row in runbook() else "log"  # a later release may know more
        yield known_trouble(f"log {text}", runbook_key, listed(warnings_by_node), text, why=last.about, **details)


def _budgets(budgets: Mapping[str, IssuerBudget]) -> Iterator[Trouble]:
    """Yield one alert for each CA whose exhausted rate limits block all orders, or all orders for a domain."""
    for name, budget in budgets.items():
        if exhausted := list(_full(budget)):
            detail = " ".join(detail for detail, _until in exhausted)
            until = max((until for _detail, until in exhausted if until is not None), default=None)
            yield known_trouble(f"limits of {name}", "rate_limit", name, why=detail, until=until, page="issuers")


def _full(budget: IssuerBudget) -> Iterator[tuple[str, datetime | None]]:
    for pause in budget.pauses:
        if not pause.about:
            yield "The CA has asked this server to pause its orders.", pause.until
    for kind in (LimitKind.ORDERS, LimitKind.DOMAIN):
        empty = [level for level in budget.levels if level.kind is kind and not level.left]
        limit = budget.limits.of(kind)
        if empty and limit is not None:
            bucket = ACCOUNT if kind is LimitKind.ORDERS else Bucket(kind, listed(level.about for level in empty))
            free = min((level.next_free for level in empty if level.next_free), default=None)
            yield f"Limit reached: {bucket.in_words(limit)}.", free


def leaderless(around: Surroundings) -> Trouble | None:
    """Return the alert for a cluster without a leader, with an episode ID that all nodes share, or None."""
    alert = next((candidate for candidate in _leader(around) if candidate.key == LEADER), None)
    return alert and replace(alert, episode=str(around.cluster.statistics().get("leader_since") or ""))


def own_troubles(around: Surroundings) -> Sequence[Trouble]:
    """Return the alerts that only this node can detect about itself."""
    return [*_dependencies(around), *_configuration(around), *_plain_http(around)]
