"""The alert for a private CA from which tokens can get any identity without an explicit grant."""

from __future__ import annotations

from collections.abc import Mapping

from acme_manager.common.config.model import VAULT_PKI, IssuerConfig
from acme_manager.common.util.concurrency import CooperativeIterator
from acme_manager.domain.access.restrictions import allows_issuer
from acme_manager.domain.access.token import Token, has_token_expired
from acme_manager.domain.alerts.problem import Fix, Problem
from acme_manager.domain.alerts.visibility import Subject
from acme_manager.domain.refs import ObjectKind, Ref
from acme_manager.domain.text.name_lists import format_truncated_name_list
from acme_manager.server.services.issuers.defining_files import find_issuer_files
from acme_manager.server.services.monitoring.alerts.node_state import NodeState
from acme_manager.server.services.runtime.dependencies import NodeDeps

UNRESTRICTED_CA_ALERT_PREFIX = "unrestricted CA "


async def find_unrestricted_cas(state: NodeState) -> list[Problem]:
    """Return each unrestricted private issuer, with the tokens that can get any name from it."""
    deps = state.sources.deps
    issuers = deps.settings.issuers
    exposed = [name for name, config in issuers.items() if config.type == VAULT_PKI and not config.restricted]
    if not exposed:
        return []
    unlimited = [
        token
        async for token in CooperativeIterator(deps.state.token_index.list_requesting_tokens())
        if _can_token_request_any_name(deps, token)
    ]
    problems = []
    for issuer in exposed:
        usable_via = _issuers_falling_back_to(issuer, issuers)
        tokens = [
            token
            async for token in CooperativeIterator(unlimited)
            if any(_can_token_use_issuer(deps, token, name) for name in usable_via)
        ]
        if tokens:
            details = (
                "These tokens are not limited to specific names: "
                f"{format_truncated_name_list(sorted(map(_describe_token, tokens)))}"
            )
            problems.append(
                Problem(
                    key=UNRESTRICTED_CA_ALERT_PREFIX + issuer,
                    code="unrestricted CA",
                    subject=Subject(ref=Ref(kind=ObjectKind.ISSUER, name=issuer)),
                    names=(issuer,),
                    reason=details,
                    defining_files=find_issuer_files(deps.settings.config, issuer),
                    fix=Fix("tokens"),
                )
            )
    return problems


def _can_token_request_any_name(deps: NodeDeps, token: Token) -> bool:
    if has_token_expired(token, deps.clock.now()):
        return False
    return _allows_any_name(token.domains) and _allows_any_name(deps.state.get_team(token.username).names)


def _allows_any_name(patterns: tuple[str, ...]) -> bool:
    return not patterns or "*" in patterns


def _issuers_falling_back_to(issuer: str, issuers: Mapping[str, IssuerConfig]) -> list[str]:
    """Return an issuer, and the unrestricted issuers that have it as a fallback."""
    return [issuer, *(name for name, config in issuers.items() if issuer in config.fallback and not config.restricted)]


def _can_token_use_issuer(deps: NodeDeps, token: Token, issuer: str) -> bool:
    return allows_issuer(token.issuers, issuer) and allows_issuer(deps.state.get_team(token.username).issuers, issuer)


def _describe_token(token: Token) -> str:
    label = f"{token.username}, {token.purpose}" if token.purpose else token.username
    return f"{token.id} ({label})"
