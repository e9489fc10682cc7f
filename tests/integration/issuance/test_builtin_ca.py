"""The private CA in embedded storage: the server creates it, hosts trust it, and revoked certificates are refused."""

from __future__ import annotations

import math
import re
import shutil
import signal
import socket
import ssl
from datetime import datetime, timedelta
from pathlib import Path

import attrs
import httpx
import pytest
import trio
import yaml
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding
from cryptography.x509.oid import ExtendedKeyUsageOID
from prometheus_client import CollectorRegistry

from acme_manager.agent.run.runner import OK
from acme_manager.common.config.embedded import EmbeddedConfig
from acme_manager.common.config.model import VAULT_PKI, IssuerConfig
from acme_manager.common.errors import IssuanceFailed
from acme_manager.common.net.tls import create_unverified_tls_context
from acme_manager.common.storage.vault import open_vault
from acme_manager.common.util.clock import SystemClock
from acme_manager.domain.certificates.certificate import Certificate, StoredCertificate
from acme_manager.domain.private_ca.builtin import prepare_intermediate_csr
from acme_manager.domain.private_ca.crl_bundle import CRL_PEM_BLOCK
from acme_manager.server.issuance.metrics import IssuanceMetrics
from acme_manager.server.issuance.vault_pki import PkiIssuer
from acme_manager.server.services.features.private_ca.builtin_ca import BuiltinCaMaintainer
from acme_manager.server.services.features.private_ca.engine_ca import EnginePrivateCa
from acme_manager.server.services.features.private_ca.records import PrivateCaRecords
from acme_manager.server.services.issuers.issuers import ConfiguredIssuer
from scripts.support.markdown_pages import blocks, pages
from tests.integration.issuance.helpers import make_request
from tests.integration.site import case, eventually, names
from tests.integration.storage.roles import make_role, set_policy
from tests.support.agent import Agent, agent_of
from tests.support.embedded_cluster import open_embedded_cluster
from tests.support.fork_server import completed
from tests.support.manual import run_blocks, save_login
from tests.support.node import API_KEY
from tests.support.program import WAIT_TIMEOUT_SECONDS, free_ports
from tests.support.servers.nginx import nginx
from tests.support.servers.openbao import openbao
from tests.support.servers.reverse_proxies import apache, haproxy
from tests.unit.domain.private_ca.external_root import new_root, sign
from tests.unit.server.services.harness import MovableClock, open_harness

PURPOSES = {"private-server": ExtendedKeyUsageOID.SERVER_AUTH, "private-client": ExtendedKeyUsageOID.CLIENT_AUTH}
PAGE = list(blocks("docs/certificates/private-ca.md"))
[COMMAND] = (block.text.split() for block in PAGE if "init" in block.text)
[ROOT] = (block.text for block in blocks("docs/certificates/own-ca.md") if "openssl req" in block.text)
[FIRST_CERTIFICATE] = (block for block in PAGE if block.heading == "Issue a certificate")
[TRUST] = (block.text for block in PAGE if "update-ca" in block.text)
MUTUAL_TLS_PAGE = "docs/certificates/mutual-tls.md"
[CALLER] = (yaml.safe_load(block.text) for block in blocks(MUTUAL_TLS_PAGE) if block.heading == "Configure the client")
[NGINX] = (block.text for block in blocks(MUTUAL_TLS_PAGE) if block.language == "nginx")
[HAPROXY, *APACHE] = re.findall("`(verify [^`]+|SSL[^`]+)`", pages()[MUTUAL_TLS_PAGE].read_text())
FOLDER = "/var/lib/acme-manager-client/certificates"
[CLIENT] = CALLER["certificate"]
NAME = CLIENT["domain"]  # DNS does not know it
SPIFFE_ID = "spiffe://example.com/payments/Worker"


async def sign_intermediate_with_offline_root(cluster, node, folder):
    await cluster.command(node, "storage", "ca-request", str(folder / "ca.csr"))
    await trio.run_process(["bash", "-euc", ROOT], cwd=folder, capture_stderr=True)
    import_signed = ("storage", "ca-import", str(folder / "signed.pem"))
    assert "Would import the CRL" in await cluster.command(node, *import_signed, "--dry-run")
    await cluster.command(node, *import_signed)


async def test_private_ca_authenticates_services_until_revocation(tmp_path: Path) -> None:
    async with open_embedded_cluster(tmp_path, count=1) as cluster:
        [running] = cluster.nodes
        await running.start()
        await sign_intermediate_with_offline_root(cluster, running, tmp_path)
        assert (done := await completed(COMMAND[1:], folder=running.folder, env={})).returncode == 0, done
        running.program.send(signal.SIGHUP)
        token = await running.new_token(issuers=list(PURPOSES))
        async with running.client(token) as client:

            async def healthy() -> bool:
                issuers = (await client.get("/api/v1/issuers")).json()
                return {issuer["name"] for issuer in issuers if issuer.get("health", {}).get("ok")} == PURPOSES.keys()

            await eventually(healthy)
            save_login(tmp_path, {"URL": running.url, "API_KEY": API_KEY})
            await run_blocks([FIRST_CERTIFICATE], tmp_path, {})
            agent, hook_log = agent_of(tmp_path, running.url, token), tmp_path / "told"
            entries = [
                {**CLIENT, "issuer": role, "san": f"127.0.0.1,{SPIFFE_ID}", "formats": ["combined"]}
                for role in PURPOSES
            ]
            command = f"sh -c 'echo x >> {hook_log}'"
            entries[0]["post_cmd_run"] = command
            agent.configure(*entries, trust=["private-client"], cmd_enabled=True)
            assert (done := await agent.once()).exit_code == OK, done
            for role, purpose in PURPOSES.items():
                with case(role):
                    certificate = x509.load_pem_x509_certificate(
                        (agent.certificates / role / f"{NAME}.crt").read_bytes()
                    )
                    assert list(certificate.extensions.get_extension_for_class(x509.ExtendedKeyUsage).value) == [
                        purpose
                    ]
                    assert SPIFFE_ID in names({"cert": certificate.public_bytes(Encoding.PEM).decode()})
                    behind = SystemClock().now() - timedelta(minutes=50)
                    assert certificate.not_valid_before_utc < behind, "a client whose clock is behind refuses it"
            assert await status(agent, "private-client") == httpx.codes.OK
            assert await status(agent, "") == httpx.codes.BAD_REQUEST
            with case("a server's certificate is none for clients"):
                assert await status(agent, "private-server") == httpx.codes.BAD_REQUEST
            with case("other servers accept it, too"):
                await check_haproxy_and_apache(agent)
            await agent.once()
            assert hook_log.read_text() == "x\n"
            with case("all programs of a host without certificates trust a server"):
                caller = agent_of(tmp_path, running.url, token)
                caller.configure(**CALLER["common"])
                assert (done := await caller.once()).exit_code == OK, done
                await trusting_all(caller.folder, caller.certificates)
                own = agent.certificates / "private-server" / f"{NAME}.crt"
                verify = ["openssl", "verify", "-CAfile", f"{caller.folder}/ca-certificates.crt", "-untrusted"]
                await trio.run_process([*verify, str(own), str(own)], capture_stdout=True)
            with case("revoked"):
                shutil.copytree(agent.certificates / "private-client", agent.certificates / "stolen")
                agent.configure(entries[0], trust=["private-client"])
                (await client.delete(f"/api/v1/certificate/private-client/{NAME}?revoke=true")).raise_for_status()
                assert (done := await agent.once()).exit_code == OK, done
                assert hook_log.read_text() == "x\nx\n"
                assert await status(agent, "stolen") == httpx.codes.BAD_REQUEST


async def trusting_all(folder: Path, certificates: Path) -> None:
    """Install the root as the manual describes, but in a folder instead of system-wide."""
    dirs = "".join(f" --{kind}dir {folder}" for kind in ("certs", "localcerts", "etccerts", "hooks"))
    commands = TRUST.replace(FOLDER, str(certificates)).replace("/usr/local/share/ca-certificates", str(folder))
    commands = commands.replace("\nupdate-ca-certificates", f"\nupdate-ca-certificates{dirs}")
    await trio.run_process(["bash", "-euc", commands], capture_stdout=True, capture_stderr=True)


async def status(agent: Agent, role: str) -> int:
    """Return the status that nginx, using the agent's files, sends to a client with an issuer's certificate."""
    files, ca_files = agent.certificates / "private-server" / NAME, agent.certificates / "private-client" / "CA"
    context = ssl.create_default_context(cafile=ca_files.with_suffix(".pem"))
    if role:
        own = agent.certificates / role / NAME
        context.load_cert_chain(f"{own}.crt", f"{own}.key")
    address = agent.folder / "nginx.socket"
    server = f"""ssl_session_cache shared:all:1m; server {{
        listen unix:{address} ssl;
        ssl_certificate {files}.crt; ssl_certificate_key {files}.key;
        {NGINX.replace(FOLDER, str(agent.certificates))}
        location / {{ return 200; }}
    }}"""
    async with nginx(agent.folder, {}, server):
        transport = httpx.AsyncHTTPTransport(uds=str(address), verify=context)
        async with httpx.AsyncClient(transport=transport, timeout=WAIT_TIMEOUT_SECONDS) as caller:
            answer = await caller.get("https://127.0.0.1/")
        assert not resumes(str(address)), "a session outlives a revocation"
    address.unlink()
    return answer.status_code


async def check_haproxy_and_apache(agent: Agent) -> None:
    """Present a client certificate to HAProxy and Apache, configured as in the manual."""
    server, client_dir = agent.certificates / "private-server" / NAME, agent.certificates / "private-client"
    trust, [haproxy_port, apache_port] = HAPROXY.replace("CA.", f"{client_dir}/CA."), free_ports(2)
    rules = f"""frontend one
        bind 127.0.0.1:{haproxy_port} ssl crt {server}.combined.pem {trust}
        http-request return status 200"""
    directives = (
        "SSLEngine on",
        f"SSLCertificateFile {server}.combined.pem",
        "SSLVerifyClient require",
        f"SSLCACertificateFile {client_dir}/CA.pem",
        f"SSLCARevocationFile {client_dir}/CA.crl",
        *APACHE,
        "RedirectMatch 204 /",
    )
    context = ssl.create_default_context(cafile=client_dir / "CA.pem")
    context.load_cert_chain(f"{client_dir / NAME}.crt", f"{client_dir / NAME}.key")
    async with (
        haproxy(agent.folder, rules, haproxy_port),
        apache(agent.folder, "\n".join(directives), apache_port),
        httpx.AsyncClient(verify=context, timeout=WAIT_TIMEOUT_SECONDS) as caller,
    ):
        statuses = [
            (await caller.get(f"https://127.0.0.1:{port}/")).status_code for port in (haproxy_port, apache_port)
        ]
    assert statuses == [httpx.codes.OK, httpx.codes.NO_CONTENT]


def resumes(address: str) -> bool | None:
    """Return True if the server resumes the TLS session of an earlier connection."""
    context, session, resumed = create_unverified_tls_context(), None, None
    context.maximum_version = ssl.TLSVersion.TLSv1_2  # then there is one after the handshake
    for _ in range(2):
        with socket.socket(socket.AF_UNIX) as plain:
            plain.connect(address)
            with context.wrap_socket(plain, session=session) as connection:
                session, resumed = connection.session, connection.session_reused
    return resumed


async def test_intermediate_rotates_after_distribution_and_is_restored_from_storage(  # noqa: PLR0915 one long scenario
    tmp_path: Path,
) -> None:
    """The server's clock starts three years ago. By OpenBao's clock, the first intermediate expires in ten days."""
    clock = MovableClock(SystemClock().now() - timedelta(days=1085))
    config = IssuerConfig(name="house", type=VAULT_PKI, role="clients")
    async with openbao(tmp_path) as bao, open_harness(clock=clock) as harness:
        rights = 'path "pki/*" { capabilities = ["create", "read", "update", "list"] }\n'
        await set_policy(bao, "house", rights + rights.replace("pki/*", "sys/mounts/pki"))
        role = await make_role(bao, token_policies=["shipped", "house"])
        settings = harness.base.context.settings
        settings.apply_config(attrs.evolve(settings.config, embedded=EmbeddedConfig(), issuers={"house": config}))
        async with open_vault(role, CollectorRegistry()) as vault:
            maintainer = BuiltinCaMaintainer(harness.base, vault.get_pki_engine)
            metrics = IssuanceMetrics.for_registry(CollectorRegistry())
            records = PrivateCaRecords(harness.base.collections)

            def new_ca() -> EnginePrivateCa:
                return EnginePrivateCa(
                    "pki",
                    vault.get_pki_engine("pki"),
                    records,
                    clock,
                    built_in=True,
                )

            async def signer() -> str:
                """Run the leader's maintenance, and return the subject of the intermediate that then signs."""
                await maintainer.run_once()
                await new_ca().reconcile()
                issuer = PkiIssuer(config, vault.get_pki_engine("pki"), metrics, clock, new_ca())
                await issuer.check_account()
                order = await issuer.place_order(request := make_request("worker"), math.inf)
                chain = (await issuer.finalize_order(order, request, math.inf)).certificate
                trust, files = (
                    await issuer.fetch_trust_bundle(),
                    [tmp_path / name for name in ("roots", "revoked", "chain")],
                )
                for file, text in zip(files, (trust.roots, trust.revoked, chain), strict=True):
                    file.write_text(text)
                roots, revoked, own = map(str, files)
                verify = ["openssl", "verify", "-crl_check_all", "-CAfile", roots, "-CRLfile", revoked]
                await trio.run_process([*verify, "-untrusted", own, own], capture_stdout=True)
                return x509.load_pem_x509_certificates(chain.encode())[1].subject.rfc4514_string()

            first, nowhere = await signer(), attrs.evolve(config, role="none")
            assert (await bao.api("GET", "pki/config/auto-tidy"))["data"]["tidy_cert_store"], "storage grows for ever"
            with pytest.raises(IssuanceFailed, match="unknown role: none"):
                await PkiIssuer(nowhere, vault.get_pki_engine("pki"), metrics, clock, new_ca()).check_account()
            clock.at += timedelta(days=735)
            assert await signer() == first
            assert (tmp_path / "revoked").read_text().count("BEGIN") == 3
            clock.at += timedelta(days=8)
            second = await signer()
            assert second != first
            old_crls = (tmp_path / "revoked").read_text()
            clock.at = SystemClock().now() + timedelta(days=10)  # a CRL lasts 14 days
            assert await signer() == second
            assert not set(CRL_PEM_BLOCK.findall(old_crls)) & set(
                CRL_PEM_BLOCK.findall((tmp_path / "revoked").read_text())
            )
            stolen = (tmp_path / "chain").read_text()
            issuer = PkiIssuer(config, vault.get_pki_engine("pki"), metrics, clock, new_ca())
            harness.base.issuers.replace_all({"house": ConfiguredIssuer(config, issuer)})
            stored = StoredCertificate(certificate=Certificate(owner="o", issuer="house", domain="worker"), cert=stolen)
            assert await harness.removal.revocations.revoker.revoke(stored)
            await bao.api(
                "POST", "pki/issuers/import/bundle", {"pem_bundle": make_intermediate_without_crl_sign(clock.at)}
            )
            assert await signer() == second, "earlier releases have brought some that may not sign lists"
            await bao.api("DELETE", "sys/mounts/pki")
            assert await signer() == second
            crls = map(
                x509.load_pem_x509_crl, map(str.encode, CRL_PEM_BLOCK.findall((tmp_path / "revoked").read_text()))
            )
            serial = x509.load_pem_x509_certificate(stolen.encode()).serial_number
            assert any(crl.get_revoked_certificate_by_serial_number(serial) for crl in crls)


def make_intermediate_without_crl_sign(begin: datetime) -> str:
    """Return an intermediate that may not sign CRLs, with its key and root."""
    key, request = prepare_intermediate_csr("")
    return key + CRL_PEM_BLOCK.sub("", sign(*new_root(), request, begin, {x509.KeyUsage: None}))
