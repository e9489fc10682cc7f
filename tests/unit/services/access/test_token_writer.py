"""What becomes of secrets when storage fails while a token is written: one that was shown works, others don't stay."""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from typing import Any

import attrs
import pytest
import trio
import trio.testing

from acme_manager.domain.token import Token, token_to_storage_record
from acme_manager.errors import Conflict, InvalidRequest, NotAuthenticated, OutcomeUnknown, StorageUnavailable
from acme_manager.services.leader.differences import StorageResyncResult
from acme_manager.services.leader.token_reconciler import TokenReconciler
from tests.unit.services.world import World, open_world, token_wish

BUSY = StorageUnavailable("busy")


@asynccontextmanager
async def lost_replies(world: World, then_down: bool) -> AsyncIterator[None]:
    """Storage that writes, but does not say so; afterwards, it may not answer at all."""
    put = world.storage.put

    async def silent(key: str, value: Mapping[str, Any], *, expected: int) -> int:
        if world.storage.down is None:
            await put(key, value, expected=expected)
            world.storage.down = BUSY if then_down else None
            patch.setattr(world.storage, "put", put)
        raise BUSY

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(world.storage, "put", silent)
        yield
    world.storage.down = None


def works(world: World, bearer: str) -> bool:
    try:
        world.tokens.authenticate(bearer)
    except NotAuthenticated:
        return False
    return True


async def test_a_token_keeps_its_secret_if_nobody_has_seen_the_new_one() -> None:
    async with open_world() as world:
        token, old = await world.tokens.create_token(token_wish())
        async with lost_replies(world, then_down=False):
            with pytest.raises(StorageUnavailable):
                await world.tokens.replace_token(token_wish(id=token.id, scope=("delete",)))
        await world.reconciler.resync()
        assert world.tokens.authenticate(old).scope == token.scope


@pytest.mark.parametrize("username", ["bob", "carol"])
async def test_if_storage_says_nothing_a_repetition_settles_it(username: str) -> None:
    async with open_world() as world:
        token, old = await world.tokens.create_token(token_wish())
        wish = token_wish(id=token.id, username=username)
        async with lost_replies(world, then_down=True):
            with pytest.raises(
                OutcomeUnknown, match=f"not known whether token '{token.id}' was replaced.*repeat the request"
            ):
                await world.tokens.replace_token(wish)
        _, new = await world.tokens.replace_token(wish)
        await world.tokens.roll_back_unconfirmed_writes()
        await world.reconciler.resync()
        assert (works(world, old), works(world, new)) == (False, True)


@pytest.mark.parametrize("username", ["bob", "carol"])
@pytest.mark.parametrize("found", [False, True])
async def test_without_a_repetition_the_old_secret_is_restored(username: str, found: bool) -> None:
    async with open_world() as world:
        token, old = await world.tokens.create_token(token_wish())
        async with lost_replies(world, then_down=True):
            with pytest.raises(OutcomeUnknown):
                await world.tokens.replace_token(token_wish(id=token.id, username=username))
        if found:  # by a comparison under way
            await TokenReconciler(world.base).reconcile_tokens(StorageResyncResult(), max_concurrency=1)
            assert not works(world, old)
            await world.tokens.roll_back_unconfirmed_writes()
        else:
            await world.reconciler.resync()
        assert works(world, old)
        await world.reconciler.resync()
        assert works(world, old)


@pytest.mark.parametrize("found", [False, True])
async def test_no_token_stays_that_nobody_knows(found: bool) -> None:
    async with open_world() as world:
        async with lost_replies(world, then_down=True):
            with pytest.raises(OutcomeUnknown, match=r"was created\. Its secret was never shown.*revoke it"):
                await world.tokens.create_token(token_wish())
        if found:
            await TokenReconciler(world.base).reconcile_tokens(StorageResyncResult(), max_concurrency=1)
            assert len(world.tokens.list_tokens()) == 1
        await world.tokens.roll_back_unconfirmed_writes()
        assert world.tokens.list_tokens() == []
        await world.reconciler.resync()
        assert world.tokens.list_tokens() == []
        assert await world.storage.list("tokens") == []


async def test_a_caller_who_hangs_up_leaves_no_token_and_ends_no_secret() -> None:
    async with open_world() as world:
        token, old = await world.tokens.create_token(token_wish())
        put, answers = world.storage.put, trio.Event()

        async def slow(key: str, value: Mapping[str, Any], *, expected: int) -> int:
            with trio.CancelScope(shield=True):  # as the transport does
                written = await put(key, value, expected=expected)
                await answers.wait()
            return written

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(world.storage, "put", slow)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(world.tokens.create_token, token_wish())
                nursery.start_soon(world.tokens.replace_token, token_wish(id=token.id))
                await trio.testing.wait_all_tasks_blocked()
                nursery.cancel_scope.cancel()
                answers.set()
        assert len(await world.storage.list("tokens")) == 2
        await world.tokens.roll_back_unconfirmed_writes()
        await world.reconciler.resync()
        assert [one.id for one in world.tokens.list_tokens()] == [token.id]
        assert works(world, old)


async def test_of_two_replacements_at_once_one_loses() -> None:
    async with open_world() as world:
        token, _ = await world.tokens.create_token(token_wish())
        won, lost = list[str](), list[str]()

        async def replace() -> None:
            try:
                won.append((await world.tokens.replace_token(token_wish(id=token.id)))[1])
            except Conflict as error:
                lost.append(str(error))

        async with trio.open_nursery() as nursery:
            for _ in range(3):
                nursery.start_soon(replace)
        assert (len(won), len(lost)) == (1, 2)
        assert works(world, won[0])
        assert "was changed by another request" in lost[0]


async def test_a_token_that_can_not_be_shared_is_not_stored() -> None:
    async with open_world() as world:
        token, old = await world.tokens.create_token(token_wish())

        def refuse(_id: str, _token: Token) -> None:
            raise InvalidRequest("a value of 70000 bytes")

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(world.state.tokens, "publish", refuse)
            for request in (
                world.tokens.create_token(token_wish()),
                world.tokens.replace_token(token_wish(id=token.id)),
            ):
                with pytest.raises(InvalidRequest):
                    await request
        await world.reconciler.resync()
        assert [one.id for one in world.tokens.list_tokens()] == [token.id]
        assert works(world, old)


async def test_a_leader_of_the_first_release_lifts_no_limit() -> None:
    async with open_world() as world:
        token, _ = await world.tokens.create_token(token_wish(domains=("a.*",)))
        assert token.limits_reading
        key, as_before = f"tokens/bob/{token.id}", attrs.evolve(token, limits_reading=False)
        # It shares what it has read, without the fields that it does not know.
        world.state.tokens.publish(token.id, as_before)
        assert world.tokens.get_token(token.id).limits_reading
        await world.storage.put(key, token_to_storage_record(as_before), expected=1)  # and so it replaces a token
        await world.reconciler.resync()
        assert world.tokens.get_token(token.id).limits_reading
    async with open_world(world.storage) as restarted:
        assert restarted.tokens.get_token(token.id).limits_reading


async def test_tokens_keep_what_they_read_until_somebody_limits_it() -> None:
    async with open_world() as world:
        first = Token(id="t1", token_hash="0" * 64, username="bob", scope=(), domains=("a.*",))
        unlimited = attrs.evolve(first, id="t2", domains=())
        for one in (first, unlimited):
            await world.storage.put(f"tokens/bob/{one.id}", token_to_storage_record(one), expected=0)
        await world.reconciler.resync()
        replaced, _ = await world.tokens.replace_token(token_wish(id="t1", domains=("b.*",)))
        assert not replaced.limits_reading
        newly_limited, _ = await world.tokens.replace_token(token_wish(id="t2", domains=("b.*",)))
        assert newly_limited.limits_reading
        await world.tokens.restrict_read_access("t1")
        replaced, _ = await world.tokens.replace_token(token_wish(id="t1", domains=("c.*",)))
        assert replaced.limits_reading
