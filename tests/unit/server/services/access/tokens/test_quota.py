"""The limits on the tokens and token patterns of an owner."""

from __future__ import annotations

from contextlib import suppress

import pytest
import trio

from acme_manager.common.errors import Conflict
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.server.services.access.tokens import quota as token_quota
from tests.unit.server.services.harness import open_harness, token_params

NAMES = ("a.example", "b.example", "c.example")


async def test_neither_concurrent_creations_nor_moves_exceed_the_token_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(token_quota, "MAX_TOKENS_PER_OWNER", 3)
    async with open_harness() as harness:

        async def try_to_create() -> None:
            with suppress(Conflict):
                await harness.tokens.create_token(token_params())

        async with trio.open_nursery() as nursery:
            for _ in range(10):
                nursery.start_soon(try_to_create)
        tokens = harness.tokens.list_tokens()
        assert len(tokens) == 3
        other, _ = await harness.tokens.create_token(token_params(username="carol"))
        with pytest.raises(Conflict, match="limit of 3 tokens per owner"):
            await harness.tokens.replace_token(token_params(id=other.id))
        await harness.tokens.revoke_token(tokens[0].id)
        await harness.tokens.replace_token(token_params(id=other.id))


async def test_owner_beyond_the_limits_can_keep_and_narrow_tokens(monkeypatch: pytest.MonkeyPatch) -> None:
    async with open_harness() as harness:
        token, _ = await harness.tokens.create_token(token_params(domains=NAMES))
        monkeypatch.setattr(token_quota, "MAX_TOKENS_PER_OWNER", 0)
        monkeypatch.setattr(token_quota, "MAX_TOKEN_PATTERNS_PER_OWNER", 1)
        await harness.tokens.rotate_secret(token.id)
        await harness.tokens.replace_token(token_params(id=token.id, domains=NAMES))
        await harness.tokens.replace_token(token_params(id=token.id, domains=NAMES[:2]))
        for keep_secret in (False, True):
            with pytest.raises(Conflict, match="token patterns per owner"):
                await harness.tokens.replace_token(token_params(id=token.id, domains=NAMES, keep_secret=keep_secret))


async def test_long_patterns_count_more_and_names_of_hosts_are_free(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(token_quota, "MAX_TOKEN_PATTERNS_PER_OWNER", 3)
    async with open_harness() as harness:
        with pytest.raises(Conflict, match="token patterns per owner"):
            await harness.tokens.create_token(token_params(issuers=("x" * 200,)))
        await harness.tokens.create_token(token_params(domains=NAMES))
        await harness.tokens.create_token(
            token_params(domains=NAMES), (Certificate(owner="bob", issuer="test", domain="a.example").ref,), host="web1"
        )
