"""A new leader sees the acknowledged changes that gossip has not delivered, and stops the former leader's writes."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import msgspec
import pytest
import trio
import trio.testing

from acme_manager.common.errors import NotAuthenticated, NotLeader, StaleVersion, StorageDenied
from acme_manager.common.storage import keys
from acme_manager.common.util.concurrency import run_in_background
from acme_manager.domain.access.team import Team
from tests.fakes.single_node import SingleNode
from tests.fakes.storage import MemoryStorage
from tests.unit.server.services.harness import FixedClock, Harness, open_harness, token_params

LOG_PATH = keys.ACCESS_CHANGES.build_path("certificates")


class ObservedStorage(MemoryStorage):
    """Records which tokens are read, and can delay the next write below a path, or deny access to the log."""

    def __init__(self) -> None:
        super().__init__(FixedClock())
        self.read_tokens: set[str] = set()
        self.delayed_prefix = ""
        self.release = trio.Event()
        self.denies_log = False

    async def get(self, key, version=None):
        if key.startswith("tokens/"):
            self.read_tokens.add(key.rpartition("/")[2])
        return await super().get(key, version)

    async def put(self, key, value, *, expected):
        if self.denies_log and key == LOG_PATH:
            raise StorageDenied("the policy names each record")
        if self.delayed_prefix and key.startswith(self.delayed_prefix):
            self.delayed_prefix = ""
            await self.release.wait()
        return await super().put(key, value, expected=expected)


class Deposed(SingleNode):
    """A node whose own clock says that it leads. Only storage can tell it otherwise."""

    is_deposed = False

    async def confirm_leadership(self, *, max_age: float = 0.0) -> None:
        if self.is_deposed:
            raise NotLeader("another node took over")


def copy_shared_map(harness: Harness) -> dict[str, bytes]:
    return dict(harness.cluster.items(""))


@asynccontextmanager
async def next_leader(
    storage, shared_map: dict[str, bytes], cluster: SingleNode | None = None
) -> AsyncIterator[Harness]:
    """Run a new leader with a copy of the shared map, up to the moment at which it accepts writes."""
    cluster = cluster or SingleNode("next")
    cluster.put_all(shared_map)
    cluster.term = 2
    async with open_harness(storage, cluster=cluster, load=False) as harness:
        harness.state.loaded.set()
        harness.reconciler._lock.acquire_nowait()  # stops the full comparison with storage
        storage.read_tokens.clear()
        async with run_in_background(harness.reconciler.take_over_as_leader):
            await trio.testing.wait_all_tasks_blocked()
            assert harness.services.access.freshness.is_ready_leader()
            yield harness


async def create_old_tokens(harness: Harness, count: int):
    """Create tokens, and let the log forget them."""
    created = [await harness.tokens.create_token(token_params(scope=("read", "delete"))) for _ in range(count)]
    await trio.sleep(60)
    return created


@pytest.mark.exhaustive
@pytest.mark.parametrize("log", ["kept", "denied", "damaged"])
async def test_new_leader_knows_the_changes_that_gossip_has_lost(log, autojump_clock):
    storage = ObservedStorage()
    storage.denies_log = log == "denied"
    async with open_harness(storage) as former:
        (revoked, revoked_bearer), (narrowed, narrowed_bearer), (moved, _), *_ = await create_old_tokens(former, 30)
        await former.services.access.teams.save_team("shop", Team(names=("*.a.test", "*.b.test")))
        shared_map = copy_shared_map(former)
        await former.tokens.revoke_token(revoked.id)
        await former.tokens.replace_token(token_params(id=narrowed.id, scope=("read",), keep_secret=True))
        _, moved_bearer = await former.tokens.replace_token(token_params(id=moved.id, username="carol"))
        created, created_bearer = await former.tokens.create_token(token_params())
        await former.services.access.teams.save_team("shop", Team(names=("*.a.test",)))
    if log == "damaged":
        await storage.put(LOG_PATH, {"record": "{"}, expected=(await storage.get(LOG_PATH)).version)

    async with next_leader(storage, shared_map, SingleNode("next")) as leader:
        with pytest.raises(NotAuthenticated):
            leader.tokens.authenticate(revoked_bearer)
        assert leader.tokens.authenticate(narrowed_bearer).scope == ("read",)
        assert leader.tokens.authenticate(moved_bearer).username == "carol"
        assert leader.tokens.authenticate(created_bearer).id == created.id
        assert leader.state.get_team("shop").names == ("*.a.test",)
        if log == "kept":
            assert storage.read_tokens == {revoked.id, narrowed.id, moved.id, created.id}
    assert ((await storage.get(LOG_PATH)).value is None) == (log == "denied")


async def test_new_leader_reads_all_tokens_if_it_has_missed_a_change_that_has_left_the_log(autojump_clock):
    storage = ObservedStorage()
    async with open_harness(storage) as former:
        (revoked, bearer), *_ = await create_old_tokens(former, 3)
        shared_map = copy_shared_map(former)
        await former.tokens.revoke_token(revoked.id)
        await trio.sleep(60)
        await former.tokens.create_token(token_params())
    async with next_leader(storage, shared_map) as leader:
        with pytest.raises(NotAuthenticated):
            leader.tokens.authenticate(bearer)


async def test_new_leader_publishes_the_absence_of_a_token_that_it_has_never_seen(autojump_clock):
    storage = ObservedStorage()
    async with open_harness(storage) as former:
        shared_map = copy_shared_map(former)
        token, _ = await former.tokens.create_token(token_params())  # a third node may have received only this change
        await former.tokens.revoke_token(token.id)
    cluster = SingleNode("next")
    published = []
    with cluster.watch("token/", lambda key, value: published.append((key, value))):
        async with next_leader(storage, shared_map, cluster):
            assert published == [(f"token/{token.id}", None)]


@pytest.mark.exhaustive
@pytest.mark.parametrize("change", ["widen token", "rotate token", "widen team", "delete team"])
async def test_delayed_write_of_a_former_leader_fails(change, autojump_clock):
    storage = ObservedStorage()
    async with open_harness(storage, cluster=Deposed()) as former:
        token, bearer = await former.tokens.create_token(token_params())
        teams = former.services.access.teams
        await teams.save_team("shop", Team(names=("*.a.test",)))
        changes = {
            "widen token": lambda: former.tokens.replace_token(
                token_params(id=token.id, scope=("read", "delete"), keep_secret=True)
            ),
            "rotate token": lambda: former.tokens.rotate_secret(token.id),
            "widen team": lambda: teams.update_team("shop", lambda team: msgspec.structs.replace(team, names=())),
            "delete team": lambda: teams.remove_team("shop"),
        }

        async def expect_failure():
            with pytest.raises(StaleVersion):
                await changes[change]()

        storage.delayed_prefix = "tokens/" if "token" in change else keys.TEAM.build_path("certificates")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(expect_failure)
            await trio.testing.wait_all_tasks_blocked()
            async with next_leader(storage, copy_shared_map(former)):
                former.cluster.is_deposed = True
                storage.release.set()
        with pytest.raises(NotLeader):
            await changes[change]()
    async with open_harness(storage) as restarted:
        assert restarted.tokens.authenticate(bearer).scope == ("read",)
        assert restarted.state.get_team("shop").names == ("*.a.test",)


async def test_partial_updates_merge_with_storage_instead_of_the_shared_map():
    async with open_harness() as harness:
        token, bearer = await harness.tokens.create_token(token_params(scope=("read", "delete")))
        await harness.services.access.teams.save_team("shop", Team(names=("*.a.test", "*.b.test")))
        outdated = copy_shared_map(harness)
        await harness.tokens.replace_token(token_params(id=token.id, scope=("read",), keep_secret=True))
        await harness.services.access.teams.save_team("shop", Team(names=("*.a.test",)))
        harness.cluster.put_all(outdated)

        renamed = token_params(id=token.id, purpose="renamed", keep_secret=True)
        await harness.tokens.replace_token(renamed, sent_fields={"id", "purpose", "keep_secret"})
        await harness.services.access.teams.update_team(
            "shop", lambda team: msgspec.structs.replace(team, max_certificates=50)
        )
        assert harness.tokens.authenticate(bearer).scope == ("read",)
        assert harness.state.get_team("shop") == Team(names=("*.a.test",), max_certificates=50)


async def test_team_that_the_first_leader_has_preloaded_is_published():
    team = Team(names=("*.a.test",))
    async with open_harness() as former:
        await former.services.access.teams.save_team("shop", team)
    async with open_harness(former.storage, load=False) as restarted:
        restarted.state.teams.put("shop", team)  # as a node does that starts without a leader
        await restarted.reconciler.take_over_as_leader()
        assert (restarted.state.get_team("shop"), restarted.state.teams.is_shared("shop")) == (team, True)
