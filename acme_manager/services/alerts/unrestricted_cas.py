"""The alert for a private CA from which tokens can get any identity without an explicit grant."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from acme_manager.config.model import VAULT_PKI, IssuerConfig
from acme_manager.domain.alerts import Trouble
from acme_manager.domain.request import listed
from acme_manager.domain.restrictions import allows_issuer
from acme_manager.domain.runbook_alerts import known_trouble
from acme_manager.domain.token import Scope, Token, has_expired
from acme_manager.services.runtime.dependencies import Base


def unrestricted_ca_alerts(base: Base) -> Iterator[Trouble]:
    """Yield an alert for each private issuer that is not restricted, with the tokens that can get any name from it."""
    issuers = base.context.settings.issuers
    exposed = [name for name, config in issuers.items() if config.type == VAULT_PKI and not config.restricted]
    if not exposed:
        return
    unlimited = [token for _, token in base.state.tokens.items() if _may_request_any_name(base, token)]
    for issuer in exposed:
        usable_via = _issuers_leading_to(issuer, issuers)
        tokens = [token for token in unlimited if any(_may_use(base, token, name) for name in usable_via)]
        if tokens:
            details = f"These tokens are not limited to specific names: {listed(sorted(map(_describe, tokens)))}"
            yield known_trouble(f"unrestricted CA {issuer}", "unrestricted CA", issuer, why=details, page="tokens")


def _may_request_any_name(base: Base, token: Token) -> bool:
    if has_expired(token, base.clock.now()):
        return False
    if not (Scope.CREATE.given_by(token.scope) or Scope.UPDATE.given_by(token.scope)):
        return False
    return _is_unlimited(token.domains) and _is_unlimited(base.state.team(token.username).names)


def _is_unlimited(patterns: tuple[str, ...]) -> bool:
    return not patterns or "*" in patterns


def _issuers_leading_to(issuer: str, issuers: Mapping[str, IssuerConfig]) -> list[str]:
    """Return an issuer, and the unrestricted issuers that have it as a fallback."""
    return [issuer, *(name for name, config in issuers.items() if issuer in config.fallback and not config.restricted)]


def _may_use(base: Base, token: Token, issuer: str) -> bool:
    return allows_issuer(token.issuers, issuer) and allows_issuer(base.state.team(token.username).issuers, issuer)


def _describe(token: Token) -> str:
    label = f"{token.username}, {token.purpose}" if token.purpose else token.username
    return f"{token.id} ({label})"
