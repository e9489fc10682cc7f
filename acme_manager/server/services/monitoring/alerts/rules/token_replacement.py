"""Finds the expiring tokens whose API clients have probably moved to a newer token with the same rights."""

from __future__ import annotations

import enum
from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from datetime import datetime, timedelta
from itertools import product
from operator import itemgetter

from acme_manager.common.util.concurrency import CooperativeIterator, PeriodicYielder
from acme_manager.domain.access.token import Scope, Token, estimate_secret_creation_time, parse_token_expiry
from acme_manager.server.services.activity.fetches import CertificateFetchLog
from acme_manager.server.services.state.token_index import TokenIndex

_SWITCH_OVER_PERIOD = timedelta(days=1)  # for clients to move from a token to its replacement
_Restrictions = tuple[str, tuple[str, ...], tuple[str, ...]]  # owner, domains and issuers


class Replacement(enum.Enum):
    """What is known about the use of a token that has a replacement."""

    COMPLETE = enum.auto()
    USAGE_UNKNOWN = enum.auto()


async def find_replacements(
    expiring: Sequence[Token], tokens: TokenIndex, fetches: CertificateFetchLog
) -> Mapping[str, Replacement]:
    """Return the replaced tokens by ID. `expiring` is sorted by expiry, the earliest first."""
    remaining = await _list_tokens_by_expiry(tokens, {token.username for token in expiring})
    candidates = _ReplacementCandidates()
    yielder = PeriodicYielder()
    replacements = {}
    for token in reversed(expiring):  # so that the candidates are the tokens that expire later
        expires_at = parse_token_expiry(token.expires)
        while remaining and remaining[-1][1] > expires_at:
            candidates.add(*remaining.pop())
            await yielder.yield_if_due()
        if candidates.has_replacement(token, fetches.last_token_use(token.id)):
            gap_end = fetches.get_token_use_gap_end(token)  # the latest possible lost use
            is_complete = gap_end is None or candidates.has_replacement(token, gap_end)
            replacements[token.id] = Replacement.COMPLETE if is_complete else Replacement.USAGE_UNKNOWN
        await yielder.yield_if_due()
    return replacements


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


async def _list_tokens_by_expiry(tokens: TokenIndex, owners: Collection[str]) -> list[tuple[Token, datetime]]:
    """Return the tokens of these owners with their expiry times, the earliest first."""
    owned = CooperativeIterator(token for owner in owners for token in tokens.list_tokens_of_owner(owner))
    return sorted([(token, parse_token_expiry(token.expires)) async for token in owned], key=itemgetter(1))
