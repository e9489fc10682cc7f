"""The alerts about past events that need a person, such as the leak of a private key."""

from __future__ import annotations

from collections.abc import Iterator

import msgspec

from acme_manager.domain.alerts.facts import ProblemFacts
from acme_manager.domain.alerts.problem import Fix, Problem
from acme_manager.domain.alerts.severity import Severity
from acme_manager.domain.alerts.visibility import Subject
from acme_manager.domain.certificates.titles import build_certificate_page_url
from acme_manager.server.services.monitoring.alerts.node_state import NodeState
from acme_manager.server.services.runtime.follow_ups import FollowUpKind


class FollowUpFacts(msgspec.Struct, ProblemFacts, frozen=True):
    """The follow-up that the dismissal of an alert ends."""

    id: str


def find_follow_ups(state: NodeState) -> Iterator[Problem]:
    """Yield the open follow-ups. The owner of a certificate sees its follow-ups while the certificate has its ID."""
    for id, follow_up in state.sources.follow_ups.list_open().items():
        subject = Subject()
        fix = Fix()
        certificate = state.cluster_state.certificates.get(follow_up.name)
        if certificate is not None and certificate.uid == follow_up.certificate_uid:
            subject = Subject(ref=certificate.ref, resource=certificate)
            fix = Fix(build_certificate_page_url(certificate.id))
        is_leak = follow_up.kind is FollowUpKind.LEAKED_KEY
        yield Problem(
            key=f"follow-up {id}",
            code=follow_up.kind.value,
            subject=subject,
            severity=Severity.BAD if is_leak else Severity.WARN,
            is_urgent=is_leak,
            names=(follow_up.name,),
            reason=follow_up.reason,
            since=follow_up.at,
            fix=fix,
            facts=FollowUpFacts(id),
            notified_as=f"follow-ups {follow_up.kind} {subject.owner}",  # a flood must not fill the history
        )
