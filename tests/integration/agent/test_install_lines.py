"""A real web server accepts the configuration snippet from a certificate's page."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
import trio

from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.certificates.chain import PemBundle
from acme_manager.server.http_server.endpoint import ServerEndpoint
from acme_manager.server.web.hosts.guides import build_installation_guides
from tests.support.program import LOOPBACK, free_port
from tests.support.servers.nginx import nginx
from tests.support.tls import authority, client_context

NAME = "www.example.test"


@pytest.mark.parametrize("name", ["", "it's $odd; #1"])
async def test_nginx_serves_the_certificate_with_the_suggested_snippet(tmp_path: Path, name: str) -> None:
    certificate = Certificate(owner="web", issuer="ca", domain=NAME, name=name)
    lines = (
        next(
            guide
            for guide in build_installation_guides(certificate, ServerEndpoint("https://acme.test"))
            if guide.name == "nginx"
        )
        .steps[-1]
        .text
    )
    chain, key = re.findall(r"(?m)^ssl_.* (/.*);$", lines)
    leaf, port = authority().issue_cert(NAME), free_port()
    pem = [blob.bytes().decode() for blob in leaf.cert_chain_pems]
    parts = PemBundle(certificate=pem[0], chain="".join(pem[1:]), key=leaf.private_key_pem.bytes().decode())
    for path, content in ((chain, parts.fullchain), (key, parts.key)):
        here = tmp_path / path.lstrip("/")
        here.parent.mkdir(parents=True, exist_ok=True)
        here.write_text(content)
        lines = lines.replace(path, str(here))
    lines = lines.replace("listen 443", f"listen {LOOPBACK}:{port}").replace("[::]:443", f"[::1]:{port}")
    async with nginx(tmp_path, {NAME: lines}):
        with trio.fail_after(30):
            tcp = await trio.open_tcp_stream(LOOPBACK, port)
            async with trio.SSLStream(tcp, client_context(), server_hostname=NAME) as stream:
                await stream.do_handshake()
