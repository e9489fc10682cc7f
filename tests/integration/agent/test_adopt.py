"""Migration of a host from the real certbot, which is installed as a dependency of the project's extras."""

from __future__ import annotations

import os
from contextlib import AsyncExitStack
from pathlib import Path

import pytest
import yaml
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from acme_manager.agent.config.model import AgentConfig
from acme_manager.agent.discovery.importable import scan_for_certificates
from acme_manager.agent.files.install import validate_key_and_chain
from acme_manager.agent.operations.adopt import suggest_config_entries
from acme_manager.agent.run.runner import INVALID
from tests.integration.agent.certbot_host import NAME, SERVER, certbot, reload_nginx
from tests.integration.agent.web_host import served_certificate, web_host
from tests.support.agent import agent_of
from tests.support.loopback_address import ADDRESS
from tests.support.node import node
from tests.support.program import LOOPBACK, free_port
from tests.support.servers.bind import bind
from tests.support.servers.openbao import openbao
from tests.support.servers.pebble import pebble


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can serve ports 80 and 443")
async def test_certbot_certificate_is_imported_served_and_renewed_early(tmp_path: Path) -> None:
    async with AsyncExitStack() as stack:
        enter = stack.enter_async_context
        host = await enter(web_host(tmp_path))
        dns = await enter(
            bind(tmp_path, {"example.test": "zonesub TXT"}, records={"example.test": [f"www A {ADDRESS}"]})
        )
        ca = await enter(pebble(tmp_path, dns=dns.at, http_port=80))
        bao = await enter(openbao(tmp_path))
        issuer = {"ca_dir_url": ca.directory, "ca_bundle": str(ca.ca_pem), "http_challenge": "kvring"}
        server = await enter(node(tmp_path, bao=bao, issuers={"ca": issuer}, dns=dns))
        port = free_port()
        await reload_nginx(
            host, f"server {{ listen {ADDRESS}:80; location / {{ proxy_pass http://{LOOPBACK}:{port}; }} }}"
        )
        folder = await certbot(tmp_path, ca, "--standalone", f"--http-01-port={port}", f"--domain={NAME}")
        live = folder / "live" / NAME
        finding = scan_for_certificates(folder)
        assert not finding.errors
        [discovered] = finding.by_names.values()
        assert (discovered.domain, discovered.names, discovered.source) == (NAME, {NAME}, live / "cert.pem")
        assert discovered.certificate.split() == (live / "cert.pem").read_text().split()
        assert discovered.chain.split() == (live / "chain.pem").read_text().split()
        assert discovered.key.split() == (live / "privkey.pem").read_text().split()
        validate_key_and_chain(discovered.certificate, discovered.chain, discovered.key)

        agent = agent_of(tmp_path, server.url, server.token)
        (suggested,) = yaml.safe_load(suggest_config_entries(AgentConfig(), finding))
        # A user who copies the entry gets the configuration's default for `bundle`, not the CLI's default.
        entry = {"bundle": False, **suggested, "issuer": "ca", "check": f"{ADDRESS}:443"}
        agent.configure(entry, cmd_enabled=True, post_cmd_run=f"{host.folder}/bin/nginx -s reload")
        imported = await agent.run("--import", str(folder))
        assert imported.returncode == 0, imported
        files = [agent.certificates / f"ca/{NAME}.{kind}" for kind in ("crt", "key")]
        assert files[0].read_text().split() == (live / "fullchain.pem").read_text().split()
        await reload_nginx(host, SERVER % ("", *files))
        before = x509.load_pem_x509_certificate(discovered.certificate.encode()).public_bytes(Encoding.DER)
        assert served_certificate(NAME) == before

        refused = await agent.run("renew", NAME)
        output = f"{refused.stdout.decode()}{refused.stderr.decode()}"
        assert refused.returncode == INVALID, output
        assert f"{ADDRESS} does not forward the request to this server, but answers with status 404" in output
        assert served_certificate(NAME) == before
        async with server.client() as api:
            assert (await api.get("/api/v1/certificate/metadata")).json() == []

            location = f"location ^~ /.well-known/acme-challenge/ {{ proxy_pass {server.url}; }}"
            await reload_nginx(host, SERVER % (location, *files))
            renewed = await agent.run("renew", NAME)
            assert renewed.returncode == 0, renewed
            stored = (await api.get(f"/api/v1/certificate/ca/{NAME}")).json()
        now = x509.load_pem_x509_certificate(stored["cert"].encode()).public_bytes(Encoding.DER)
        assert served_certificate(NAME) == now != before
        assert (live / "cert.pem").read_text().split() == discovered.certificate.split()
