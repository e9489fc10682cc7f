"""Storage failures during token writes: a returned secret works, and unreturned secrets are rolled back."""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from typing import Any

import attrs
import pytest
import trio
import trio.testing

from acme_manager.common.errors import Conflict, InvalidRequest, NotAuthenticated, OutcomeUnknown, StorageUnavailable
from acme_manager.domain.access.token import Token, token_to_storage_record
from tests.unit.server.services.harness import Harness, open_harness, token_params

BUSY = StorageUnavailable("busy")


@asynccontextmanager
async def lost_replies(harness: Harness, then_down: bool) -> AsyncIterator[None]:
    """Make storage apply writes but lose the responses. Afterwards, storage may not respond at all."""
    put = harness.storage.put

    async def silent(key: str, value: Mapping[str, Any], *, expected: int) -> int:
        if not key.startswith("tokens/"):
            return await put(key, value, expected=expected)
        if harness.storage.down is None:
            await put(key, value, expected=expected)
            harness.storage.down = BUSY if then_down else None
            patch.setattr(harness.storage, "put", put)
        raise BUSY

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(harness.storage, "put", silent)
        yield
    harness.storage.down = None


def works(harness: Harness, bearer: str) -> bool:
    try:
        harness.tokens.authenticate(bearer)
    except NotAuthenticated:
        return False
    return True


async def test_token_keeps_old_secret_if_new_secret_was_never_returned() -> None:
    async with open_harness() as harness:
        token, old = await harness.tokens.create_token(token_params())
        async with lost_replies(harness, then_down=False):
            with pytest.raises(StorageUnavailable):
                await harness.tokens.replace_token(token_params(id=token.id, scope=("delete",)))
        await harness.reconciler.resync()
        assert harness.tokens.authenticate(old).scope == token.scope


@pytest.mark.parametrize("username", ["bob", "carol"])
async def test_retry_resolves_an_unconfirmed_write(username: str) -> None:
    async with open_harness() as harness:
        token, old = await harness.tokens.create_token(token_params())
        params = token_params(id=token.id, username=username)
        async with lost_replies(harness, then_down=True):
            with pytest.raises(
                OutcomeUnknown, match=f"not known whether token '{token.id}' was replaced.*repeat the request"
            ):
                await harness.tokens.replace_token(params)
        _, new = await harness.tokens.replace_token(params)
        await harness.tokens.roll_back_unconfirmed_writes()
        await harness.reconciler.resync()
        assert (works(harness, old), works(harness, new)) == (False, True)


@pytest.mark.parametrize("username", ["bob", "carol"])
async def test_old_secret_is_restored_without_a_retry(username: str) -> None:
    async with open_harness() as harness:
        token, old = await harness.tokens.create_token(token_params())
        async with lost_replies(harness, then_down=True):
            with pytest.raises(OutcomeUnknown):
                await harness.tokens.replace_token(token_params(id=token.id, username=username))
        for _ in range(2):
            await harness.reconciler.resync()
            assert works(harness, old)


@pytest.mark.parametrize("username", ["bob", "carol"])
async def test_update_after_an_unconfirmed_write_keeps_the_old_secret_and_is_not_rolled_back(username: str) -> None:
    async with open_harness() as harness:
        token, old = await harness.tokens.create_token(token_params(scope=("read", "delete")))
        async with lost_replies(harness, then_down=True):
            with pytest.raises(OutcomeUnknown):
                await harness.tokens.replace_token(token_params(id=token.id, username=username))
        await harness.tokens.replace_token(token_params(id=token.id, scope=("read",), keep_secret=True))
        await harness.tokens.roll_back_unconfirmed_writes()
        await harness.reconciler.resync()
        assert harness.tokens.authenticate(old).scope == ("read",)


async def test_unconfirmed_write_is_not_rolled_back_in_a_later_term() -> None:
    async with open_harness() as harness:
        token, leaked = await harness.tokens.create_token(token_params())
        async with lost_replies(harness, then_down=True):
            with pytest.raises(OutcomeUnknown):
                await harness.tokens.rotate_secret(token.id)
        harness.cluster.term += 2  # the leader in between has published the new secret
        await harness.reconciler.take_over_as_leader()
        await harness.tokens.roll_back_unconfirmed_writes()
        await harness.reconciler.resync()
        assert not works(harness, leaked)


async def test_token_whose_secret_was_never_returned_is_removed() -> None:
    async with open_harness() as harness:
        async with lost_replies(harness, then_down=True):
            with pytest.raises(OutcomeUnknown, match=r"was created\. Its secret was never shown.*revoke it"):
                await harness.tokens.create_token(token_params())
        await harness.reconciler.resync()
        assert harness.tokens.list_tokens() == []
        assert await harness.storage.list("tokens") == []


async def test_client_disconnect_leaves_no_new_token_and_keeps_old_secret() -> None:
    async with open_harness() as harness:
        token, old = await harness.tokens.create_token(token_params())
        put, answers = harness.storage.put, trio.Event()

        async def slow(key: str, value: Mapping[str, Any], *, expected: int) -> int:
            if not key.startswith("tokens/"):
                return await put(key, value, expected=expected)
            with trio.CancelScope(shield=True):  # as the transport does
                written = await put(key, value, expected=expected)
                await answers.wait()
            return written

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(harness.storage, "put", slow)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(harness.tokens.create_token, token_params())
                nursery.start_soon(harness.tokens.replace_token, token_params(id=token.id))
                await trio.testing.wait_all_tasks_blocked()
                nursery.cancel_scope.cancel()
                answers.set()
        assert len(await harness.storage.list("tokens")) == 2
        await harness.tokens.roll_back_unconfirmed_writes()
        await harness.reconciler.resync()
        assert [token.id for token in harness.tokens.list_tokens()] == [token.id]
        assert works(harness, old)


async def test_one_of_two_concurrent_replacements_fails() -> None:
    async with open_harness() as harness:
        token, _ = await harness.tokens.create_token(token_params())
        won, lost = list[str](), list[str]()

        async def replace() -> None:
            try:
                won.append((await harness.tokens.replace_token(token_params(id=token.id)))[1])
            except Conflict as error:
                lost.append(str(error))

        async with trio.open_nursery() as nursery:
            for _ in range(3):
                nursery.start_soon(replace)
        assert (len(won), len(lost)) == (1, 2)
        assert works(harness, won[0])
        assert "was changed by another request" in lost[0]


async def test_token_that_cannot_be_published_is_not_stored() -> None:
    async with open_harness() as harness:
        token, old = await harness.tokens.create_token(token_params())

        def refuse(_id: str, _token: Token) -> None:
            raise InvalidRequest("a value of 70000 bytes")

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(harness.state.tokens, "publish", refuse)
            for request in (
                harness.tokens.create_token(token_params()),
                harness.tokens.replace_token(token_params(id=token.id)),
            ):
                with pytest.raises(InvalidRequest):
                    await request
        await harness.reconciler.resync()
        assert [token.id for token in harness.tokens.list_tokens()] == [token.id]
        assert works(harness, old)


async def test_tokens_keep_read_access_until_restricted() -> None:
    async with open_harness() as harness:
        first = Token(id="t1", token_hash="0" * 64, username="bob", scope=(), domains=("a.*",))
        unlimited = attrs.evolve(first, id="t2", domains=())
        for token in (first, unlimited):
            await harness.storage.put(f"tokens/bob/{token.id}", token_to_storage_record(token), expected=0)
        await harness.reconciler.resync()
        replaced, _ = await harness.tokens.replace_token(token_params(id="t1", domains=("b.*",)))
        assert not replaced.limits_reading
        newly_limited, _ = await harness.tokens.replace_token(token_params(id="t2", domains=("b.*",)))
        assert newly_limited.limits_reading
        await harness.tokens.restrict_read_access("t1")
        replaced, _ = await harness.tokens.replace_token(token_params(id="t1", domains=("c.*",)))
        assert replaced.limits_reading


async def test_batch_revocation_finds_a_token_that_was_moved_after_the_listing() -> None:
    async with open_harness() as harness:
        first, _ = await harness.tokens.create_token(token_params())
        moved, _ = await harness.tokens.create_token(token_params())
        listing = harness.tokens.create_path_listing()
        await harness.tokens.revoke_token(first.id, listing=listing)
        await harness.tokens.replace_token(token_params(id=moved.id, username="carol"))
        await harness.tokens.revoke_token(moved.id, listing=listing)
        assert await harness.storage.list("tokens") == []
