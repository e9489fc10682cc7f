"""Probes read the certificates of servers that OpenSSL refuses by default. GnuTLS imitates these servers."""

from __future__ import annotations

import ssl
from pathlib import Path

import pytest
import trio

from acme_manager.common.tls_probe.handshake import fetch_served_certificate
from acme_manager.common.tls_probe.target import ProbeTarget
from tests.support.namespace_hosts import why_no_hosts
from tests.support.program import LOOPBACK, WAIT_TIMEOUT_SECONDS, Program, free_port
from tests.support.self_signed import write_certificate

pytestmark = pytest.mark.skipif(bool(why_no_hosts()), reason="gnutls-serv listens on all addresses")

NAME = "device.example.test"


@pytest.mark.parametrize(
    "priority",
    [
        "-VERS-TLS1.3:%DISABLE_SAFE_RENEGOTIATION",
        "-VERS-ALL:+VERS-TLS1.0:-KX-ALL:+RSA:%NO_EXTENSIONS:%DISABLE_SAFE_RENEGOTIATION",
        "-VERS-TLS1.3:-CIPHER-ALL:+CAMELLIA-128-CBC",
        "-VERS-TLS1.3:-KX-ALL:+ANON-ECDH:+ECDHE-RSA:%SERVER_PRECEDENCE",
    ],
)
async def test_certificate_of_a_legacy_server_is_read(tmp_path: Path, priority: str) -> None:
    certificate = write_certificate(tmp_path / "device.pem", "RSA", [NAME])
    target = ProbeTarget(host=LOOPBACK, port=free_port(), min_timeout=WAIT_TIMEOUT_SECONDS)
    files = ("--x509certfile=device.pem", "--x509keyfile=device.pem")
    program = Program(
        argv=("gnutls-serv", f"--port={target.port}", f"--priority=NORMAL:{priority}", *files), folder=tmp_path
    )

    async def connect() -> None:
        await (await trio.open_tcp_stream(target.host, target.port)).aclose()

    program.start()
    try:
        await program.ready(connect)
        for key_type in ("", "RSA"):
            served = await fetch_served_certificate(target, NAME, key_type)
            assert ssl.PEM_cert_to_DER_cert(served.pem) == certificate
    finally:
        program.kill()
