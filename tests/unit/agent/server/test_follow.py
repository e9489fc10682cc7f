from __future__ import annotations

from collections.abc import Callable
from typing import Any

import attrs
import pytest
import trio
from trio.testing import MockClock

from acme_manager.agent.run.daemon import LongPollTimings, watch_server_for_changes
from acme_manager.agent.server.client import CertificateChangeEvent
from acme_manager.agent.server.errors import ServerRejectedRequest, ServerUnavailable
from acme_manager.agent.server.list_tracker import ServerListTracker
from acme_manager.domain.certificates.certificate import Certificate, compute_certificates_digest

OLD, NEW = (
    [Certificate(owner="alice", issuer="le", domain="a.example", fingerprint=fingerprint)]
    for fingerprint in ("old", "new")
)


@attrs.define
class Scene:
    """A server with scripted responses, and an agent that reads the certificate list when it is woken."""

    answers: list[Any]  # events, or errors to raise
    seen: list[list[Certificate]]  # the result of each list read; the last result repeats
    polls: list[tuple[float, str]] = attrs.field(factory=list)
    woken: list[float] = attrs.field(factory=list)
    sight: ServerListTracker = attrs.field(factory=ServerListTracker)

    async def ask(self, known_digest: str, wait: float) -> CertificateChangeEvent:
        self.polls.append((trio.current_time() - self.began, known_digest))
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


def change_event(certificates: list[Certificate], *, changed: bool = True) -> CertificateChangeEvent:
    return CertificateChangeEvent(compute_certificates_digest(certificates), changed)


async def test_change_wakes_the_agent_immediately_and_updates_the_digest(
    autojump_clock: MockClock,
) -> None:
    scene = Scene([change_event(OLD, changed=False), change_event(NEW)], [NEW])
    scene.sight.record_list_read(OLD)
    await scene.play(100)
    assert [digest for _, digest in scene.polls] == [
        compute_certificates_digest(OLD),
        compute_certificates_digest(OLD),
        compute_certificates_digest(NEW),
    ]
    (at,) = scene.woken
    assert 50 <= at <= 50.5  # after one wait in vain


async def test_redeployment_request_wakes_the_agent(autojump_clock: MockClock) -> None:
    scene = Scene([CertificateChangeEvent(compute_certificates_digest(OLD), changed=False, redeliver={"fw": 1})], [OLD])
    scene.sight.record_list_read(OLD)
    await scene.play(100)
    assert len(scene.woken) == 1


async def test_lagging_node_is_polled_until_it_has_the_change(autojump_clock: MockClock) -> None:
    scene = Scene([change_event(NEW), change_event(NEW), change_event(NEW)], [OLD, OLD, NEW])
    scene.sight.record_list_read(OLD)
    await scene.play(60)
    assert len(scene.woken) == 3
    assert scene.woken[-1] < 5
    assert scene.polls[-1][1] == compute_certificates_digest(NEW)


@pytest.mark.exhaustive
async def test_consecutive_renewals_wake_the_agent_at_a_limited_rate(
    autojump_clock: MockClock,
) -> None:
    current_version, woken, sight = [0], list[float](), ServerListTracker()

    def now() -> list[Certificate]:
        return [Certificate(owner="alice", issuer="le", domain="a.example", fingerprint=str(current_version[0]))]

    async def ask(known_digest: str, wait: float) -> CertificateChangeEvent:
        with trio.move_on_after(wait):
            while compute_certificates_digest(now()) == known_digest:  # noqa: ASYNC110 virtual time
                await trio.sleep(0.1)
        return CertificateChangeEvent(
            compute_certificates_digest(now()), compute_certificates_digest(now()) != known_digest
        )

    def wake() -> None:
        woken.append(trio.current_time() - began)
        sight.record_list_read(now())

    sight.record_list_read(now())
    began = trio.current_time()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(watch_server_for_changes, ask, sight, wake)
        for _ in range(6):
            current_version[0] += 1
            await trio.sleep(4)
        await trio.sleep(60)
        nursery.cancel_scope.cancel()
    assert len(woken) == 2
    assert woken[0] < 1  # a single one does not wait
    assert sight.digest == compute_certificates_digest(now())


async def test_persistent_digest_mismatch_backs_off(autojump_clock: MockClock) -> None:
    scene = Scene([CertificateChangeEvent("of another version", True)] * 10_000, [OLD])
    await scene.play(3600)
    assert len(scene.woken) < 150
    assert scene.woken[-1] - scene.woken[-2] >= 30


async def test_agent_that_already_read_the_change_is_not_woken(autojump_clock: MockClock) -> None:
    scene = Scene([change_event(NEW)], [NEW])

    async def read_list() -> None:
        scene.sight.record_list_read(NEW)

    scene.sight.record_list_read(OLD)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(read_list)
        await scene.play(30)
    assert scene.woken == []


async def test_agent_is_not_woken_while_it_waits_for_the_ca(autojump_clock: MockClock) -> None:
    scene = Scene([change_event(NEW)] * 5, [NEW])
    scene.sight.record_list_read(OLD)
    woken: list[float] = []
    await scene.play(299, lambda: woken.append(trio.current_time()))
    assert len(woken) == 1


async def test_server_without_events_is_silently_retried_after_an_hour(
    autojump_clock: MockClock, capsys: pytest.CaptureFixture[str]
) -> None:
    scene = Scene([ServerRejectedRequest("404 page not found", 404)] * 2, [OLD])
    await scene.play(7300)
    assert [at for at, _ in scene.polls] == pytest.approx([0, 3600, 7200])
    assert scene.woken == []


async def test_unreachable_server_is_retried_with_backoff_until_it_recovers(
    autojump_clock: MockClock,
) -> None:
    errors = [ServerUnavailable("away"), ServerRejectedRequest("revoked", 401), OSError("no such file")] * 4
    scene = Scene([*errors, change_event(NEW)], [NEW])
    scene.sight.record_list_read(OLD)
    await scene.play(1000)
    delays = [later - earlier for (earlier, _), (later, _) in zip(scene.polls, scene.polls[1:], strict=False)]
    assert all(0.5 * min(60, 2**n) <= pause <= min(60, 2**n) for n, pause in enumerate(delays[:12]))
    assert len(scene.woken) == 1


async def test_long_poll_that_returns_early_causes_no_busy_loop(autojump_clock: MockClock) -> None:
    request_times: list[float] = []

    async def ask(_known_digest: str, _wait: float) -> CertificateChangeEvent:
        request_times.append(trio.current_time())
        return CertificateChangeEvent("d", changed=False)

    with trio.move_on_after(10.5):
        await watch_server_for_changes(ask, ServerListTracker(), lambda: None, LongPollTimings(min_poll_interval=1))
    assert len(request_times) == 11


async def test_agent_watches_only_its_own_certificates(autojump_clock: MockClock) -> None:
    other = Certificate(owner="alice", issuer="le", domain="b.example", fingerprint="x")
    scene = Scene([change_event(OLD, changed=False), change_event(OLD, changed=False)], [OLD])
    scene.sight.record_list_read([*OLD, other], {"le/a.example"})
    await scene.play(70)
    assert {digest for _, digest in scene.polls} == {compute_certificates_digest(OLD)}
    assert (scene.woken, scene.sight.followed) == ([], ("le/a.example",))


async def test_response_from_before_the_first_list_read_is_ignored(autojump_clock: MockClock) -> None:
    other = Certificate(owner="alice", issuer="le", domain="b.example", fingerprint="x")
    sight, requests, woken = ServerListTracker(), [], []

    async def ask(known_digest: str, _wait: float) -> CertificateChangeEvent:
        requests.append((known_digest, sight.followed))
        if len(requests) > 1:
            await trio.sleep_forever()
        # The agent's first run reads the list while this request is in flight.
        sight.record_list_read([*OLD, other], {"le/a.example"})
        return change_event([*OLD, other])

    with trio.move_on_after(60):
        await watch_server_for_changes(ask, sight, lambda: woken.append(trio.current_time()))
    assert requests == [("", ()), (compute_certificates_digest(OLD), ("le/a.example",))]
    assert woken == []
