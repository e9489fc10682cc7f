"""Determines which existing certificates the restrictions of a token cover."""

from __future__ import annotations

import heapq
from collections.abc import Sequence

import attrs
import msgspec

from acme_manager.domain.access.filter import CertificateAccessFilter
from acme_manager.domain.access.patterns import list_unmatched_names
from acme_manager.domain.certificates.titles import format_certificate_title
from acme_manager.domain.text.comma_lists import split_comma_list
from acme_manager.domain.text.name_lists import format_truncated_name_list
from acme_manager.http_server.requests.request import current_services
from acme_manager.util.concurrency import CooperativeIterator

_MAX_LISTED_CERTIFICATES = 8


class TokenCoverage(msgspec.Struct, frozen=True, kw_only=True):
    """How many of the owner's certificates a token covers, with the first `titles`.

    `partial_matches` has the title and the missing names of certificates of which only some names are allowed.
    """

    total: int
    covered: int
    titles: Sequence[str]
    partial_matches: Sequence[tuple[str, str]]


async def compute_token_coverage(access: CertificateAccessFilter) -> TokenCoverage:
    """Compare the restrictions of a token with each certificate of its owner."""
    certificates = current_services().certificates.actions.list(CertificateAccessFilter(access.owner))
    with_any_name = attrs.evolve(access, domains=())
    titles = []
    partial_matches = []
    async for certificate in CooperativeIterator(certificates):
        if access.covers(certificate):
            titles.append(format_certificate_title(certificate))
        elif with_any_name.covers(certificate):
            names = list(dict.fromkeys((certificate.domain, *split_comma_list(certificate.san))))
            missing = list_unmatched_names(names, access.domains)
            if 0 < len(missing) < len(names):
                partial_matches.append((format_certificate_title(certificate), format_truncated_name_list(missing)))
    return TokenCoverage(
        total=len(certificates),
        covered=len(titles),
        titles=heapq.nsmallest(_MAX_LISTED_CERTIFICATES, titles),
        partial_matches=heapq.nsmallest(_MAX_LISTED_CERTIFICATES, partial_matches),
    )
