"""The rule for the problems of monitored endpoints."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from datetime import datetime
from functools import partial

from acme_manager.common.util.concurrency import CooperativeIterator
from acme_manager.domain.alerts.problem import Problem, select_facts
from acme_manager.domain.alerts.text import AlertText
from acme_manager.domain.alerts.visibility import Reader, Subject
from acme_manager.domain.endpoints.status import EndpointStatus, build_endpoint_alert_key, describe_endpoints
from acme_manager.domain.health.health import HealthLevel, HealthProblem, SubjectKind, evaluate_health
from acme_manager.domain.refs import ObjectKind, Ref
from acme_manager.server.services.monitoring.alerts.node_state import NodeState


async def find_endpoint_problems(state: NodeState) -> Sequence[Problem]:
    """Return each problem of each endpoint. An owner's endpoints with one kind of problem share an alert."""
    registry = state.sources.endpoints
    problems = list[Problem]()
    async for status in CooperativeIterator(registry.iter_problem_statuses()):
        endpoint = status.endpoint
        ref = Ref(kind=ObjectKind.ENDPOINT, name=endpoint.key, owner=endpoint.owner)
        subject = Subject(ref=ref, resource=registry.list_resources(endpoint))
        if state.is_wanted(subject):
            problems += _iter_problems(status, subject, state.now)
    return problems


def _iter_problems(status: EndpointStatus, subject: Subject, now: datetime) -> Iterator[Problem]:
    """Yield an endpoint's problems, without their start: a restart resets the start, which must not end a silence."""
    endpoint = status.endpoint
    affected = HealthProblem(
        kind=SubjectKind.ENDPOINT,
        id=endpoint.id,
        title=endpoint.title,
        owner=endpoint.owner,
        page=endpoint.page,
        health=status.health,
    )
    for code in sorted({reason.code for reason in status.health.reasons}):
        health = evaluate_health((reason for reason in status.health.reasons if reason.code == code), now)
        group = build_endpoint_alert_key(code, endpoint.owner)
        outage_at = health.outage_at
        if outage_at is None and health.level is HealthLevel.OUTAGE:
            outage_at = now
        yield Problem(
            key=f"{group} {endpoint.key}",
            code=code,
            subject=subject,
            severity=health.severity,
            outage_at=outage_at,
            affects=() if endpoint.is_automatic else (affected,),  # the certificate's row has the same reasons
            group=group,
            facts=status,
            describe=partial(_describe, now),
        )


def _describe(now: datetime, problems: Sequence[Problem], _reader: Reader) -> AlertText:
    statuses = select_facts(problems, EndpointStatus)
    return describe_endpoints(problems[0].code, statuses, now)
