"""Reports the hosts that don't send a CSR for which an order waits, and the certificates whose key holder is gone."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from datetime import timedelta

import msgspec
from msgspec.structs import replace

from acme_manager.common.util.concurrency import CooperativeIterator
from acme_manager.domain.alerts.facts import ProblemFacts
from acme_manager.domain.alerts.problem import Fix, Problem
from acme_manager.domain.alerts.visibility import Subject
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.certificates.titles import build_certificate_page_url, build_page_url, format_certificate_title
from acme_manager.domain.health.condition_rules import URGENT_REPLACEMENT_CODES
from acme_manager.domain.hosts.key_exchange import describe_key_host
from acme_manager.domain.times import format_utc_time
from acme_manager.server.services.certificate_store.host_csrs import AwaitedCsr
from acme_manager.server.services.features.migrations.record import list_certificate_names
from acme_manager.server.services.monitoring.alerts.node_state import NodeState
from acme_manager.server.services.monitoring.alerts.rules.proposal_alerts import build_proposal_problem_key

LOST_HOLDER_CODE = "no key holder"
_MAX_QUIET_WAIT = timedelta(hours=2)  # an agent that cron runs hourly has had its turn by then


class SilentKeyHolder(msgspec.Struct, ProblemFacts, frozen=True):
    """The host that holds a key and sends no CSR. A problem of its agent is the cause."""

    owner: str
    host: str


async def find_unanswered_csr_requests(state: NodeState) -> Sequence[Problem]:
    """Return a problem for each order that has waited too long for its host, or whose host can't answer."""
    key_holders = state.sources.key_holders
    urgent_keys = {case.id.key for case in state.cases if case.condition.code in URGENT_REPLACEMENT_CODES}
    problems = []
    async for awaited in CooperativeIterator(tuple(state.sources.host_csrs.awaited.table.records())):
        certificate = state.cluster_state.certificates.get(awaited.certificate_key)
        if certificate is None or not key_holders.is_active(certificate.owner, awaited.token_id):
            continue
        # The alert about a leaked key or a revocation says what its order waits for.
        if state.now - awaited.asked_at >= _MAX_QUIET_WAIT and certificate.key not in urgent_keys:
            problems.append(_build_unanswered_problem(state, certificate, awaited))
    return problems


def _build_unanswered_problem(state: NodeState, certificate: Certificate, awaited: AwaitedCsr) -> Problem:
    host_name = state.sources.key_holders.find_host_name(awaited.token_id)
    deadline = format_utc_time(awaited.expires_at)
    return Problem(
        key=f"unanswered CSR {certificate.owner} {certificate.ref.uid}",
        code="unanswered CSR",
        group=f"unanswered CSR {awaited.token_id}",
        subject=Subject(ref=certificate.ref, resource=certificate),
        names=(format_certificate_title(certificate), describe_key_host(host_name)),
        reason=f"An order needs the CSR by {deadline}, and fails otherwise. The host has not answered.",
        since=awaited.asked_at,
        fix=Fix(build_certificate_page_url(certificate.id), "View certificate"),
        facts=SilentKeyHolder(certificate.owner, host_name),
    )


async def find_certificates_without_key_holder(state: NodeState) -> Sequence[Problem]:
    """Return a problem for each certificate that is no longer renewed, because the host with its key is gone.

    A certificate that no visitor gets has its own alert, which advises the deletion.
    """
    without_holder = await state.sources.key_holders.list_certificates_without_holder(state.now)
    unused_keys = {case.id.key for case in state.cases if case.condition.may_be_unused}
    certificates = [certificate for certificate in without_holder if certificate.key not in unused_keys]
    if not certificates:
        return []
    proposal_keys = {
        uid: build_proposal_problem_key(proposal)
        async for proposal in CooperativeIterator(await state.sources.proposals.list_all())
        for uid in proposal.related_uids
    }
    replaced_keys = await _find_replaced_keys(state, certificates)
    return [
        replace(
            _build_lost_holder_problem(state, certificate, is_replaced=certificate.key in replaced_keys),
            caused_by=proposal_keys.get(certificate.ref.uid, ""),
        )
        async for certificate in CooperativeIterator(certificates)
    ]


async def _find_replaced_keys(state: NodeState, certificates: Sequence[Certificate]) -> set[str]:
    """Return the keys of the certificates whose names are now spread over certificates that have a key holder.

    A certificate with identical names is no replacement, because each host of a pair has one.
    """
    names_by_key = {
        certificate.key: _collect_names(certificate) async for certificate in CooperativeIterator(certificates)
    }
    lost_names = set[str]().union(*names_by_key.values())
    held = defaultdict[tuple[str, str], list[set[str]]](list)  # the names of certificates, by owner and primary name
    for owner in {certificate.owner for certificate in certificates if certificate.san}:
        async for other in CooperativeIterator(state.cluster_state.certificates.records_of_owner(owner)):
            if other.domain in lost_names and state.sources.key_holders.is_active(owner, other.key_token):
                held[owner, other.domain].append(_collect_names(other))

    def is_replaced(certificate: Certificate) -> bool:
        names = names_by_key[certificate.key]
        parts = [part for name in names for part in held[certificate.owner, name] if not part >= names]
        return names <= set[str]().union(*parts)

    return {certificate.key async for certificate in CooperativeIterator(certificates) if is_replaced(certificate)}


def _collect_names(certificate: Certificate) -> set[str]:
    return set(list_certificate_names(certificate))


def _build_lost_holder_problem(state: NodeState, certificate: Certificate, *, is_replaced: bool) -> Problem:
    host_name = state.sources.key_holders.find_host_name(certificate.key_token)
    problem = Problem(
        key=f"no key holder {certificate.owner} {certificate.ref.uid}",
        code=LOST_HOLDER_CODE,
        subject=Subject(ref=certificate.ref, resource=certificate),
        names=(format_certificate_title(certificate),),
        reason=f"The certificate is no longer renewed, because its key is on {describe_key_host(host_name)}, which "
        "was removed or no longer has a token. A site that still serves the certificate fails when it expires.",
        facts=SilentKeyHolder(certificate.owner, host_name),
    )
    certificate_page = build_certificate_page_url(certificate.id)
    if is_replaced:
        return replace(problem, case="replaced", fix=Fix(certificate_page, "View certificate"))
    form_page = build_page_url("host-migrate", owner=certificate.owner, issuer=certificate.issuer)
    return replace(
        problem,
        group=f"no key holder {certificate.owner} {certificate.issuer} {certificate.key_token}",
        arguments={"OWNER": certificate.owner, "ISSUER": certificate.issuer},
        fix=Fix(form_page, "Create install command", read_only_page=certificate_page),
    )
