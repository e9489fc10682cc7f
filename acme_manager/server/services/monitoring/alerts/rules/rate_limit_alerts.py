"""Finds the rate limits of CAs that are exhausted, or that will let certificates expire."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from datetime import datetime

from msgspec.structs import replace

from acme_manager.domain.alerts.problem import Fix, Problem
from acme_manager.domain.limits.ca_budget import ACCOUNT_BUCKET, RateLimitBucket
from acme_manager.domain.limits.ca_rate_limits import RateLimitKind
from acme_manager.domain.text.name_lists import format_truncated_name_list
from acme_manager.server.services.issuers.defining_files import find_issuer_files
from acme_manager.server.services.limits.ca_budgets import IssuerBudget, report_issuer_budgets
from acme_manager.server.services.monitoring.alerts.health.renewal_blockers import RATE_LIMIT_ALERT_PREFIX
from acme_manager.server.services.monitoring.alerts.node_state import NodeState
from acme_manager.server.services.monitoring.alerts.system import SystemAlertContext, build_issuer_subject


def find_exhausted_rate_limits(context: SystemAlertContext) -> Iterable[Problem]:
    """Return the issuers whose exhausted rate limits block all orders, or all orders for a domain."""
    problems = []
    for name, budget in report_issuer_budgets(context.budgets).items():
        exhausted = list(_describe_exhausted_limits(budget))
        if not exhausted:
            continue
        until = max((until for _reason, until in exhausted if until is not None), default=None)
        problem = Problem(
            key=RATE_LIMIT_ALERT_PREFIX + name,
            code="rate_limit",
            case="resets" if until else "",
            subject=build_issuer_subject(name),
            names=(name,),
            reason=" ".join(reason for reason, _until in exhausted),
            until=until,
            fix=Fix("issuers"),
            defining_files=find_issuer_files(context.settings.config, name),
            facts=budget,
            needs_person=until is None,
        )
        problems.append(problem)
    return problems


async def find_insufficient_rate_limits(state: NodeState) -> Iterable[Problem]:
    """Return the issuers whose rate limits will let certificates expire."""
    problems = []
    for name in state.sources.context.settings.issuers:
        key = RATE_LIMIT_ALERT_PREFIX + name
        if key in state.forecast.obstacles:
            problem = build_insufficient_limits_problem(name, state.forecast.find_first_outage_time([key]))
            files = find_issuer_files(state.sources.context.settings.config, name)
            problems.append(replace(problem, defining_files=files))
    return problems


def build_insufficient_limits_problem(issuer: str, outage_at: datetime | None = None) -> Problem:
    """Return the problem of an issuer whose rate limits will let certificates expire."""
    return Problem(
        key="forecast " + RATE_LIMIT_ALERT_PREFIX + issuer,
        obstacle_key=RATE_LIMIT_ALERT_PREFIX + issuer,
        code="insufficient limits",
        names=(issuer,),
        outage_at=outage_at,
        fix=Fix("issuers"),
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
