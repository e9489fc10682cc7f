"""`/ui/tokens` and `/ui/token`: the list of API tokens, and the page of one token."""

from __future__ import annotations

import enum
from collections import Counter
from collections.abc import Mapping, Sequence
from datetime import datetime, timedelta
from functools import partial

import msgspec
from quart import Blueprint, Response

from acme_manager.common.errors import TokenNotFound
from acme_manager.common.util.concurrency import CooperativeIterator
from acme_manager.common.util.paging import MAX_SORT_TEXT_LENGTH, SortKey
from acme_manager.domain.access.holder import MachineKind, TokenHolder
from acme_manager.domain.access.token import (
    EXPIRY_NOTICE,
    NEVER_EXPIRES,
    Token,
    estimate_secret_creation_time,
    is_credential_expiring_soon,
    parse_token_expiry,
)
from acme_manager.domain.alerts.severity import Severity
from acme_manager.domain.certificates.titles import reveal_hidden_whitespace
from acme_manager.domain.text.search import parse_search_terms
from acme_manager.domain.times import parse_timestamp
from acme_manager.server.actions.access.token_schemas import token_to_json_without_hash
from acme_manager.server.actions.access.token_usage import describe_token_usage
from acme_manager.server.actions.access.tokens import (
    can_open_token_page,
    filter_tokens_by_creator,
    list_unknown_issuers,
    token_matches_search,
)
from acme_manager.server.http_server.requests.query import parse_query
from acme_manager.server.http_server.requests.request import current_services
from acme_manager.server.http_server.responses.json import json_response
from acme_manager.server.services.access.tokens.lifetime import YEAR_DAYS
from acme_manager.server.web.access.viewer import get_current_viewer
from acme_manager.server.web.rendering.page import render_page, render_page_or_json, wants_json
from acme_manager.server.web.rendering.paging import paginate

routes = Blueprint("ui_token_list", __name__, url_prefix="/ui")

_RENEWAL_EXTENSION_THRESHOLD = timedelta(days=180)  # the pages offer to extend a shorter renewal period
_WITHOUT_HOST_TYPE = "without-host"


class TokensPageQuery(msgspec.Struct, frozen=True, kw_only=True):
    """The query string of `/ui/tokens`."""

    q: str = ""
    owner: str = ""
    type: str = ""
    created_by: str = ""
    status: str = ""


class TokenPageQuery(msgspec.Struct, frozen=True, kw_only=True):
    """The query string of `/ui/token`."""

    id: str = ""


class TokenStatus(enum.StrEnum):
    """The expiry status of a token, as in the query parameter `status`."""

    VALID = "valid"
    EXPIRING = "expiring"
    PERMANENT = "permanent"
    EXPIRED = "expired"
    UNREADABLE = "unreadable"


_STATUS_BADGES: Mapping[TokenStatus, tuple[Severity, str]] = {
    TokenStatus.VALID: (Severity.GOOD, "Valid"),
    TokenStatus.EXPIRING: (Severity.WARN, "Expires soon"),
    TokenStatus.PERMANENT: (Severity.WARN, "Never expires"),
    TokenStatus.EXPIRED: (Severity.BAD, "Expired"),
    TokenStatus.UNREADABLE: (Severity.BAD, "Unreadable"),
}


class TokenRow(msgspec.Struct, frozen=True, kw_only=True):
    """A token with its status. `offered_renewal_days` is 0 unless its renewal period is worth extending."""

    token: Token
    severity: Severity
    label: str
    host_count: int
    last_used_at: datetime | None
    offered_renewal_days: int


@routes.get("/tokens")
async def show_tokens_page() -> Response:
    """Show the visible tokens, or return them as JSON by ID, like the Go implementation but without hashes."""
    viewer = await get_current_viewer()
    if not viewer.sees_all:
        viewer.require_token_manager(viewer.owner)
    query = parse_query(TokensPageQuery)
    now = current_services().clock.now()
    sees_people = viewer.is_admin_or_auditor or viewer.is_team_member
    filters = {"q": query.q, "owner": query.owner, "type": query.type, "created_by": query.created_by}
    if not sees_people:  # the type is derived from the description, which the public must not learn
        filters.update(type="", created_by="")
    visible = [
        token for token in current_services().access.tokens.list_tokens() if viewer.can_see_owner(token.username)
    ]
    filtered = await _filter_tokens(visible, filters, sees_people)
    matches = [(token, get_token_status(token, now)) async for token in CooperativeIterator(filtered)]
    selected_status = query.status
    selected = [token for token, status in matches if selected_status in {"", status}]
    selected.sort(key=lambda token: (token.username, token.id))
    if wants_json():
        tokens = CooperativeIterator(selected)
        return json_response(
            {token.id: token_to_json_without_hash(token, public=viewer.public) async for token in tokens}
        )
    page = await paginate(selected, partial(_get_sort_key, sees_people=sees_people))
    owners = sorted({token.username for token in visible})
    creators = sorted({token.creator for token in visible if token.creator})
    return await render_page(
        "tokens/list.html",
        viewer,
        has_tokens=bool(visible),
        sees_people=sees_people,
        filters=filters,
        owner_options=[(owner, reveal_hidden_whitespace(owner)) for owner in owners],
        creator_options=[(creator, creator) for creator in creators],
        type_options=_list_type_options(filters["type"]),
        selected_status=selected_status,
        status_badges=_STATUS_BADGES,
        status_counts=Counter(status for _, status in matches),
        lookalikes=current_services().access.owners.find_confusable_owners(),
        page=page.convert_rows(lambda token: _build_token_row(token, now)),
    )


@routes.get("/token")
async def show_token_page() -> Response:
    """Show a token's settings to administrators, auditors and the token's team."""
    viewer = await get_current_viewer()
    if not viewer.is_admin_or_auditor:
        viewer.require_token_manager(viewer.owner)
    token_id = parse_query(TokenPageQuery).id
    token = current_services().access.tokens.get_token(token_id)
    if not can_open_token_page(viewer, token):
        raise TokenNotFound(token_id)
    row = _build_token_row(token, current_services().clock.now())
    return await render_page_or_json(
        "tokens/detail.html",
        viewer,
        token_to_json_without_hash(token, public=False),
        row=row,
        usage=await describe_token_usage(token),
        unknown_issuers=list_unknown_issuers(token),
    )


def get_token_status(token: Token, now: datetime) -> TokenStatus:
    """Return whether a token is valid, and whether it expires soon or never."""
    if token.expires == NEVER_EXPIRES:
        return TokenStatus.PERMANENT
    expires_at = parse_timestamp(token.expires)
    if expires_at is None:
        return TokenStatus.UNREADABLE
    if expires_at <= now:
        return TokenStatus.EXPIRED
    if expires_at - now >= EXPIRY_NOTICE:  # the usual case, which needs no creation time
        return TokenStatus.VALID
    is_expiring = is_credential_expiring_soon(estimate_secret_creation_time(token, expires_at), expires_at, now)
    return TokenStatus.EXPIRING if is_expiring else TokenStatus.VALID


def get_max_renewal_days(token: Token) -> int:
    """Return the renewal period that one click allows: a year, or the limit of the token's team."""
    return current_services().access.tokens.lifetimes.cap_token_days(token.username, YEAR_DAYS)


def _get_sort_key(token: Token, *, sees_people: bool) -> SortKey:
    """Order tokens by owner, and then by their title, if the viewer may know the title."""
    title = (token.token_name or token.purpose or token.id) if sees_people else ""
    return token.username, title.casefold()[:MAX_SORT_TEXT_LENGTH], token.id


def _list_type_options(selected_type: str) -> list[tuple[str, str]]:
    options = [("host", "Agent tokens")]
    if current_services().settings.config.acme_server.url or selected_type == MachineKind.ACME_CLIENT:
        options.append((MachineKind.ACME_CLIENT, "ACME clients"))
    return [*options, ("api", "Other tokens"), (_WITHOUT_HOST_TYPE, "No listed host")]


def _get_token_type(token: Token) -> str:
    if token.rules.is_agent:
        return "host"
    return MachineKind.ACME_CLIENT if token.holder is TokenHolder.ACME_CLIENT else "api"


async def _filter_tokens(tokens: Sequence[Token], filters: Mapping[str, str], sees_people: bool) -> list[Token]:
    words = parse_search_terms(filters["q"])
    if filters["type"] == _WITHOUT_HOST_TYPE:
        ids_without_host = {token.id for token in await current_services().hosts.token_users.list_tokens_without_host()}
        tokens = [token for token in tokens if token.id in ids_without_host]
    matching = list[Token]()
    async for token in CooperativeIterator(filter_tokens_by_creator(tokens, filters["created_by"])):
        if (
            filters["owner"] in {"", token.username}
            and filters["type"] in {"", _WITHOUT_HOST_TYPE, _get_token_type(token)}
            and token_matches_search(token, words, sees_people=sees_people)
        ):
            matching.append(token)
    return matching


def _build_token_row(token: Token, now: datetime) -> TokenRow:
    status = get_token_status(token, now)
    severity, label = _STATUS_BADGES[status]
    if token.rules.is_lasting and status is TokenStatus.PERMANENT:  # as intended
        severity = Severity.GOOD
    return TokenRow(
        token=token,
        severity=severity,
        label=label,
        host_count=current_services().hosts.reports.count_hosts_using_token(token.id),
        last_used_at=current_services().activity.fetches.last_token_activity(token.id),
        offered_renewal_days=get_max_renewal_days(token) if _should_offer_renewal_extension(token, now) else 0,
    )


def _should_offer_renewal_extension(token: Token, now: datetime) -> bool:
    """Return whether a valid, expiring token can't be renewed, or only for a short time."""
    if token.rules.is_lasting:  # the renewal period replaces the end date, which must not move closer
        remaining = parse_token_expiry(token.expires) - now
        threshold = min(_RENEWAL_EXTENSION_THRESHOLD, timedelta(days=get_max_renewal_days(token)))
        return timedelta(0) < remaining <= threshold
    until = parse_timestamp(token.renewal.until) if token.renewal else None
    return (
        token.expires != NEVER_EXPIRES
        and now < parse_token_expiry(token.expires)
        and (until is None or until - now < _RENEWAL_EXTENSION_THRESHOLD)
    )
