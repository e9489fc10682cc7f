"""Tests which certificate new connections get: the built-in one, a CA-issued one, or none."""

from __future__ import annotations

import ssl
from datetime import timedelta
from ipaddress import ip_address
from pathlib import Path

import attrs
import pytest
import trio
import trustme
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from acme_manager.common.config.model import Config, Flags, TlsConfig
from acme_manager.common.errors import ConfigInvalid
from acme_manager.common.net.memory_handshake import perform_in_memory_handshake
from acme_manager.domain.certificates.keys import compute_public_key_pin, encode_public_key_info
from acme_manager.domain.cluster.server_identity import ServerIdentity
from acme_manager.server.app import list_own_host_names
from acme_manager.server.http_server.forwarding.forward import open_leader_forwarder
from acme_manager.server.http_server.tls import contexts as api_tls
from acme_manager.server.http_server.tls.contexts import ServerTlsManager
from tests.fakes.single_node import SingleNode
from tests.support.tls import self_signed
from tests.unit.server.api.socket_server import Recorder, serving
from tests.unit.server.http_server.forwarding.helpers import FollowerWithLeaderCertificate, check_forwarding, eventually
from tests.unit.server.http_server.tls.server_certificates import Time, issue_server_certificate

SECRET = bytes(range(32))
OWN = TlsConfig(secret=SECRET)
NAMES = ["127.0.0.1", "node-1"]
ACME = "acme.example.com"


def client(authority: x509.Certificate | None = None) -> ssl.SSLContext:
    """Return a client context that trusts only `authority`, or any certificate if it is None."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = authority is not None
    if authority is None:
        context.verify_mode = ssl.CERT_NONE
    else:
        context.load_verify_locations(cadata=ssl.DER_cert_to_PEM_cert(der(authority)))
    return context


def der(certificate: x509.Certificate) -> bytes:
    return certificate.public_bytes(Encoding.DER)


def get_served_certificate(tls: ServerTlsManager, name: str | None = None) -> x509.Certificate:
    assert tls.server_context is not None
    return x509.load_der_x509_certificate(perform_in_memory_handshake(tls.server_context, client(), name))


def test_secret_alone_yields_built_in_certificate() -> None:
    tls = ServerTlsManager(Flags(), OWN, NAMES)
    assert tls.server_context is not None
    assert not tls.allows_plain_http
    authority = ServerIdentity(SECRET).ca_certificate
    for name in NAMES:
        assert perform_in_memory_handshake(tls.server_context, client(authority), name)
    with pytest.raises(ssl.SSLCertVerificationError):
        perform_in_memory_handshake(tls.server_context, client(authority), "other.example.com")
    assert compute_public_key_pin(encode_public_key_info(get_served_certificate(tls))) == ServerIdentity(SECRET).pin


def test_without_secret_and_files_there_is_no_tls() -> None:
    assert [
        (manager.server_context, manager.allows_plain_http)
        for manager in (ServerTlsManager(Flags()), ServerTlsManager(Flags(), TlsConfig()))
    ] == [(None, True)] * 2


def test_ca_issued_certificate_is_selected_by_sni() -> None:
    """Clients that connect by IP address and trust the built-in certificate keep working."""
    tls = ServerTlsManager(Flags(), attrs.evolve(OWN, names=(ACME, "*.apps.example.com")), NAMES)
    own = get_served_certificate(tls, ACME)
    tls.install_ordered_certificate(issue_server_certificate(SECRET, ACME, "*.apps.example.com"))
    issued = get_served_certificate(tls, ACME)
    assert (
        issued.issuer
        != own.issuer
        == get_served_certificate(tls).issuer
        == get_served_certificate(tls, "node-1").issuer
    )
    assert (
        issued == get_served_certificate(tls, "ACME.example.com") == get_served_certificate(tls, "x.apps.example.com")
    )
    assert get_served_certificate(tls, "x.y.apps.example.com") == own
    assert encode_public_key_info(issued) == encode_public_key_info(own)
    assert tls.certificate == der(ServerIdentity(SECRET).ca_certificate) + der(issued)


def test_certificate_with_ip_addresses_is_served_without_sni() -> None:
    tls = ServerTlsManager(Flags(), attrs.evolve(OWN, names=("192.0.2.1",)), NAMES)
    own = get_served_certificate(tls)
    tls.install_ordered_certificate(issue_server_certificate(SECRET, "192.0.2.1"))
    assert get_served_certificate(tls) != own


def test_certificate_for_different_key_is_not_served() -> None:
    """This happens after the secret changes, until the CA issues a new certificate."""
    tls = ServerTlsManager(Flags(), attrs.evolve(OWN, names=(ACME,)), NAMES)
    tls.install_ordered_certificate(issue_server_certificate(bytes(32), ACME))
    assert get_served_certificate(tls, ACME) == get_served_certificate(tls)


def test_built_in_certificate_covers_every_host_address(monkeypatch: pytest.MonkeyPatch) -> None:
    """Clients that trust the built-in CA may use any address, including addresses that other nodes don't use."""
    addresses = [ip_address(address_text) for address_text in ("127.0.0.1", "10.0.0.1", "192.0.2.1", "2001:db8::1")]
    monkeypatch.setattr("acme_manager.server.app.list_local_addresses", lambda: addresses)
    for address, covered in ((":8989", True), ("0.0.0.0:8989", True), ("10.0.0.1:8989", False)):
        flags = Flags(listen_address=address, ring_instance_addr="10.0.0.1")
        tls = ServerTlsManager(flags, OWN, list_own_host_names(flags))
        assert tls.server_context is not None
        trusting = client(ServerIdentity(SECRET).ca_certificate)
        assert perform_in_memory_handshake(tls.server_context, trusting, "10.0.0.1")
        if covered:
            assert perform_in_memory_handshake(tls.server_context, trusting, "192.0.2.1")
        else:
            with pytest.raises(ssl.SSLCertVerificationError):
                perform_in_memory_handshake(tls.server_context, trusting, "192.0.2.1")


def test_built_in_certificate_covers_additional_names() -> None:
    flags = Flags(ring_instance_addr="127.0.0.1", self_signed_names="manager, manager.tools.svc")
    tls = ServerTlsManager(flags, OWN, list_own_host_names(flags))
    for name in ("manager", "manager.tools.svc"):
        assert perform_in_memory_handshake(tls.server_context, client(ServerIdentity(SECRET).ca_certificate), name)


async def test_valid_settings_apply_immediately_and_invalid_are_ignored(tmp_path: Path) -> None:
    tls = ServerTlsManager(Flags())
    config = Config(common=None, issuers={}, vault=None)  # type: ignore[arg-type]

    async def change(settings: TlsConfig) -> None:
        async with tls.prepare_reconfiguration(config, attrs.evolve(config, tls=settings)) as switch:
            switch()

    await change(attrs.evolve(OWN, allow_plain_http=True))
    assert tls.server_context is not None
    assert tls.allows_plain_http
    with pytest.raises(ConfigInvalid, match=r"tls\.cert_file: '/nowhere\.pem' can't be read"):
        await change(TlsConfig(cert_file=Path("/nowhere.pem"), key_file=Path("/nowhere.pem")))
    assert tls.allows_plain_http
    await change(OWN)
    assert not tls.allows_plain_http
    certificate, key = self_signed(tmp_path)
    await change(TlsConfig(cert_file=certificate, key_file=key))
    assert get_served_certificate(tls) == x509.load_pem_x509_certificate(certificate.read_bytes())
    await change(TlsConfig())
    assert tls.server_context is None


async def test_built_in_certificate_is_rotated_before_expiry(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(api_tls, "_POLL_INTERVAL_SECONDS", 0.01)
    time = Time()
    tls, published = ServerTlsManager(Flags(), OWN, NAMES, time), list[bytes]()
    first = get_served_certificate(tls)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(tls.watch_and_reload, lambda: published.append(tls.certificate))
        time.at += timedelta(days=181)
        await eventually(lambda: get_served_certificate(tls) != first)
        await eventually(lambda: len(published) > 1)
        nursery.cancel_scope.cancel()
    assert set(published) == {der(ServerIdentity(SECRET).ca_certificate)}


async def test_nodes_without_gossip_key_authenticate_by_shared_secret() -> None:
    """Certificate names don't matter. With a gossip key, the secret can be rotated one node at a time."""
    server_tls, other = (
        ServerTlsManager(Flags(), OWN, ["node-2"]),
        ServerTlsManager(Flags(), TlsConfig(secret=bytes(32)), ["node-1"]),
    )
    async with serving(Recorder().app, tls=server_tls) as leader:
        assert (
            await check_forwarding(
                FollowerWithLeaderCertificate(leader.url), ServerTlsManager(Flags(), OWN, ["node-1"])
            )
            is None
        )
        assert "common.ring_keys" in str(await check_forwarding(FollowerWithLeaderCertificate(leader.url), other))
        assert await check_forwarding(FollowerWithLeaderCertificate(leader.url, server_tls.certificate), other) is None


async def test_node_without_tls_reaches_node_with_tls() -> None:
    server_tls = ServerTlsManager(Flags(), OWN, NAMES)
    async with serving(Recorder().app, tls=server_tls) as leader:
        assert (
            await check_forwarding(
                FollowerWithLeaderCertificate(leader.url, server_tls.certificate), ServerTlsManager(Flags())
            )
            is None
        )


async def test_nodes_accept_each_other_with_client_ca(tmp_path: Path) -> None:
    trustme.CA().cert_pem.write_to_path(str(tmp_path / "clients.pem"))
    settings = attrs.evolve(OWN, client_ca_file=tmp_path / "clients.pem")
    async with serving(Recorder().app, tls=ServerTlsManager(Flags(), settings, NAMES)) as leader:
        assert (
            await check_forwarding(
                FollowerWithLeaderCertificate(leader.url), ServerTlsManager(Flags(), settings, NAMES)
            )
            is None
        )
        assert (
            await check_forwarding(FollowerWithLeaderCertificate(leader.url), ServerTlsManager(Flags(), OWN, NAMES))
            is None
        )
        assert (
            await check_forwarding(
                FollowerWithLeaderCertificate(leader.url), ServerTlsManager(Flags(), TlsConfig(secret=bytes(32)), NAMES)
            )
            is not None
        )


@pytest.mark.parametrize(("keyed", "plain", "secure"), [(True, True, True), (False, False, True), (False, True, False)])
async def test_https_url_is_advertised_once_all_nodes_support_tls(*, keyed: bool, plain: bool, secure: bool) -> None:
    class Node(SingleNode):
        def get_authenticated_node_attribute(self, member: str | None, name: str) -> bytes | None:
            return super().get_authenticated_node_attribute(member, name) if keyed else None

    node, tls = Node("node-a"), ServerTlsManager(Flags(), attrs.evolve(OWN, allow_plain_http=plain), NAMES)
    async with open_leader_forwarder(node, tls):
        await eventually(lambda: node.tls is not None)
        assert node.tls is secure


async def test_https_url_is_advertised_when_gossip_becomes_encrypted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("acme_manager.server.http_server.forwarding.forward._TLS_PUBLISH_INTERVAL_SECONDS", 0.01)
    node = SingleNode("node-a")
    tls = ServerTlsManager(Flags(), attrs.evolve(OWN, allow_plain_http=True), NAMES)
    async with open_leader_forwarder(node, tls):
        with monkeypatch.context() as plaintext_gossip:
            plaintext_gossip.setattr(SingleNode, "get_authenticated_node_attribute", lambda *_: None)
            await eventually(lambda: node.tls is False)
        await eventually(lambda: node.tls is True)


def test_startup_is_not_retried_for_invalid_tls_file(tmp_path: Path) -> None:
    """The error's source decides whether systemd retries (cli/failure.py). A missing file may still appear."""
    certificate, key = self_signed(tmp_path)
    for bad_file, content, in_file in ((certificate, b"x", True), (key, b"x", True), (certificate, None, False)):
        before = bad_file.read_bytes()
        bad_file.unlink() if content is None else bad_file.write_bytes(content)
        with pytest.raises(ConfigInvalid, match=f"--server.tls-{'key' if bad_file == key else 'cert'}-file") as caught:
            ServerTlsManager(Flags(tls_cert_file=str(certificate), tls_key_file=str(key)))
        assert caught.value.is_in_file is in_file
        bad_file.write_bytes(before)
