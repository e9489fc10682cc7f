"""A destination with `apply_within` is pending until it serves the certificate, or its time is up."""

from __future__ import annotations

from datetime import datetime, timedelta

import pytest

from acme_manager.agent.run.runner import INCOMPLETE, OK
from tests.unit.agent.destinations.devices import device
from tests.unit.agent.destinations.harness import NAME, configure, impatient, later, metric, reported
from tests.unit.agent.harness import Host, host

pytestmark = pytest.mark.exhaustive

__all__ = ["host", "impatient"]


async def test_pending_delivery_is_not_repeated_and_holds_back_no_other(host: Host) -> None:
    async with device(host.folder, "cloud") as cloud, device(host.folder, "fw") as firewall:
        cloud.become("lies")
        configure(host, cloud, firewall, apply_within="5h")
        for deliveries in (1, 2):
            deadline = host.clock.now().replace(microsecond=0) + timedelta(hours=5)
            for _ in range(2):
                assert (await host.run()).exit_code == OK
                assert datetime.fromisoformat(reported(host, "cloud")["pending_until"]) == deadline
                assert reported(host, "fw")["served"]["ok"]
                assert metric(host, "served") is None
                later(host, hours=2)
            (cloud.folder / "served.pem").write_text((firewall.folder / "served.pem").read_text())
            assert (await host.run()).exit_code == OK
            assert metric(host, "served") == 1
            assert "pending_until" not in reported(host, "cloud")
            assert cloud.runs == ["deploy"] * deliveries
            host.server.renew_by_itself(NAME)


async def test_neither_renewals_nor_retries_extend_the_deadline(host: Host) -> None:
    async with device(host.folder, "cloud") as cloud, device(host.folder, "fw") as firewall:
        cloud.become("lies")
        configure(host, cloud, firewall, apply_within="5h")
        for exit_code, renews in ((OK, True), (OK, False), (INCOMPLETE, True), (INCOMPLETE, False)):
            assert (await host.run()).exit_code == exit_code
            assert reported(host, "fw")["served"]["ok"]
            later(host, hours=3)
            if renews:
                host.server.renew_by_itself(NAME)
        assert "not applied in time" in reported(host, "cloud")["served"]["why"]
        assert "pending_until" not in reported(host, "cloud")
        assert cloud.runs == ["deploy"] * 4


async def test_failed_program_and_dead_endpoint_are_not_pending(host: Host) -> None:
    async with device(host.folder, "cloud") as cloud:
        cloud.become("refuses")
        configure(host, cloud, apply_within="5h")
        assert (await host.run()).exit_code == INCOMPLETE
        cloud.become("lies")
        later(host, minutes=5)
        assert (await host.run()).exit_code == OK
    assert (await host.run()).exit_code == INCOMPLETE
    assert "pending_until" not in reported(host, "cloud")
