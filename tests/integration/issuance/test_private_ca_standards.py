"""Standard clients accept what the private CA issues, including CAs that were made with the manual's commands."""

from __future__ import annotations

import shutil
import ssl
from contextlib import asynccontextmanager
from datetime import timedelta
from functools import partial
from pathlib import Path

import attrs
import httpx
import pytest
import trio
from cryptography import x509
from cryptography.hazmat.primitives.serialization import BestAvailableEncryption, Encoding, pkcs12
from cryptography.x509.oid import ExtendedKeyUsageOID
from prometheus_client import CollectorRegistry

from acme_manager.common.config.embedded import EmbeddedConfig
from acme_manager.common.config.model import VAULT_PKI, IssuerConfig
from acme_manager.common.storage.vault import open_vault
from acme_manager.common.util.clock import SystemClock
from acme_manager.domain.certificates.keys import KeyType, create_csr, generate_private_key, read_private_key
from acme_manager.domain.certificates.names import parse_identifier
from acme_manager.domain.private_ca.builtin import prepare_intermediate_csr
from acme_manager.domain.private_ca.offline_root import validate_offline_root_import
from acme_manager.server.services.features.private_ca.builtin_ca import BuiltinCaMaintainer
from scripts.support.markdown_pages import blocks
from tests.integration.issuance.vault_commands import SET_UP, run_vault_commands
from tests.integration.site import case
from tests.integration.storage.roles import make_role, set_policy
from tests.support.mutual_tls import SERVER_ISSUER, mutual_tls
from tests.support.pkilint import pkilint_errors
from tests.support.program import PATH, WAIT_TIMEOUT_SECONDS, find_program, free_port, new_folder
from tests.support.servers.nginx import nginx
from tests.support.servers.openbao import openbao
from tests.support.servers.reverse_proxies import apache, haproxy
from tests.unit.server.services.harness import MovableClock, open_harness

[OFFLINE_ROOT] = (block.text for block in blocks("docs/certificates/own-ca.md") if "openssl req" in block.text)
[VAULT_CRL_URLS] = (block.text for block in blocks("docs/certificates/own-ca.md") if "config/urls" in block.text)
CLIENT_SOURCES = Path(__file__).parents[2] / "data" / "tls_clients"
STORE_PASSWORD = "test-only"


def extension(certificate, kind):
    return certificate.extensions.get_extension_for_class(kind).value


def distribution_point(certificate):
    [point] = extension(certificate, x509.CRLDistributionPoints)
    return point.full_name[0].value


async def sign(bao, role, *names, key_type=KeyType.EC256):
    """Have the engine sign a CSR, and return the chain in PEM."""
    der = create_csr(generate_private_key(key_type), [parse_identifier(name) for name in names])
    csr = x509.load_der_x509_csr(der).public_bytes(Encoding.PEM).decode()
    signed = (await bao.api("POST", f"pki/sign/{role}", {"csr": csr}))["data"]
    return "\n".join([signed["certificate"], *signed["ca_chain"]])


async def engine_crls(bao):
    issuers = (await bao.api("LIST", "pki/issuers"))["data"]["keys"]
    return "\n".join([(await bao.api("GET", f"pki/issuer/{issuer}/crl"))["data"]["crl"] for issuer in issuers])


async def created_by_the_server(bao):
    """Let the leader's task upgrade and rotate a CA in the engine, and return what that CA issues."""
    clock = MovableClock(SystemClock().now() - timedelta(days=740))
    rights = 'path "pki/*" { capabilities = ["create", "read", "update", "list"] }\n'
    await set_policy(bao, "private-ca", rights + rights.replace("pki/*", "sys/mounts/pki"))
    role = await make_role(bao, token_policies=["shipped", "private-ca"])
    async with open_harness(clock=clock) as harness, open_vault(role, CollectorRegistry()) as vault:
        settings = harness.base.context.settings
        issuers = {"private": IssuerConfig(name="private", type=VAULT_PKI, role="clients")}
        settings.apply_config(attrs.evolve(settings.config, embedded=EmbeddedConfig(), issuers=issuers))
        private_ca = BuiltinCaMaintainer(harness.base, vault.get_pki_engine)
        await private_ca.run_once()
        with case("without an external URL, there is no distribution point"), pytest.raises(x509.ExtensionNotFound):
            distribution_point(x509.load_pem_x509_certificate((await sign(bao, "clients", "a.example.com")).encode()))

        await bao.api("POST", "pki/roles/clients", {"allow_any_name": True, "key_type": "any"})  # the old key usages
        await private_ca.run_once()
        issued = {"after an upgrade": await sign(bao, "clients", "a.example.com")}

        ui = attrs.evolve(settings.config.ui, external_url="https://acme.example.com/ca")
        settings.apply_config(attrs.evolve(settings.config, ui=ui))
        for step, days in (("first intermediate", 731), ("second intermediate", 9)):
            clock.at += timedelta(days=days)
            await private_ca.run_once()
            issued[step] = await sign(bao, "servers", "a.example.com", "10.0.0.1")
    first, second = (
        x509.load_pem_x509_certificates(issued[f"{nth} intermediate"].encode()) for nth in ("first", "second")
    )
    assert first[1] != second[1]
    for certificate in (first[0], second[0], second[1]):
        key_id = extension(certificate, x509.AuthorityKeyIdentifier).key_identifier.hex()
        assert distribution_point(certificate) == f"https://acme.example.com/ca/crl/{key_id}.crl"

    issued["RSA"] = await sign(bao, "servers", "a.example.com", key_type=KeyType.RSA2048)
    issued["SPIFFE"] = await sign(bao, "workloads", "a.example.com", "spiffe://example.com/payments")
    issued["name without a dot"] = await sign(bao, "clients", "payments-worker")
    svid = x509.load_pem_x509_certificate(issued["SPIFFE"].encode())
    assert not extension(svid, x509.BasicConstraints).ca
    assert set(extension(svid, x509.ExtendedKeyUsage)) == {
        ExtendedKeyUsageOID.SERVER_AUTH,
        ExtendedKeyUsageOID.CLIENT_AUTH,
    }
    await bao.api("POST", "pki/revoke", {"certificate": svid.public_bytes(Encoding.PEM).decode()})
    await bao.api("GET", "pki/crl/rotate")
    return {**issued, "CRLs": await engine_crls(bao)}


async def created_by_the_vault_recipe(bao, folder):
    await run_vault_commands(SET_UP + VAULT_CRL_URLS, bao, folder)
    chain = await sign(bao, "clients", "a.example.com")
    async with httpx.AsyncClient(trust_env=False, timeout=WAIT_TIMEOUT_SECONDS) as client:
        answer = await client.get(distribution_point(x509.load_pem_x509_certificate(chain.encode())))
    crl = x509.load_der_x509_crl(answer.raise_for_status().content)
    assert crl.next_update_utc - crl.last_update_utc == timedelta(days=14)
    return {"Vault recipe": chain + crl.public_bytes(Encoding.PEM).decode()}


async def created_by_the_offline_recipe(folder):
    folder = new_folder(folder, "offline")
    bundle, request = prepare_intermediate_csr("")
    (folder / "ca.csr").write_text(request)
    await trio.run_process(["bash", "-euc", OFFLINE_ROOT], cwd=folder, capture_stderr=True)
    signed = (folder / "signed.pem").read_text()
    assert validate_offline_root_import(bundle, signed, SystemClock().now()) == []
    return {"offline recipe": signed}


@pytest.mark.vault
async def test_pkilint_objects_only_to_kinds_of_names_that_it_does_not_know(tmp_path):
    issued = await created_by_the_offline_recipe(tmp_path)
    async with openbao(tmp_path) as bao:
        issued |= await created_by_the_server(bao)
        await bao.api("DELETE", "sys/mounts/pki")
        issued |= await created_by_the_vault_recipe(bao, tmp_path)
    assert await pkilint_errors(tmp_path, issued) == {
        "SPIFFE": {"pkix.invalid_uri_syntax"},
        "name without a dot": {"pkix.invalid_domain_name_syntax"},
    }


async def run_client(*argv, env=None):
    """Run a TLS client, and return what it prints."""
    with trio.fail_after(3 * WAIT_TIMEOUT_SECONDS):
        done = await trio.run_process(
            [find_program(argv[0]), *map(str, argv[1:])], capture_stdout=True, capture_stderr=True, check=False, env=env
        )
    return (done.stdout or done.stderr).decode().strip()


async def python_client(site, client, url):
    context = ssl.create_default_context(cafile=site.ca_file)
    context.verify_flags |= ssl.VERIFY_X509_STRICT | ssl.VERIFY_CRL_CHECK_CHAIN
    context.load_verify_locations(site.crl_file)
    context.load_cert_chain(client.chain, client.key)
    async with httpx.AsyncClient(verify=context, trust_env=False, timeout=WAIT_TIMEOUT_SECONDS) as caller:
        try:
            return str((await caller.get(url)).status_code)
        except httpx.TransportError as error:
            return repr(error)


async def curl_client(site, client, url):
    files = ("--cacert", site.ca_file, "--crlfile", site.crl_file, "--cert", client.chain, "--key", client.key)
    return await run_client("curl", "-sS", "--noproxy", "*", "-o", "/dev/null", "-w", "%{http_code}", *files, url)


async def go_client(site, client, url):
    env = {"PATH": PATH, "HOME": str(site.folder), "GOPROXY": "off", "GOTOOLCHAIN": "local"}
    if not shutil.which("gcc", path=PATH):
        env["CGO_ENABLED"] = "0"  # only as a fallback: Go 1.19 then has to compile its standard library again
    return await run_client(
        "go", "run", CLIENT_SOURCES / "client.go", url, site.ca_file, client.chain, client.key, env=env
    )


async def java_client(site, client, url):
    """Java downloads the CRLs of the server's whole chain from their distribution points."""
    folder = new_folder(site.folder, "java")
    leaf, *chain = x509.load_pem_x509_certificates(client.chain.read_bytes())
    encryption = BestAvailableEncryption(STORE_PASSWORD.encode())
    key = read_private_key(client.key.read_text())
    (folder / "key.p12").write_bytes(pkcs12.serialize_key_and_certificates(b"client", key, leaf, chain, encryption))
    root = pkcs12.PKCS12Certificate(x509.load_pem_x509_certificate(site.ca_file.read_bytes()), b"root")
    (folder / "trust.p12").write_bytes(pkcs12.serialize_java_truststore([root], encryption))
    properties = {
        "javax.net.ssl.keyStore": folder / "key.p12",
        "javax.net.ssl.keyStorePassword": STORE_PASSWORD,
        "javax.net.ssl.trustStore": folder / "trust.p12",
        "javax.net.ssl.trustStorePassword": STORE_PASSWORD,
        "com.sun.net.ssl.checkRevocation": "true",
        "com.sun.security.enableCRLDP": "true",
    }
    options = [f"-D{name}={value}" for name, value in properties.items()]
    options += ["-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC"]  # the client exits before optimized code would pay off
    return await run_client("java", *options, CLIENT_SOURCES / "Client.java", url)


@asynccontextmanager
async def verifying_servers(site, server):
    """Start nginx, HAProxy and Apache with a certificate of the private CA. Yields their URLs."""
    combined = server.chain.with_name("combined.pem")
    combined.write_text(server.chain.read_text() + server.key.read_text())
    ports = {name: free_port() for name in ("nginx", "HAProxy", "Apache")}
    nginx_server = f"""server {{
        listen 127.0.0.1:{ports["nginx"]} ssl; ssl_certificate {server.chain}; ssl_certificate_key {server.key};
        ssl_client_certificate {site.ca_file}; ssl_crl {site.crl_file}; ssl_verify_client on; ssl_verify_depth 2;
        location / {{ return 204; }}
    }}"""
    haproxy_verify = f"verify required ca-file {site.ca_file} crl-file {site.crl_file}"
    haproxy_rules = f"""frontend mtls
        bind 127.0.0.1:{ports["HAProxy"]} ssl crt {combined} {haproxy_verify}
        http-request return status 204"""
    apache_directives = f"""SSLEngine on
        SSLCertificateFile {combined}
        SSLCACertificateFile {site.ca_file}
        SSLCARevocationFile {site.crl_file}
        SSLCARevocationCheck chain
        SSLVerifyClient require
        SSLVerifyDepth 2
        RedirectMatch 204 /"""
    async with (
        nginx(site.folder, {}, nginx_server),
        haproxy(site.folder, haproxy_rules, ports["HAProxy"]),
        apache(site.folder, apache_directives, ports["Apache"]),
    ):
        yield {name: f"https://127.0.0.1:{port}/" for name, port in ports.items()}


async def test_python_curl_go_and_java_connect_to_nginx_haproxy_and_apache(tmp_path, pytestconfig):
    # Go and Java compile their client for each connection, so they connect to every server only in a long run.
    compiled_clients = {"nginx": [java_client], "HAProxy": [go_client], "Apache": []}
    if pytestconfig.getoption("--long"):
        compiled_clients = dict.fromkeys(compiled_clients, (go_client, java_client))
    crl_port = free_port()
    async with mutual_tls(tmp_path, embedded=True, common={"crl_base_url": f"http://127.0.0.1:{crl_port}"}) as site:
        crl_proxy = f"server {{ listen 127.0.0.1:{crl_port}; location /crl/ {{ proxy_pass {site.node.url}; }} }}"
        issue_server = partial(site.issue, issuer=SERVER_ISSUER, san="127.0.0.1")
        server = await issue_server("api.example.com", key_type=KeyType.RSA2048)
        client = await site.issue("payments-worker", san="spiffe://example.com/payments")
        revoked = await site.issue("contractor")
        await site.revoke(revoked)
        await site.agent.once()
        async with nginx(tmp_path, {}, crl_proxy), verifying_servers(site, server) as urls:
            for name, url in urls.items():
                for connect in (python_client, curl_client, *compiled_clients[name]):
                    with case(name, connect.__name__):
                        assert await connect(site, client, url) == "204"
                with case(name, "revoked client"):
                    assert await curl_client(site, revoked, url) in {"400", "000"}
            with case("Java finds a revoked server in the CRL that it downloads"):
                path = f"/api/v1/certificate/{SERVER_ISSUER}/{server.name}?revoke=true"
                (await site.api.delete(path)).raise_for_status()
                assert "Certificate has been revoked" in await java_client(site, client, urls["nginx"])
