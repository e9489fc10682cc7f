from __future__ import annotations

from collections.abc import Callable
from typing import Any

import attrs
import pytest
import trio
from trio.testing import MockClock

from acme_manager.agent.daemon import LongPollTimings, watch_server_for_changes
from acme_manager.agent.run import ServerListTracker
from acme_manager.agent.server.client import CertificateChangeEvent, ServerRejectedRequest, ServerUnavailable
from acme_manager.domain.certificate import Certificate, compute_certificates_digest

OLD, NEW = ([Certificate(owner="alice", issuer="le", domain="a.example", fingerprint=one)] for one in ("old", "new"))


@attrs.define
class Scene:
    """A server that answers as it is told, and an agent that looks when it is woken."""

    answers: list[Any]  # events, or errors to raise
    seen: list[list[Certificate]]  # what the agent sees at each look; the last is seen for ever
    asked: list[tuple[float, str]] = attrs.field(factory=list)
    woken: list[float] = attrs.field(factory=list)
    sight: ServerListTracker = attrs.field(factory=ServerListTracker)

    async def ask(self, known: str, wait: float) -> CertificateChangeEvent:
        self.asked.append((trio.current_time() - self.began, known))
        if not self.answers:
            await trio.sleep_forever()
        answer = self.answers.pop(0)
        if isinstance(answer, Exception):
            raise answer
        await trio.sleep(0 if answer.changed else wait)
        assert isinstance(answer, CertificateChangeEvent)
        return answer

    def wake(self) -> None:
        self.woken.append(trio.current_time() - self.began)
        self.sight.record_list_read(self.seen.pop(0) if len(self.seen) > 1 else self.seen[0])

    began: float = attrs.field(factory=trio.current_time)

    async def play(self, seconds: float, wake: Callable[[], None] | None = None) -> None:
        with trio.move_on_after(seconds):
            await watch_server_for_changes(self.ask, self.sight, wake or self.wake)


def told(certificates: list[Certificate], *, changed: bool = True) -> CertificateChangeEvent:
    return CertificateChangeEvent(compute_certificates_digest(certificates), changed)


async def test_a_change_wakes_the_agent_at_once_and_what_it_saw_is_known_from_then_on(
    autojump_clock: MockClock,
) -> None:
    scene = Scene([told(OLD, changed=False), told(NEW)], [NEW])
    scene.sight.record_list_read(OLD)
    await scene.play(100)
    assert [known for _, known in scene.asked] == [
        compute_certificates_digest(OLD),
        compute_certificates_digest(OLD),
        compute_certificates_digest(NEW),
    ]
    (at,) = scene.woken
    assert 50 <= at <= 50.5  # after one wait in vain


async def test_a_wish_for_another_delivery_wakes_the_agent(autojump_clock: MockClock) -> None:
    scene = Scene([CertificateChangeEvent(compute_certificates_digest(OLD), changed=False, redeliver={"fw": 1})], [OLD])
    scene.sight.record_list_read(OLD)
    await scene.play(100)
    assert len(scene.woken) == 1


async def test_a_node_that_lags_is_looked_at_again_until_it_has_the_change(autojump_clock: MockClock) -> None:
    scene = Scene([told(NEW), told(NEW), told(NEW)], [OLD, OLD, NEW])
    scene.sight.record_list_read(OLD)
    await scene.play(60)
    assert len(scene.woken) == 3
    assert scene.woken[-1] < 5
    assert scene.asked[-1][1] == compute_certificates_digest(NEW)


async def test_renewals_that_come_one_after_the_other_wake_the_agent_only_now_and_then(
    autojump_clock: MockClock,
) -> None:
    kept, woken, sight = [0], list[float](), ServerListTracker()

    def now() -> list[Certificate]:
        return [Certificate(owner="alice", issuer="le", domain="a.example", fingerprint=str(kept[0]))]

    async def ask(known: str, wait: float) -> CertificateChangeEvent:
        with trio.move_on_after(wait):
            while compute_certificates_digest(now()) == known:  # noqa: ASYNC110 virtual time
                await trio.sleep(0.1)
        return CertificateChangeEvent(compute_certificates_digest(now()), compute_certificates_digest(now()) != known)

    def wake() -> None:
        woken.append(trio.current_time() - began)
        sight.record_list_read(now())

    sight.record_list_read(now())
    began = trio.current_time()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(watch_server_for_changes, ask, sight, wake)
        for _ in range(6):
            kept[0] += 1
            await trio.sleep(4)
        await trio.sleep(60)
        nursery.cancel_scope.cancel()
    assert len(woken) == 2
    assert woken[0] < 1  # a single one does not wait
    assert sight.digest == compute_certificates_digest(now())


async def test_a_server_that_reckons_otherwise_wakes_the_agent_less_and_less_often(autojump_clock: MockClock) -> None:
    scene = Scene([CertificateChangeEvent("of another version", True)] * 10_000, [OLD])
    await scene.play(3600)
    assert len(scene.woken) < 150
    assert scene.woken[-1] - scene.woken[-2] >= 30


async def test_an_agent_that_looked_by_itself_is_not_woken(autojump_clock: MockClock) -> None:
    scene = Scene([told(NEW)], [NEW])

    async def looks() -> None:
        scene.sight.record_list_read(NEW)

    scene.sight.record_list_read(OLD)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(looks)
        await scene.play(30)
    assert scene.woken == []


async def test_an_agent_that_waits_for_a_ca_is_left_alone_meanwhile(autojump_clock: MockClock) -> None:
    scene = Scene([told(NEW)] * 5, [NEW])
    scene.sight.record_list_read(OLD)
    woken: list[float] = []
    await scene.play(299, lambda: woken.append(trio.current_time()))
    assert len(woken) == 1


async def test_a_server_without_events_is_asked_again_after_an_hour_and_nothing_is_said(
    autojump_clock: MockClock, capsys: pytest.CaptureFixture[str]
) -> None:
    scene = Scene([ServerRejectedRequest("404 page not found", 404)] * 2, [OLD])
    await scene.play(7300)
    assert [at for at, _ in scene.asked] == pytest.approx([0, 3600, 7200])
    assert scene.woken == []


async def test_a_server_that_is_away_is_asked_less_and_less_often_and_then_followed_again(
    autojump_clock: MockClock,
) -> None:
    trouble = [ServerUnavailable("away"), ServerRejectedRequest("revoked", 401), OSError("no such file")] * 4
    scene = Scene([*trouble, told(NEW)], [NEW])
    scene.sight.record_list_read(OLD)
    await scene.play(1000)
    pauses = [later - earlier for (earlier, _), (later, _) in zip(scene.asked, scene.asked[1:], strict=False)]
    assert all(0.5 * min(60, 2**n) <= pause <= min(60, 2**n) for n, pause in enumerate(pauses[:12]))
    assert len(scene.woken) == 1


async def test_a_node_that_ends_the_wait_early_is_not_asked_in_a_hurry(autojump_clock: MockClock) -> None:
    asked: list[float] = []

    async def ask(_known: str, _wait: float) -> CertificateChangeEvent:
        asked.append(trio.current_time())
        return CertificateChangeEvent("d", changed=False)

    with trio.move_on_after(10.5):
        await watch_server_for_changes(ask, ServerListTracker(), lambda: None, LongPollTimings(min_poll_interval=1))
    assert len(asked) == 11


async def test_an_agent_asks_about_its_own_certificates_and_an_older_server_about_all(
    autojump_clock: MockClock,
) -> None:
    other = Certificate(owner="alice", issuer="le", domain="b.example", fingerprint="x")
    scene = Scene([told(OLD, changed=False), told([*OLD, other]), told(OLD, changed=False)], [OLD])
    scene.sight.record_list_read([*OLD, other], {"le/a.example"})
    assert scene.sight.followed == ("le/a.example",)
    await scene.play(70)
    assert [known for _, known in scene.asked] == [
        compute_certificates_digest(OLD),
        compute_certificates_digest(OLD),
        compute_certificates_digest([*OLD, other]),
    ]
    assert (scene.woken, scene.sight.followed) == ([], ())


async def test_an_answer_from_before_the_first_look_says_nothing_about_the_server(autojump_clock: MockClock) -> None:
    other = Certificate(owner="alice", issuer="le", domain="b.example", fingerprint="x")
    sight, asked, woken = ServerListTracker(), [], []

    async def ask(known: str, _wait: float) -> CertificateChangeEvent:
        asked.append((known, sight.followed))
        if len(asked) > 1:
            await trio.sleep_forever()
        sight.record_list_read(
            [*OLD, other], {"le/a.example"}
        )  # the agent's first run reads the list while this is on its way
        return told([*OLD, other])

    with trio.move_on_after(60):
        await watch_server_for_changes(ask, sight, lambda: woken.append(trio.current_time()))
    assert asked == [("", ()), (compute_certificates_digest(OLD), ("le/a.example",))]
    assert woken == []
