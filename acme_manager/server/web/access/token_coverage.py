"""Determines which existing certificates the restrictions of a token cover, and reads a choice of certificates."""

from __future__ import annotations

import heapq
from collections.abc import Sequence

import attrs
import msgspec

from acme_manager.common.errors import InvalidRequest
from acme_manager.common.util.concurrency import CooperativeIterator
from acme_manager.domain.access.filter import CertificateAccessFilter
from acme_manager.domain.access.patterns import list_unmatched_names
from acme_manager.domain.access.token import Scope
from acme_manager.domain.certificates.titles import format_certificate_title
from acme_manager.domain.refs import Ref
from acme_manager.domain.request_bodies import TokenParams
from acme_manager.domain.text.comma_lists import split_comma_list
from acme_manager.domain.text.name_lists import format_truncated_name_list
from acme_manager.server.http_server.requests.request import current_services
from acme_manager.server.services.access.tokens.service import build_token_patterns

_MAX_LISTED_CERTIFICATES = 8
_MAX_SUGGESTED_CERTIFICATES = 1000
MAX_CHOSEN_CERTIFICATES = 50


class TokenCoverage(msgspec.Struct, frozen=True, kw_only=True):
    """How many of the owner's certificates a token covers, with the first `titles`.

    `partial_matches` has the title and the missing names of certificates of which only some names are allowed.
    `choices` are the IDs of the owner's certificates, without the owner.
    """

    total: int
    covered: int
    titles: Sequence[str]
    partial_matches: Sequence[tuple[str, str]]
    choices: Sequence[str]


async def compute_token_coverage(access: CertificateAccessFilter) -> TokenCoverage:
    """Compare the restrictions of a token with each certificate of its owner."""
    certificates = current_services().certificates.actions.list(CertificateAccessFilter(access.owner))
    with_any_name = attrs.evolve(access, domains=())
    titles = []
    choices = []
    partial_matches = []
    async for certificate in CooperativeIterator(certificates):
        choices.append(certificate.key.partition("/")[2])
        if access.covers(certificate):
            titles.append(format_certificate_title(certificate))
        elif with_any_name.covers(certificate):
            names = list(dict.fromkeys((certificate.domain, *split_comma_list(certificate.san))))
            missing = list_unmatched_names(names, access.domains)
            if 0 < len(missing) < len(names):
                partial_matches.append((format_certificate_title(certificate), format_truncated_name_list(missing)))
    return TokenCoverage(
        total=len(certificates),
        choices=heapq.nsmallest(_MAX_SUGGESTED_CERTIFICATES, choices),
        covered=len(titles),
        titles=heapq.nsmallest(_MAX_LISTED_CERTIFICATES, titles),
        partial_matches=heapq.nsmallest(_MAX_LISTED_CERTIFICATES, partial_matches),
    )


def restrict_to_chosen_certificates(params: TokenParams, choices: Sequence[str]) -> tuple[TokenParams, tuple[Ref, ...]]:
    """Return a new token with the patterns of the chosen certificates, and their refs. Raises InvalidRequest.

    A token with allowed names of its own installs the chosen certificates.
    """
    if not choices:
        return params, ()
    if params.domains:
        return attrs.evolve(params, installs=tuple(choices)), ()
    if params.issuers:
        raise InvalidRequest(
            "allowed issuers apply only to allowed names: add names, or remove issuers", "certificates"
        )
    if Scope.CREATE in params.scope:
        raise InvalidRequest(
            "a token with the scope 'create' needs allowed names instead of certificates", "certificates"
        )
    if len(choices) > MAX_CHOSEN_CERTIFICATES:
        raise InvalidRequest(
            f"choose at most {MAX_CHOSEN_CERTIFICATES} certificates, or use allowed names", "certificates"
        )
    keys = tuple(dict.fromkeys(f"{params.username}/{choice}" for choice in choices))
    chosen = current_services().certificates.actions.list(CertificateAccessFilter(params.username, keys=keys))
    missing = sorted(set(keys) - {certificate.key for certificate in chosen})
    if missing:
        raise InvalidRequest(
            f"there is no certificate {format_truncated_name_list(missing)}: enter its name, or ISSUER/DOMAIN",
            "certificates",
        )
    patterns = [build_token_patterns(certificate) for certificate in chosen]
    domains = tuple(dict.fromkeys(name for names, _ in patterns for name in names))
    issuers = tuple(dict.fromkeys(certificate.issuer for certificate in chosen))
    refs = {certificate.key: certificate.ref for certificate in chosen}
    return attrs.evolve(params, domains=domains, issuers=issuers), tuple(refs[key] for key in keys)
