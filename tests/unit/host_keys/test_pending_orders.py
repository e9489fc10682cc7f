"""Orders that wait for a host whose agent runs only now and then, and interrupted orders with a host's CSR."""

from __future__ import annotations

import shutil
from datetime import timedelta
from functools import partial

import pytest
import trio

from acme_manager.agent.run.daemon import watch_server_for_changes
from acme_manager.common.errors import IssuerUnavailable
from acme_manager.common.util.concurrency import WakeupEvent, run_in_background
from tests.unit.host_keys.cluster import SITES
from tests.unit.host_keys.observer import Observer, read_served_key
from tests.unit.host_keys.steps import open_machine, serves_current_version

pytestmark = pytest.mark.exhaustive

WWW = f"www.{SITES[0]}"


async def start_edit(machine):
    problem = await (await machine.edit(san=WWW)).get_json()
    assert "waits for a CSR from the host web" in problem["detail"]


def is_waiting(machine) -> bool:
    return machine.cluster.api.harness.jobs.is_running(machine.certificate.key)


async def add_clone(machine):
    clone = machine.copy_to(machine.folder.with_name("clone"), name="clone")
    await clone.run()
    return clone


@pytest.mark.parametrize("crashes", [False, True])
async def test_edit_waits_for_an_hourly_agent_across_a_leader_change(tmp_path, autojump_clock, crashes):
    async with open_machine(tmp_path) as machine:
        await start_edit(machine)
        await machine.cluster.change_leader(crashes=crashes)
        await machine.cluster.pass_time(timedelta(hours=1))
        assert (machine.certificate.san, is_waiting(machine)) == ("", True)
        await machine.run()
        assert (machine.certificate.san, machine.problems) == (WWW, ())
        assert serves_current_version(machine)
        assert len(machine.cluster.deployment.ca.placed) == 2


@pytest.mark.parametrize("recent_changes", [0, 2])
async def test_event_wakes_a_connected_agent_before_the_caller_stops_waiting(tmp_path, autojump_clock, recent_changes):
    async with open_machine(tmp_path) as machine:
        woken = WakeupEvent()
        with machine.open_runner() as runner:

            async def run_when_woken():
                while True:
                    await woken.wait()
                    await runner.plan_and_apply()

            await runner.plan_and_apply()
            watch = partial(watch_server_for_changes, runner.wait_for_server_change, runner.list_tracker, woken.notify)
            async with run_in_background(watch, run_when_woken):
                await machine.cluster.settle()
                for _ in range(recent_changes):
                    await machine.send("POST", "/renew")
                assert (await machine.edit(san=WWW)).status_code == 200
        assert serves_current_version(machine)


async def test_cancelled_edit_is_neither_answered_nor_resumed(tmp_path, autojump_clock):
    async with open_machine(tmp_path) as machine:
        first = machine.certificate
        await start_edit(machine)
        assert (await machine.send("POST", "/cancel-order")).status_code == 204
        assert not machine.cluster.api.services.orders.host_csr_store.find_awaited(first)
        await machine.cluster.change_leader()
        await machine.run()
        assert (machine.certificate, machine.problems, is_waiting(machine)) == (first, (), False)


async def test_edit_times_out_despite_leader_changes_and_the_offline_host_gets_its_renewal(tmp_path, autojump_clock):
    async with open_machine(tmp_path) as machine:
        first = machine.certificate
        await machine.cluster.pass_time(timedelta(days=55))
        await start_edit(machine)
        await machine.cluster.pass_time(timedelta(days=10))
        await machine.cluster.change_leader()
        assert (machine.certificate, is_waiting(machine)) == (first, True)
        await machine.cluster.pass_time(timedelta(days=5))
        await machine.cluster.pass_time(timedelta(hours=1))
        assert (machine.certificate.san, machine.certificate.renewal_count) == ("", 1)
        await machine.run()
        assert serves_current_version(machine)


@pytest.mark.parametrize("is_pinned", [False, True])
async def test_pending_edit_does_not_delay_a_key_replacement(tmp_path, autojump_clock, is_pinned):
    async with open_machine(tmp_path, is_pinned=is_pinned) as machine:
        stolen_keys = Observer(machine.cluster).read_keys(machine)
        await start_edit(machine)
        await machine.send("POST", "/replace-key")
        await machine.run()
        assert (machine.certificate.san, machine.problems) == (WWW, ())
        assert read_served_key(machine) not in stolen_keys
        await machine.cluster.pass_time(timedelta(minutes=5))
        await machine.run()
        assert (len(machine.cluster.deployment.ca.placed), is_waiting(machine)) == (2, False)
        assert len(machine.cluster.deployment.ca.revoked) == 1


async def test_host_whose_csr_is_refused_still_installs_a_missed_renewal(tmp_path, autojump_clock):
    async with open_machine(tmp_path) as machine:
        await add_clone(machine)
        await machine.send("POST", "/renew")
        await machine.edit(key_type="ec384")
        await machine.run()
        assert "on each clone" in machine.problems[0]
        assert serves_current_version(machine)
        assert "on each clone" in (await (await machine.edit(key_type="ec384")).get_json())["detail"]
        query = f"owner=alice&issuer=test&domain={machine.site}"
        details = await (await machine.cluster.call("GET", f"/certificates/details?{query}")).get_json()
        assert "has refused the host's CSR" in details["message"]


@pytest.mark.parametrize("changes_leader", [False, True])
async def test_order_from_before_a_compromise_is_not_resumed_with_its_csr(tmp_path, autojump_clock, changes_leader):
    validation_started = trio.Event()

    async def fail_validation(step):
        if step == "validate":
            validation_started.set()
            if changes_leader:
                await trio.sleep_forever()
            raise IssuerUnavailable("the CA is down")

    async with open_machine(tmp_path) as machine:
        cluster = machine.cluster
        observer = Observer(cluster)
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(cluster.deployment.ca, "_before", fail_validation)
            await cluster.api.harness.certificates.begin_renewal(None, machine.certificate.id)
            await cluster.settle()
        assert validation_started.is_set()
        observer.check([machine], [])
        observer.record_compromise(machine)
        await machine.send("POST", "/replace-key")
        if changes_leader:
            await cluster.change_leader(crashes=True)
        observer.check([machine], [])
        await machine.run()
        assert read_served_key(machine) not in observer.stolen_keys[machine.uid]


async def test_unconfirmed_key_does_not_hold_back_renewals_with_a_pinned_key(tmp_path, autojump_clock):
    async with open_machine(tmp_path, is_pinned=True) as machine:
        key = read_served_key(machine)
        snapshot = machine.copy_to(tmp_path / "snapshot")
        shutil.rmtree(machine.certificate_folder)
        await machine.run()
        assert "--confirm-key" in machine.problems[0]
        machine.restore(snapshot)
        assert (await machine.send("POST", "/renew")).status_code == 200
        await machine.run()
        assert serves_current_version(machine)
        assert read_served_key(machine) == key


async def test_restored_server_does_not_get_a_key_whose_compromise_it_has_forgotten(tmp_path, autojump_clock):
    async with open_machine(tmp_path) as machine:
        backup = await machine.cluster.back_up()
        await machine.cluster.pass_time(timedelta(hours=1))
        await machine.send("POST", "/renew")
        await machine.run()
        stolen_keys = Observer(machine.cluster).read_keys(machine)
        await machine.send("POST", "/replace-key")
        await machine.cluster.restore(backup)
        await machine.run()
        assert serves_current_version(machine)
        assert read_served_key(machine) not in stolen_keys


async def test_host_does_not_return_to_the_key_with_which_a_restored_server_renews(tmp_path, autojump_clock):
    async with open_machine(tmp_path) as machine:
        first_key = read_served_key(machine)
        backup = await machine.cluster.back_up()
        await machine.send("POST", "/renew")
        await machine.run()
        await machine.cluster.restore(backup)
        await machine.send("POST", "/renew")
        await machine.run()
        assert serves_current_version(machine)
        assert read_served_key(machine) != first_key


async def test_key_is_kept_while_a_clone_installs_the_certificate(tmp_path, autojump_clock):
    async with open_machine(tmp_path) as machine:
        clone = await add_clone(machine)
        for _ in range(2):  # the clone has a copy of the key for the first renewal
            await machine.send("POST", "/renew")
            await machine.run()
            await clone.run()
        assert serves_current_version(machine)
        assert serves_current_version(clone)
