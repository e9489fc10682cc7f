"""Limits the tokens of an owner and their patterns, because every node holds all tokens in memory."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager

from acme_manager.common.errors import Conflict
from acme_manager.domain.access.token import Token, count_quota_patterns
from acme_manager.domain.limits.sizes import MAX_TOKEN_PATTERNS_PER_OWNER, MAX_TOKENS_PER_OWNER
from acme_manager.server.services.state.token_index import TokenIndex


class TokenQuota:
    """Enforces the limits on the leader. A change that adds nothing is allowed even if the owner exceeds a limit."""

    def __init__(self, index: TokenIndex) -> None:
        self._index = index
        self._reserved_tokens = Counter[str]()  # by owner, for writes in progress
        self._reserved_patterns = Counter[str]()

    @contextmanager
    def reserve(self, token: Token, old: Token | None) -> Iterator[None]:
        """Count a new or changed token towards its owner's limits while the block writes it. Raises Conflict."""
        owner = token.username
        added_tokens = 1
        added_patterns = count_quota_patterns(token)
        if old is not None and old.username == owner:
            added_tokens = 0
            added_patterns = max(0, added_patterns - count_quota_patterns(old))
        self._check_limits(owner, added_tokens, added_patterns)
        self._reserved_tokens[owner] += added_tokens
        self._reserved_patterns[owner] += added_patterns
        try:
            yield
        finally:
            self._reserved_tokens -= Counter({owner: added_tokens})
            self._reserved_patterns -= Counter({owner: added_patterns})

    def _check_limits(self, owner: str, added_tokens: int, added_patterns: int) -> None:
        token_count = self._index.count_tokens(owner) + self._reserved_tokens[owner] + added_tokens
        if added_tokens and token_count > MAX_TOKENS_PER_OWNER:
            raise Conflict(
                f"'{owner}' has reached the limit of {MAX_TOKENS_PER_OWNER:,} tokens per owner: revoke unused tokens, "
                "or remove retired hosts"
            )
        pattern_count = self._index.count_patterns(owner) + self._reserved_patterns[owner] + added_patterns
        if added_patterns and pattern_count > MAX_TOKEN_PATTERNS_PER_OWNER:
            raise Conflict(
                f"'{owner}' would exceed the limit of {MAX_TOKEN_PATTERNS_PER_OWNER:,} token patterns per owner: "
                "replace lists of names with patterns such as *.example.com, or revoke unused tokens"
            )
