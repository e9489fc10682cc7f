"""The TLS of the API itself, with a real CA."""

from __future__ import annotations

import base64
import socket
import ssl
import subprocess
from functools import partial
from pathlib import Path

import trio
from cryptography import x509

from acme_manager.domain.certificates.certificate import API_CERTIFICATE_NAME, SERVER_OWNER
from acme_manager.domain.cluster.server_identity import ServerIdentity
from tests.integration.site import eventually, open_site
from tests.support.node import AS_ADMINISTRATOR, Node
from tests.support.tls import self_signed

SECRET = bytes(range(32))
NAME = "acme.example.test"
PIN = ServerIdentity(SECRET).pin


def fetch_served_certificate(node: Node, name: str = "") -> x509.Certificate:
    """Return the certificate that the node presents for an SNI name, or without one."""
    host, _, port = node.url.removeprefix("https://").partition(":")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    with (
        socket.create_connection((host, int(port))) as plain,
        context.wrap_socket(plain, server_hostname=name or None) as secured,
    ):
        return x509.load_der_x509_certificate(secured.getpeercert(binary_form=True) or b"")


async def test_ordered_certificate_replaces_the_self_signed_one(tmp_path: Path) -> None:
    tls = {"secret": base64.b64encode(SECRET).decode(), "names": [NAME]}
    async with open_site(tmp_path, sections={"tls": tls}) as site:
        node, own = site.node, ServerIdentity(SECRET).ca_certificate.subject

        async def is_from_ca() -> bool:
            return (await trio.to_thread.run_sync(fetch_served_certificate, node, NAME)).issuer != own

        await eventually(is_from_ca)
        first = fetch_served_certificate(node, NAME)
        assert "Pebble" in first.issuer.rfc4514_string()
        assert fetch_served_certificate(node).issuer == own, "whoever trusts the server's own by its address goes on"
        assert f'tls_key="{PIN}"' in node.program.log()

        host = node.url.removeprefix("https://").partition(":")[0]
        port = node.url.rpartition(":")[2]
        for place in (f"{NAME}:{port}:{host}", f"elsewhere:{port}:{host}"):
            address = f"https://{place.partition(':')[0]}:{port}/health"
            command = ["curl", "-sSkf", "--pinnedpubkey", PIN, "--resolve", place, address]
            await trio.run_process(command, stdout=subprocess.DEVNULL)

        async with node.anonymous(**AS_ADMINISTRATOR) as client:
            listed = (await client.get(f"/ui/certificates?owner={SERVER_OWNER}")).text.replace("<wbr>", "")
            assert NAME in listed
            token = (await client.get(f"/ui/certificate?owner={SERVER_OWNER}&name={API_CERTIFICATE_NAME}")).status_code
            assert token == 200
            answer = await client.post("/api/v1/operations/renew", json={"names": [NAME]})
            assert answer.is_success, answer.text

        async def is_renewed() -> bool:
            return (
                await trio.to_thread.run_sync(fetch_served_certificate, node, NAME)
            ).serial_number != first.serial_number

        await eventually(is_renewed)
        renewed = fetch_served_certificate(node, NAME)
        assert "TLS certificate could not be written" not in node.program.log()

        await node.program.stop()
        await site.bao.stop()
        await node.start(ready=False)
        assert fetch_served_certificate(node, NAME) == renewed, "it does not need storage for that"


async def test_expired_certificate_file_raises_alert_until_replaced(tmp_path: Path) -> None:
    certificate, key = self_signed(tmp_path, expired=True)
    tls = {"cert_file": str(certificate), "key_file": str(key)}
    async with open_site(tmp_path, sections={"tls": tls}) as site:
        part, message = "expiry server certificate", "'acme-manager.example.com' expired on 2 Jan 2020"

        async def is_alert_active(yes: bool) -> bool:
            async with site.node.anonymous(**AS_ADMINISTRATOR) as client:
                ready, home = (await client.get("/ready")).text, (await client.get("/ui/")).text
            return (part in ready) is (message in home.replace("&#39;", "'")) is yes

        await eventually(partial(is_alert_active, yes=True))
        self_signed(tmp_path)
        await eventually(partial(is_alert_active, yes=False))
