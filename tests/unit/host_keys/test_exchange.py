"""The exchange between a node and the agent that holds a certificate's key."""

from __future__ import annotations

import shutil

import pytest

from acme_manager.agent.files.formats import generate_private_key_pem
from acme_manager.agent.run.csr_answers import build_csr
from acme_manager.domain.certificates.keys import extract_leaf_public_key
from tests.unit.host_keys.world import IDENTITY, open_world
from tests.unit.server.api.harness import ADMIN
from tests.unit.server.api.hosts.migrating_host import SHOP

pytestmark = pytest.mark.exhaustive


@pytest.fixture
async def world(tmp_path):
    async with open_world(tmp_path) as world:
        yield world


async def test_renewal_rotates_the_key_and_an_offline_host_costs_no_renewal(world):
    host = await world.install()
    first_key = world.read_served_key(host)
    second = await world.send("POST", "/renew")
    third = await world.send("POST", "/renew")
    assert "private_key" not in third
    assert first_key != extract_leaf_public_key(second["cert"]) == extract_leaf_public_key(third["cert"])
    await world.run(host)
    assert host.text(f"{IDENTITY}.crt") == third["cert"]
    fourth = await world.send("POST", "/renew")
    assert extract_leaf_public_key(fourth["cert"]) not in {first_key, world.read_served_key(host)}


async def test_pinned_key_survives_a_renewal_and_a_new_name(world):
    host = await world.install(reuse_key=True)
    key = world.read_served_key(host)
    await world.send("POST", "/renew")
    await world.run(host)
    edited = await world.send_while_host_runs(host, "PUT", "", san=f"www.{SHOP}")
    assert host.text(f"{IDENTITY}.crt") == edited["cert"]
    assert world.read_served_key(host) == key


@pytest.mark.parametrize("edit", [{"san": f"www.{SHOP}"}, {"key_type": "ec384"}])
async def test_edit_without_a_csr_gets_a_new_key_from_the_host(world, edit):
    host = await world.install()
    key = world.read_served_key(host)
    edited = await world.send_while_host_runs(host, "PUT", "", **edit)
    assert edited.items() >= edit.items()
    assert host.text(f"{IDENTITY}.crt") == edited["cert"]
    assert world.read_served_key(host) != key


async def test_edit_with_a_foreign_csr_is_refused(world):
    await world.install()
    first = world.certificate
    csr = build_csr(generate_private_key_pem("ec256"), [SHOP])
    problem = await world.send("PUT", "", 400, csr=csr)
    assert "move-key" in problem["detail"]
    assert world.certificate == first


@pytest.mark.parametrize(("is_requested", "status"), [(True, 204), (False, 403)])
async def test_token_that_is_not_the_holder_gets_no_key_certified(world, is_requested, status):
    await world.install()
    await world.send("POST", "/renew")
    current = world.certificate
    body = {
        "uid": current.uid,
        "serial": current.serial,
        "request_id": f"next-{current.serial}" if is_requested else "",
        "csr": build_csr(generate_private_key_pem("ec256"), [SHOP]),
        "has_current_key": True,
        "host": "other",
    }
    api = world.node.api
    assert (await api.client.post("/api/v1/host-csr", json=body, headers=api.token())).status_code == status
    assert world.certificate == current
    assert api.services.orders.host_csr_store.find_next(current) is None


async def test_host_that_has_lost_its_files_gets_a_version_for_a_new_key(world):
    host = await world.install()
    key = world.read_served_key(host)
    shutil.rmtree(host.certificates)
    await world.run(host)
    assert world.read_served_key(host) != key


async def test_second_host_gets_its_own_certificate(world):
    await world.install()
    first = world.certificate
    await world.install("other")
    assert world.certificate == first
    assert len(world.node.api.harness.state.certificates) == 2


async def test_rebuilt_host_gets_the_same_certificate_with_a_new_key(world):
    key = world.read_served_key(await world.install())
    first = world.certificate
    response = await world.node.api.client.delete(f"/api/v1/token/{first.key_token}", headers=ADMIN)
    assert response.status_code < 300
    host = await world.install("rebuilt")
    assert world.certificate.uid == first.uid
    assert world.certificate.key_token != first.key_token
    assert world.read_served_key(host) != key
