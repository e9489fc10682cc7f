"""Detection of clock skew and clock jumps."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from datetime import datetime, timedelta
from typing import Any

import attrs
import trio
from structlog.testing import capture_logs
from trio.testing import MockClock

from acme_manager.services.health.clock import ClockSkewMonitor
from tests.fakes.single_node import SingleNode
from tests.unit.services.renewing import MovingClock

YEAR = timedelta(days=365)


class Watched(MovingClock):
    def __init__(self) -> None:
        super().__init__()
        self.compared: list[datetime] = []

    def sample_clocks(self, _now: float, others: Sequence[datetime]) -> None:
        self.compared = list(others)


class Three(SingleNode):
    """A node of three, of which one is dead."""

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

    def _record_jump(self) -> None:
        self.jumps.append(trio.current_time())

    def _storage(self, within: float) -> datetime | None:
        return (
            None
            if self.storage_ahead is None or not within
            else self.clock.certainly_passed_time() + self.storage_ahead
        )

    def says(self, name: str, ahead: timedelta = timedelta()) -> None:
        self.cluster._set(f"member/{name}/clock", b"%d" % (self.clock.certainly_passed_time() + ahead).timestamp())

    async def look(self) -> str | None:
        await trio.sleep(10)
        return (await self.watch.check_clock_skew()).get("clock")


async def test_clocks_that_agree_are_no_part_of_what_ready_shows(autojump_clock: MockClock) -> None:
    site = Site(storage_ahead=timedelta(seconds=3))
    for _ in range(20):
        site.says("n2", timedelta(seconds=-20))
        assert await site.look() is None
    assert len(site.clock.compared) == 2


async def test_people_are_told_which_clocks_differ_and_by_how_much(autojump_clock: MockClock) -> None:
    site = Site(storage_ahead=timedelta())
    await site.look()
    site.clock.ahead = YEAR
    with capture_logs() as lines:
        await site.look()
    [line] = lines
    assert (line["log_level"], line["jump"]) == ("warning", "12 months ahead")
    told = await site.look()
    assert told == "this node's clock is 12 months ahead of the clock of storage"
    for _ in range(2):
        site.says("n2")
        site.says("n3")
        told = await site.look()
    assert told is not None
    assert "ahead of the clock of storage, and 12 months ahead of the clock of n2" in told
    site.clock.ahead = timedelta()
    await site.look()
    assert await site.look() is None


async def test_what_a_node_said_before_this_one_started_or_slept_is_not_compared(autojump_clock: MockClock) -> None:
    site = Site()
    site.says("n2", -YEAR)
    assert [await site.look() for _ in range(3)] == [None] * 3
    site.says("n2")
    assert [await site.look() for _ in range(3)] == [None] * 3
    site.clock.ahead = timedelta(days=29)  # a sleep: the others have gone on, too
    assert [await site.look() for _ in range(3)] == [None] * 3
    site.says("n2", timedelta(days=29))
    assert await site.look() is None
    site.says("n2")
    assert "29 days ahead of the clock of n2" in (await site.look() or "")


async def test_a_node_that_says_nothing_any_more_counts_no_longer(autojump_clock: MockClock) -> None:
    site = Site()
    for _ in range(2):
        site.says("n2", YEAR)
        told = await site.look()
    assert "12 months behind the clock of n2" in (told or "")
    await trio.sleep(200)
    assert await site.look() is None
    for nonsense in (b"", b"soon", b"9" * 40):
        site.cluster._set("member/n2/clock", nonsense)
        assert await site.look() is None


async def test_the_others_hear_every_minute_and_whoever_waits_for_a_date_hears_of_a_jump(
    autojump_clock: MockClock,
) -> None:
    site, heard = Site(), []
    with site.cluster.watch("member/alone/clock", lambda _key, value: heard.append(value)):
        for _ in range(13):
            await site.look()
    assert len(heard) == 3
    assert site.jumps == []
    site.clock.ahead = timedelta(days=2)
    await site.look()
    assert len(site.jumps) == 1
