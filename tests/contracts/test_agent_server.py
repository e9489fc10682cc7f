"""What the agent relies on: the same cases run against the fake server, and against `ServerClient` with a real node."""

from __future__ import annotations

from datetime import timedelta
from http import HTTPStatus

import attrs
import pytest
from msgspec.structs import asdict

from acme_manager.agent.files.formats import (
    build_base64_csr,
    generate_private_key_pem,
    key_matches_certificate,
    parse_rsa_or_ecdsa_key,
)
from acme_manager.agent.run.runner import OK
from acme_manager.agent.server.errors import OrderFailed, ServerRejectedRequest
from acme_manager.common.errors import IssuanceFailed
from acme_manager.domain.access.token import decode_bearer_token
from acme_manager.domain.certificates.certificate import Certificate, CertificateParams
from acme_manager.domain.certificates.disclosure import hash_public_key
from acme_manager.domain.certificates.keys import encode_public_key_info, hash_pem_text, parse_leaf_certificate
from acme_manager.domain.hosts.key_exchange import HostCsrParams
from tests.support.agent_node import open_agent_node
from tests.unit.agent.fake_server import Server
from tests.unit.server.services.harness import ALICE, MovableClock

pytestmark = pytest.mark.exhaustive

REQUEST = {"issuer": "test", "domain": "www.example.com"}


class TickingClock(MovableClock):
    """Advances whenever it is read, because the node takes `updated_at` from its clock."""

    def now(self):
        self.at += timedelta(milliseconds=1)
        return self.at


@attrs.define
class Ca:
    """Makes the orders of either server fail."""

    fake_server: Server = attrs.field(factory=Server)

    def fail_orders(self) -> None:
        self.fake_server.failing = True

    async def before_step(self, step: str) -> None:
        if self.fake_server.failing and step == "order":
            raise IssuanceFailed("the CA refuses the order")


@pytest.fixture
def ca():
    return Ca()


@pytest.fixture(params=["fake", "real"])
async def server(request, ca):
    if request.param == "fake":
        yield ca.fake_server
        return
    async with open_agent_node(before=ca.before_step, clock=TickingClock()) as node, node.open_client() as client:
        yield client


@pytest.fixture(params=["fake", "real"])
async def holders_server(request):
    """A server with one certificate, whose key the caller holds."""
    params = build_request(generate_private_key_pem("ec256"))
    if request.param == "fake":
        fake_server = Server()
        fake_server.add_certificate(params | {"key_token": "token"})
        yield fake_server
        return
    async with open_agent_node(clock=TickingClock()) as node:
        bearer = node.create_token(purpose="host web")
        token_id, _ = decode_bearer_token(bearer)
        await node.api.services.certificates.host_keys.begin_request(ALICE, CertificateParams(**params), token_id)
        await node.api.settle()
        async with node.open_client(bearer) as client:
            yield client


@pytest.fixture(params=["server key", "CSR"])
def host_key(request):
    """The host's key. Empty if the server generates the key."""
    return generate_private_key_pem("ec256") if request.param == "CSR" else ""


def build_request(host_key="", **settings):
    params = REQUEST | settings
    if host_key:
        params["csr"] = build_base64_csr(host_key, params["domain"], params.get("san", ""))
    return params


def assert_has_one_key_holder(stored, host_key):
    """Assert that a certificate has either a CSR for the host's key, or a matching key from the server."""
    assert bool(stored.certificate.csr) is bool(host_key)
    assert bool(stored.private_key) is not bool(host_key)
    assert key_matches_certificate(host_key or stored.private_key, stored.cert)


async def assert_is_current(server, stored):
    """Assert that the server lists only this certificate, and returns this version."""
    (listed,) = await server.list_certificates()
    assert asdict(stored.certificate).items() <= asdict(listed).items()
    assert await server.fetch_certificate(listed) == stored


def assert_is_next_version(new, old):
    assert new.certificate.uid == old.certificate.uid
    assert new.certificate.serial != old.certificate.serial
    assert new.certificate.updated_at > old.certificate.updated_at


async def assert_is_rejected(response, status):
    with pytest.raises(ServerRejectedRequest) as rejection:
        await response
    assert rejection.value.status == status


@pytest.mark.parametrize("bundle", [False, True])
async def test_created_certificate_is_listed_and_fetched(server, host_key, bundle):
    stored = await server.create_certificate(build_request(host_key, san="api.example.com", bundle=bundle))
    certificate = stored.certificate
    leaf = parse_leaf_certificate(stored.cert)
    assert {name.value for name in leaf.names} == {"www.example.com", "api.example.com"}
    assert (certificate.serial, certificate.encryption) == (leaf.serial, "ECDSA-256")
    assert certificate.fingerprint == hash_pem_text(stored.cert)
    assert certificate.key == "alice/test/www.example.com"
    assert certificate.uid
    assert certificate.updated_at
    assert stored.cert.endswith(stored.ca_issuer) is bundle
    assert_has_one_key_holder(stored, host_key)
    await assert_is_current(server, stored)


async def test_existing_certificate_is_a_conflict_before_any_order(server, ca, host_key):
    stored = await server.create_certificate(build_request(host_key))
    ca.fail_orders()
    other_request = build_request(generate_private_key_pem("ec256"))
    await assert_is_rejected(server.create_certificate(other_request), HTTPStatus.CONFLICT)
    await assert_is_current(server, stored)


async def test_name_identifies_a_certificate(server):
    unnamed = await server.create_certificate(build_request())
    named = await server.create_certificate(build_request(name="web"))
    assert named.certificate.uid != unnamed.certificate.uid
    await server.delete_certificate(unnamed.certificate, revoke=False)
    updated = await server.update_certificate(build_request(name="web", domain="shop.example.com"))
    assert_is_next_version(updated, named)
    await assert_is_current(server, updated)


async def test_metadata_update_keeps_the_certificate_and_the_key(server, host_key):
    request = build_request(host_key)
    old = await server.create_certificate(request)
    new = await server.update_certificate(request | {"labels": "env=prod", "renewal_days": "10-20"})
    assert (new.certificate.labels, new.certificate.renewal_days) == ("env=prod", "10-20")
    assert (new.cert, new.private_key, new.certificate.uid) == (old.cert, old.private_key, old.certificate.uid)
    assert new.certificate.updated_at > old.certificate.updated_at
    await assert_is_current(server, new)


@pytest.mark.parametrize("change", [{"san": "api.example.com"}, {"bundle": True}], ids=["san", "bundle"])
async def test_content_update_reissues(server, host_key, change):
    old = await server.create_certificate(build_request(host_key))
    new = await server.update_certificate(build_request(host_key, **change))
    assert change.items() <= asdict(new.certificate).items()
    assert_is_next_version(new, old)
    assert_has_one_key_holder(new, host_key)
    assert host_key or new.private_key != old.private_key
    await assert_is_current(server, new)


async def test_update_changes_the_key_holder(server):
    old = await server.create_certificate(build_request(reuse_key=True))
    for host_key in (generate_private_key_pem("ec256"), generate_private_key_pem("ec256"), ""):
        new = await server.update_certificate(build_request(host_key))
        assert not new.certificate.reuse_key
        assert_is_next_version(new, old)
        assert_has_one_key_holder(new, host_key)
        await assert_is_current(server, new)
        old = new


async def test_renewal_uses_the_stored_csr_or_a_new_server_key(server, host_key):
    old = await server.create_certificate(build_request(host_key, labels="env=prod"))
    new = await server.renew_certificate(old.certificate)
    assert (new.certificate.csr, new.certificate.labels) == (old.certificate.csr, "env=prod")
    assert_is_next_version(new, old)
    assert_has_one_key_holder(new, host_key)
    assert host_key or new.private_key != old.private_key
    await assert_is_current(server, new)


async def test_reuse_key_keeps_the_server_key_until_its_type_changes(server):
    first = await server.create_certificate(build_request(reuse_key=True))
    renewed = await server.renew_certificate(first.certificate)
    reissued = await server.update_certificate(build_request(san="api.example.com"))
    assert_is_next_version(renewed, first)
    assert_is_next_version(reissued, renewed)
    assert first.private_key == renewed.private_key == reissued.private_key
    retyped = await server.update_certificate(build_request(san="api.example.com", key_type="ec384"))
    assert (retyped.certificate.encryption, retyped.certificate.reuse_key) == ("ECDSA-384", True)
    assert_has_one_key_holder(retyped, "")


async def test_renewal_replaces_the_key_after_reuse_key_is_turned_off(server):
    old = await server.create_certificate(build_request(reuse_key=True))
    updated = await server.update_certificate(build_request(reuse_key=False))
    assert updated.cert == old.cert
    assert (await server.renew_certificate(old.certificate)).private_key != old.private_key


@pytest.mark.parametrize("revoke", [False, True])
async def test_deletion_is_repeatable_and_a_new_certificate_gets_another_uid(server, host_key, revoke):
    old = await server.create_certificate(build_request(host_key))
    for _ in range(2):
        await server.delete_certificate(old.certificate, revoke=revoke)
        assert not await server.list_certificates()
    new = await server.create_certificate(build_request())
    assert new.certificate.uid != old.certificate.uid


async def test_missing_certificate_is_not_found(server):
    missing = Certificate(**REQUEST)
    await assert_is_rejected(server.fetch_certificate(missing), HTTPStatus.NOT_FOUND)
    await assert_is_rejected(server.renew_certificate(missing), HTTPStatus.NOT_FOUND)
    await assert_is_rejected(server.update_certificate(build_request()), HTTPStatus.NOT_FOUND)


async def test_failed_order_changes_nothing(server, ca, host_key):
    stored = await server.create_certificate(build_request(host_key))
    ca.fail_orders()
    with pytest.raises(OrderFailed):
        await server.create_certificate(build_request(host_key, domain="shop.example.com"))
    with pytest.raises(OrderFailed):
        await server.update_certificate(build_request(host_key, san="api.example.com"))
    with pytest.raises(OrderFailed):
        await server.renew_certificate(stored.certificate)
    await assert_is_current(server, stored)


def build_csr_params(certificate, key, **fields):
    csr = build_base64_csr(key, certificate.domain, "")
    return HostCsrParams(uid=certificate.uid, serial=certificate.serial, csr=csr, host="web", **fields)


async def test_renewal_uses_the_next_csr_and_then_the_last_csr(holders_server):
    (listed,) = await holders_server.list_certificates()
    request = listed.csr_request
    assert listed.is_key_holder
    assert (request.names, request.key_type, request.is_awaited) == (("www.example.com",), "ec256", False)
    key = generate_private_key_pem("ec256")
    params = build_csr_params(listed, key, request_id=request.id, has_current_key=True)
    for _ in range(2):
        assert await holders_server.send_host_csr(params) is None
    (answered,) = await holders_server.list_certificates()
    key_hash = hash_public_key(encode_public_key_info(parse_rsa_or_ecdsa_key(key)))
    assert (answered.serial, answered.csr_request.supplied_key_hashes) == (listed.serial, (key_hash,))
    for _ in range(2):
        assert_has_one_key_holder(await holders_server.renew_certificate(listed), key)
    (renewed,) = await holders_server.list_certificates()
    assert renewed.csr_request.id != request.id


async def test_csr_without_a_request_orders_one_version_and_is_repeatable(holders_server):
    (listed,) = await holders_server.list_certificates()
    key = generate_private_key_pem("ec256")
    stored = await holders_server.send_host_csr(build_csr_params(listed, key))
    assert_has_one_key_holder(stored, key)
    assert await holders_server.send_host_csr(build_csr_params(listed, key)) == stored
    assert await holders_server.send_host_csr(build_csr_params(listed, generate_private_key_pem("ec256"))) is None
    await assert_is_current(holders_server, stored)


async def test_agent_installs_renewals_from_a_node_with_both_key_holders(tmp_path):
    async with open_agent_node() as node, node.open_client() as client:
        await client.create_certificate(build_request(name="shared"))
        host = node.add_host(tmp_path)
        host.configure({"install": "shared"}, REQUEST | {"name": "own"}, backup=True)
        assert (await host.run()).exit_code == OK
        renewals = [await client.renew_certificate(listed) for listed in await client.list_certificates()]
        assert (await host.run()).exit_code == OK
    assert {stored.certificate.name: bool(stored.private_key) for stored in renewals} == {"shared": True, "own": False}
    for stored in renewals:
        assert host.text(f"{stored.certificate.name}.crt") == stored.cert
        assert key_matches_certificate(host.text(f"{stored.certificate.name}.key"), stored.cert)
    assert await host.vault.list("certificates")
