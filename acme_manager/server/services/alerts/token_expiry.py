"""Alerts about tokens that expire soon, and that no other token has replaced."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Sequence
from datetime import datetime, timedelta
from itertools import product
from operator import itemgetter

from msgspec.structs import replace

from acme_manager.common.portable.object_ids import append_owner
from acme_manager.common.util.concurrency import CooperativeIterator, PeriodicYielder
from acme_manager.domain.access.token import (
    EXPIRY_NOTICE,
    Scope,
    Token,
    estimate_secret_creation_time,
    is_credential_expiring_soon,
    parse_token_expiry,
)
from acme_manager.domain.alerts.active_alert import describe_from_runbook
from acme_manager.domain.alerts.alert import Alert
from acme_manager.domain.alerts.problem import Fix, Problem
from acme_manager.domain.alerts.visibility import Reader, Subject
from acme_manager.domain.refs import ObjectKind, Ref
from acme_manager.server.services.alerts.node_state import NodeState
from acme_manager.server.services.state.token_index import TokenIndex

_SWITCH_OVER_PERIOD = timedelta(days=1)  # for clients to move from a token to its replacement
_UNKNOWN_USAGE_ADVICE = (
    "A newer token has the same rights, but it is unknown whether clients still use this token, because the records "
    "of its use are incomplete. Check the clients, then rotate or revoke the token on the Tokens page."
)
_Restrictions = tuple[str, tuple[str, ...], tuple[str, ...]]  # owner, domains and issuers


class _ReplacementCandidates:
    """The newest creation time for each combination of rights, among the tokens that were added."""

    def __init__(self) -> None:
        self._creation_times = defaultdict[_Restrictions, dict[frozenset[Scope], datetime]](dict)

    def add(self, token: Token, expires_at: datetime) -> None:
        """Add a token that may have replaced tokens that expire earlier."""
        if token.has_read_only_bindings:  # its patterns don't describe its rights
            return
        created_at = estimate_secret_creation_time(token, expires_at)
        times_by_scopes = self._creation_times[token.username, token.domains, token.issuers]
        scopes = frozenset(token.scope)
        times_by_scopes[scopes] = max(created_at, times_by_scopes.get(scopes, created_at))

    def has_replacement(self, token: Token, last_used: datetime | None) -> bool:
        """Return True if a candidate has the token's rights, and the token was not used a day after its creation.

        A token that its holder renews is never replaced: similar tokens belong to other hosts.
        """
        if token.renewal is not None or token.has_read_only_bindings:
            return False
        for restrictions in product([token.username], [(), token.domains], [(), token.issuers]):
            for scopes, created_at in self._creation_times.get(restrictions, {}).items():
                is_unused = last_used is None or last_used - _SWITCH_OVER_PERIOD < created_at
                if is_unused and scopes.issuperset(token.scope):
                    return True
        return False


async def find_expiring_tokens(state: NodeState) -> Iterable[Problem]:
    """Return the tokens that expire soon and have no replacement, the earliest first."""
    tokens = state.cluster_state.token_index
    fetches = state.sources.fetches
    now = state.now
    expiring = []
    async for token in CooperativeIterator(tokens.list_expiring_before(now + EXPIRY_NOTICE)):
        if not state.is_wanted(Subject(shared_with=(token.username,))):
            continue
        expires_at = parse_token_expiry(token.expires)
        if is_credential_expiring_soon(estimate_secret_creation_time(token, expires_at), expires_at, now):
            expiring.append((token, expires_at))
    remaining = await _list_tokens_by_expiry(tokens, {token.username for token, _ in expiring})
    candidates = _ReplacementCandidates()
    yielder = PeriodicYielder()
    problems = []
    for token, expires_at in reversed(expiring):  # so that the candidates are the tokens that expire later
        while remaining and remaining[-1][1] > expires_at:
            candidates.add(*remaining.pop())
            await yielder.yield_if_due()
        accounts = state.sources.acme_clients.get_account_ids_for_token(token.id)
        gap_end = fetches.get_token_use_gap_end(token)
        if accounts or not candidates.has_replacement(token, fetches.last_token_use(token.id)):
            problems.append(_build_problem(token, expires_at, _token_expiry_advice(token, accounts)))
        elif gap_end is not None and not candidates.has_replacement(token, gap_end):  # the latest possible lost use
            problems.append(_build_problem(token, expires_at, _UNKNOWN_USAGE_ADVICE))
        await yielder.yield_if_due()
    return problems[::-1]


async def _list_tokens_by_expiry(tokens: TokenIndex, owners: Collection[str]) -> list[tuple[Token, datetime]]:
    """Return the tokens of these owners with their expiry times, the earliest first."""
    owned = CooperativeIterator(token for owner in owners for token in tokens.list_tokens_of_owner(owner))
    return sorted([(token, parse_token_expiry(token.expires)) async for token in owned], key=itemgetter(1))


def _build_problem(token: Token, expires_at: datetime, advice: str) -> Problem:
    key = f"token {token.id}"
    name = f" ({token.purpose})" if token.purpose else ""
    return Problem(
        key=key,
        code="expiring token",
        subject=Subject(ref=Ref(kind=ObjectKind.TOKEN, name=token.id, owner=token.username)),
        title=f"{append_owner('A token', token.username)} expires on {expires_at:%-d %b %Y}",
        detail=f"After that date, requests with {key}{name} are rejected. {advice}",
        until=expires_at,
        fix=Fix("tokens"),
        facts=token,
        describe=_describe,
    )


def _describe(problems: Sequence[Problem], reader: Reader) -> Alert:
    """Return the text, without a link for a reader who can't open the Tokens page."""
    alert = describe_from_runbook(problems, reader)
    return alert if reader.only_token_id is None else replace(alert, page="")


def _token_expiry_advice(token: Token, acme_accounts: Collection[str]) -> str:
    if token.renewal is None and acme_accounts:
        return "Rotate the token on the Tokens page. ACME clients keep their accounts; API clients need the new secret."
    if token.renewal is None:
        return "Rotate the token on the Tokens page, and give the new secret to the clients that use it."
    if token.expires == token.renewal.until or not token.renewal.until:
        return "The token has reached its maximum lifetime. Extend it with Actions > Allow renewal on the Tokens page."
    return "A running agent renews its token automatically. For any other client, rotate the token on the Tokens page."
