"""The reminders to replace the copies that people and scripts have downloaded."""

from __future__ import annotations

from collections.abc import Sequence

from msgspec.structs import replace

from acme_manager.common.util.concurrency import CooperativeIterator
from acme_manager.domain.alerts.active_alert import describe_from_runbook
from acme_manager.domain.alerts.problem import Fix, Problem, select_facts
from acme_manager.domain.alerts.text import AlertText
from acme_manager.domain.alerts.visibility import Reader, Subject
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.certificates.titles import build_certificate_page_url, format_certificate_title
from acme_manager.domain.deployments.assumed import CopyState, DownloadStatus
from acme_manager.domain.deployments.deployment import PlaceKind
from acme_manager.domain.health.reasons import ReasonCode
from acme_manager.server.services.monitoring.alerts.node_state import NodeState


async def find_outdated_downloads(state: NodeState) -> Sequence[Problem]:
    """Return each copy that must be replaced. The problems predict no outage, so each is notified once."""
    problems = list[Problem]()
    async for row in CooperativeIterator(state.unhealthy_rows):
        if row.has_reason((ReasonCode.COPY_OUTDATED,)):
            statuses = state.sources.downloads.list_statuses(row.certificate, state.now)
            problems += [_build_problem(row.certificate, status) for status in statuses if status.reminded_since]
    return problems


def _build_problem(certificate: Certificate, status: DownloadStatus) -> Problem:
    """Return a copy's problem. A script's certificates share an alert, and so do the manual copies of a certificate."""
    deployment = status.deployment
    title = format_certificate_title(certificate)
    identity = f"{certificate.owner} {certificate.ref.uid}"
    shared_by = f"{certificate.owner} {deployment.actor}" if deployment.kind is PlaceKind.SCRIPT else identity
    return Problem(
        key=f"outdated copy {identity} {deployment.serial} {deployment.place.casefold()}",
        code=status.runbook_key,
        subject=Subject(ref=certificate.ref, resource=certificate),
        group=f"outdated {deployment.kind} {shared_by}",
        names=(title,) if deployment.kind is PlaceKind.SCRIPT else (title, deployment.place),
        arguments={"LOCATION": deployment.place},
        reason=f"The download '{deployment.place}' of {title} {status.describe_version()}",
        since=status.reminded_since,
        escalated_at=status.reminded_since if status.state is CopyState.REVOKED else None,
        fix=Fix(build_certificate_page_url(certificate.id, tab="deployments"), "View deployments"),
        facts=status,
        describe=_describe,
    )


def _describe(problems: Sequence[Problem], reader: Reader) -> AlertText:
    """Return the text. A receiver also gets the last lapse as the planned end, because a lapse resolves nothing."""
    text = describe_from_runbook(problems, reader).with_arguments(problems[0].arguments)  # the first of several places
    if not reader.is_receiver:
        return text
    key_copies = (status.deployment.key_copy for status in select_facts(problems, DownloadStatus))
    return replace(text, until=max(key_copy.lapses_at for key_copy in key_copies if key_copy))
