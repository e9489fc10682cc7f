"""Unmanaged certificates on a host are discovered and taken over without any configuration."""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Iterator
from contextlib import AsyncExitStack, contextmanager
from html import unescape
from pathlib import Path
from typing import Any
from urllib.parse import parse_qsl

import pytest
from cryptography.hazmat.primitives.serialization import Encoding
from httpx import URL

from acme_manager.agent.host.listeners import find_tcp_listeners
from acme_manager.agent.verification import services
from acme_manager.domain.certificates.keys import key_to_pem
from tests.integration.agent.certbot_host import SERVER, certbot, reload_nginx
from tests.integration.agent.web_host import TLS, Administrator, served_certificate, web_host
from tests.integration.site import eventually, leaf
from tests.support import closing_check
from tests.support.agent import agent_of
from tests.support.loopback_address import ADDRESS
from tests.support.node import API_KEY, node
from tests.support.program import LOOPBACK, free_port
from tests.support.servers.bind import bind
from tests.support.servers.openbao import openbao
from tests.support.servers.pebble import pebble
from tests.unit.domain.discovery.samples import KEY, make_certificate, pem

NAMES = ("www.example.test", "shop.example.test", "old.example.test")


@contextmanager
def connections() -> Iterator[set[tuple[str, int]]]:
    """Record the addresses that this process connects to inside the block."""
    addresses, on = set[tuple[str, int]](), [True]

    def hear(event: str, arguments: tuple[Any, ...]) -> None:
        if on and event in {"socket.connect", "socket.sendto"} and isinstance(arguments[1], tuple):
            addresses.add(arguments[1][:2])

    sys.addaudithook(hear)
    try:
        yield addresses
    finally:
        on.clear()


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can serve ports 80 and 443, and see who does")
async def test_certbot_acme_sh_and_manual_certificates_are_discovered_and_taken_over(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        services,
        "find_tcp_listeners",
        lambda: [listener for listener in find_tcp_listeners() if listener.address == ADDRESS],
    )
    async with AsyncExitStack() as stack:
        enter = stack.enter_async_context
        host = await enter(web_host(tmp_path))
        monkeypatch.setattr("acme_manager.agent.host.service_config._CONFIG_ROOT", host.folder)
        records = {"example.test": [f"{name.partition('.')[0]} A {ADDRESS}" for name in NAMES]}
        dns = await enter(bind(tmp_path, {"example.test": "zonesub TXT"}, records=records))
        ca = await enter(pebble(tmp_path, dns=dns.at, http_port=80))
        bao = await enter(openbao(tmp_path))
        issuer = {"ca_dir_url": ca.directory, "ca_bundle": str(ca.ca_pem), "dns_challenge": "rfc2136"}
        server = await enter(node(tmp_path, bao=bao, issuers={"ca": issuer}, dns=dns, sections=TLS))

        port = free_port()
        await reload_nginx(
            host, f"server {{ listen {ADDRESS}:80; location / {{ proxy_pass http://{LOOPBACK}:{port}; }} }}"
        )
        live = await certbot(tmp_path, ca, "--standalone", f"--http-01-port={port}", f"--domain={NAMES[0]}") / "live"
        files = [live / NAMES[0] / "fullchain.pem", live / NAMES[0] / "privkey.pem"]
        for name, place in ((NAMES[1], f".acme.sh/{NAMES[1]}_ecc/fullchain.cer"), (NAMES[2], "ssl/old.crt")):
            path = tmp_path / place
            path.parent.mkdir(parents=True)
            path.write_text(pem(make_certificate(name, name, by="Old CA" if "acme" in place else "")))
            path.with_suffix(".key").write_text(key_to_pem(KEY))
            files += [path, path.with_suffix(".key")]
        blocks = zip(NAMES, files[::2], files[1::2], strict=True)
        await reload_nginx(host, "".join(SERVER.replace(NAMES[0], name) % ("", *pair) for name, *pair in blocks))

        agent = agent_of(tmp_path, server.url, server.token)
        agent.configure(look=True)
        with connections() as connected:
            await agent.once("--client.tls-skip-verify")
        assert connected == {(ADDRESS, 443), (LOOPBACK, URL(server.url).port)}, "nothing else"
        client = await enter(server.anonymous())
        admin = Administrator(client)
        await admin.send("login", secret=API_KEY)

        async def states() -> dict[str, tuple[str, str]]:
            discoveries = (await client.get("/ui/findings", headers={"Accept": "application/json"})).json()
            return {
                discovery["seen"][0]["names"]: (discovery["verdict"], discovery["seen"][0]["file"])
                for discovery in discoveries
            }

        seen = await states()
        assert {name: state for name, (state, _) in seen.items()} == dict.fromkeys(NAMES, "unknown")
        assert [seen[name][1].partition(":")[2] for name in NAMES] == [str(path) for path in files[::2]]
        listed = unescape((await client.get("/ui/findings")).text)
        assert listed.count(":443\n") == len(NAMES)

        for name in NAMES:
            (link,) = re.findall(rf'"certificate-request\?([^"]*domain={name}[^"]*)"', listed)
            await admin.send("certificate-request", **dict(parse_qsl(link)), issuer="ca", bundle="on")

            async def has(name: str = name) -> bool:
                return (await api.get(f"/api/v1/certificate/ca/{name}")).status_code == 200

            async with server.client() as api:
                await eventually(has)
                issued = leaf((await api.get(f"/api/v1/certificate/ca/{name}")).json()).public_bytes(Encoding.DER)
            done = await host.enter(await admin.line(f"alice/ca/{name}"), "--yes")
            assert done.returncode == 0, done.stdout
            assert served_certificate(name) == issued
        await closing_check.run_now()  # the next report has the same host name, and no deployments
        await agent.once("--client.tls-skip-verify")
        assert "unknown" not in {state for state, _ in (await states()).values()}
