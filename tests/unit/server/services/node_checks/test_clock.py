"""Detection of clock skew and clock jumps."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from datetime import datetime, timedelta
from typing import Any

import attrs
import trio
from structlog.testing import capture_logs
from trio.testing import MockClock

from acme_manager.server.services.node_checks.clock import ClockSkewMonitor
from tests.fakes.single_node import SingleNode
from tests.unit.server.services.renewal.harness import MovingClock

YEAR = timedelta(days=365)


class Watched(MovingClock):
    def __init__(self) -> None:
        super().__init__()
        self.compared: list[datetime] = []

    def sample_clocks(self, _now: float, others: Sequence[datetime]) -> None:
        self.compared = list(others)


class Three(SingleNode):
    """One of three nodes, of which another is down."""

    def describe_members(self) -> Sequence[Mapping[str, Any]]:
        return [{"name": name, "state": "ACTIVE"} for name in ("alone", "n2")] + [{"name": "n3", "state": "Unhealthy"}]

    def publish_node_attribute(self, name: str, value: bytes) -> None:
        self._set(f"member/{self.name}/{name}", value)


@attrs.define
class Site:
    clock: Watched = attrs.field(factory=Watched)
    cluster: Three = attrs.field(factory=Three)
    storage_ahead: timedelta | None = None
    jumps: list[float] = attrs.field(factory=list)
    watch: ClockSkewMonitor = attrs.field(init=False)

    def __attrs_post_init__(self) -> None:
        self.watch = ClockSkewMonitor(self.clock, self._storage, self.cluster, self._record_jump)  # type: ignore[arg-type]

    def _record_jump(self, _seconds: float) -> None:
        self.jumps.append(trio.current_time())

    def _storage(self, within: float) -> datetime | None:
        return (
            None
            if self.storage_ahead is None or not within
            else self.clock.certainly_passed_time() + self.storage_ahead
        )

    def publish_time(self, name: str, ahead: timedelta = timedelta()) -> None:
        self.cluster._set(f"member/{name}/clock", b"%d" % (self.clock.certainly_passed_time() + ahead).timestamp())

    async def check_clock(self) -> str | None:
        await trio.sleep(10)
        return (await self.watch.check_clock_skew()).get("clock")


async def test_synchronized_clocks_do_not_appear_in_readiness(autojump_clock: MockClock) -> None:
    site = Site(storage_ahead=timedelta(seconds=3))
    for _ in range(20):
        site.publish_time("n2", timedelta(seconds=-20))
        assert await site.check_clock() is None
    assert len(site.clock.compared) == 2


async def test_alert_names_the_skewed_clocks_and_their_offsets(autojump_clock: MockClock) -> None:
    site = Site(storage_ahead=timedelta())
    await site.check_clock()
    site.clock.ahead = YEAR
    with capture_logs() as lines:
        await site.check_clock()
    [line] = lines
    assert (line["log_level"], line["jump"]) == ("warning", "12 months ahead")
    message = await site.check_clock()
    assert message == "this node's clock is 12 months ahead of the clock of storage"
    for _ in range(2):
        site.publish_time("n2")
        site.publish_time("n3")
        message = await site.check_clock()
    assert message is not None
    assert "ahead of the clock of storage, and 12 months ahead of the clock of n2" in message
    assert {timedelta(seconds=offset + 60).days for offset in site.watch.offsets.values()} == {YEAR.days}
    site.clock.ahead = timedelta()
    await site.check_clock()
    assert await site.check_clock() is None


async def test_times_published_before_startup_or_suspend_are_not_compared(autojump_clock: MockClock) -> None:
    site = Site()
    site.publish_time("n2", -YEAR)
    assert [await site.check_clock() for _ in range(3)] == [None] * 3
    site.publish_time("n2")
    assert [await site.check_clock() for _ in range(3)] == [None] * 3
    site.clock.ahead = timedelta(days=29)  # a sleep: the others have gone on, too
    assert [await site.check_clock() for _ in range(3)] == [None] * 3
    site.publish_time("n2", timedelta(days=29))
    assert await site.check_clock() is None
    site.publish_time("n2")
    assert "29 days ahead of the clock of n2" in (await site.check_clock() or "")


async def test_silent_node_is_no_longer_compared(autojump_clock: MockClock) -> None:
    site = Site()
    for _ in range(2):
        site.publish_time("n2", YEAR)
        message = await site.check_clock()
    assert "12 months behind the clock of n2" in (message or "")
    await trio.sleep(200)
    assert await site.check_clock() is None
    for nonsense in (b"", b"soon", b"9" * 40):
        site.cluster._set("member/n2/clock", nonsense)
        assert await site.check_clock() is None


async def test_time_is_published_every_minute_and_a_jump_wakes_waiters(
    autojump_clock: MockClock,
) -> None:
    site, wakeups = Site(), []
    with site.cluster.watch("member/alone/clock", lambda _key, value: wakeups.append(value)):
        for _ in range(13):
            await site.check_clock()
    assert len(wakeups) == 3
    assert site.jumps == []
    site.clock.ahead = timedelta(days=2)
    await site.check_clock()
    assert len(site.jumps) == 1
