"""A delivery may restart a device, so neither a pending result nor an upgrade of the agent repeats the delivery."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path

import pytest
import trio

from acme_manager.agent.cli.subcommands import AgentSubcommands
from acme_manager.agent.destinations import delivery
from acme_manager.agent.destinations.program import file_changed_at
from acme_manager.agent.host.identity import get_reported_host_name
from acme_manager.agent.run.runner import INCOMPLETE, OK
from acme_manager.agent.state.state_file import open_state_file
from acme_manager.agent.verification.probe import TlsProbeResult
from acme_manager.common.util.concurrency import run_in_background
from acme_manager.domain.certificates.keys import hash_pem_text, parse_leaf_certificate, split_chain
from acme_manager.domain.times import format_rfc3339
from tests.unit.agent.destinations.devices import Device, device, noted, program_in
from tests.unit.agent.destinations.harness import FW, NAME, configure, impatient, later, reported
from tests.unit.agent.harness import host

pytestmark = pytest.mark.exhaustive

__all__ = ["host", "impatient"]

HANDOVER_OF_0_4_0 = {
    "stage": "delivered",
    "why": "",
    "tries": 1,
    "next_try": 0.0,
    "off": False,
    "halfway": True,
    "held_until": 0.0,
    "unverified": "",
    "unreachable": False,
    "chain_problem": "",
    "waiting_since": 0.0,
    "pending_until": 0.0,
}


def restart_at_each_delivery(firewall: Device, monkeypatch: pytest.MonkeyPatch) -> Callable[[], None]:
    """Make the device's check silent after each delivery, until the test calls the returned function."""
    verify = delivery.verify_served_certificate
    finished_restarts = 0

    async def verify_unless_restarting(*arguments, **options):
        if len(firewall.runs) > finished_restarts:
            return TlsProbeResult(ok=False, message="connection refused")
        return await verify(*arguments, **options)

    def finish_restart() -> None:
        nonlocal finished_restarts
        finished_restarts = len(firewall.runs)

    monkeypatch.setattr(delivery, "verify_served_certificate", verify_unless_restarting)
    return finish_restart


@pytest.mark.parametrize(("settings", "minutes"), [({}, 10), ({"apply_within": "5h"}, 300)])
async def test_silent_destination_gets_time_to_start(host, monkeypatch, settings, minutes):
    async with device(host.folder, "fw") as firewall:
        finish_restart = restart_at_each_delivery(firewall, monkeypatch)
        configure(host, firewall, **settings)
        await host.run()
        later(host, minutes=minutes - 1)
        await host.run(forced=True)
        assert firewall.runs == ["deploy"]
        later(host, minutes=2)
        await host.run()
        assert firewall.runs == ["deploy"] * 2
        await AgentSubcommands(runner=host.runner()).run("deliver", ["fw"])
        finish_restart()
        assert (await host.run()).exit_code == OK
        assert firewall.runs == ["deploy"] * 3


@pytest.mark.parametrize(("takes_effect", "deliveries"), [(True, 1), (False, 2)])
async def test_timed_out_delivery_is_repeated_only_without_effect(host, forward_clock, takes_effect, deliveries):
    async def let_the_program_time_out() -> None:
        while not firewall.runs:  # noqa: ASYNC110 another process writes the file
            await trio.sleep(0.01)
        forward_clock.jump(600)

    async with device(host.folder, "fw") as firewall:
        firewall.become("waits")
        configure(host, firewall, timeout=600)
        async with run_in_background(let_the_program_time_out):
            assert "did not finish" in (await host.run()).problems[0]
        firewall.become("well")
        later(host, minutes=9)
        assert (await host.run()).exit_code == INCOMPLETE
        if takes_effect:
            stored = host.server.stored[NAME]
            key = (host.certificates / f"{NAME}.key").read_text()
            (firewall.folder / "served.pem").write_text(key + stored.cert + stored.ca_issuer)
        later(host, minutes=2)
        assert (await host.run()).exit_code == OK
        assert firewall.runs == ["deploy"] * deliveries


async def test_failed_delivery_that_restarts_the_destination_backs_off(host, monkeypatch):
    async with device(host.folder, "fw") as firewall:
        finish_restart = restart_at_each_delivery(firewall, monkeypatch)
        firewall.become("refuses")
        configure(host, firewall)
        for deliveries in (1, 2, 2, 3, 3):
            await host.run()
            assert firewall.runs == ["deploy"] * deliveries
            finish_restart()
            later(host, minutes=5)


@pytest.mark.parametrize("is_saved_by_setup", [True, False])
async def test_running_agent_delivers_for_new_settings_unless_the_setup_has(host, is_saved_by_setup):
    async with device(host.folder, "fw") as firewall:
        firewall.become("lies")
        configure(host, firewall)
        runner = host.runner()
        await runner.plan_and_apply()
        configure(host, firewall, env={"ADDED": "1"})
        if is_saved_by_setup:
            state_file = await open_state_file(runner.load_config().config.common)
            saved_at = file_changed_at(Path(runner.flags.config_path))
            await state_file.apply_change(lambda state: state.with_saved_destination("fw", NAME, saved_at))
        await runner.plan_and_apply(forced=True, forces_all_hooks=False)  # as after each edit
        deliveries = 1 if is_saved_by_setup else 2
        assert firewall.runs == ["deploy"] * deliveries
        await runner.plan_and_apply(forced=True)  # as after `systemctl reload`
        assert firewall.runs == ["deploy"] * (deliveries + 1)


async def test_upgrade_delivers_nothing_and_reports_describe_the_delivered_version(host):
    async with device(host.folder, "cloud") as cloud:
        unverifiable = cloud.entry(program_in(host.folder), check="")  # only the state can prevent a delivery
        host.configure({**FW, "bundle": True, "destinations": ["cloud"]}, destinations=[unverifiable])
        await host.run()
        stored = host.server.stored[NAME]
        leaf = parse_leaf_certificate(stored.cert)
        expected = {
            "fingerprint": stored.certificate.fingerprint,
            "serial": leaf.serial,
            "not_after": format_rfc3339(leaf.not_after),
        }
        assert expected.items() <= reported(host, get_reported_host_name()).items()
        digests = dict.fromkeys(("version", "has"), hash_pem_text(split_chain(stored.cert)[0]))
        assert digests.items() <= noted(host.certificates)[f"cloud {NAME}"].items()  # as a rollback needs them

        state_file = host.certificates / ".acme-manager-client.json"
        handovers = {f"cloud {NAME}": HANDOVER_OF_0_4_0 | digests}
        state_file.write_text(json.dumps(json.loads(state_file.read_text()) | {"handovers": handovers}))
        await host.run()
        assert cloud.runs.count("deploy") == 1
        assert expected.items() <= reported(host, "cloud").items()

        cloud.become("refuses")
        host.server.renew_by_itself(NAME)
        assert (await host.run()).exit_code == INCOMPLETE
        assert expected.items() <= reported(host, "cloud").items()
