from __future__ import annotations

from collections.abc import Sequence

import attrs
import pytest
import trio
from structlog.testing import capture_logs
from trio.testing import MockClock

from acme_manager.common.errors import IssuanceFailed
from acme_manager.common.ports.challenges import Challenge, ChallengeRecord
from acme_manager.common.ports.issuance import PlacedOrder
from tests.fakes.ca import MemoryCa
from tests.unit.server.issuance.harness import MemorySolver, issue


@attrs.define
class Slow(MemorySolver):
    takes: float = 0.0

    async def remove_records(self, records: Sequence[ChallengeRecord]) -> None:
        await trio.sleep(self.takes)
        await super().remove_records(records)


@pytest.mark.parametrize(("takes", "in_time"), [(5, True), (3600, False)])
async def test_leftover_challenge_is_removed_even_if_the_order_is_cancelled(
    autojump_clock: MockClock, takes: float, in_time: bool
) -> None:
    async def hang(_step: str) -> None:
        await trio.sleep_forever()

    old = {"name": "old", "value": "left"}
    solver = Slow(takes=takes, visible=[old])
    with capture_logs() as logs, trio.fail_after(60), trio.move_on_after(1):
        await issue(MemoryCa(hang), solver=solver, resume=PlacedOrder("https://ca.test/order/1", (old,)))  # type: ignore[arg-type]
    assert solver.visible == ([] if in_time else [old])
    assert [entry["issuer"] for entry in logs] == ([] if in_time else ["ca"])


async def test_challenge_for_a_refused_name_is_abandoned_even_if_the_order_is_cancelled(
    autojump_clock: MockClock,
) -> None:
    given_up = []

    class Refusing(MemoryCa):
        async def abandon_challenges(self, challenges: Sequence[Challenge]) -> None:
            await trio.sleep(5)
            given_up.extend(challenges)

    async def refuse(step: str) -> None:
        if step == "validate":
            raise IssuanceFailed("no")

    with pytest.raises(IssuanceFailed), trio.move_on_after(1):
        await issue(Refusing(refuse))  # type: ignore[arg-type]
    assert len(given_up) == 1
