"""An ACME server on a complete in-memory node, and a client that sends exactly the requests that a test specifies."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from typing import Any, cast

import attrs
import trio
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding
from quart import Response
from quart_trio.testing import TrioClient

from acme_manager.common.config.model import AcmeServerConfig, Flags
from acme_manager.domain.access.token import COMBINABLE_SCOPES, Token
from acme_manager.domain.certificates.keys import KeyType, create_csr, generate_private_key
from acme_manager.domain.certificates.names import parse_identifier
from acme_manager.domain.request_bodies import TokenParams
from acme_manager.domain.text.encoding import encode_base64url
from acme_manager.server.acme_server.server import AcmeServer, create_acme_server
from acme_manager.server.http_server.app import ApiLimits
from acme_manager.server.http_server.forwarding.forward import open_leader_forwarder
from acme_manager.server.http_server.tls.contexts import ServerTlsManager
from acme_manager.server.issuance.jws import AccountKey, build_external_account_binding
from acme_manager.server.services.issuers.issuers import ConfiguredIssuer
from tests.fakes.site import build_site
from tests.unit.server.services.harness import Harness, open_harness

URL = "https://acme.house.test:8443"
Key = Any  # of cryptography


def csr_for(*names: str, key: Key = None) -> str:
    """A CSR as clients send it."""
    return encode_base64url(
        create_csr(key or generate_private_key(KeyType.EC256), [parse_identifier(name) for name in names])
    )


def der(chain: str) -> str:
    """A certificate as clients send it, without its chain."""
    return encode_base64url(x509.load_pem_x509_certificate(chain.encode()).public_bytes(Encoding.DER))


@attrs.define(kw_only=True)
class Client:
    """A client with its own key. Each call returns the response, with the JSON in it."""

    http: Any  # TrioClient, or what has its methods
    url: str = URL
    key: AccountKey = attrs.field(factory=lambda: AccountKey.from_private_key(generate_private_key(KeyType.EC256)))
    account: str = ""  # URL

    async def nonce(self) -> str:
        return (await self.http.head("/acme/new-nonce")).headers["Replay-Nonce"]

    async def post(self, url: str, payload: Any = None, **changes: Any) -> tuple[Response, Any]:
        """Send a signed request; `changes` are other values for its header."""
        url = url if url.startswith("http") else f"{self.url}/acme/{url}"
        content = b"" if payload is None else json.dumps(payload).encode()
        signing = {"nonce": await self.nonce(), "kid": self.account, **changes}
        return await self.send(url, self.key.sign_jws(signing.pop("signed_url", url), content, **signing))

    async def send(self, url: str, body: bytes) -> tuple[Response, Any]:
        path = url.removeprefix(self.url)
        response = await self.http.post(path, data=body, headers={"Content-Type": "application/jose+json"})
        text = await response.get_data(as_text=True)
        return response, json.loads(text) if "json" in response.headers.get("Content-Type", "") else text

    def binding(self, eab: Mapping[str, str]) -> Any:
        return build_external_account_binding(self.key, f"{self.url}/acme/new-account", eab["kid"], eab["hmac_key"])

    async def register(self, eab: Mapping[str, str]) -> tuple[Response, Any]:
        payload = {"termsOfServiceAgreed": True, "contact": ["mailto:a@example.com"]}
        response, record = await self.post(
            "new-account", {**payload, "externalAccountBinding": self.binding(eab)}, kid=""
        )
        self.account = response.headers.get("Location", "")
        return response, record

    async def order(self, *names: str, issuer: str = "", **more: Any) -> tuple[Response, Any]:
        identifiers = [{"type": parse_identifier(name).type.value, "value": name} for name in names]
        return await self.post(f"{issuer}/new-order".lstrip("/"), {"identifiers": identifiers, **more})

    async def certificate(self, *names: str, csr: str = "", **more: Any) -> tuple[Any, str]:
        """Order and download a certificate; returns the order and the chain."""
        _, order = await self.order(*names, **more)
        _, order = await self.post(order["finalize"], {"csr": csr or csr_for(*names)})
        assert order["status"] == "valid", order
        response, chain = await self.post(order["certificate"])
        assert response.status_code == 200, chain
        return order, chain


def key_change(client: Client, key: AccountKey) -> Any:
    """Build the inner JWS of a request that changes the account's key."""
    content = {"account": client.account, "oldKey": dict(client.key.jwk)}
    return json.loads(key.sign_jws(f"{client.url}/acme/key-change", json.dumps(content).encode()))


@attrs.frozen(kw_only=True)
class AcmeTestServer:
    harness: Harness
    acme: AcmeServer
    http: TrioClient

    def client(self) -> Client:
        return Client(http=self.http)

    async def token(self, username: str = "alice", **changes: Any) -> Token:
        params = {"scope": COMBINABLE_SCOPES, "domains": ("*.example.com", "example.com"), **changes}
        return (await self.harness.tokens.create_token(TokenParams(username=username, **params)))[0]

    async def eab(self, token: Token) -> dict[str, str]:
        response = await self.http.post(f"/api/v1/token/{token.id}/acme-key", headers={"X-API-Key": "admin"})
        return cast("dict[str, str]", await response.get_json())

    async def registered(self, **token: Any) -> Client:
        client = self.client()
        response, record = await client.register(await self.eab(await self.token(**token)))
        assert response.status_code == 201, record
        return client


@asynccontextmanager
async def open_acme_test_server(
    *, serve: bool = True, wait: float = 20.0, **options: Any
) -> AsyncIterator[AcmeTestServer]:
    """Open a node with the ACME server enabled. If `serve` is false, orders are not processed."""
    async with open_harness(**options) as harness:
        services = harness.services
        config = AcmeServerConfig(url=URL, longest_wait=wait, issuer="test")
        services.settings.apply_config(attrs.evolve(services.settings.config, acme_server=config))
        dns = attrs.evolve(services.settings.issuers["test"], dns_challenge="memory", http_challenge="")
        issuers = services.settings.issuers
        configured = {
            name: ConfiguredIssuer(issuer_config, services.issuers.get(name)) for name, issuer_config in issuers.items()
        }
        services.issuers.replace_all({**configured, "test": ConfiguredIssuer(dns, harness.ca)})
        acme, _endpoint = create_acme_server(harness.base, services, harness.acme_clients)
        async with (
            open_leader_forwarder(services.cluster, ServerTlsManager(Flags())) as forwarder,
            trio.open_nursery() as nursery,
        ):
            app = build_site(services, ApiLimits(), forwarder, acme)
            with acme.subscribed():
                if serve:
                    nursery.start_soon(acme.order_processor)
                yield AcmeTestServer(harness=harness, acme=acme, http=cast("TrioClient", app.test_client()))
            nursery.cancel_scope.cancel()
