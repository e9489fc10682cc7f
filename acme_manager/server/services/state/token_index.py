"""Indexes of the tokens, so that pages and alerts need no pass over the tokens of thousands of hosts."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from collections.abc import Set as AbstractSet
from datetime import datetime

import msgspec

from acme_manager.common.util.sorted_groups import SortedGroups
from acme_manager.domain.access.token import NEVER_EXPIRES, Token, count_quota_patterns, parse_token_expiry
from acme_manager.server.services.state.tables import ObservableTable


class _IndexedToken(msgspec.Struct, frozen=True):
    """A token with its parsed expiry times."""

    id: str
    token: Token
    expires_at: datetime
    final_expiry: float


class TokenIndex:
    """Finds tokens by owner, expiry, host and kind. Follows the table of tokens."""

    def __init__(self, tokens: ObservableTable[Token]) -> None:
        self._tokens = tokens
        self._indexed: dict[str, _IndexedToken] = {}
        self._by_owner = SortedGroups(_place_by_owner)
        self._by_expiry = SortedGroups(_place_by_expiry)
        self._by_host = SortedGroups(_place_by_host)
        self._secret_hashes = Counter[str]()
        self._pattern_counts = Counter[str]()  # by owner
        self._lasting_token_ids = set[str]()
        tokens.add_listener(self._on_token_changed)

    @property
    def lasting_token_ids(self) -> AbstractSet[str]:
        """The IDs of the tokens that agents keep renewing, and of all tokens that never expire."""
        return self._lasting_token_ids

    def list_owners(self, excluded_token_id: str = "") -> Sequence[str]:
        """Return the owners of all tokens other than the excluded token."""
        groups = self._by_owner.groups
        return [owner for owner, tokens in groups.items() if len(tokens) > 1 or tokens[0].id != excluded_token_id]

    def list_tokens_of_owner(self, owner: str) -> Sequence[Token]:
        """Return an owner's tokens, in no particular order."""
        return [indexed.token for indexed in self._by_owner.get(owner)]

    def list_tokens_of_host(self, host: str) -> Sequence[Token]:
        """Return the tokens of all owners that were created for a host name, sorted by ID."""
        return [indexed.token for indexed in self._by_host.get(host)]

    def count_tokens(self, owner: str) -> int:
        """Return the number of an owner's tokens."""
        return len(self._by_owner.get(owner))

    def count_patterns(self, owner: str) -> int:
        """Return the number of patterns that count towards an owner's limit."""
        return self._pattern_counts[owner]

    def has_secret_hash(self, secret_hash: str) -> bool:
        """Return True if any token has a secret with this hash."""
        return secret_hash in self._secret_hashes

    def list_expiring_before(self, deadline: datetime) -> Sequence[Token]:
        """Return the tokens that expire before a time, or have expired, the earliest first."""
        return [indexed.token for indexed in self._by_expiry.get_before(None, (deadline,))]

    def get_final_expiry(self, owner: str, token_id: str) -> float | None:
        """Return the Unix time at which an owner's token expires if it is renewed for as long as allowed."""
        indexed = self._indexed.get(token_id)
        return indexed.final_expiry if indexed is not None and indexed.token.username == owner else None

    def list_owners_with_final_expiry_before(self, deadline: float) -> AbstractSet[str]:
        """Return the owners of tokens that can't be renewed until a Unix time."""
        return {owner for owner, tokens in self._by_owner.groups.items() if tokens[0].final_expiry < deadline}

    def _on_token_changed(self, token_id: str) -> None:
        old = self._indexed.pop(token_id, None)
        self._lasting_token_ids.discard(token_id)
        token = self._tokens.get(token_id)
        new = None
        if token is not None:
            new = _IndexedToken(token_id, token, parse_token_expiry(token.expires), _compute_final_expiry(token))
            self._indexed[token_id] = new
            if token.rules.is_agent or token.expires == NEVER_EXPIRES:
                self._lasting_token_ids.add(token_id)
            self._update_counts(token, 1)
        if old is not None:
            self._update_counts(old.token, -1)
        for groups in (self._by_owner, self._by_expiry, self._by_host):
            groups.replace(old, new)

    def _update_counts(self, token: Token, sign: int) -> None:
        _add_to_count(self._pattern_counts, token.username, sign * count_quota_patterns(token))
        for secret_hash in token.secret_hashes:
            _add_to_count(self._secret_hashes, secret_hash, sign)


def _add_to_count(counts: Counter[str], key: str, difference: int) -> None:
    counts[key] += difference
    if not counts[key]:
        del counts[key]


def _compute_final_expiry(token: Token) -> float:
    until = parse_token_expiry(token.expires)
    if token.renewal is not None and token.renewal.until:
        until = max(until, parse_token_expiry(token.renewal.until))
    return until.timestamp()


def _place_by_owner(indexed: _IndexedToken) -> Mapping[str, object]:
    return {indexed.token.username: (indexed.final_expiry, indexed.id)}


def _place_by_expiry(indexed: _IndexedToken) -> Mapping[None, object]:
    return {None: (indexed.expires_at, indexed.id)}


def _place_by_host(indexed: _IndexedToken) -> Mapping[str, object]:
    return {indexed.token.enrolled_host: indexed.id} if indexed.token.rules.is_enrolled else {}
