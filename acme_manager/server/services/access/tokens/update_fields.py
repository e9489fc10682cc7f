"""Completes an update of a token with the values that the request omits, so that omission never widens its rights."""

from __future__ import annotations

from collections.abc import Collection

import attrs
from msgspec.structs import replace

from acme_manager.domain.access.origin import CreatorRole, CredentialOrigin
from acme_manager.domain.access.token import (
    Token,
    TokenProvenance,
    append_creator_to_purpose,
    estimate_renewal_period,
    get_requested_renewal_period,
    parse_member_purpose,
)
from acme_manager.domain.request_bodies import TokenParams
from acme_manager.domain.times import parse_prometheus_duration

ALL_TOKEN_FIELDS = frozenset(field.name for field in attrs.fields(TokenParams))
_STORED_FIELDS = ALL_TOKEN_FIELDS & {field.name for field in attrs.fields(Token)}


def token_to_params(token: Token) -> TokenParams:
    """Return the request that describes a token. `renewable_for` is empty: a token stores a date instead."""
    return TokenParams(installs=token.installs, **{name: getattr(token, name) for name in _STORED_FIELDS})


def fill_omitted_fields(params: TokenParams, sent_fields: Collection[str], token: Token) -> TokenParams:
    """Return `params` with the token's current value in every field that is not in `sent_fields`."""
    omitted_fields = _STORED_FIELDS.difference(sent_fields)
    if params.renewable_for and not params.keep_secret:  # as scripts for earlier releases replace a host's token
        omitted_fields -= {"machine"}
    return attrs.evolve(params, **{name: getattr(token, name) for name in omitted_fields})


def get_sent_installs(params: TokenParams, sent_fields: Collection[str], old: Token | None) -> tuple[str, ...] | None:
    """Return the `installs` of a request; None if the request says nothing about them.

    A complete description of a token with copied patterns needs no `installs`.
    """
    is_described_by_patterns = old is not None and old.has_copied_patterns and "domains" in sent_fields
    if "installs" not in sent_fields or (is_described_by_patterns and params.domains and not params.installs):
        return None
    return params.installs


def keep_creating_member(purpose: str, token: Token) -> str:
    """Return the new purpose of a token that keeps its secret, still naming a team member who knows the secret.

    The audit log shows the purpose.
    """
    member = parse_member_purpose(token.purpose) if token.origin.role is CreatorRole.MEMBER else ""
    return append_creator_to_purpose(purpose, member) if member else purpose


def derive_provenance(token: Token, old: Token | None, origin: CredentialOrigin) -> TokenProvenance:
    """Return the provenance of a new or changed token whose secret belongs to `origin`.

    An administrator grants the issuers that they add. An issuer that a member has listed stays without a grant, even
    after an administrator has rotated the token, because the new secret usually goes back to the member.
    """
    if old is None:
        previous = TokenProvenance(origin=origin)
        ungranted = set[str]()
    else:
        previous = old.provenance
        if old.origin.is_install_command and old.creator not in {origin.creator, *previous.enrolled_by}:
            previous = replace(previous, enrolled_by=(*previous.enrolled_by, old.creator))
        ungranted = {issuer.lower() for issuer in old.issuers if issuer not in previous.granted_issuers}
    granted = tuple(issuer for issuer in token.issuers if issuer.lower() not in ungranted)
    return replace(previous, origin=origin, granted_issuers=granted if origin.role is CreatorRole.ADMINISTRATOR else ())


def list_changed_token_fields(token: Token, params: TokenParams) -> list[str]:
    """Return the settings in which a complete, normalized request differs from a token.

    The order of a list and the unit of a period have no effect, so they are no difference.
    """
    is_equal_by_field = {
        "purpose": token.purpose in {params.purpose, keep_creating_member(params.purpose, token)},
        "scope": set(token.scope) == set(params.scope),
        "domains": _has_domains(token, params),
        "issuers": set(token.issuers) == set(params.issuers),
        "installs": _has_installs(token, params.installs),
        "duration": _is_same_period(token.duration, params.duration),
        "renewable_for": _has_renewal_period(token, params.renewable_for),
        "machine": token.machine == params.machine,
        "rate_limit_window": token.rate_limit_window == params.rate_limit_window,
        "rate_limit_max_requests": token.rate_limit_max_requests == params.rate_limit_max_requests,
    }
    return [field for field, is_equal in is_equal_by_field.items() if not is_equal]


def _has_domains(token: Token, params: TokenParams) -> bool:
    """Return True if a request has the token's patterns. An export has `*` for an agent token that implies it."""
    if token.rules.needs_names and token.implies_all_names and not params.installs:
        return set(params.domains) <= {"*"}
    return set(token.domains) == set(params.domains)


def _has_installs(token: Token, installs: Collection[str]) -> bool:
    """Return True if `installs` names exactly the token's certificates, by their IDs or their domains."""
    spellings = [{id, f"{token.username}/{id}", id.rpartition("/")[2]} for id in token.installs]
    return set(installs) <= set().union(*spellings) and all(names.intersection(installs) for names in spellings)


def _has_renewal_period(token: Token, period: str) -> bool:
    """Return True if a token is renewable for this period. If its period was not stored, any period matches."""
    requested_period = get_requested_renewal_period(token)
    if requested_period:
        return _is_same_period(requested_period, period)
    if period:
        return token.renewal is not None and bool(token.renewal.until) and not token.renewal.period
    return not estimate_renewal_period(token)


def _is_same_period(first: str, second: str) -> bool:
    try:
        return parse_prometheus_duration(first) == parse_prometheus_duration(second)
    except ValueError:
        return first == second
