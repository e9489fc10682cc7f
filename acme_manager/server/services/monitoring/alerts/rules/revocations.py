"""The alerts about revocations that the CA has not confirmed."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from datetime import timedelta

from acme_manager.common.portable.object_ids import shorten_id
from acme_manager.common.util.concurrency import CooperativeIterator
from acme_manager.domain.alerts.problem import Fix, Problem
from acme_manager.domain.alerts.severity import Severity
from acme_manager.domain.alerts.visibility import Subject
from acme_manager.domain.certificates.certificate import CertificateId
from acme_manager.domain.certificates.titles import build_certificate_page_url
from acme_manager.domain.refs import ObjectKind, Ref
from acme_manager.server.services.monitoring.alerts.node_state import NodeState
from acme_manager.server.services.revocation.status import RevocationStatus

_MAX_RESPONSE_TIME = timedelta(minutes=1)  # after which a request without a response raises the alert
_MAX_DESCRIBED_VERSIONS = 3


async def find_pending_revocations(state: NodeState) -> Sequence[Problem]:
    """Return one problem for each certificate with versions that are not revoked yet, even if it is deleted."""
    statuses_by_uid = defaultdict[str, list[RevocationStatus]](list)
    for status in await _list_overdue(state):
        statuses_by_uid[status.uid].append(status)
    return [await _build_problem(state, statuses) async for statuses in CooperativeIterator(statuses_by_uid.values())]


async def list_serials_awaiting_deletion(state: NodeState) -> set[str]:
    """Return the versions whose certificate needs no other alert: it is deleted once the revocation is confirmed."""
    return {status.serial for status in await _list_overdue(state) if status.deletes}


async def _list_overdue(state: NodeState) -> list[RevocationStatus]:
    statuses = CooperativeIterator(state.sources.revocations.iter_unconfirmed())
    return [status async for status in statuses if status.error or status.since + _MAX_RESPONSE_TIME <= state.now]


async def _build_problem(state: NodeState, statuses: list[RevocationStatus]) -> Problem:
    statuses.sort(key=lambda status: (status.since, status.serial))
    oldest = statuses[0]
    certificate = next(iter(await state.cluster_state.uid_index.get_all(oldest.uid)), None)
    if certificate is None:
        key = oldest.certificate
        owner = CertificateId.from_key(key).owner
        subject = Subject(ref=Ref(kind=ObjectKind.CERTIFICATE, name=key, uid=oldest.uid, owner=owner))
        fix = Fix()
    else:
        key = certificate.key
        subject = Subject(ref=certificate.ref, resource=certificate)
        fix = Fix(build_certificate_page_url(certificate.id, tab="history"), "View the versions")
    sentences = [status.describe() for status in statuses[:_MAX_DESCRIBED_VERSIONS]]
    if len(statuses) > _MAX_DESCRIBED_VERSIONS:
        sentences.append(f"In total, {len(statuses):,} versions are not revoked yet.")
    is_key_leaked = any(status.is_key_leaked for status in statuses)
    return Problem(
        key=f"revocation {oldest.uid}",
        code="revocation",
        subject=subject,
        severity=Severity.BAD if is_key_leaked else Severity.WARN,
        is_urgent=is_key_leaked,
        names=(shorten_id(key),),
        reason=" ".join(sentences),
        since=oldest.since,
        fix=fix,
        silence_parts=tuple(status.serial for status in statuses),
        notified_as=f"revocations {subject.owner}",  # a flood must not fill the history
    )
