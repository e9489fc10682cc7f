"""The issuers and names that a token's own restrictions allow, and the grants for restricted issuers.

These are the pure rules. services/access/issuance_policy.py combines them with team limits, quotas and approvals.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable

from acme_manager.common.errors import NameNotAllowed
from acme_manager.domain.access.patterns import escape_glob_pattern, list_unmatched_names, matches_any_pattern
from acme_manager.domain.access.team import Team
from acme_manager.domain.access.token import COMBINABLE_SCOPES, Token
from acme_manager.domain.certificates.certificate import INTERNAL_TOKEN_HASH
from acme_manager.domain.certificates.confusables import format_did_you_mean, format_did_you_mean_domain
from acme_manager.domain.certificates.names import Identifier
from acme_manager.domain.text.name_lists import format_truncated_name_list

_MAX_COMPARED_NAMES = 100  # when looking for a similar name to suggest


def build_administrator_token(owner: str, actor: str = "administrator") -> Token:
    """Return the principal of an administrator who acts for an owner. `actor` identifies the administrator."""
    return Token(id=actor, token_hash=INTERNAL_TOKEN_HASH, username=owner, scope=COMBINABLE_SCOPES)


def allows_issuer(patterns: tuple[str, ...], issuer: str) -> bool:
    """Return True if the `issuers` of a token or team cover an issuer. An empty list covers all."""
    return not patterns or matches_any_pattern(issuer, patterns)


def list_disallowed_names(patterns: tuple[str, ...], identifiers: Iterable[Identifier]) -> list[str]:
    """Return the names that the name patterns of a token or team don't cover. An empty list covers all."""
    if not patterns:
        return []
    return list_unmatched_names((identifier.value for identifier in identifiers), patterns)


def check_token_restrictions(token: Token, issuer: str, identifiers: Iterable[Identifier]) -> None:
    """Raise NameNotAllowed if the token's `issuers` or `domains` don't cover a certificate."""
    if token.only_installs:
        raise NameNotAllowed(
            "this token only installs certificates: to request certificates too, ask an administrator to add allowed "
            "names to the token",
            issuer,
        )
    if not allows_issuer(token.issuers, issuer):
        advice = format_did_you_mean(issuer, token.issuers) or _describe_restriction("issuers", token.issuers)
        raise NameNotAllowed(f"you may not use issuer '{issuer}'{advice}", issuer)
    refused = list_disallowed_names(token.domains, identifiers)
    if refused:
        suggestion = format_did_you_mean_domain(refused[:_MAX_COMPARED_NAMES], token.domains[:_MAX_COMPARED_NAMES])
        advice = suggestion or _describe_restriction("names", token.domains)
        raise NameNotAllowed(f"you may not request: {format_truncated_name_list(refused)}{advice}", refused[0])


def reject_installed_certificate(token: Token, key: str) -> None:
    """Raise NameNotAllowed if the token installs the certificate with this key."""
    if key in token.installed_keys:
        name = key.partition("/")[2]
        raise NameNotAllowed(
            f"this token only installs the certificate {key}, and can't change it. Use 'install: {name}' in the "
            "agent's configuration, and change the certificate on the server",
            name,
        )


def _describe_restriction(kind: str, patterns: tuple[str, ...]) -> str:
    allowed = format_truncated_name_list(patterns, len(patterns))
    return f"; use the {kind} that you have access to ({allowed}), or ask an administrator for access"


def has_issuer_grant(token: Token, team: Team, issuer: str, accepts_uids: Callable[[Collection[str]], bool]) -> bool:
    """Return True if an administrator has named an issuer for a token, or for the team of the token's owner.

    Administrators and the server itself need no grant. An issuer that a team member has listed in a token is no
    grant, because members would otherwise authorize themselves. `accepts_uids` says whether a grant with these UIDs
    was given for this issuer, and not for an earlier issuer with the same name.
    """
    if token.token_hash == INTERNAL_TOKEN_HASH:
        return True
    if lists_issuer_literally(team.issuers, issuer) and accepts_uids(team.issuer_uids or ()):
        return True
    provenance = token.provenance
    return lists_issuer_literally(provenance.granted_issuers, issuer) and accepts_uids(provenance.issuer_uids)


def lists_issuer_literally(patterns: Iterable[str], issuer: str) -> bool:
    """Return True if a list has the issuer's own name. A pattern such as `*` that merely covers it doesn't count."""
    literal = escape_glob_pattern(issuer).lower()
    return any(pattern.lower() == literal for pattern in patterns)
