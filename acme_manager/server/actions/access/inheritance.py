"""Says what a team or an issuer would inherit from a deleted object with its name. For administrators only."""

from __future__ import annotations

from collections.abc import Collection, Mapping

from acme_manager.common.config.model import IssuerConfig
from acme_manager.common.errors import Conflict
from acme_manager.common.util.concurrency import CooperativeIterator
from acme_manager.domain.access.restrictions import lists_issuer_literally
from acme_manager.domain.access.team import Team
from acme_manager.domain.refs import ObjectKind
from acme_manager.domain.relations import Relation
from acme_manager.domain.text.name_lists import format_truncated_name_list
from acme_manager.server.http_server.requests.request import current_services
from acme_manager.server.services.impact.effects import TEAM_LEFTOVERS


async def describe_team_inheritance(owner: str) -> str:
    """Return what a new team can't avoid receiving from a deleted team; empty if nothing. Raises Unavailable."""
    services = current_services()
    if not services.access.teams.is_deleted(owner):
        return ""
    services.state.require_loaded(owner)
    references = services.references
    counts = {noun: len(await references.find_keys(relation, owner)) for relation, noun in TEAM_LEFTOVERS.items()}
    remaining = ", ".join(f"{noun} ({count:,})" for noun, count in counts.items() if count)
    if not remaining:
        return ""
    return f"the new team's members get what the deleted team '{owner}' has left, with any private keys: {remaining}"


def reject_unconfirmed_inheritance(owner: str, team: Team, inheritance: str) -> None:
    """Raise Conflict if an inheritance would go to a group that the deleted team did not have.

    A successor without groups gives nobody access, so its first groups need the confirmation instead.
    """
    access = current_services().access
    identity = access.identities.get(ObjectKind.TEAM, owner)
    if set(team.groups) <= set(identity.groups):
        return
    existing = access.teams.list_teams().get(owner) if identity.has_leftovers else None
    if existing is not None and not existing.groups:
        inheritance = f"its first members get what the deleted team '{owner}' has left, with any private keys"
    if inheritance:
        command = "create" if existing is None else "update"
        raise Conflict(
            f"the team needs confirmation, because {inheritance}. Choose another name, or confirm that the team "
            "inherits all this, and also the approval decisions, silences and audit log of all deleted teams with this "
            f"name: use the checkbox in the web UI, 'acme-manager team {command} TEAM --inherit', or inherit=true in "
            "the API"
        )


async def describe_issuer_inheritance(issuer: IssuerConfig) -> str:
    """Return the grants of earlier issuers that an existing or planned issuer lacks; empty if there are none."""
    services = current_services()
    access = services.access
    name = issuer.name
    identity = access.identities.get(ObjectKind.ISSUER, name)
    if name not in services.settings.issuers:
        identity = access.identities.plan_successor(ObjectKind.ISSUER, name, issuer) or identity
    if identity.inherits:
        return ""
    services.state.require_loaded()
    limited_tokens = await services.references.find_records(
        Relation.TOKEN_LIMITED_TO_ISSUER, name, services.state.tokens
    )
    tokens = [
        f"{token.username}/{token.token_name or token.id}"
        async for token in CooperativeIterator(limited_tokens)
        if not token.origin.is_install_command  # such a token only downloads, which needs no grant
        and lists_issuer_literally(token.provenance.granted_issuers, name)
        and not identity.accepts(token.provenance.issuer_uids)
    ]
    hosts = [
        token.enrolled_host or token.id
        async for token in CooperativeIterator(limited_tokens)
        if token.sync_permission is not None
        and token.sync_permission.issuer == name
        and not identity.accepts((token.sync_permission.issuer_uid,))
    ]
    teams = [
        owner
        async for owner in CooperativeIterator(
            await services.references.find_keys(Relation.TEAM_LIMITED_TO_ISSUER, name)
        )
        if not identity.accepts(services.state.get_team(owner).issuer_uids or ())
    ]
    decisions = [
        f"{request.name} for {request.owner}"
        async for request in CooperativeIterator(await services.features.approvals.list_requests_for_issuer(name))
        if not all(identity.accepts(decision.uids) for decision in request.decisions)
    ]
    grants = _format_lists({"tokens": tokens, "hosts": hosts, "teams": teams, "approvals": decisions})
    if not grants:
        return ""
    description = f"'{name}' does not inherit the grants for an earlier issuer with this name ({grants})."
    if not issuer.restricted and (tokens or teams):
        description += " The tokens and teams need no grant while the issuer is not restricted."
    return description


def _format_lists(names_by_noun: Mapping[str, Collection[str]]) -> str:
    return "; ".join(
        f"{noun}: {format_truncated_name_list(sorted(names), len(names))}"
        for noun, names in names_by_noun.items()
        if names
    )
