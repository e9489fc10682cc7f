"""Tests tls-alpn-01 on the listener, for a validating CA and for ordinary clients."""

from __future__ import annotations

import hashlib
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import pytest
import trio
import trustme
from cryptography import x509

from acme_manager.common.config.model import Flags
from acme_manager.common.errors import ChallengeNotFound
from acme_manager.domain.certificates.names import parse_identifier
from acme_manager.server.http_server.listener.hypercorn_connection import ConnectionTimeouts
from acme_manager.server.services.issuers.solvers import make_validation_certificate, sni_name_for_identifier
from tests.support.program import free_port
from tests.unit.server.api.harness import open_api
from tests.unit.server.api.socket_server import SOON, Serving, serving

NAME = "www.example.com"
ANSWER = "token.thumbprint"
ACME = ("acme-tls/1",)


async def find_challenge_certificate(requested_name: str) -> bytes:
    for name in (NAME, "192.0.2.1", "2001:db8::1"):
        if requested_name == sni_name_for_identifier(parse_identifier(name)):
            return make_validation_certificate(parse_identifier(name), ANSWER)
    raise ChallengeNotFound(requested_name)


@asynccontextmanager
async def open_tls(folder: Path, limits: ConnectionTimeouts | None = None) -> AsyncIterator[tuple[Serving, bytes]]:
    """Yield a TLS server and its regular certificate in DER form."""
    ca = trustme.CA()
    leaf = ca.issue_cert(NAME)
    chain, key, clients = folder / "chain.pem", folder / "key.pem", folder / "ca.pem"
    leaf.cert_chain_pems[0].write_to_path(str(chain))
    leaf.private_key_pem.write_to_path(str(key))
    ca.cert_pem.write_to_path(str(clients))
    # Only clients with a certificate get in: a CA has none.
    flags = Flags(tls_cert_file=str(chain), tls_key_file=str(key), tls_client_ca_file=str(clients))
    async with open_api() as api, serving(api.app, flags, limits, validation=find_challenge_certificate) as served:
        yield served, ssl.PEM_cert_to_DER_cert(leaf.cert_chain_pems[0].bytes().decode())


async def perform_handshake(
    address: str, name: str | None, protocols: tuple[str, ...], *, pieces: int = 1
) -> tuple[bytes | None, str | None]:
    """Return the certificate that the server presents and the negotiated ALPN protocol."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    context.set_alpn_protocols(list(protocols))
    host, _, port = address.rpartition(":")
    stream = await trio.open_tcp_stream(host, int(port))
    received, sent = ssl.MemoryBIO(), ssl.MemoryBIO()
    tls = context.wrap_bio(received, sent, server_hostname=name)
    with trio.fail_after(SOON):
        async with stream:
            while True:
                with suppress(ssl.SSLWantReadError):
                    tls.do_handshake()
                    break
                data = sent.read()
                size = -(-len(data) // pieces) or 1
                for offset in range(0, len(data), size):
                    await stream.send_all(data[offset : offset + size])
                    await trio.sleep(0.001 if pieces > 1 else 0)
                reply = await stream.receive_some()
                if not reply:
                    raise trio.BrokenResourceError("closed")
                received.write(reply)
            await stream.send_all(sent.read())
            return tls.getpeercert(binary_form=True), tls.selected_alpn_protocol()


@pytest.mark.exhaustive
async def test_challenge_certificate_is_presented_only_for_acme_protocol(tmp_path: Path) -> None:
    async with open_tls(tmp_path) as (server, server_certificate):
        for name in (NAME, "192.0.2.1", "2001:db8::1"):
            identifier = parse_identifier(name)
            der, protocol = await perform_handshake(server.address, sni_name_for_identifier(identifier), ACME)
            assert (protocol, der is not None) == ("acme-tls/1", True)
            certificate = x509.load_der_x509_certificate(der or b"")
            names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
            assert [str(san.value) for san in names] == [name]
            acme_extension = certificate.extensions.get_extension_for_oid(x509.ObjectIdentifier("1.3.6.1.5.5.7.1.31"))
            digest = hashlib.sha256(ANSWER.encode()).digest()
            assert (acme_extension.critical, acme_extension.value.public_bytes()) == (True, b"\x04\x20" + digest)
        for protocols in (("h2", "http/1.1"), ("http/1.1",), ("acme-tls/1", "h2")):
            der, protocol = await perform_handshake(server.address, NAME, protocols)
            assert der == server_certificate
            assert protocol in {"h2", "http/1.1"}


async def test_fragmented_client_hello_is_parsed(tmp_path: Path) -> None:
    async with open_tls(tmp_path) as (server, server_certificate):
        assert (await perform_handshake(server.address, NAME, ("h2",), pieces=30))[0] == server_certificate
        der, _ = await perform_handshake(server.address, NAME, ACME, pieces=30)
        assert der not in {server_certificate, None}


@pytest.mark.exhaustive
@pytest.mark.parametrize("name", ["other.example.com", None])
async def test_connection_closes_without_challenge_for_name(tmp_path: Path, name: str | None) -> None:
    async with open_tls(tmp_path) as (server, _):
        with pytest.raises(trio.BrokenResourceError):
            await perform_handshake(server.address, name, ACME)


async def test_silent_client_times_out(tmp_path: Path) -> None:
    async with open_tls(tmp_path, ConnectionTimeouts(header=0.2)) as (server, _):
        for partial_hello in (b"", b"\x16\x03\x01\x02\x00\x01"):
            stream = await server.connect()
            await stream.send_all(partial_hello)
            with trio.fail_after(SOON):
                assert await stream.receive_some() == b""


async def test_dedicated_listener_accepts_only_acme_protocol(tmp_path: Path) -> None:
    address = f"127.0.0.1:{free_port()}"
    flags = Flags(tls_alpn_address=address)
    async with open_api() as api, serving(api.app, flags, validation=find_challenge_certificate):
        assert (await perform_handshake(address, NAME, ACME))[1] == "acme-tls/1"
        with pytest.raises(trio.BrokenResourceError):
            await perform_handshake(address, NAME, ("h2",))
        with pytest.raises(trio.BrokenResourceError):
            await perform_handshake(address, NAME, ("acme-tls/1", "h2"))
