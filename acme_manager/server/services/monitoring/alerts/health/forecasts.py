"""Summarizes the outage times of all health results: when clients get the first error if no operator acts."""

from __future__ import annotations

from collections.abc import Iterable
from datetime import UTC, datetime
from functools import partial

from msgspec.structs import replace

from acme_manager.common.util.concurrency import CooperativeIterator
from acme_manager.domain.alerts.active_alert import summarize_problem
from acme_manager.domain.alerts.alert import Alert
from acme_manager.domain.alerts.forecast import (
    FORECAST_HORIZON_SECONDS,
    OutageForecast,
    PredictedOutage,
)
from acme_manager.domain.alerts.problem import Fix, Problem
from acme_manager.domain.alerts.visibility import Reader
from acme_manager.domain.certificates.certificate import CertificateId
from acme_manager.domain.certificates.titles import build_certificate_page_url, build_host_page_url
from acme_manager.domain.health.health import Health, HealthProblem, rate_outage
from acme_manager.domain.health.reasons import ReasonCode
from acme_manager.server.services.hosts.status.refusal import find_refusal
from acme_manager.server.services.monitoring.alerts.health.crl_expiry import explain_crl_outage
from acme_manager.server.services.monitoring.alerts.health.health_report import HealthReport
from acme_manager.server.services.monitoring.alerts.health.obstacles import RenewalObstacleTracker
from acme_manager.server.services.monitoring.alerts.node_state import ProblemSources


async def build_forecast(sources: ProblemSources, health: HealthReport) -> OutageForecast:
    """Return the first outage overall, of each certificate, and of each alert. Predicts nothing itself."""
    unverified_count = await sources.catalogue.count_unverified(health.scope)
    unix_now = sources.deps.clock.now().timestamp()
    outages = _EarliestOutageCollector(unix_now)
    async for row in CooperativeIterator(health.certificates):
        outages.record(row.health, row.certificate.owner, certificate=row.key)
    async for problem in CooperativeIterator(health.unmanaged):
        outages.record(problem.health, problem.owner, unmanaged=problem)
    all_outages = [*outages.earliest.values(), *health.hosts.list_earliest_outages(unix_now)]
    forecast = OutageForecast.from_outages(unix_now, all_outages, unverified_count)
    return replace(forecast, find_host_outage=partial(health.hosts.find_outage_time, unix_now=unix_now))


async def explain_outage(
    sources: ProblemSources,
    obstacles: RenewalObstacleTracker,
    outage: PredictedOutage,
    active_alerts: Iterable[Alert],
    reader: Reader,
) -> Alert:
    """Return the alert that explains an outage and its remedy, preferably one of `active_alerts`."""
    if outage.crl_issuer:
        alerts = [alert async for alert in CooperativeIterator(active_alerts)]
        return explain_crl_outage(outage, alerts, sources.deps.clock.now())
    key = outage.obstacle
    async for existing in CooperativeIterator(active_alerts):  # each text may be written on demand
        if existing.key == key:
            return existing
    reason = outage.reason
    if reason is None or outage.host:
        return summarize_problem(_build_host_problem(sources, outage), Reader())
    if reason.code == ReasonCode.RENEWAL_BLOCKED:
        return obstacles.describe_cause(key, reader)
    severity = rate_outage(datetime.fromtimestamp(outage.at, UTC), sources.deps.clock.now())
    problem = Problem(
        key=key or outage.certificate,
        code="",
        severity=severity,
        title=reason.message,
        detail=reason.render_advice(is_admin=reader.is_admin),
    )
    if outage.unmanaged is not None:
        return summarize_problem(problem, reader)
    certificate_id = CertificateId.from_key(outage.certificate)
    condition = (await sources.catalogue.get_entry(certificate_id)).condition
    if condition.code == reason.code:  # an expiry's condition also says why the certificate was not renewed
        problem = replace(
            problem,
            severity=condition.severity,
            title=condition.sentence,
            detail=condition.render_advice(is_admin=reader.is_admin),
        )
    return summarize_problem(replace(problem, fix=Fix(build_certificate_page_url(certificate_id))), reader)


def _build_host_problem(sources: ProblemSources, outage: PredictedOutage) -> Problem:
    key = outage.obstacle
    owner = outage.host_owner
    fix = Fix(build_host_page_url(owner, outage.host))
    if sources.deps.state.certificates.get(outage.certificate) is None:
        title = f"{outage.host} serves a certificate that this server no longer has"
        return Problem(key=key, code="", title=title, fix=fix)
    for host in sources.reports.reports_of_host(owner, outage.host):
        refusal = find_refusal(host, sources.deps.state.tokens, sources.deps.clock.now())
        if refusal:
            return Problem(key=key, code=refusal.reason.value, names=(outage.host,), fix=fix)
    if outage.reason is None:
        return Problem(key=key, code="", title=f"{outage.host} does not get the current certificate", fix=fix)
    return Problem(key=key, code="", title=outage.reason.message.removesuffix("."), steps=outage.reason.steps, fix=fix)


class _EarliestOutageCollector:
    """Keeps the earliest outage that has begun, and the next outage, of each alert and of each certificate."""

    def __init__(self, unix_now: float) -> None:
        self._unix_now = unix_now
        self.earliest: dict[tuple[str, str, bool], PredictedOutage] = {}

    def record(
        self, health: Health, owner: str, *, certificate: str = "", unmanaged: HealthProblem | None = None
    ) -> None:
        for reason in health.reasons:
            at = reason.get_outage_start(self._unix_now)
            key = reason.alert_key, "" if reason.alert_key else certificate, at <= self._unix_now
            earliest = self.earliest.get(key)
            if at < (self._unix_now + FORECAST_HORIZON_SECONDS if earliest is None else earliest.at):
                self.earliest[key] = PredictedOutage(
                    at=at,
                    certificate=certificate,
                    obstacle=reason.alert_key,
                    host=reason.host if reason.is_from_agent else "",
                    host_owner=owner if reason.is_from_agent else "",
                    reason=reason,
                    unmanaged=unmanaged,
                )
