from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import timedelta
from typing import Any

import pytest

from acme_manager.common.errors import InvalidRequest, NotAuthenticated, StorageUnavailable, TokenNotFound
from acme_manager.domain.access.token import Scope, decode_bearer_token, hash_secret
from tests.fakes.storage import MemoryStorage
from tests.unit.server.services.harness import Harness, MovableClock, open_harness, token_params


async def test_new_token_grants_its_scopes_and_is_stored_without_its_secret() -> None:
    async with open_harness() as harness:
        token, bearer = await harness.tokens.create_token(token_params(duration="1d", domains=(" *.example.com.",)))
        assert harness.tokens.authenticate(bearer) == token
        assert token.domains == ("*.example.com",)
        assert token.scope == (Scope.READ,)
        assert token.expires == "2026-11-25 12:00:00 +0000 UTC"
        secret = decode_bearer_token(bearer)[1]
        record = (await harness.storage.get(f"tokens/bob/{token.id}")).value
        assert record is not None
        assert record["tokenHash"] == hash_secret(secret)
        assert secret not in str(record)
        assert bearer not in str(record)


async def test_a_replaced_token_has_a_new_secret_and_no_old_path() -> None:
    async with open_harness() as harness:
        token, old = await harness.tokens.create_token(token_params())
        replaced, new = await harness.tokens.replace_token(token_params(id=token.id, username="carol"))
        assert replaced.id == token.id
        with pytest.raises(NotAuthenticated, match="invalid token"):
            harness.tokens.authenticate(old)
        assert harness.tokens.authenticate(new).username == "carol"
        assert await harness.storage.list("tokens") == [f"tokens/carol/{token.id}"]


async def test_a_revoked_token_is_gone_with_its_history() -> None:
    async with open_harness() as harness:
        token, bearer = await harness.tokens.create_token(token_params())
        await harness.tokens.revoke_token(token.id)
        with pytest.raises(NotAuthenticated, match=f"token id '{token.id}' not found"):
            harness.tokens.authenticate(bearer)
        for call in (harness.tokens.revoke_token(token.id), harness.tokens.replace_token(token_params(id=token.id))):
            with pytest.raises(TokenNotFound):
                await call
        assert await harness.storage.list_versions(f"tokens/bob/{token.id}") == []


async def unavailable(_key: str) -> None:
    raise StorageUnavailable("sealed")


@asynccontextmanager
async def moved_token(clock: MovableClock, **changes: Any) -> AsyncIterator[tuple[Harness, str, str]]:
    """A token with a new username whose old secret could not be removed; its ID, and its old bearer value."""
    async with open_harness(MemoryStorage(clock), clock=clock) as harness:
        token, old = await harness.tokens.create_token(token_params(username="zoe"))
        clock.at += timedelta(seconds=1)
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(harness.storage, "purge", unavailable)
            _, new = await harness.tokens.replace_token(token_params(id=token.id, username="carol", **changes))
        assert harness.tokens.authenticate(new).username == "carol"
        assert await harness.storage.list("tokens") == [f"tokens/carol/{token.id}", f"tokens/zoe/{token.id}"]
        yield harness, token.id, old


async def test_a_revoked_token_does_not_come_back_with_an_older_secret() -> None:
    async with moved_token(MovableClock()) as (harness, id, old):
        await harness.tokens.revoke_token(id)
        await harness.reconciler.resync()
        with pytest.raises(NotAuthenticated, match="not found"):
            harness.tokens.authenticate(old)
        assert await harness.storage.list("tokens") == []


async def test_a_revocation_that_fails_halfway_brings_no_older_secret_back() -> None:
    async with moved_token(MovableClock()) as (harness, id, old):
        purge, left = harness.storage.purge, 1

        async def once(key: str) -> None:
            nonlocal left
            if not left:
                raise StorageUnavailable("sealed")
            left -= 1
            await purge(key)

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(harness.storage, "purge", once)
            await harness.tokens.revoke_token(id)
        assert await harness.storage.list("tokens") != []
        await harness.reconciler.resync()
        with pytest.raises(NotAuthenticated, match="not found"):
            harness.tokens.authenticate(old)
        assert await harness.storage.list("tokens") == []


async def test_an_expired_token_does_not_come_back_with_an_older_secret() -> None:
    clock = MovableClock()
    async with moved_token(clock, duration="1m") as (harness, id, old):
        clock.at += timedelta(minutes=1)
        assert await harness.tokens.remove_expired_token(id)
        await harness.reconciler.resync()
        with pytest.raises(NotAuthenticated, match="not found"):
            harness.tokens.authenticate(old)
        assert await harness.storage.list("tokens") == []


async def test_an_expired_token_that_another_program_has_replaced_under_another_name_stays() -> None:
    clock = MovableClock()
    async with moved_token(clock, duration="1m") as (harness, id, _):
        clock.at += timedelta(minutes=1)
        value = (await harness.storage.get(f"tokens/zoe/{id}")).value
        assert value is not None
        await harness.storage.put(f"tokens/amy/{id}", {**value, "username": "amy"}, expected=0)
        assert not await harness.tokens.remove_expired_token(id)
        await harness.reconciler.resync()
        assert [token.username for token in harness.tokens.list_tokens()] == ["amy"]


@pytest.mark.exhaustive
async def test_a_token_for_an_owner_that_is_refused_today_stays_and_can_be_replaced() -> None:
    for owner in (".acme-manager", "acme-server"):
        async with open_harness() as harness:
            token, _ = await harness.tokens.create_token(token_params())
            value = (await harness.storage.get(f"tokens/{token.username}/{token.id}")).value
            assert value is not None
            await harness.storage.put(f"tokens/{owner}/{token.id}", {**value, "username": owner}, expected=0)
            await harness.storage.purge(f"tokens/{token.username}/{token.id}")
        async with open_harness(harness.storage) as harness:
            _, bearer = await harness.tokens.replace_token(token_params(id=token.id, username=owner))
            assert harness.tokens.authenticate(bearer).username == owner


@pytest.mark.parametrize("username", ["acme-server", "Acme-Server", " acme-server"])
async def test_reserved_server_name_and_lookalikes_are_refused(username: str) -> None:
    async with open_harness() as harness:
        with pytest.raises(InvalidRequest) as caught:
            await harness.tokens.create_token(token_params(username=username))
        assert caught.value.where == "username"
        token, _ = await harness.tokens.create_token(token_params())
        with pytest.raises(InvalidRequest):
            await harness.tokens.replace_token(token_params(id=token.id, username=username))


async def test_tokens_survive_a_restart() -> None:
    async with open_harness() as harness:
        token, bearer = await harness.tokens.create_token(token_params(issuers=("test",)))
    async with open_harness(harness.storage) as again:
        assert again.tokens.authenticate(bearer).issuers == ("test",)
        assert [token.id for token in again.tokens.list_tokens()] == [token.id]


async def test_token_is_not_rejected_as_unknown_before_tokens_are_loaded() -> None:
    async with open_harness() as harness:
        _, bearer = await harness.tokens.create_token(token_params())
    async with open_harness(harness.storage, load=False) as early:
        with pytest.raises(StorageUnavailable):
            early.tokens.authenticate(bearer)


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("changes", "where", "text"),
    [
        ({"username": ""}, "username", "missing/empty 'username' parameter"),
        ({"username": "../root"}, "username", "invalid 'username' parameter"),
        ({"username": ".acme-manager"}, "username", "so it can't have certificates; choose another name"),
        ({"scope": ()}, "scope", "missing/empty 'scope' parameter"),
        (
            {"scope": ("root",)},
            "scope",
            "invalid scope value 'root', must be in [create read update delete report view]",
        ),
        ({"rate_limit_window": "1x"}, "rate_limit_window", "invalid rate_limit_window '1x'"),
        ({"rate_limit_max_requests": -1}, "rate_limit_max_requests", "must be non-negative"),
        ({"duration": "1.5h"}, "duration", "invalid 'duration' parameter"),
        ({"duration": "999999999y"}, "duration", "invalid 'duration' parameter"),
    ],
)
async def test_validation_error_names_the_invalid_field(changes: dict[str, Any], where: str, text: str) -> None:
    async with open_harness() as harness:
        with pytest.raises(InvalidRequest) as refused:
            await harness.tokens.create_token(token_params(**changes))
        assert refused.value.where == where
        assert text in str(refused.value)


async def test_only_the_administrator_has_the_api_key() -> None:
    async with open_harness() as harness:
        harness.tokens.authenticate_api_key("admin")
        with pytest.raises(NotAuthenticated, match="API Key not valid"):
            harness.tokens.authenticate_api_key("root")
