from __future__ import annotations

import pytest
import trio
import trio.testing
from msgspec.structs import replace

from acme_manager.common.errors import NotLeader, OutcomeUnknown, StillStarting
from acme_manager.domain.access.filter import CertificateAccessFilter
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.renewal.plan import RenewalState
from acme_manager.domain.request_bodies import TokenParams
from acme_manager.server.services.state.state import ClusterState
from acme_manager.server.workers.leader import LeaderTermRunner
from tests.fakes.single_node import SingleNode
from tests.unit.server.services.harness import ALICE, certificate_params, open_harness, worker_runs


async def test_owner_that_got_a_retry_response_is_loaded_first() -> None:
    state = ClusterState(SingleNode())
    [queue] = await state.load_progress.make_load_queues(["alice/a", "bob/a", "bob/b", "carol/a"])
    with pytest.raises(StillStarting):
        state.require_loaded("bob")
    assert list(queue)[:2] == ["bob/a", "bob/b"]
    state.load_progress.mark_loaded(["bob/a", "bob/b"])
    state.require_loaded("bob")
    await state.load_progress.make_load_queues(["bob/c", "carol/a"])  # by the leader of another term
    state.require_loaded("bob")
    state.load_progress.mark_loaded(["bob/c"])
    state.require_loaded("bob")
    with pytest.raises(StillStarting):
        state.require_loaded("carol")


async def test_follower_is_loaded_once_it_has_the_leaders_full_state() -> None:
    shared = SingleNode()
    seen = trio.Event()

    async def wait_for(stamp: str) -> None:
        assert stamp == "7.3"
        await seen.wait()

    shared.wait_for_stamp = wait_for  # type: ignore[method-assign]
    state = ClusterState(shared)
    with state.subscribed():
        async with trio.open_nursery() as nursery:
            nursery.start_soon(state.wait_until_caught_up, shared)
            await trio.testing.wait_all_tasks_blocked()
            shared.put("complete", b"7.3")
            await trio.testing.wait_all_tasks_blocked()
            assert not state.loaded.is_set()
            seen.set()
        assert state.loaded.is_set()


async def test_unreadable_entry_does_not_affect_others() -> None:
    shared = SingleNode()
    state = ClusterState(shared)
    with state.subscribed():
        shared.put("certificate/alice/a", b"{")
        shared.put("certificate/alice/b", b'{"days":"many"}')
        shared.put("token/t", b"[]")
        shared.put("certificate/alice/c", b'{"owner":"alice","name":"c"}')
        assert [key for key, _ in state.certificates.items()] == ["alice/c"]
        assert len(state.tokens) == 0


async def test_term_starts_with_a_storage_scan_and_repeats_it(autojump_clock: trio.testing.MockClock) -> None:
    async with open_harness() as harness:
        await harness.certificates.request(ALICE, certificate_params())
        storage = harness.storage
    async with open_harness(storage, load=False, lead=False) as harness:
        agreed: list[int] = []
        reign = LeaderTermRunner(
            cluster=harness.cluster,
            state=harness.state,
            jobs=harness.jobs,
            reconciler=harness.reconciler,
            snapshot=harness.reconciler.snapshot,
            worker_runs=worker_runs(),
            on_reconciled=agreed.append,
            reconcile_interval=1800,
        )
        with trio.move_on_after(4000):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(reign, 5)
                await harness.state.loaded.wait()
                assert len(harness.certificates.list(CertificateAccessFilter("alice"))) == 1
                await storage.purge("certificates/alice/test/example.com")
                await trio.sleep(1900)
                assert harness.certificates.list(CertificateAccessFilter("alice")) == []
        assert agreed == [5, 5, 5]


async def test_stored_change_is_not_reported_as_failed_when_leadership_is_lost() -> None:
    async with open_harness() as harness:
        token, _ = await harness.tokens.create_token(TokenParams(username="alice", scope=("read",)))

        def refuse(key: str) -> None:
            raise NotLeader("this node is not the leader; 'n2' is", "n2")

        harness.cluster.remove = refuse  # type: ignore[method-assign]
        with pytest.raises(OutcomeUnknown, match="'n2' is"):
            await harness.tokens.revoke_token(token.id)
        assert not (await harness.storage.get(f"tokens/alice/{token.id}")).value


def test_renewal_state_is_published_once_and_removed_with_its_certificate() -> None:
    cluster = SingleNode()
    state = ClusterState(cluster)
    changed_keys: list[str] = []
    certificate = Certificate(owner="o", issuer="i", domain="a.example", fingerprint="new")
    renewal_state = RenewalState(leaf="new", failures=2, error="no luck", cause="dns")
    with state.subscribed(), state.renewals.watch_changes(changed_keys.append):
        state.publish_certificate(certificate)
        for _ in range(2):
            state.publish_renewal_state(certificate.id.key, renewal_state)
        assert changed_keys == [certificate.id.key]
        assert state.get_renewal_state(certificate) == renewal_state
        assert state.get_renewal_state(replace(certificate, fingerprint="newer")) == RenewalState(leaf="newer")
        state.unpublish_certificate(certificate.id.key)
        assert len(state.renewals) == 0
        assert list(cluster.items("renewal/")) == []


def test_unreadable_renewal_state_is_skipped() -> None:
    cluster = SingleNode()
    for number, value in enumerate(
        [b"[]", b'{"failures":"x"}', b'{"ari":{"start":1}}', b'{"ari":5}', b'{"ask_at":1e99}']
    ):
        cluster.put(f"renewal/{number}", value)
    cluster.put("renewal/good", b'{"leaf":"f","failures":1,"unknown":[]}')
    state = ClusterState(cluster)
    with state.subscribed():
        assert dict(state.renewals.items()) == {"good": RenewalState(leaf="f", failures=1)}
