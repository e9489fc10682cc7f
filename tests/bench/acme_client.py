"""A minimal ACME client: one account, keep-alive connections and no error handling.

It uses httpx and josepy directly, and updates DNS in process. It is the baseline for our server, which adds an API,
storage, retries, metrics and logs, so it must be efficient as well as simple.
"""

from __future__ import annotations

import hashlib
import json
import ssl
from collections.abc import Mapping
from typing import Any

import dns.asyncquery
import dns.tsigkeyring
import dns.update
import httpx
import trio
from acme.jws import JWS
from acme.messages import Directory, ExternalAccountBinding
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding
from josepy.b64 import b64decode, b64encode
from josepy.jwa import ES256
from josepy.jwk import JWKEC

from tests.support.servers.dns_server import TsigKey

POLL = 0.005  # seconds; a CA on the internet would throttle that


class AcmeClient:
    """A client for one account at one CA. Errors from httpx and Python propagate unchanged."""

    def __init__(self, ca_pem: str) -> None:
        self.http = httpx.AsyncClient(verify=ssl.create_default_context(cafile=ca_pem), trust_env=False, timeout=None)
        self._key = JWKEC(key=ec.generate_private_key(ec.SECP256R1()))
        self.thumbprint = b64encode(self._key.thumbprint()).decode()
        self.directory: dict[str, str] = {}
        self.account: str | None = None  # its URL
        self._nonces: list[str] = []

    async def register(self, directory: str, eab: Mapping[str, str] | None = None) -> None:
        """Fetch the directory and register the account. `eab` holds the `kid` and `hmac_key` of EAB credentials."""
        self.directory = (await self.http.get(directory)).raise_for_status().json()
        payload: dict[str, Any] = {"termsOfServiceAgreed": True}
        if eab:
            public = self._key.public_key()
            place = Directory({"newAccount": self.directory["newAccount"]})
            payload["externalAccountBinding"] = ExternalAccountBinding.from_data(
                public, eab["kid"], eab["hmac_key"], place
            )
        response = await self.post(self.directory["newAccount"], payload)
        self.account = response.headers["location"]

    async def find_account(self) -> None:
        """Look up the account by its key."""
        self.account = None
        response = await self.post(self.directory["newAccount"], {"onlyReturnExisting": True})
        self.account = response.headers["location"]

    async def post(self, url: str, payload: dict[str, Any] | None = None) -> httpx.Response:
        """Send a signed request, or a POST-as-GET if there is no payload."""
        if self._nonces:
            nonce = self._nonces.pop()
        else:
            nonce = (await self.http.head(self.directory["newNonce"])).headers["replay-nonce"]
        content = b"" if payload is None else json.dumps(payload).encode()
        body = JWS.sign(content, key=self._key, alg=ES256, nonce=b64decode(nonce), url=url, kid=self.account)
        headers = {"Content-Type": "application/jose+json"}
        response = await self.http.post(url, content=body.json_dumps(), headers=headers)
        self._nonces.append(response.headers["replay-nonce"])
        return response.raise_for_status()

    async def until(self, url: str, *statuses: str) -> dict[str, Any]:
        """Poll an order until it has one of the states."""
        while True:
            order: dict[str, Any] = (await self.post(url)).json()
            if order["status"] in statuses:
                return order
            if order["status"] == "invalid":
                raise RuntimeError(f"order refused: {order}")
            await trio.sleep(POLL)


class Txt:
    """TXT records in one zone of one server, changed by signed updates over UDP."""

    def __init__(self, zone: str, address: str, port: int, key: TsigKey) -> None:
        self._zone = zone
        self._at = (address, port)
        self._algorithm = key.algorithm
        self._keyring = dns.tsigkeyring.from_text({key.name: key.secret})

    async def add(self, name: str, value: str) -> None:
        """Add a TXT value."""
        update = self._update()
        update.add(dns.name.from_text(name), 1, "TXT", value)
        await self._send(update)

    async def remove(self, name: str, value: str) -> None:
        """Remove a TXT value."""
        update = self._update()
        update.delete(dns.name.from_text(name), "TXT", value)
        await self._send(update)

    def _update(self) -> dns.update.UpdateMessage:
        return dns.update.UpdateMessage(self._zone, keyring=self._keyring, keyalgorithm=self._algorithm)

    async def _send(self, update: dns.update.UpdateMessage) -> None:
        response = await dns.asyncquery.udp(update, self._at[0], port=self._at[1], timeout=5)
        if response.rcode():
            raise RuntimeError(f"update refused: {response}")


async def certificate(client: AcmeClient, txt: Txt, name: str, csr: x509.CertificateSigningRequest) -> str:
    """Obtain a certificate with dns-01 and return its PEM chain."""
    response = await client.post(client.directory["newOrder"], {"identifiers": [{"type": "dns", "value": name}]})
    where = response.headers["location"]
    order = response.json()
    if order["status"] == "pending":
        await _solve(client, txt, name, where, order)
    await client.post(order["finalize"], {"csr": b64encode(csr.public_bytes(Encoding.DER)).decode()})
    order = await client.until(where, "valid")
    return (await client.post(order["certificate"])).text


async def _solve(client: AcmeClient, txt: Txt, name: str, where: str, order: Mapping[str, Any]) -> None:
    authorization = (await client.post(order["authorizations"][0])).json()
    challenge = next(offered for offered in authorization["challenges"] if offered["type"] == "dns-01")
    proof = hashlib.sha256(f"{challenge['token']}.{client.thumbprint}".encode()).digest()
    record = f"_acme-challenge.{name}", b64encode(proof).decode()
    await txt.add(*record)
    await client.post(challenge["url"], {})
    await client.until(where, "ready")
    await txt.remove(*record)
