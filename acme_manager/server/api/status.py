"""`/api/v1/whoami` and `/api/v1/status`: who the caller is, and whether anything needs the caller's attention."""

from __future__ import annotations

from collections import Counter
from typing import Literal

import msgspec
from quart import Blueprint, Response

from acme_manager import __version__
from acme_manager.domain.access.token import COMBINABLE_SCOPES, Scope
from acme_manager.domain.alerts.severity import Severity
from acme_manager.domain.bulk_operations.operation import BulkOperationKind, BulkOperationState
from acme_manager.domain.health.health import HealthLevel, SubjectKind
from acme_manager.domain.times import format_rfc3339
from acme_manager.server.actions.access.permissions import Viewer, authenticate_api_caller, require_viewer
from acme_manager.server.actions.alerts import (
    VisibleAlerts,
    build_overview_for_grouping,
    collect_visible_alerts,
    compute_overall_severity,
    explain_first_outage,
    list_unfinished_operations,
)
from acme_manager.server.actions.backups import BackupsResponse, describe_backups
from acme_manager.server.actions.cluster import ClusterStatusView
from acme_manager.server.actions.schemas import (
    SEVERITY_LEVELS,
    CertificateReference,
    SeverityLevel,
    build_certificate_reference,
    format_optional_time,
)
from acme_manager.server.api.cluster.status import ClusterHealth, build_cluster_health
from acme_manager.server.http_server.openapi import ANY_CALLER, describe_route
from acme_manager.server.http_server.requests.request import current_services
from acme_manager.server.http_server.responses.json import json_response
from acme_manager.server.services.monitoring.catalogue.views import IssuanceAttemptEntry

routes = Blueprint("status", __name__, url_prefix="/api/v1")

_MAX_RUNNING_ORDERS = 100


class IdentityResponse(msgspec.Struct, frozen=True, kw_only=True):
    """The caller and its permissions.

    - `role`: `auditor` for a read-only admin API key, and `owner` for a token.
    - `name`: the purpose of the token or API key.
    - `default_owner`: the owner for requests that name none: a token's owner, the only owner, or `default` if there is
      no owner yet. Empty for an API key if there are several owners, or while the server starts.
    - `domains`, `issuers`: the patterns that restrict a token.
    - `expires_at`: when the token expires (RFC 3339); null if it never does, and for an API key.
    """

    principal: Literal["api_key", "token"]
    role: Literal["administrator", "auditor", "owner"]
    name: str
    owner: str
    default_owner: str
    token_id: str
    scopes: list[Scope]
    domains: list[str]
    issuers: list[str]
    expires_at: str | None
    server_version: str
    node: str


class AlertTotals(msgspec.Struct, frozen=True, kw_only=True):
    """The number of active alerts. `/api/v1/alerts` lists them."""

    total: int
    critical: int
    warning: int


class CertificateTotals(msgspec.Struct, frozen=True, kw_only=True):
    """The number of certificates. `deployed` counts the certificates that were verified within the last day."""

    total: int
    deployed: int
    with_problems: int
    by_status: dict[str, int]
    by_health: dict[str, int]


class HealthSummary(msgspec.Struct, frozen=True, kw_only=True):
    """The worst health level, and how many certificates and hosts have a problem. `/api/v1/health` lists them."""

    level: HealthLevel
    label: str
    outage: int
    at_risk: int


class OutageSummary(msgspec.Struct, frozen=True, kw_only=True):
    """The first error that TLS clients will see unless its cause is fixed. If `begun`, they already see it.

    `crl_issuer` replaces `certificate` if the error is the expiry of that issuer's CRL on `host`. `subject` replaces
    `certificate` with the name of something that this server does not manage, such as a discovered certificate.
    `names` are the failing names, if an agent has reported which sites of the certificate fail.

    Among the outages that have begun, those of managed certificates without any known deployment come last.
    """

    at: str
    begun: bool
    certificate: CertificateReference | None
    host: str
    names: list[str]
    crl_issuer: str
    subject: str
    reason: str
    remedy: str


class UpcomingRenewal(msgspec.Struct, frozen=True, kw_only=True):
    """A planned renewal."""

    certificate: CertificateReference
    at: str


class DailyRenewals(msgspec.Struct, frozen=True, kw_only=True):
    """The number of planned renewals on one day (UTC), including those `in_bulk_operations`."""

    date: str
    renewals: int
    in_bulk_operations: int


class RunningOrder(msgspec.Struct, frozen=True, kw_only=True):
    """An order that is in progress. `step` is its last completed step."""

    certificate: CertificateReference
    started_at: str
    reason: str
    step: str


class UnfinishedOperation(msgspec.Struct, frozen=True, kw_only=True):
    """A bulk operation that is running or paused, with `left` of `total` certificates still to process."""

    id: str
    kind: BulkOperationKind
    state: BulkOperationState
    total: int
    left: int


class StatusResponse(msgspec.Struct, frozen=True, kw_only=True):
    """The figures of the Overview page. `ok` is true if there is no alert and no outage. Times are in RFC 3339.

    `renewals_per_day` covers 30 days. `running_orders` has the 100 oldest orders. `backups` is null for a token.
    """

    at: str
    ok: bool
    severity: SeverityLevel
    health: HealthSummary
    alerts: AlertTotals
    certificates: CertificateTotals
    outage: OutageSummary | None
    cluster: ClusterHealth
    backups: BackupsResponse | None
    upcoming_renewals: list[UpcomingRenewal]
    renewals_per_day: list[DailyRenewals]
    running_orders: list[RunningOrder]
    operations: list[UnfinishedOperation]


@routes.get("/whoami")
@describe_route({200: IdentityResponse}, security=ANY_CALLER, problems=(401, 503))
async def show_identity() -> Response:
    """Show who the caller is.

    Use this route to verify a token or an admin API key. No scope is required.
    """
    viewer = authenticate_api_caller()
    token = viewer.token
    identity = IdentityResponse(
        principal="token" if token else "api_key",
        role=_get_role(viewer),
        name=viewer.purpose,
        owner=viewer.owner,
        default_owner=viewer.owner or current_services().access.owners.find_default_owner(),
        token_id=token.id if token else "",
        scopes=list(token.scope) if token else [scope for scope in COMBINABLE_SCOPES if viewer.has_scope(scope)],
        domains=list(token.domains) if token else [],
        issuers=list(token.issuers) if token else [],
        expires_at=format_optional_time(token.expires) if token else None,
        server_version=__version__,
        node=current_services().instance_id,
    )
    return json_response(identity)


@routes.get("/status")
@describe_route({200: StatusResponse}, security=ANY_CALLER, problems=(401, 403, 503))
async def show_status() -> Response:
    """Show the overall status.

    Returns the number of alerts and certificates, the health of the cluster, and the work in progress. With a token,
    the figures cover the certificates that the token can see.
    """
    viewer = await require_viewer()
    overview = await build_overview_for_grouping(viewer)
    visible = await collect_visible_alerts(viewer, overview)
    health = visible.health
    status = StatusResponse(
        at=format_rfc3339(overview.at),
        ok=visible.is_ok,
        severity=SEVERITY_LEVELS[compute_overall_severity(visible)],
        health=HealthSummary(
            level=health.level,
            label=health.level.label,
            outage=health.count(HealthLevel.OUTAGE),
            at_risk=health.count(HealthLevel.AT_RISK),
        ),
        alerts=_count_alerts(visible),
        certificates=CertificateTotals(
            total=overview.total,
            deployed=overview.seen,
            with_problems=overview.attention_count,
            by_status={code.value: count for code, count in overview.counts.items()},
            by_health={level.value: count for level, count in health.by_kind[SubjectKind.MANAGED].items()},
        ),
        outage=await _summarize_first_outage(viewer, visible),
        cluster=build_cluster_health(ClusterStatusView()),
        backups=describe_backups() if viewer.is_admin_or_auditor else None,
        upcoming_renewals=[
            UpcomingRenewal(certificate=build_certificate_reference(entry.id), at=format_rfc3339(entry.plan.due))
            for entry in overview.following
            if entry.plan is not None
        ],
        renewals_per_day=[
            DailyRenewals(date=day.date.isoformat(), renewals=day.renewals, in_bulk_operations=day.forced)
            for day in overview.days
        ],
        running_orders=[_convert_running_order(order) for order in overview.running[:_MAX_RUNNING_ORDERS]],
        operations=[
            UnfinishedOperation(
                id=operation.id, kind=operation.kind, state=operation.state, total=progress.total, left=progress.left
            )
            for operation, progress in await list_unfinished_operations(viewer)
        ],
    )
    return json_response(status)


def _get_role(viewer: Viewer) -> Literal["administrator", "auditor", "owner"]:
    if viewer.admin:
        return "administrator"
    return "auditor" if viewer.auditor else "owner"


def _count_alerts(visible: VisibleAlerts) -> AlertTotals:
    counts = Counter(visible.severity_counts)
    return AlertTotals(total=counts.total(), critical=counts[Severity.BAD], warning=counts[Severity.WARN])


async def _summarize_first_outage(viewer: Viewer, visible: VisibleAlerts) -> OutageSummary | None:
    outage = await explain_first_outage(viewer, visible)
    if outage is None:
        return None
    return OutageSummary(
        at=format_rfc3339(outage.at),
        begun=outage.begun,
        certificate=build_certificate_reference(outage.certificate) if outage.certificate else None,
        host=outage.host,
        names=list(outage.names),
        crl_issuer=outage.crl_issuer,
        subject=outage.unmanaged.title if outage.unmanaged else "",
        reason=outage.why.title,
        remedy=outage.why.detail,
    )


def _convert_running_order(order: IssuanceAttemptEntry) -> RunningOrder:
    attempt = order.attempt
    return RunningOrder(
        certificate=build_certificate_reference(order.id),
        started_at=format_rfc3339(attempt.started_at),
        reason=attempt.reason,
        step=attempt.steps[-1][0] if attempt.steps else "",
    )
