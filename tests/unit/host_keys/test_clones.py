"""A clone takes nothing from the original, with the copied token or the copied journal, and can leave the original."""

from __future__ import annotations

from contextlib import asynccontextmanager

import pytest

from acme_manager.common.errors import AcmeManagerError
from tests.unit.host_keys.cluster import SITES, open_cluster
from tests.unit.host_keys.machine import Machine
from tests.unit.host_keys.observer import read_served_key
from tests.unit.server.api.hosts.migrating_host import read_json

pytestmark = pytest.mark.exhaustive

NAMES = (SITES[0], f"www.{SITES[0]}")


@asynccontextmanager
async def open_original(tmp_path):
    """Yield a machine, and the client of its install command."""
    async with open_cluster() as cluster:
        machine = Machine(cluster, tmp_path / "web", "web", SITES[0])
        yield machine, await machine.install()


async def run_in_turn(*machines) -> None:
    for machine in machines:
        await machine.run()


async def assert_key_rotates(machine) -> None:
    key = read_served_key(machine)
    await machine.send("POST", "/renew")
    await machine.run()
    assert machine.problems == ()
    assert read_served_key(machine) != key


async def assert_undo_is_refused(machine, client, original) -> None:
    before = original.certificate
    with pytest.raises(AcmeManagerError, match="clone"):
        await machine.undo(client)
    await original.run()
    assert (original.certificate, original.problems) == (before, ())


@pytest.mark.parametrize(
    ("first_name", "name", "turns"),
    [
        ("clone", "clone", 1),
        ("web", "web", 1),
        ("web", "web", 2),
        pytest.param("web", "clone", 1, marks=pytest.mark.long),
    ],
)
async def test_both_machines_are_independent_after_an_install_command(
    tmp_path, autojump_clock, first_name, name, turns
):
    async with open_original(tmp_path) as (original, _):
        clone = original.copy_to(tmp_path / "clone", name=first_name)
        await run_in_turn(*[clone, original] * turns)
        clone.name = name
        await clone.install()
        await run_in_turn(original, clone)
        for machine in (original, clone):
            assert len(machine.list_reporting_hosts()) == 1
            await assert_key_rotates(machine)
            key = read_served_key(machine)
            await machine.send("POST", "/replace-key")
            await machine.run()
            assert read_served_key(machine) != key
            await machine.sync(NAMES)
            assert machine.certificate.san == NAMES[1]


async def test_original_replaces_the_next_csr_of_a_former_clone(tmp_path, autojump_clock):
    async with open_original(tmp_path) as (original, _):
        clone = original.copy_to(tmp_path / "clone", name="clone")
        await original.send("POST", "/renew")
        await run_in_turn(clone, original)
        await clone.install()
        await original.run()
        await assert_key_rotates(original)


@pytest.mark.parametrize(
    ("name", "has_own_token"),
    [
        ("web", True),
        ("clone", False),
        pytest.param("web", False, marks=pytest.mark.long),
        pytest.param("clone", True, marks=pytest.mark.long),
    ],
)
async def test_clone_can_not_undo_the_commands_of_the_original(tmp_path, autojump_clock, name, has_own_token):
    async with open_original(tmp_path) as (original, install):
        sync = await original.sync(NAMES)
        await original.run()
        clone = original.copy_to(tmp_path / "clone", name=name)
        await clone.run()
        if has_own_token:
            await clone.install()
        for client in (install, sync):
            await assert_undo_is_refused(clone, client, original)


async def test_original_can_not_undo_what_a_clone_still_needs(tmp_path, autojump_clock):
    async with open_original(tmp_path) as (original, install):
        clone = original.copy_to(tmp_path / "clone", name="clone")
        await clone.run()
        await assert_undo_is_refused(original, install, clone)


@pytest.mark.parametrize(("has_clone", "status"), [(True, 403), (False, 200)])
async def test_undo_without_a_host_name_is_refused_only_with_a_known_clone(tmp_path, autojump_clock, has_clone, status):
    async with open_original(tmp_path) as (original, install):
        if has_clone:
            await original.copy_to(tmp_path / "clone", name="clone").run()
        body = {"id": install.request.id, "secret": install.request.secret}
        body["results"] = [{"key": original.site, "outcome": "undone"}]
        await read_json(
            await original.cluster.api.client.post("/api/v1/invitation/migration/results", json=body), status
        )
        assert (original.certificate is not None) == has_clone


@pytest.mark.parametrize("name", ["web", "clone"])
async def test_undo_of_the_install_command_of_a_clone_leaves_the_original_alone(tmp_path, autojump_clock, name):
    async with open_original(tmp_path) as (original, _):
        clone = original.copy_to(tmp_path / "clone", name=name)
        await run_in_turn(clone, original, clone)
        install = await clone.install()
        token_id = clone.certificate.key_token
        await clone.undo(install)
        assert original.cluster.api.harness.state.tokens.get(token_id) is None
        await original.run()
        await assert_key_rotates(original)


async def test_advice_for_a_renamed_host_with_another_machine_id_helps(tmp_path, autojump_clock):
    async with open_original(tmp_path) as (original, _):
        renamed = original.copy_to(tmp_path / "renamed", name="shop")
        await renamed.run()
        with pytest.raises(AcmeManagerError, match="acme-manager host remove OLD_NAME"):
            await renamed.sync(NAMES)
        assert (await renamed.cluster.call("DELETE", "/hosts/alice/web")).status_code == 204
        await renamed.sync(NAMES)
        assert renamed.certificate.san == NAMES[1]


async def preview_key_replacement(machine):
    response = await machine.cluster.call("POST", "/impact", action="replace", certificates=[machine.certificate.key])
    (impact,) = (await read_json(response, 200))["impacts"]
    return impact


async def test_preview_and_alert_of_a_key_replacement_say_that_a_clone_blocks_it(tmp_path, autojump_clock):
    async with open_original(tmp_path) as (original, _):
        clone = original.copy_to(tmp_path / "clone", name="clone")
        await clone.run()
        impact = await preview_key_replacement(original)
        assert "on each clone" in impact["warnings"][0]
        assert ["until no clone has its key" in host["effect"] for host in impact["dependents"]] == [True, True]

        await original.send("POST", "/replace-key")
        await original.run()
        alerts = await read_json(await original.cluster.call("GET", "/alerts"), 200)
        (alert,) = (alert for alert in alerts if alert["title"].startswith("Key exposed"))
        assert alert["steps"][0]["command"].startswith("acme-manager host add")

        await clone.install()
        assert (await preview_key_replacement(original))["warnings"] == []


async def test_preview_of_a_key_replacement_treats_a_restored_host_like_any_other(tmp_path, autojump_clock):
    async with open_original(tmp_path) as (machine, _):
        snapshot = machine.copy_to(tmp_path / "snapshot")
        await assert_key_rotates(machine)
        await assert_key_rotates(machine)
        (before,) = (await preview_key_replacement(machine))["dependents"]
        machine.restore(snapshot)
        await machine.run()
        (after,) = (await preview_key_replacement(machine))["dependents"]
        assert after["effect"] == before["effect"]
