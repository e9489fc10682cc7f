"""Requests and checks that the ACME server's tests share."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import attrs
import trio.testing
from cryptography import x509

from acme_manager.common.ports.clock import Clock
from acme_manager.common.util.concurrency import run_in_background
from acme_manager.domain.audit.entries import AuditRecord
from acme_manager.domain.audit.search import AuditSearchCriteria
from acme_manager.domain.bulk_operations.operation import BulkOperationKind
from acme_manager.domain.certificates.keys import encode_der_integer
from acme_manager.domain.request_bodies import OperationParams
from acme_manager.domain.text.encoding import encode_base64url
from acme_manager.server.issuance.jws import AccountKey
from tests.unit.server.acme_server.harness import AcmeTestServer, Client, der, open_acme_test_server

ADMIN = {"X-API-Key": "admin"}
CADDY = "Caddy/2.6.2 CertMagic acmez (linux; amd64)"


@asynccontextmanager
async def open_audited(clock: Clock | None = None, **acme_server: Any) -> AsyncIterator[AcmeTestServer]:
    """Open a test ACME server whose node writes the audit log as a leader does."""
    async with open_acme_test_server(clock=clock) as server, run_in_background(lambda: server.harness.audit(1)):
        settings = server.harness.services.settings
        changed = attrs.evolve(settings.config.acme_server, **acme_server)
        settings.apply_config(attrs.evolve(settings.config, acme_server=changed))
        await trio.testing.wait_all_tasks_blocked()
        yield server


async def entries(server: AcmeTestServer, **search: Any) -> list[AuditRecord]:
    """Return the matching audit entries, oldest first."""
    result = await server.harness.audit.search(AuditSearchCriteria(**search), limit=100)
    return list(reversed(result.entries))


def problem_type(problem: Any) -> str:
    return str(problem["type"]).removeprefix("urn:ietf:params:acme:error:")


def leaf(chain: str) -> x509.Certificate:
    return x509.load_pem_x509_certificate(chain.encode())


def ari_id_of(chain: str) -> str:
    """Return the ID that a client uses for a certificate in `replaces` and ARI requests."""
    return f"{encode_base64url(b'issuer')}.{encode_base64url(encode_der_integer(leaf(chain).serial_number))}"


async def revoke(client: Client, chain: str, *, key: Any = None, **more: Any) -> tuple[int, str]:
    """Revoke with the account's key or the certificate's own key. Return the status and the problem type."""
    payload = {"certificate": der(chain), **more}
    if key is not None:
        client = Client(http=client.http, key=AccountKey.from_private_key(key))
        more = {"kid": ""}
    response, problem = await client.post("revoke-cert", payload, **({"kid": ""} if key is not None else {}))
    return response.status_code, str(problem["type"]).rpartition(":")[2] if response.status_code >= 400 else ""


def list_validity_at_ca(server: AcmeTestServer, *chains: str) -> list[bool]:
    """Return whether each certificate is unrevoked at the CA."""
    return [not server.harness.ca.has_revoked(chain) for chain in chains]


async def bearer(server: AcmeTestServer, **more: Any) -> dict[str, str]:
    payload = {"username": "alice", "scope": ["create", "read", "update", "delete"], "duration": "1d", **more}
    response = await server.http.post("/api/v1/token", json=payload, headers=ADMIN)
    return {"Authorization": f"Bearer {(await response.get_json())['token']}"}


async def replace_all(server: AcmeTestServer, reason: str) -> str:
    payload = OperationParams(all=True, revoke=True, reason=reason)
    return (await server.harness.operations.start_operation(BulkOperationKind.REPLACE, payload, "a test")).id


@attrs.define
class Program:
    """An HTTP client that sends the User-Agent of an ACME client program."""

    http: object
    agent: str = CADDY
    host: str = ""  # the client's address in X-Forwarded-For

    async def head(self, path: str) -> object:
        return await self.http.head(path, headers={"User-Agent": self.agent})  # type: ignore[attr-defined]

    async def post(self, path: str, *, data: bytes, headers: dict[str, str]) -> object:
        more = {"User-Agent": self.agent, **({"X-Forwarded-For": self.host} if self.host else {})}
        return await self.http.post(path, data=data, headers=headers | more)  # type: ignore[attr-defined]
