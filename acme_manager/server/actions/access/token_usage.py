"""Who uses a token, which certificates the token can download, and when the token was last used."""

from __future__ import annotations

import heapq
from datetime import datetime

import msgspec

from acme_manager.common.util.concurrency import CooperativeIterator
from acme_manager.domain.access.filter import CertificateAccessFilter
from acme_manager.domain.access.holder import TokenHolder
from acme_manager.domain.access.token import Scope, Token
from acme_manager.domain.certificates.titles import format_certificate_title
from acme_manager.server.http_server.requests.request import current_services

_MAX_LISTED_CERTIFICATES = 10


class TokenUsageResponse(msgspec.Struct, frozen=True, kw_only=True):
    """A token's users, the downloads that its scopes and restrictions allow, and its last use.

    - `holder`: the kind of program that the token was created for. A `legacy_agent` is enrolled, with expiring secrets.
    - `enrolled_host`: the name under which an install command has enrolled the holder; otherwise empty.
    - `hosts`: the names under which agents have reported with the token; without a report, the enrolled host.
    - `acme_accounts`: the IDs of the ACME accounts that were registered with the token.
    - `certificate_count`: how many certificates the token can download until it expires.
    - `certificate_names`: the first ten of these certificates.
    - `last_used_at`: the last recorded use in the API, in the web UI or by an ACME client, give or take a day.
    """

    holder: TokenHolder
    enrolled_host: str
    hosts: list[str]
    acme_accounts: list[str]
    certificate_count: int
    certificate_names: list[str]
    last_used_at: datetime | None


async def describe_token_usage(token: Token) -> TokenUsageResponse:
    """Return a token's usage, without reading storage."""
    services = current_services()
    titles = []
    if Scope.READ in token.scope:
        access = token.read_access
        owned = CooperativeIterator(services.certificates.actions.list(CertificateAccessFilter(token.username)))
        titles = [format_certificate_title(certificate) async for certificate in owned if access.covers(certificate)]
    return TokenUsageResponse(
        holder=token.holder,
        enrolled_host=token.enrolled_host,
        hosts=services.hosts.token_users.list_hosts(token),
        acme_accounts=list(await services.hosts.token_users.list_account_ids(token)),
        certificate_count=len(titles),
        certificate_names=heapq.nsmallest(_MAX_LISTED_CERTIFICATES, titles),
        last_used_at=services.activity.fetches.last_token_activity(token.id),
    )
