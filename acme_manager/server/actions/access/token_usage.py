"""Which certificates a token can download, and when the token was last used."""

from __future__ import annotations

import heapq
from datetime import datetime

import msgspec

from acme_manager.common.util.concurrency import CooperativeIterator
from acme_manager.domain.access.filter import CertificateAccessFilter
from acme_manager.domain.access.token import Scope, Token
from acme_manager.domain.certificates.titles import format_certificate_title
from acme_manager.server.http_server.requests.request import current_services

_MAX_LISTED_CERTIFICATES = 10


class TokenUsageResponse(msgspec.Struct, frozen=True, kw_only=True):
    """The downloads that a token's scopes and restrictions allow, and the token's last use.

    - `certificate_count`: how many certificates the token can download until it expires.
    - `certificate_names`: the first ten of these certificates.
    - `last_used_at`: the last recorded use in the API, in the web UI or by an ACME client, give or take a day.
    """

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
        certificate_count=len(titles),
        certificate_names=heapq.nsmallest(_MAX_LISTED_CERTIFICATES, titles),
        last_used_at=services.activity.fetches.last_token_activity(token.id),
    )
