"""A complete mutual TLS set-up: our server with a private CA, an agent with `trust`, and nginx that verifies clients.

    async with mutual_tls(tmp_path) as site:
        worker = await site.issue("worker")
        assert await site.accepts(worker)
        await site.revoke(worker)
        await site.agent.once()
        assert not await site.accepts(worker)

The CA is a PKI engine in OpenBao, or in Vault if ACME_MANAGER_TEST_VAULT names it. With `embedded=True`, the server
creates the CA itself in embedded storage, which takes a few seconds longer.
"""

from __future__ import annotations

import ssl
from base64 import b64encode
from collections.abc import AsyncIterator, Mapping
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any

import attrs
import httpx
import trio
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from acme_manager.agent.run.runner import OK
from acme_manager.domain.certificates.keys import KeyType, PrivateKey, create_csr, generate_private_key, key_to_pem
from acme_manager.domain.certificates.names import parse_identifier
from acme_manager.domain.private_ca.crl_bundle import CRL_PEM_BLOCK
from tests.support.agent import Agent, agent_of
from tests.support.embedded_cluster import Embedded, open_embedded_cluster
from tests.support.intermediate_ca import add_intermediate
from tests.support.node import Node, node
from tests.support.program import WAIT_TIMEOUT_SECONDS, new_folder
from tests.support.request_defaults import with_cli_defaults
from tests.support.servers.nginx import nginx
from tests.support.servers.openbao import POLICY, OpenBao, openbao
from tests.support.tls import server_files

CLIENT_ISSUER = "private-client"
SERVER_ISSUER = "private-server"
ISSUERS = {
    CLIENT_ISSUER: {"type": "vault-pki", "role": "clients", "restricted": False},
    SERVER_ISSUER: {"type": "vault-pki", "role": "servers", "restricted": False},
}
_PKI_POLICY = """
path "pki/sign/*" { capabilities = ["update"] }
path "pki/revoke" { capabilities = ["update"] }
path "pki/crl/rotate" { capabilities = ["read"] }
"""
_NGINX_SERVER = """server {{
    listen unix:{socket} ssl;
    ssl_certificate {server.chain};
    ssl_certificate_key {server.key};
    ssl_client_certificate {ca_file};
    ssl_crl {crl_file};
    ssl_verify_client on;
    ssl_verify_depth 2;
    location / {{ return 200; }}
}}"""
_POLL_SECONDS = 0.1


@attrs.frozen(kw_only=True)
class ClientCertificate:
    """The files of a TLS client. `chain` starts with the leaf."""

    name: str
    chain: Path
    key: Path

    @property
    def leaf(self) -> x509.Certificate:
        return x509.load_pem_x509_certificate(self.chain.read_bytes())


@attrs.frozen(kw_only=True)
class MutualTls:
    """The running programs. `agent` belongs to the host that verifies clients, and has run once.

    `api` sends a token with all scopes. Exactly one of `bao` and `cluster` is set.
    """

    folder: Path
    node: Node
    api: httpx.AsyncClient
    agent: Agent
    bao: OpenBao | None = None
    cluster: Embedded | None = None

    @property
    def ca_file(self) -> Path:
        return self.agent.certificates / CLIENT_ISSUER / "CA.pem"

    @property
    def crl_file(self) -> Path:
        return self.agent.certificates / CLIENT_ISSUER / "CA.crl"

    def installed_crls(self) -> list[x509.CertificateRevocationList]:
        """Return the CRLs that the agent has installed."""
        return [x509.load_pem_x509_crl(pem.encode()) for pem in CRL_PEM_BLOCK.findall(self.crl_file.read_text())]

    async def issue(
        self, name: str, *, issuer: str = CLIENT_ISSUER, key_type: KeyType = KeyType.EC256, **fields: Any
    ) -> ClientCertificate:
        """Issue a certificate through the API. `fields` are added to the request, for example `san` or `days`."""
        key = generate_private_key(key_type)
        request = {"issuer": issuer, "domain": name, "csr": _csr(key, name, fields.get("san", "")), **fields}
        answer = await self.api.post("/api/v1/certificate", json=with_cli_defaults(**request))
        assert answer.is_success, answer.text
        issued = answer.json()
        return self.save(name, issued["cert"], key_to_pem(key))

    def copy_from(self, agent: Agent, name: str, issuer: str = CLIENT_ISSUER) -> ClientCertificate:
        """Copy the certificate and key that an agent has installed now."""
        files = agent.certificates / issuer
        return self.save(name, (files / f"{name}.crt").read_text(), (files / f"{name}.key").read_text())

    async def revoke(self, client: ClientCertificate) -> None:
        """Revoke and delete a client certificate. The agent installs the new CRL at its next run."""
        answer = await self.api.delete(f"/api/v1/certificate/{CLIENT_ISSUER}/{client.name}?revoke=true")
        assert answer.is_success, answer.text

    async def accepts(self, client: ClientCertificate) -> bool:
        """Start nginx on the files that the agent has installed, and return whether it accepts the client."""
        [accepted] = await self.accepts_each(client)
        return accepted

    async def accepts_each(self, *clients: ClientCertificate) -> list[bool]:
        """Like `accepts`, for several clients with one start of nginx."""
        folder = new_folder(self.folder, "mtls")
        server = server_files(folder)
        socket = folder / "s"
        config = _NGINX_SERVER.format(socket=socket, server=server, ca_file=self.ca_file, crl_file=self.crl_file)
        accepted = []
        async with nginx(folder, {}, config):
            for client in clients:
                context = ssl.create_default_context(cafile=server.ca)
                context.load_cert_chain(client.chain, client.key)
                transport = httpx.AsyncHTTPTransport(uds=str(socket), verify=context)
                async with httpx.AsyncClient(transport=transport, timeout=WAIT_TIMEOUT_SECONDS) as caller:
                    answer = await caller.get("https://127.0.0.1/")
                assert answer.status_code in {httpx.codes.OK, httpx.codes.BAD_REQUEST}, answer.text
                accepted.append(answer.is_success)
        return accepted

    def save(self, name: str, chain: str, key: str) -> ClientCertificate:
        """Write the files of a client."""
        folder = new_folder(self.folder, "client")
        client = ClientCertificate(name=name, chain=folder / "chain.pem", key=folder / "key.pem")
        client.chain.write_text(chain)
        client.key.write_text(key)
        return client


@asynccontextmanager
async def mutual_tls(
    folder: Path, *, embedded: bool = False, intermediate: bool = True, **node_options: Any
) -> AsyncIterator[MutualTls]:
    """Start all programs. `node_options` are those of `new_node`, for example `common` or `sections`.

    Without `intermediate`, the root of the external engine signs the certificates.
    """
    async with AsyncExitStack() as stack:
        bao = None
        cluster = None
        if embedded:
            opening = open_embedded_cluster(folder, count=1, issuers=ISSUERS, **node_options)
            cluster = await stack.enter_async_context(opening)
            [server] = cluster.nodes
            await server.start()
            server.token = await server.new_token()
        else:
            bao = await stack.enter_async_context(openbao(folder))
            await create_private_ca(bao)
            if intermediate:
                await add_intermediate(bao)
            server = await stack.enter_async_context(node(folder, bao=bao, issuers=ISSUERS, **node_options))
        api = await stack.enter_async_context(server.client())
        await _wait_for_healthy_issuers(api)
        agent = agent_of(folder, server.url, server.token)
        agent.configure(trust=[CLIENT_ISSUER])
        result = await agent.once()
        assert result.exit_code == OK, result
        yield MutualTls(folder=folder, node=server, api=api, agent=agent, bao=bao, cluster=cluster)


async def create_private_ca(bao: OpenBao) -> None:
    """Mount a PKI engine with a root and the roles `clients` and `servers`, and let our server use it."""
    root = {"common_name": "Test Private CA", "key_type": "ec", "key_bits": 256, "ttl": "87600h"}
    crl = {"expiry": "336h", "auto_rebuild": True, "auto_rebuild_grace_period": "168h"}
    role: Mapping[str, Any] = {
        "allow_any_name": True,
        "enforce_hostnames": False,
        "allowed_uri_sans": "*",
        "require_cn": False,
        "key_type": "any",
        "key_usage": ["DigitalSignature"],
        "max_ttl": "2160h",
    }
    await bao.api("POST", "sys/mounts/pki", {"type": "pki", "config": {"max_lease_ttl": "87600h"}})
    await bao.api("POST", "pki/root/generate/internal", root)
    await bao.api("POST", "pki/config/crl", crl)
    await bao.api("GET", "pki/crl/rotate")
    await bao.api("POST", "pki/roles/clients", {**role, "server_flag": False})
    await bao.api("POST", "pki/roles/servers", {**role, "client_flag": False})
    await bao.api("POST", "sys/policies/acl/acme-manager", {"policy": POLICY.read_text() + _PKI_POLICY})


async def _wait_for_healthy_issuers(api: httpx.AsyncClient) -> None:
    with trio.fail_after(WAIT_TIMEOUT_SECONDS):
        while True:
            issuers = (await api.get("/api/v1/issuers")).raise_for_status().json()
            if all(issuer.get("health", {}).get("ok") for issuer in issuers):
                return
            await trio.sleep(_POLL_SECONDS)


def _csr(key: PrivateKey, name: str, san: str) -> str:
    """Return a signing request as the API takes it."""
    names = [name, *filter(None, san.split(","))]
    der = create_csr(key, [parse_identifier(name) for name in names])
    return b64encode(x509.load_der_x509_csr(der).public_bytes(Encoding.PEM)).decode()
