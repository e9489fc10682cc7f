"""Follows docs/certificates/own-ca.md with a role of an external PKI engine as an issuer."""

from __future__ import annotations

import os
import ssl
import sys
from base64 import b64encode
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

import httpx
import yaml
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from acme_manager.common.util.clock import SystemClock
from acme_manager.domain.private_ca.crl_bundle import CRL_PEM_BLOCK
from tests.fakes.hierarchy import make_ca, to_pem
from tests.integration.cluster.acme_recipes import run_client
from tests.integration.issuance.vault_commands import PAGE, SET_UP, run_vault_commands
from tests.integration.site import case, eventually, leaf, names
from tests.support.fork_server import completed
from tests.support.node import Node, node
from tests.support.program import free_port
from tests.support.servers.openbao import OpenBao, openbao
from tests.unit.domain.private_ca.external_root import build_root_crl

ANOTHER_ROOT = next(block.text for block in PAGE if "root/rotate" in block.text)
ISSUERS = next(yaml.safe_load(block.text)["issuer"] for block in PAGE if block.text.startswith("issuer:"))
GRANTS = ["*", *ISSUERS, "servers", "none"]  # private issuers are restricted


async def replace_root(client: httpx.AsyncClient, bao: OpenBao, folder: Path, issued: dict[str, Any]) -> None:
    """Replace the root that signs new certificates."""
    await end_with_ca(client)
    await run_vault_commands(ANOTHER_ROOT, bao, folder)
    request = {"issuer": "private-client", "domain": "new.example.com"}
    newer = (await client.post("/api/v1/certificate", json=request)).raise_for_status().json()
    assert leaf(newer).issuer != leaf(issued).issuer


async def end_with_ca(client: httpx.AsyncClient) -> None:
    """Ask for a certificate that would last a moment longer than the CA."""
    request = {"issuer": "servers", "domain": "long.example.com", "days": 3650}
    issued = (await client.post("/api/v1/certificate", json=request)).raise_for_status().json()
    authority = x509.load_pem_x509_certificate(issued["ca_issuer"].encode())
    assert leaf(issued).not_valid_after_utc == authority.not_valid_after_utc


async def import_offline_root(running: Node, bao: OpenBao, folder: Path) -> str:
    """Import a root and return its CRL, which is accepted only once the engine has the root."""
    offline_root = make_ca("Offline root")
    crl = build_root_crl(offline_root.certificate, offline_root.key, SystemClock().now())
    (folder / "root.crl").write_text(crl)
    import_crl = ("storage", "ca-import", f"{folder}/root.crl")
    refused = await completed(import_crl, folder=running.folder, env={})
    assert b"is not signed by a known CA" in refused.stderr
    await bao.api("POST", "pki/issuers/import/cert", {"pem_bundle": to_pem(offline_root.certificate)})
    done = await completed(import_crl, folder=running.folder, env={})
    assert done.returncode == 0, done
    return crl


def revoked_in(bundle: Mapping[str, str]) -> list[int]:
    """Return the serial numbers in the CRLs of both roots and of an offline root."""
    assert len(x509.load_pem_x509_certificates(bundle["roots"].encode())) == 3
    crls = [x509.load_pem_x509_crl(pem.encode()) for pem in CRL_PEM_BLOCK.findall(bundle["revoked"])]
    assert len(crls) == 3
    return [entry.serial_number for crl in crls for entry in crl]


async def test_a_role_of_vault_signs_and_refuses_with_a_reason(tmp_path: Path) -> None:
    allow, _, policy = SET_UP.partition("vault policy read")
    issuers = {**ISSUERS, **{role: {"type": "vault-pki", "role": role} for role in ("servers", "none")}}
    url = f"https://127.0.0.1:{free_port()}"
    acme = {"url": url, "issuer": "private-client", "certificate_issuer": "servers"}
    async with openbao(tmp_path) as bao:
        await run_vault_commands(allow, bao, tmp_path)
        await bao.api(
            "POST",
            "pki/roles/servers",
            {"client_flag": False, "key_type": "any", "allow_any_name": True, "require_cn": False, "no_store": True},
        )
        options = {"issuers": issuers, "sections": {"acme_server": acme}}
        async with (
            node(tmp_path, bao=bao, **options) as running,
            running.client(await running.new_token(issuers=GRANTS)) as client,
        ):
            request = {"issuer": "private-client", "domain": "billing.example.com", "days": 2}
            with case("without the right"):
                answers = await client.post("/api/v1/certificate", json=request), await client.get("/api/v1/issuers")
                assert all("denies update on pki/sign/clients" in response.text for response in answers)
            await run_vault_commands(f"vault policy read{policy}", bao, tmp_path)
            with case("issued"):
                issued = (await client.post("/api/v1/certificate", json=request)).raise_for_status().json()
                assert names(issued) == {"billing.example.com"}
                usage = leaf(issued).extensions.get_extension_for_class(x509.ExtendedKeyUsage).value
                assert list(usage) == [ExtendedKeyUsageOID.CLIENT_AUTH]
                assert (leaf(issued).not_valid_after_utc - leaf(issued).not_valid_before_utc).days == 2
            await replace_root(client, bao, tmp_path, issued)
            with case("a name that the role does not allow"):
                answer = await client.post("/api/v1/certificate", json={**request, "domain": "payments-worker"})
                assert "payments-worker not allowed by this role" in answer.text
            with case("another role"):
                answer = await client.post("/api/v1/certificate", json={**request, "issuer": "none"})
                assert "unknown role: none" in answer.text
            with case("a check"):
                preflight = (await client.post("/api/v1/certificate/check", json={**request, "name": "new"})).json()
                assert preflight["ok"], preflight
            with case("a CSR that wants another purpose than the role has"):
                key, name = ec.generate_private_key(ec.SECP256R1()), "both.example.com"
                csr = (
                    x509.CertificateSigningRequestBuilder(x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)]))
                    .add_extension(x509.ExtendedKeyUsage([ExtendedKeyUsageOID.CLIENT_AUTH]), critical=False)
                    .sign(key, SHA256())
                )
                csr_request = {
                    "issuer": "servers",
                    "domain": name,
                    "csr": b64encode(csr.public_bytes(Encoding.PEM)).decode(),
                }
                unstored = (await client.post("/api/v1/certificate", json=csr_request)).raise_for_status().json()
                assert "without the requested clientAuth" in running.program.log()
            with case("the CRL of a root whose key is elsewhere"):
                crl = await import_offline_root(running, bao, tmp_path)
            with case("revoked"):
                bundle = (await client.get("/api/v1/issuers/private-client/trust")).json()
                assert revoked_in(bundle) == []
                assert bundle["revoked"].startswith(crl)
                for path in ("private-client/billing.example.com", f"servers/{name}"):
                    (await client.delete(f"/api/v1/certificate/{path}?revoke=true")).raise_for_status()
                bundle = (await client.get("/api/v1/issuers/private-client/trust")).json()
                assert set(revoked_in(bundle)) == {
                    leaf(certificate).serial_number for certificate in (issued, unstored)
                }
            with case("ACME clients"):  # at the end, since some machines have none
                await order_with_clients(running, tmp_path)


async def order_with_clients(running: Node, folder: Path) -> None:
    """Check that certbot and lego get client certificates from the private CA without a challenge."""
    root, token = folder / "root.pem", await running.new_token("web", domains=["*.example.com"], issuers=GRANTS)
    async with running.client(token) as client:
        key = (await client.post("/api/v1/token/self/acme-key")).raise_for_status().json()
        root.write_text((await client.get("/api/v1/issuers/servers/root.crt")).text)
    trust = ssl.create_default_context(cafile=root)

    async def answers() -> bool:  # with the certificate that it has ordered
        with suppress(httpx.TransportError):
            async with httpx.AsyncClient(verify=trust, trust_env=False) as client:
                return (await client.get(key["directory"])).is_success
        return False

    await eventually(answers)
    own = [f"--{kind}-dir={folder}/certbot" for kind in ("config", "work", "logs")]
    server = ["--server", key["directory"]]
    certbot = ["certbot", "certonly", "-n", "--agree-tos", "-m", "a@example.com", "--standalone", *own, *server]
    certbot += ["-d", "one.example.com", "--eab-kid", key["kid"], "--eab-hmac-key", key["hmac_key"]]
    lego = ["lego", *server, "--eab", "--kid", key["kid"], "--hmac", key["hmac_key"], "--path", f"{folder}/lego"]
    lego += ["--accept-tos", "-m", "a@example.com", "--http", "-d", "two.example.com", "run"]
    places = [str(Path(sys.executable).parent), os.environ["PATH"]]
    environ = {"PATH": os.pathsep.join(places), "HOME": str(folder)}
    environ |= dict.fromkeys(("REQUESTS_CA_BUNDLE", "LEGO_CA_CERTIFICATES"), str(root))
    for command in (certbot, lego):
        await run_client(command, environ)
    for file in ("certbot/live/one.example.com/cert.pem", "lego/certificates/two.example.com.crt"):
        usage = x509.load_pem_x509_certificate((folder / file).read_bytes()).extensions
        assert list(usage.get_extension_for_class(x509.ExtendedKeyUsage).value) == [ExtendedKeyUsageOID.CLIENT_AUTH]
