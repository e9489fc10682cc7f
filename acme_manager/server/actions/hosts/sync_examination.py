"""Tells a host what the server would do with a sync. Stores nothing."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress

import attrs
from msgspec.structs import replace

from acme_manager.common.errors import AccessDenied, AcmeManagerError, ApprovalRequired, Conflict
from acme_manager.domain.access.restrictions import build_administrator_token
from acme_manager.domain.access.token import Token
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.hosts.migration import HostProposal, ProposedCertificate
from acme_manager.domain.hosts.sync import ExaminedCertificate, SyncExamination, SyncExaminationParams
from acme_manager.server.actions.hosts.granted_challenges import choose_dns_challenge, decide_draft_grants
from acme_manager.server.actions.hosts.migration_warnings import list_order_warnings
from acme_manager.server.actions.hosts.sync import PINNED_KEY_REASON, build_draft
from acme_manager.server.http_server.requests.request import current_services
from acme_manager.server.services.features.migrations.planner import MISSING_DNS_CHALLENGE_MESSAGE
from acme_manager.server.services.features.migrations.record import (
    Migration,
    list_certificate_names,
    with_further_names,
)
from acme_manager.server.services.features.migrations.sync_rules import SyncingHost
from acme_manager.server.services.features.migrations.validation import normalize_sync_request
from acme_manager.server.services.hosts.access.name_grants import Coverage


async def examine_sync(token: Token, params: SyncExaminationParams) -> SyncExamination:
    """As the leader, examine a host's wishes. Raises InvalidRequest, Conflict and storage errors."""
    services = current_services()
    migrations = services.features.migrations
    proposal, removed_uids = normalize_sync_request(params.proposal, params.removed_uids)
    if proposal.certificates or removed_uids:
        await services.certificates.actions.wait_until_all_current()
        await services.hosts.changes.load_reports()
    host = SyncingHost(_get_host_name(token), token)
    draft = build_draft(host, proposal)
    new_certificates = [proposed for proposed in proposal.certificates if not proposed.changed_uid]
    name_lists = [proposed.names for proposed in new_certificates]
    draft = await migrations.planner.add_existing(draft, name_lists)
    risks = await _find_replacement_risks(draft, new_certificates)
    coverages = await decide_draft_grants(host, draft)
    certificates = {}
    for proposed in proposal.certificates:
        if proposed.changed_uid:
            certificates[proposed.key] = await _examine_change(host, draft, proposed, coverages)
        else:
            risk = risks.get(proposed.key, "")
            certificates[proposed.key] = await _examine_new_certificate(host, draft, proposed, coverages, risk)
    if params.is_automatic:
        for proposed in proposal.certificates:
            names = _list_permitted_internal_names(draft, proposed, coverages)
            certificates[proposed.key] = replace(certificates[proposed.key], permitted_internal_names=names)
        certificates |= _refuse_beyond_budget(draft, certificates)
    return SyncExamination(
        owner=draft.owner,
        issuer=draft.issuer,
        has_permission=not migrations.sync_rules.explain_unusable_permission(host),
        certificates=certificates,
        removals={uid: await migrations.removals.examine(host, uid) for uid in removed_uids},
    )


def _list_permitted_internal_names(
    draft: Migration, proposed: ProposedCertificate, coverages: Mapping[str, Coverage]
) -> tuple[str, ...]:
    is_private_ca = current_services().issuers.is_private_ca(draft.issuer)
    return tuple(name for name in proposed.names if is_private_ca or coverages[name].may_be_internal)


def _refuse_beyond_budget(draft: Migration, examined: dict[str, ExaminedCertificate]) -> dict[str, ExaminedCertificate]:
    """Return the certificates that automatic sync may not order yet. A person's confirmation may use the reserve."""
    permitted = (
        proposed
        for proposed in draft.proposal.certificates
        if not (examined[proposed.key].refusal or examined[proposed.key].confirmation_reason)
    )
    refusals = current_services().features.migrations.automatic_budget.find_refusals(draft, permitted)
    return {key: replace(examined[key], refusal=str(refusal)) for key, refusal in refusals.items()}


def _get_host_name(token: Token) -> str:
    """Return the name under which a token's agent reports, which differs from the enrolled name after a rename."""
    reports = current_services().hosts.token_users.list_current_reports(token)
    names = {row.report.delivering_host or row.report.host for row in reports}
    return names.pop() if len(names) == 1 else token.enrolled_host


async def _find_replacement_risks(draft: Migration, certificates: list[ProposedCertificate]) -> dict[str, str]:
    """Return, by key, why a person should look at the replacement of a site's current certificate."""
    replacing = tuple(
        attrs.evolve(proposed, unselected_reason="")
        for proposed in certificates
        if proposed.replaces_trusted or proposed.current_ca
    )
    if not replacing:
        return {}
    finder = current_services().features.migrations.changes
    examined = await finder.add_unselected_reasons(HostProposal(certificates=replacing), draft.issuer)
    return {proposed.key: proposed.unselected_reason for proposed in examined.certificates}


async def _examine_new_certificate(
    host: SyncingHost, draft: Migration, proposed: ProposedCertificate, coverages: Mapping[str, Coverage], risk: str
) -> ExaminedCertificate:
    services = current_services()
    migrations = services.features.migrations
    planned = migrations.planner.build_planned(draft, proposed)
    sibling = draft.find_sibling(proposed)
    reusable = draft.find_reusable(proposed.names, proposed.key_type)
    planned_key = migrations.planner.find_unused_key(draft, proposed.names)
    requested = replace(planned, name=planned_key.partition("/")[2] if planned_key != planned.key else "")
    obstacle = migrations.planner.describe_obstacle(draft, proposed)
    refusal = obstacle or _predict_refusal(requested)
    reason = migrations.sync_rules.explain_uncovered_names(host, proposed.names, coverages)
    reason = reason or _predict_denial(host, requested) or risk
    if migrations.planner.replaces_pinned_key(draft, proposed):
        reason = PINNED_KEY_REASON
    existing = services.state.certificates.get(reusable.key) if reusable else None
    if existing is not None and refusal:  # an existing certificate needs no place in a quota
        reason = refusal
        refusal = obstacle
    examined = ExaminedCertificate(
        confirmation_reason=reason,
        refusal=refusal,
        needs_route=_uses_route(existing or planned),
        existing_key=existing.key if existing else "",
        sibling_key=sibling.key if sibling and not existing else "",
        sibling_host=sibling.host if sibling and not existing else "",
        has_host_key=migrations.planner.has_host_key(draft, proposed),
        key_type="" if proposed.key_type else migrations.planner.choose_key_type(draft, proposed),
        warnings=tuple(list_order_warnings(draft, proposed)),
    )
    return examined if reason else await _add_permitted_challenge(host, draft, proposed, coverages, examined)


async def _add_permitted_challenge(
    host: SyncingHost,
    draft: Migration,
    proposed: ProposedCertificate,
    coverages: Mapping[str, Coverage],
    examined: ExaminedCertificate,
) -> ExaminedCertificate:
    """Return the examination of a certificate that the host's permission covers, with what its challenge needs."""
    if current_services().issuers.is_private_ca(draft.issuer):
        return replace(examined, needs_route=False)
    if await choose_dns_challenge(host, draft, proposed, coverages):
        return replace(examined, needs_route=False)
    if any(name.startswith("*.") for name in proposed.names):
        return replace(examined, needs_route=False, refusal=examined.refusal or MISSING_DNS_CHALLENGE_MESSAGE)
    return replace(examined, needs_route=True)


async def _examine_change(
    host: SyncingHost, draft: Migration, proposed: ProposedCertificate, coverages: Mapping[str, Coverage]
) -> ExaminedCertificate:
    rules = current_services().features.migrations.sync_rules
    try:
        current = rules.get_changeable(host, proposed.changed_uid)
    except Conflict as error:
        return ExaminedCertificate(refusal=str(error))
    requested = with_further_names(current, proposed.names)
    is_unchanged = set(list_certificate_names(current)) == set(proposed.names)
    reason = await rules.explain_uncovered_change(host, current, proposed.names, coverages)
    denial = _predict_denial(host, requested)
    may_switch_to_http = False
    if reason and not denial and requested.identifiers != current.identifiers:
        obstacle = await rules.explain_uncovered_change(host, current, proposed.names, coverages, switches_to_http=True)
        may_switch_to_http = not obstacle
    reason = reason or denial
    situation = current_services().orders.omitted_names.build_situation(current)
    examined = ExaminedCertificate(
        confirmation_reason=reason,
        refusal=_predict_refusal(requested),
        needs_route=_uses_route(requested),
        may_switch_to_http=may_switch_to_http,
        missing_names=tuple(sorted(situation.missing_names)),
        departed_names=tuple(sorted(situation.departed_names)),
        other_holders=tuple(await rules.list_other_holders(host, current, proposed.names)),
    )
    if reason or is_unchanged:
        return examined
    return await _add_permitted_challenge(host, draft, proposed, coverages, examined)


def _uses_route(certificate: Certificate) -> bool:
    has_wildcard = any(identifier.wildcard for identifier in certificate.identifiers)
    return not has_wildcard and current_services().issuers.uses_builtin_http01(certificate)


def _predict_refusal(requested: Certificate) -> str:
    """Return the owner's limit that no confirmation can lift. A required approval is no such limit."""
    return _predict_error(build_administrator_token(requested.owner), requested)


def _predict_denial(host: SyncingHost, requested: Certificate) -> str:
    """Return why the rights of a host's permission don't suffice for a request."""
    try:
        caller = current_services().hosts.sync_permissions.get_acting_token(host.token)
    except AccessDenied as error:
        return str(error)
    return _predict_error(caller, requested)


def _predict_error(caller: Token, requested: Certificate) -> str:
    try:
        with suppress(ApprovalRequired):
            current_services().certificates.authorization.authorize_certificate(caller, requested)
    except AcmeManagerError as error:
        return str(error)
    return ""
