from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from datetime import timedelta
from functools import partial
from typing import Any

import attrs
import pytest
import trio
from msgspec.structs import replace
from trio.testing import MockClock, wait_all_tasks_blocked

from acme_manager.common.util import concurrency
from acme_manager.domain.access.filter import CertificateAccessFilter
from acme_manager.domain.access.token import Token
from acme_manager.domain.certificates.certificate import Certificate, compute_certificates_digest
from acme_manager.domain.times import format_go_time
from acme_manager.server.services.activity.long_poll import CertificateLongPoll
from acme_manager.server.services.state.state import ClusterState
from tests.fakes.single_node import SingleNode
from tests.support.loop_iterations import count_loop_iterations
from tests.unit.server.services.harness import NOW, FixedClock

ALICE = Token(id="t1", token_hash="x", username="alice", scope=())
NOTHING = compute_certificates_digest([])


def certificate(domain: str = "a.example", owner: str = "alice", **facts: Any) -> Certificate:
    return Certificate(domain=domain, issuer="le", owner=owner, **{"fingerprint": "f", "updated_at": 1, **facts})


@attrs.frozen
class Node:
    state: ClusterState
    changes: CertificateLongPoll

    def keep(self, *certificates: Certificate) -> None:
        for certificate in certificates:
            self.state.certificates.put(certificate.id.key, certificate)

    async def waits(self, answers: list[str], seconds: float = 60, *, caller: Token = ALICE) -> None:
        digest = self.changes.get_digest(caller.read_access)
        answers.append(await self.changes.wait_for_digest_change(caller, digest, seconds))


@pytest.fixture
def node() -> Iterator[Node]:
    state = ClusterState(SingleNode())
    state.tokens.put(ALICE.id, ALICE)
    changes = CertificateLongPoll(state, FixedClock())
    with changes.subscribed():
        yield Node(state, changes)


def test_digest_depends_only_on_the_owners_current_certificates(node: Node) -> None:
    a, b, other = certificate(), certificate("b.example"), certificate(owner="alice2")
    node.keep(a, b, other)
    assert node.changes.get_digest(CertificateAccessFilter("alice")) == compute_certificates_digest([b, a])
    node.keep(renewed := replace(a, fingerprint="g"))
    assert node.changes.get_digest(CertificateAccessFilter("alice")) == compute_certificates_digest([renewed, b])
    assert list(node.changes.list_visible_certificates(CertificateAccessFilter("alice"))) == [renewed, b]
    node.state.certificates.remove(a.id.key)
    node.state.certificates.remove(b.id.key)
    assert node.changes.get_digest(CertificateAccessFilter("alice")) == NOTHING
    assert node.changes.list_visible_certificates(CertificateAccessFilter("alice")) == ()
    assert node.changes.get_digest(CertificateAccessFilter("alice2")) == compute_certificates_digest([other])


def test_digest_includes_preexisting_certificates() -> None:
    state = ClusterState(SingleNode())
    state.certificates.put("alice/le/a.example", certificate())
    changes = CertificateLongPoll(state, FixedClock())
    with changes.subscribed():
        assert changes.get_digest(CertificateAccessFilter("alice")) == compute_certificates_digest([certificate()])


async def test_stale_digest_returns_immediately(node: Node, autojump_clock: MockClock) -> None:
    began = trio.current_time()
    assert (
        await node.changes.wait_for_digest_change(ALICE, "", 60)
        == await node.changes.wait_for_digest_change(ALICE, "of long ago", 60)
        == NOTHING
    )
    assert trio.current_time() == began


async def test_wait_lasts_until_timeout_without_changes(node: Node, autojump_clock: MockClock) -> None:
    began = trio.current_time()
    assert await node.changes.wait_for_digest_change(ALICE, NOTHING, 60) == NOTHING
    assert trio.current_time() == began + 60


@pytest.mark.exhaustive
async def test_change_wakes_only_waiters_of_its_owner(node: Node, autojump_clock: MockClock) -> None:
    alices: list[str] = []
    bobs: list[str] = []
    bob = attrs.evolve(ALICE, id="t2", username="bob")
    async with trio.open_nursery() as nursery:
        for _ in range(2000):
            nursery.start_soon(node.waits, alices)
        nursery.start_soon(partial(node.waits, bobs, caller=bob))
        await wait_all_tasks_blocked()
        node.keep(certificate())
        await wait_all_tasks_blocked()
        assert alices == [compute_certificates_digest([certificate()])] * 2000
        assert bobs == []
        node.keep(certificate())  # the same again, as a sync brings it
        nursery.cancel_scope.cancel(reason="seen")


@pytest.mark.parametrize("change", ["revoked", "replaced"])
async def test_token_change_ends_the_wait(node: Node, change: str, autojump_clock: MockClock) -> None:
    answers: list[str] = []
    began = trio.current_time()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(node.waits, answers)
        await wait_all_tasks_blocked()
        if change == "revoked":
            node.state.tokens.remove(ALICE.id)
        else:
            node.state.tokens.put(ALICE.id, attrs.evolve(ALICE, token_hash="y"))
    assert answers == [NOTHING]
    assert trio.current_time() == began


async def test_a_token_that_expires_ends_the_wait(node: Node, autojump_clock: MockClock) -> None:
    soon = attrs.evolve(ALICE, expires=format_go_time(NOW + timedelta(seconds=7)))
    began = trio.current_time()
    await node.changes.wait_for_digest_change(soon, NOTHING, 60)
    assert trio.current_time() == began + 7


async def test_shutdown_ends_all_waits_and_prevents_new_waits(node: Node, autojump_clock: MockClock) -> None:
    answers: list[str] = []
    stopping, began = trio.Event(), trio.current_time()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(node.changes.close_when, stopping)
        for _ in range(50):
            nursery.start_soon(node.waits, answers)
        await wait_all_tasks_blocked()
        stopping.set()
    await node.waits(answers)
    assert answers == [NOTHING] * 51
    assert trio.current_time() == began


async def test_cancelled_wait_leaves_no_state(node: Node, autojump_clock: MockClock) -> None:
    with trio.move_on_after(1):
        await node.changes.wait_for_digest_change(ALICE, NOTHING, 60)
    assert not node.changes._waits._events


async def test_limited_token_waits_only_for_covered_certificates(node: Node, autojump_clock: MockClock) -> None:
    limited = attrs.evolve(ALICE, id="t2", domains=("a.*",), limits_reading=True)
    answers: list[str] = []
    node.keep(a := certificate(), certificate("b.example"))
    assert node.changes.get_digest(limited.read_access) == compute_certificates_digest([a])
    async with trio.open_nursery() as nursery:
        nursery.start_soon(partial(node.waits, answers, caller=limited))
        await wait_all_tasks_blocked()
        node.keep(certificate("b.example", fingerprint="g"))
        await wait_all_tasks_blocked()
        assert answers == []
        node.keep(renewed := certificate(fingerprint="g"))
        await wait_all_tasks_blocked()
        assert answers == [compute_certificates_digest([renewed])]
    assert node.changes.list_visible_certificates(limited.read_access) == (renewed,)
    node.keep(certificate(fingerprint="h", san="b.example"))  # the token no longer covers all names of the certificate
    assert node.changes.get_digest(limited.read_access) == NOTHING
    assert node.changes.list_visible_certificates(limited.read_access) == ()


async def test_incrementally_built_digest_includes_concurrent_changes(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(concurrency, "_TIME_SLICE_SECONDS", 0.0)
    node.keep(*(certificate(f"a{number}.example") for number in range(100)))
    access = CertificateAccessFilter("alice", ("a*",))
    async with trio.open_nursery() as nursery:
        for _ in range(3):
            nursery.start_soon(node.changes.prepare_digest, access)
        for number in range(0, 90, 3):
            await trio.lowlevel.checkpoint()
            node.state.certificates.remove(certificate(f"a{number}.example").key)
            node.keep(certificate(f"a{number + 1}.example", fingerprint="g"), certificate(f"a.new{number}.example"))
            node.keep(certificate(f"b{number}.example"), certificate(f"a{number}.example", "bob"))
    expected = [
        certificate for certificate in node.state.certificates.records_of_owner("alice") if access.covers(certificate)
    ]
    assert len(expected) == 100
    assert node.changes.get_digest(access) == compute_certificates_digest(expected)
    node.keep(certificate("a99.example", fingerprint="h"))
    assert (
        node.changes.get_digest(access)
        == compute_certificates_digest(node.changes.list_visible_certificates(access))
        != compute_certificates_digest(expected)
    )


def test_change_is_compared_only_with_tokens_for_matching_names(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    digests = [CertificateAccessFilter("alice", (f"*.h{number}.example",)) for number in range(100)]
    for access in digests:
        assert node.changes.get_digest(access) == NOTHING
    compared: list[CertificateAccessFilter] = []
    covers = CertificateAccessFilter.covers
    monkeypatch.setattr(
        CertificateAccessFilter, "covers", lambda self, certificate: compared.append(self) or covers(self, certificate)
    )
    node.keep(changed := certificate("www.h7.example"))
    assert compared == [digests[7]]
    assert [access for access in digests if node.changes.get_digest(access) != NOTHING] == [digests[7]]
    assert node.changes.list_visible_certificates(digests[7]) == (changed,)


async def test_filtered_wait_ignores_other_certificates(node: Node, autojump_clock: MockClock) -> None:
    a, b = certificate(), certificate("b.example")
    node.keep(a, b)
    among, notified = (a.key, "alice/le/not-yet.example"), list[str]()
    assert node.changes.get_digest(ALICE.read_access, among) == compute_certificates_digest([a])

    async def wait() -> None:
        notified.append(await node.changes.wait_for_digest_change(ALICE, compute_certificates_digest([a]), 60, among))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(wait)
        await wait_all_tasks_blocked()
        node.keep(replace(b, fingerprint="g"))
        await wait_all_tasks_blocked()
        assert notified == []
        node.keep(new := certificate("not-yet.example"))
    assert notified == [compute_certificates_digest([a, new])]
    assert node.changes.list_visible_certificates(ALICE.read_access, among) == (a, new)
    assert node.changes.list_visible_certificates(CertificateAccessFilter("alice", ("not-yet.*",)), among) == (new,)
    assert not node.changes._waits._events


@pytest.mark.parametrize("cause", ["change", "timeout"])
async def test_polls_that_end_together_are_spread_over_event_loop_iterations(
    node: Node, cause: str, autojump_clock: MockClock
) -> None:
    polls_by_iteration = Counter[int]()

    async def poll() -> None:
        await node.waits([])
        polls_by_iteration[iterations.count] += 1

    with count_loop_iterations() as iterations:
        async with trio.open_nursery() as nursery:
            for _ in range(100):
                nursery.start_soon(poll)
            await wait_all_tasks_blocked()
            if cause == "change":
                node.keep(certificate())
    assert polls_by_iteration.total() == 100
    assert max(polls_by_iteration.values()) <= 8
