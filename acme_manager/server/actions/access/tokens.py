"""Searches and revokes API tokens, audits their changes, and finds the impact of an update."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

import attrs

from acme_manager.common.errors import TokenNotFound
from acme_manager.common.util.concurrency import run_in_thread_if
from acme_manager.domain.access.restrictions import allows_issuer
from acme_manager.domain.access.token import Scope, Token
from acme_manager.domain.access.token_versions import get_token_audit_fields
from acme_manager.domain.audit.changes import describe_field_changes
from acme_manager.domain.certificates.certificate import IMPORTED_ISSUER
from acme_manager.domain.certificates.names import normalize_for_search
from acme_manager.domain.request_bodies import TokenParams
from acme_manager.domain.text.search import SearchTerms, matches_search_terms
from acme_manager.server.actions.access.permissions import Viewer
from acme_manager.server.http_server.requests.request import (
    build_audit_sender_fields,
    current_request,
    current_services,
)
from acme_manager.server.services.access.tokens.builder import MAX_INLINE_PATTERNS
from acme_manager.server.services.access.tokens.validation import (
    check_token_params,
    normalize_token_params,
    reject_view_scope_change,
)
from acme_manager.server.services.impact.model import Impact, build_missing_impact


@attrs.frozen(kw_only=True)
class TokenUpdateParams:
    """A token's ID, and all rights that the token would have. Empty `domains` or `issuers` allow everything.

    Without `installs`, the token keeps the certificates that it installs. An agent token gains no names from empty
    `domains`.
    """

    id: str = ""
    scope: tuple[str, ...] = ()
    domains: tuple[str, ...] = ()
    issuers: tuple[str, ...] = ()
    installs: tuple[str, ...] | None = None


def token_matches_search(token: Token, words: SearchTerms, *, sees_people: bool) -> bool:
    """Return True if a token matches all words. Its purpose, name and creator are searched only with `sees_people`."""
    people = (token.purpose, token.token_name, token.creator) if sees_people else ()
    text = normalize_for_search(
        " ".join((token.id, token.username, *people, *token.scope, *token.domains, *token.issuers, *token.installs))
    )
    return matches_search_terms(words, text)


def filter_tokens_by_creator(tokens: Iterable[Token], name: str) -> list[Token]:
    """Return the tokens whose creator contains `name`, ignoring case; all tokens if `name` is empty."""
    wanted = name.strip().casefold()
    return [token for token in tokens if not wanted or wanted in token.creator.casefold()]


def list_unknown_issuers(token: Token) -> list[str]:
    """Return the entries of a token's `issuers` that match no configured issuer, and are probably misspelled."""
    configured = [*current_services().settings.issuers, IMPORTED_ISSUER]
    return [pattern for pattern in token.issuers if not any(allows_issuer((pattern,), name) for name in configured)]


async def analyze_token_update(update: TokenUpdateParams) -> Impact:
    """Validate a token's new rights, and return their impact. Raises InvalidRequest."""
    services = current_services()
    try:
        token = services.access.tokens.get_token(update.id)
    except TokenNotFound:
        return build_missing_impact("token", update.id)
    rights = normalize_token_params(
        TokenParams(
            username=token.username,
            scope=update.scope,
            domains=update.domains,
            issuers=update.issuers,
            installs=update.installs or (),
            duration="1d",  # required by the validation, but without effect on the analysis
        )
    )
    await run_in_thread_if(len(rights.domains) > MAX_INLINE_PATTERNS, check_token_params, rights)
    reject_view_scope_change(token, rights)
    updated = attrs.evolve(
        token,
        scope=tuple(map(Scope, rights.scope)),
        domains=rights.domains,
        issuers=rights.issuers,
        limits_reading=token.limits_reading or not token.has_restrictions,
    )
    updated = services.access.tokens.builder.apply_installs(updated, token, update.installs)
    return await services.update_impact.analyze_new_rights(token, updated)


def audit_token_change(token: Token, old_token: Token | None = None) -> None:
    """Describe a new token, or its differences from the old token, in the request's audit entry."""
    request = current_request()
    request.set_audit_subject(token)
    changes = describe_field_changes(
        get_token_audit_fields(old_token) if old_token else None, get_token_audit_fields(token)
    )
    if old_token is not None and old_token.token_hash != token.token_hash:
        changes = "; ".join(filter(None, (changes, "a new secret")))
    request.audit_detail = changes or "the same secret"
    if old_token is not None:
        audit_ended_acme_accounts(token, old_token)


async def extend_token_with_audit(token_id: str, duration: str | None) -> Token:
    """Extend a token, and record both dates in the audit log. Raises the errors of `Tokens.extend_token`."""
    tokens = current_services().access.tokens
    old_token = tokens.get_token(token_id)
    request = current_request()
    request.set_audit_subject(old_token)
    token = await tokens.extend_token(token_id, duration)
    request.audit_detail = describe_field_changes({"expires": old_token.expires}, {"expires": token.expires})
    return token


def audit_ended_acme_accounts(token: Token, old_token: Token) -> None:
    """Add to the request's audit entry that a token's ACME accounts were ended, if they were."""
    if token.provenance.account_generation != old_token.provenance.account_generation:
        request = current_request()
        request.audit_detail = "; ".join(filter(None, (request.audit_detail, "ACME accounts ended")))


def add_token_owner_to_audit_entry(token: Token) -> None:
    """Add the token's owner to the request's audit entry, because a revoked token can't be looked up."""
    request = current_request()
    request.set_audit_subject(token)
    request.audit_detail = _describe_token_owner(token)


async def revoke_tokens_with_audit(tokens: Iterable[Token], expected_versions: Mapping[str, str] | None = None) -> None:
    """Revoke tokens, each with an entry in the audit log.

    `expected_versions` has the version of each token that the caller has seen, by ID. Raises the token service's
    revocation errors.
    """
    sender = build_audit_sender_fields(current_request(), current_services().cluster)
    listing = current_services().access.tokens.create_path_listing()
    for token in tokens:
        await current_services().access.tokens.revoke_token(
            token.id, expected_version=(expected_versions or {}).get(token.id, ""), listing=listing
        )
        current_services().audit.record_action(
            action="token.revoke", subject=token, detail=_describe_token_owner(token), status=200, **sender
        )


def _describe_token_owner(token: Token) -> str:
    return f"owner: {token.username}" + (f"; purpose: {token.purpose}" if token.purpose else "")


def can_open_token_page(viewer: Viewer, token: Token) -> bool:
    """Return True if the viewer may see a token's name, description and creator."""
    return viewer.is_admin_or_auditor or viewer.can_manage_tokens(token.username)
