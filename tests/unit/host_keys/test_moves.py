"""Moving keys between the server and a host, and the choice of server keys for a whole host."""

from __future__ import annotations

import re
import shutil

import attrs
import pytest
import trio
from msgspec.structs import replace

from acme_manager.agent.host.identity import get_reported_host_name
from acme_manager.common.config.model import CommonConfig
from acme_manager.common.errors import Conflict, InputRejected
from acme_manager.domain.access.invitation_code import InvitationCode
from acme_manager.domain.access.token import Scope, decode_bearer_token
from acme_manager.domain.certificates.disclosure import hash_public_key
from acme_manager.domain.certificates.keys import extract_leaf_public_key
from acme_manager.domain.hosts.host_report import AgentHostReport, InstalledCertificate
from acme_manager.domain.limits.ca_rate_limits import CaRateLimits, TokenBucketLimit
from acme_manager.server.services.hosts.access.enrollment import EnrollingHost
from tests.unit.host_keys.steps import accept_server_key
from tests.unit.host_keys.world import IDENTITY, open_world
from tests.unit.server.api.harness import ADMIN
from tests.unit.server.api.hosts.migrating_host import (
    BLOG,
    SHOP,
    MigratingHost,
    configure_issuers,
    install,
    propose,
    read_json,
    rename,
)
from tests.unit.server.api.hosts.syncing_host import NEWS, PERMISSION, SyncingHost, open_sync_api
from tests.unit.server.web.access.helpers import configure_common

pytestmark = pytest.mark.exhaustive

ID = f"alice/{IDENTITY}"
SHOP_FIELDS = {"issuer": "test", "domain": SHOP}
ADVICE = f"acme-manager certificate move-key {ID} --to server"


@pytest.fixture
async def world(tmp_path):
    async with open_world(tmp_path) as world:
        yield world


@pytest.fixture
async def api():
    async with open_sync_api() as api:
        yield api


async def post(api, path, expect=200, headers=ADMIN, **body):
    return await read_json(await api.client.post(f"/api/v1{path}", json=body, headers=headers), expect)


async def move_key(api, to, expect=200, headers=ADMIN, **fields):
    return await post(api, "/certificate/move-key?owner=alice", expect, headers, to=to, **SHOP_FIELDS, **fields)


async def move_keys(api, name="web-7", expect=200, **body):
    return await post(api, f"/hosts/alice/{name}/move-keys", expect, **body)


async def install_with_server_key(world, **proposed):
    migrating = await MigratingHost.create(world.node.api.client, server_keys=True)
    migrating.name = get_reported_host_name()
    await migrating.submit(propose(SHOP, **proposed), holds_keys=True)
    await migrating.decide("confirm", keys=[SHOP])
    await migrating.order(SHOP)
    await migrating.fetch_token()
    host = world.node.add_host(world.folder / "web", migrating.bearer)
    host.configure({"install": IDENTITY})
    await world.run(host)
    assert world.certificate.is_key_on_server
    return host


def read_key_hash(host):
    return hash_public_key(extract_leaf_public_key(host.text(f"{IDENTITY}.crt")))


def parse_confirmation(message):
    """Return the fields of the command in the message about a pinned key."""
    match = re.search(rf"move-key {ID} --to (\w+) --confirm-key (\w+)", message)
    assert match, message
    assert f"3 1 1 {match[2]}" in message
    return {"to": match[1], "confirm_key": match[2]}


def report(api, bearer, name="web-7", domains=(SHOP,), *, only_installs=True, **fields):
    installed = tuple(
        InstalledCertificate(
            issuer="test",
            domain=domain,
            fingerprint=api.harness.state.certificates.get(f"alice/test/{domain}").fingerprint,
            only_installs=only_installs,
        )
        for domain in domains
    )
    host_report = AgentHostReport(host=name, certificates=installed, **{"holds_keys": True, **fields})
    api.services.hosts.reports.accept_report("alice", host_report, sender=decode_bearer_token(bearer)[0])


async def test_host_installs_a_server_key_only_after_consent(world):
    host = await world.install()
    key_hash = read_key_hash(host)
    with pytest.raises(InputRejected, match=ADVICE):
        await accept_server_key(host)
    assert (await move_key(world.node.api, "server", preview=True))["moved"]
    assert world.certificate.key_token
    moved = await move_key(world.node.api, "server")
    assert moved == {
        "id": ID,
        "moved": True,
        "host": get_reported_host_name(),
        "accept_command": f"sudo acme-manager-client accept-server-key {IDENTITY}",
    }
    assert not (await move_key(world.node.api, "server"))["moved"]
    assert await accept_server_key(host, dry_run=True) == 0
    assert moved["accept_command"] in str((await host.run()).problems)
    assert read_key_hash(host) == key_hash
    assert await accept_server_key(host) == 0
    assert read_key_hash(host) != key_hash


async def test_server_key_moves_to_its_only_host(world):
    host = await install_with_server_key(world)
    key_hash = read_key_hash(host)
    assert (await world.send_while_host_runs(host, "POST", "/move-key", to="host"))["moved"]
    assert hash_public_key(world.read_served_key(host)) != key_hash
    assert not (await move_key(world.node.api, "host"))["moved"]


async def test_pinned_key_moves_to_the_server_after_the_printed_confirmation(world):
    host = await world.install(reuse_key=True)
    confirmation = parse_confirmation((await move_key(world.node.api, "server", 409))["detail"])
    await move_key(world.node.api, "server", 409, confirm_key="0" * 64)
    await move_key(world.node.api, **confirmation)
    await accept_server_key(host)
    assert read_key_hash(host) == confirmation["confirm_key"]
    assert world.certificate.reuse_key


async def test_pinned_key_moves_to_the_host_after_the_printed_confirmation(world):
    host = await install_with_server_key(world, reuse_key=True)
    (skipped,) = (await move_keys(world.node.api, get_reported_host_name()))["skipped"]
    assert f"move-key {ID} --to host" in skipped["reason"]
    refusal = await world.send_while_host_runs(host, "POST", "/move-key", 409, to="host")
    confirmation = parse_confirmation(refusal["detail"])
    assert parse_confirmation((await move_key(world.node.api, "host", 409))["detail"]) == confirmation
    await move_key(world.node.api, **confirmation)
    await world.run(host)
    assert hash_public_key(world.read_served_key(host)) == confirmation["confirm_key"]


async def test_lost_pinned_key_is_replaced_after_the_printed_confirmation(world):
    host = await world.install(reuse_key=True)
    shutil.rmtree(host.certificates)
    confirmation = parse_confirmation(str((await host.run()).problems))
    assert "no order" in (await move_key(world.node.api, "host", 409, confirm_key="0" * 64))["detail"]
    assert (await move_key(world.node.api, **confirmation))["moved"]
    assert not (await move_key(world.node.api, **confirmation))["moved"]
    await world.run(host)
    assert hash_public_key(world.read_served_key(host)) == confirmation["confirm_key"]


async def test_move_to_the_server_needs_the_right_to_the_key(world):
    await world.install()
    api = world.node.api
    await move_key(api, "server", 403, api.token(Scope.UPDATE))
    await move_key(api, "server", 403, api.token(machine="agent", domains=("*",)))
    issuers = api.services.settings.issuers
    configure_issuers(api, {**issuers, "test": attrs.evolve(issuers["test"], restricted=True)})
    assert "restricted" in (await move_key(api, "server", 403, api.token()))["detail"]
    assert world.certificate.key_token
    configure_issuers(api, issuers)
    await move_key(api, "server", 200, api.token())


@pytest.mark.parametrize("fields", [{"to": ""}, {"to": "agent"}, {"to": "host", "confirm_key": "3 1 1 ab"}])
async def test_invalid_request_is_refused(api, fields):
    await install(api, SHOP, server_keys=True)
    await move_key(api, expect=400, **fields)


@pytest.mark.parametrize(
    ("path", "body"),
    [
        ("/certificates/key?owner=alice", SHOP_FIELDS),
        ("/certificates/pkcs12?owner=alice", {**SHOP_FIELDS, "password": "secret"}),
        ("/enrollments?owner=alice", SHOP_FIELDS),
        ("/token", {"username": "alice", "scope": ["read"], "duration": "1d", "installs": [IDENTITY]}),
    ],
)
async def test_refusal_names_the_way_to_a_server_key(world, path, body):
    await world.install()
    api = world.node.api
    headers = api.token() if path.startswith("/certificates") else ADMIN
    assert ADVICE in (await post(api, path, 400, headers, **body))["detail"]


async def test_import_over_a_host_key_names_the_way_to_a_server_key(world):
    await world.install()
    await rename(world.node.api, ID, "alice/shop")
    refusal = await post(world.node.api, "/csrs?owner=alice", 400, name="shop")
    assert "certificate move-key alice/shop --to server" in refusal["detail"]


@pytest.mark.parametrize(
    ("fields", "reason"),
    [({"holds_keys": False}, "acme-manager-client upgrade"), ({"only_installs": False}, "requests the certificate")],
)
async def test_key_stays_unless_the_agent_can_hold_it(api, fields, reason):
    host = await install(api, SHOP, server_keys=True)
    assert "no host reports" in (await move_key(api, "host", 409))["detail"]
    report(api, host.bearer, **fields)
    assert reason in (await move_key(api, "host", 409))["detail"]


@pytest.mark.parametrize("user", ["clone", "token", "download", "destination"])
async def test_key_stays_while_anything_else_uses_it(api, user):
    host = await install(api, SHOP, server_keys=True)
    report(api, host.bearer)
    report(api, host.bearer, "nas", version="0.7.0 on web-7")
    assert (await move_key(api, "host", preview=True))["moved"]
    if user == "clone":
        report(api, host.bearer, "web-8")
    elif user == "token":
        await post(api, "/token", 201, username="alice", scope=["read"], duration="1d", installs=[IDENTITY])
    elif user == "download":
        response = await api.client.get(f"/api/v1/certificate/{IDENTITY}", headers=api.token())
        assert response.status_code == 200
        await api.services.activity.fetches.flush()
    else:
        report(api, api.token()["Authorization"].removeprefix("Bearer "), "firewall", version="0.7.0 on relay")
    detail = (await move_key(api, "host", 409))["detail"]
    assert re.search("also used by|several hosts", detail)
    assert (await move_keys(api))["skipped"] == [{"id": ID, "reason": detail}]


@pytest.mark.parametrize(("program", "status"), [("curl/8.5.0", 200), ("acme-manager-client/0.7.0", 409)])
async def test_reader_of_the_public_certificate_does_not_keep_the_key_on_the_server(api, program, status):
    report(api, (await install(api, SHOP, server_keys=True)).bearer)
    reader_id, *_ = decode_bearer_token(api.token()["Authorization"].removeprefix("Bearer "))
    fetches = api.services.activity.fetches
    certificate_id = api.harness.state.certificates.get(ID).id
    fetches.record_fetch(certificate_id, by=f"token {reader_id}", address="192.0.2.1", user_agent=program)
    await fetches.flush()
    await move_key(api, "host", status, preview=True)


async def test_install_command_is_refused_once_the_key_has_moved_to_a_host(world):
    host = await install_with_server_key(world)
    services = world.node.api.services
    code = InvitationCode.parse(
        (await post(world.node.api, "/enrollments?owner=alice", 201, **SHOP_FIELDS))["enrollment_token"]
    )
    await world.send_while_host_runs(host, "POST", "/move-key", to="host")
    with pytest.raises(Conflict, match=ADVICE):
        services.hosts.enrollment.get_grant(await services.access.invitations.get_invitation(code.host_id))


async def test_all_keys_of_a_host_move_at_its_next_run(world):
    host = await install_with_server_key(world)
    api = world.node.api
    name = get_reported_host_name()
    assert (await move_keys(api, name, preview=True))["ordered"] == [ID]
    assert not api.harness.jobs.running_keys()
    stated = api.harness.services.orders.host_csrs.request_stated
    assert (await move_keys(api, name))["ordered"] == [ID]
    with trio.fail_after(60):
        await stated.wait()
    assert await move_keys(api, name) == {"ordered": [], "in_progress": [ID], "on_host": [], "skipped": []}
    await world.run(host)
    world.read_served_key(host)
    assert (await move_keys(api, name))["on_host"] == [ID]


async def test_orders_beyond_the_limits_of_the_ca_are_skipped(api):
    host = await install(api, SHOP, BLOG, NEWS, server_keys=True)
    report(api, host.bearer, domains=(SHOP, BLOG, NEWS))
    issuers = api.services.settings.issuers
    limits = CaRateLimits(preset="none", new_orders=TokenBucketLimit(2, 3 * 3600))
    configure_issuers(api, {**issuers, "test": attrs.evolve(issuers["test"], limits=limits)})
    moves = await move_keys(api)
    assert moves["ordered"]
    assert "rate limit" in moves["skipped"][-1]["reason"]
    await trio.testing.wait_all_tasks_blocked()
    repeated = await move_keys(api)
    assert (repeated["ordered"], repeated["in_progress"]) == ([], moves["ordered"])


async def test_wildcard_stays_unless_the_server_generates_no_keys(api):
    host = await install(api, SHOP, server_keys=True)
    report(api, host.bearer)
    certificates = api.harness.state.certificates
    certificates.put(ID, replace(certificates.get(ID), san=f"*.{SHOP}"))
    (skipped,) = (await move_keys(api, preview=True))["skipped"]
    assert "wildcard" in skipped["reason"]
    configure_common(api.services, server_managed_keys=False)
    assert (await move_keys(api, preview=True))["ordered"] == [ID]


async def test_choice_of_server_keys_lasts_until_the_keys_move(api):
    migrating = await install(api, SHOP, server_keys=True)
    assert (await migrating.review())["server_keys"]
    host = SyncingHost(api, migrating.name, migrating.bearer, {BLOG, NEWS})
    await host.change_token(sync_permission=PERMISSION)
    report(api, host.bearer)

    async def asks_for_csr(name):
        await host.verify(name)
        proposal = {"certificates": [propose(name)], "holds_keys": True}
        body = {"id": name.encode().hex()[:32], "secret": "s" * 32, "host": host.name, "uses_permission": True}
        (selected,) = (await host.post("/sync", proposal=proposal, **body))["certificates"]
        return bool(selected.get("csr_request"))

    async def shows_choice():
        return (await read_json(await api.client.get("/api/v1/hosts/alice/web-7", headers=ADMIN), 200))["server_keys"]

    assert await shows_choice()
    assert not await asks_for_csr(BLOG)
    clone = EnrollingHost("web-8", host.token, is_cloned=True)
    enrollment = api.services.hosts.enrollment
    async with enrollment.creating_host_token(clone, "alice", [], host.token.origin, "command") as (token, _):
        assert token.uses_server_keys
    await move_keys(api)
    assert not await shows_choice()
    assert await asks_for_csr(NEWS)


async def test_server_that_generates_no_keys_refuses_server_keys():
    async with open_sync_api(common=CommonConfig(server_managed_keys=False)) as api:
        refusal = await post(api, "/migrations", 400, owner="alice", issuer="test", server_keys=True)
        assert "server_managed_keys" in refusal["detail"]
