from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import Any

import attrs
import trio
from trio.testing import MockClock

from acme_manager.common.util.concurrency import run_in_background
from acme_manager.domain.limits.sizes import MAX_MAP_ENTRY_BYTES
from acme_manager.server.services.activity.node_status import NodeStatusExchange
from acme_manager.server.services.settings import Settings
from tests.fakes.single_node import SingleNode
from tests.unit.server.services.harness import open_harness


class Busy(SingleNode):
    """Thirty packets a second."""

    def get_statistics(self) -> Mapping[str, Any]:
        return {"traffic": {"packets_in": round(30 * trio.current_time())}}


async def test_status_reports_last_minute_rates_and_configuration(autojump_clock: MockClock) -> None:
    async with open_harness() as harness:
        settings = Settings(attrs.evolve(harness.base.context.settings.config, digest="c" * 64))
    watch = NodeStatusExchange(ring := Busy("node-1"), settings)
    assert watch.traffic_rates() == {}
    async with run_in_background(partial(watch.sample_and_publish_forever)):
        await trio.sleep(65)
        assert round(watch.traffic_rates()["packets_in"]) == 30
        assert watch.config_digest_of_member("node-1") == watch.config_digest == "c" * 12
        assert watch.config_digest_of_member("node-2") == ""
        assert set(watch.issuer_digests_of_member("node-1")) == {"test", "bare"}
        settings.apply_config(attrs.evolve(settings.config, digest="d" * 64))
        await trio.sleep(10)
        assert watch.config_digest_of_member("node-1") == "d" * 12
        many = {f"{number:0999}": settings.issuers["test"] for number in range(100)}
        settings.apply_config(attrs.evolve(settings.config, issuers=many))
        await trio.sleep(10)
        assert len(ring.get("member/node-1/config") or b"") == MAX_MAP_ENTRY_BYTES
        assert (watch.config_digest_of_member("node-1"), watch.issuer_digests_of_member("node-1")) == ("d" * 12, {})
