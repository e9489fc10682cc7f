"""What a proposal shows and orders for a pair, a rebuilt host and a clone."""

from __future__ import annotations

import pytest

from acme_manager.agent.files.formats import generate_private_key_pem, parse_rsa_or_ecdsa_key
from acme_manager.agent.run.csr_answers import build_csr
from acme_manager.domain.certificates.disclosure import hash_public_key
from acme_manager.domain.certificates.keys import encode_public_key_info, parse_csr
from acme_manager.domain.limits.ca_rate_limits import RATE_LIMIT_PRESETS
from tests.unit.host_keys.world import open_world
from tests.unit.server.api.harness import ADMIN
from tests.unit.server.api.hosts.migrating_host import SHOP, MigratingHost, propose, read_json

pytestmark = pytest.mark.exhaustive


@pytest.fixture
async def world(tmp_path):
    async with open_world(tmp_path) as world:
        yield world


def hash_key(key: str) -> str:
    return hash_public_key(encode_public_key_info(parse_rsa_or_ecdsa_key(key)))


async def submit(world, key: str, *, name="web-8", expect=200, given_names=(), **proposed) -> MigratingHost:
    host = await MigratingHost.create(world.node.api.client, names=given_names)
    host.name = name
    await host.submit(propose(SHOP, key_sha256=hash_key(key), **proposed), holds_keys=True, expect=expect)
    return host


async def order(host: MigratingHost, key: str):
    await host.send("orders", keys=[SHOP], csrs={SHOP: build_csr(key, [SHOP])})
    (selected,) = (await host.send("status", wait=20))["certificates"]
    return selected


async def revoke_holder(world) -> None:
    response = await world.node.api.client.delete(f"/api/v1/token/{world.certificate.key_token}", headers=ADMIN)
    assert response.status_code < 300


async def test_second_host_of_a_pinned_certificate_gets_only_the_key_that_was_shown(world):
    await world.install(reuse_key=True)
    first = world.certificate
    key = generate_private_key_pem("ec256")
    host = await submit(world, key)
    review = await host.review()
    (shown,) = review["certificates"]
    assert (shown["sibling"], shown["reuses"], shown["key_location"]) == (first.key, "", "host")
    assert (shown["tlsa_record"], shown["selected"]) == (f"3 1 1 {hash_key(key)}", False)
    assert review["key_note"] == "The private keys stay on the host."
    await host.decide("confirm", keys=[SHOP])
    assert "not for the key whose TLSA record" in (await order(host, generate_private_key_pem("ec256")))["error"]
    selected = await order(host, key)
    assert (selected["order"], selected["reuse_key"]) == ("issued", True)
    assert world.certificate == first


async def test_pinned_certificate_is_not_confirmed_in_advance_or_without_its_record(world):
    await world.install(reuse_key=True)
    key = generate_private_key_pem("ec256")
    host = await submit(world, key, given_names=[SHOP], expect=400)
    assert "shows the new TLSA record" in (await host.review())["warnings"][0]
    host = await MigratingHost.create(world.node.api.client)
    await host.submit(propose(SHOP), holds_keys=True)
    assert "has not announced" in (await host.decide("confirm", expect=400, keys=[SHOP]))["detail"]


async def test_second_host_gets_the_key_type_of_the_first(world):
    await world.send_while_host_runs(await world.install(), "PUT", "", key_type="ec384")
    host = await MigratingHost.create(world.node.api.client)
    body = {"code": host.code, "draft": {"certificates": [propose(SHOP)], "holds_keys": True}}
    draft = await read_json(await host.client.post("/api/v1/invitation/migration", json=body), 200)
    assert (draft["key_types"], draft["server_keys"]) == ({SHOP: "ec384"}, [])
    key = generate_private_key_pem("ec384")
    host = await submit(world, key)
    await host.decide("confirm", keys=[SHOP])
    assert (await order(host, key))["key_type"] == "ec384"


@pytest.mark.parametrize("is_pinned", [False, True])
async def test_rebuilt_host_keeps_the_uid_if_the_old_token_is_revoked_while_the_proposal_waits(world, is_pinned):
    await world.install(reuse_key=is_pinned)
    first = world.certificate
    key = generate_private_key_pem("ec256")
    host = await submit(world, key, name=world.node.api.harness.state.tokens.get(first.key_token).enrolled_host)
    assert f"`acme-manager token revoke {first.key_token}`" in (await host.review())["warnings"][0]
    await revoke_holder(world)
    review = await host.review()
    (shown,) = review["certificates"]
    assert (shown["takes_over"], bool(shown["tlsa_record"]), review["warnings"]) == (first.key, is_pinned, [])
    await host.decide("confirm", keys=[SHOP])
    assert (await order(host, key))["uid"] == first.uid


async def test_second_host_does_not_take_over_a_certificate_whose_host_is_about_to_get_its_token(world):
    key = generate_private_key_pem("ec256")
    first = await submit(world, key, name="web-1")
    await first.decide("confirm", keys=[SHOP])
    await order(first, key)
    (shown,) = (await (await submit(world, generate_private_key_pem("ec256"))).review())["certificates"]
    assert (shown["sibling"], shown["takes_over"]) == (world.certificate.key, "")


async def test_entry_with_the_key_of_another_token_gets_the_own_certificate_in_the_same_files(world):
    agent = await world.install()
    first = world.certificate
    key = generate_private_key_pem("ec256")
    host = await submit(world, key, replaced_uid=first.uid)
    await host.decide("confirm", keys=[SHOP])
    uid = (await order(host, key))["uid"]
    await host.fetch_token()
    (listed,) = await read_json(await host.client.get("/api/v1/certificate/metadata", headers=host.headers), 200)
    assert (listed["uid"], listed["granted_as"], listed["is_key_holder"]) == (uid, f"test/{SHOP}", True)
    await world.run(agent)
    assert world.certificate == first


async def test_proposal_warns_when_the_limit_for_identical_names_is_near(world, monkeypatch):
    budgets = world.node.api.harness.services.limits.budgets
    monkeypatch.setattr(budgets, "get_limits", lambda _issuer: RATE_LIMIT_PRESETS["letsencrypt"])
    await world.install()
    await world.send("POST", "/renew")
    host = await submit(world, generate_private_key_pem("ec256"))
    assert (await host.review())["warnings"] == []
    await world.send("POST", "/renew")
    (warning,) = (await host.review())["warnings"]
    assert "this server has ordered 3 of them" in warning


async def test_dane_forecast_has_the_next_key_until_the_key_is_kept(world):
    agent = await world.install()
    tlsa = world.node.api.harness.services.features.tlsa
    summary = tlsa.build_dane_summary(world.certificate)
    assert not summary.key.keep
    await world.send("POST", "/renew")
    assert summary.next_record == f"3 1 1 {hash_public_key(parse_csr(world.certificate.csr).public_key_info)}"
    await world.run(agent)
    key = world.read_served_key(agent)
    await world.send("PUT", "", reuse_key=True)
    summary = tlsa.build_dane_summary(world.certificate)
    assert (summary.key.keep, summary.next_record) == (True, "")
    await world.send("POST", "/renew")
    await world.run(agent)
    assert world.read_served_key(agent) == key
