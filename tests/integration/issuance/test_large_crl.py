"""A long CRL in embedded storage: revocation, a bulk operation, the agent, nginx, and a restore.

With `--long`, the CRL has 100,000 entries, and the test can take more than an hour. With `-s`, the test prints
how long revocation, backup and restore take.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from datetime import timedelta
from functools import partial

import httpx
import pytest
import trio
from cryptography import x509
from cryptography.hazmat.primitives.hashes import SHA256

from acme_manager.common.config.embedded import StorageSecret
from acme_manager.common.util.clock import SystemClock
from acme_manager.common.util.concurrency import map_concurrently
from acme_manager.domain.certificates.keys import build_x509_name, read_private_key
from acme_manager.domain.private_ca.builtin import select_signing_intermediate
from acme_manager.domain.private_ca.ca_hierarchy import certificate_to_pem
from acme_manager.domain.private_ca.crl_bundle import parse_crl_bundle
from tests.integration.issuance.recovery import back_up, lose_everything_and_restore, run_agent
from tests.support.mutual_tls import CLIENT_ISSUER, MutualTls, mutual_tls
from tests.support.node import AS_ADMINISTRATOR

pytestmark = pytest.mark.starts_first

# The steps that revoke every entry take the longest, and share the machine with other tests.
STEP_TIMEOUT_SECONDS = 3 * 3600
REVOCATIONS_PER_LOGIN = 5000  # a login expires after an hour
TRUST_URL = f"/api/v1/issuers/{CLIENT_ISSUER}/trust"


@contextmanager
def step(name: str) -> Iterator[None]:
    began = trio.current_time()
    with trio.fail_after(STEP_TIMEOUT_SECONDS):
        yield
    print(f"{name}: {trio.current_time() - began:.1f} s", flush=True)  # noqa: T201 for the manual


@asynccontextmanager
async def storage_client(site: MutualTls) -> AsyncIterator[httpx.AsyncClient]:
    """Log in to the embedded storage of this test's node, with the secret that the test has made."""
    transport = httpx.AsyncHTTPTransport(uds=str(site.cluster.path(site.node) / "api.sock"))
    async with httpx.AsyncClient(transport=transport, base_url="http://storage/v1/", timeout=120) as client:
        secret_id = StorageSecret((site.folder / "secret").read_bytes()).secret_id("manager")
        login = await client.post("auth/approle/login", json={"role_id": "manager", "secret_id": secret_id})
        client.headers["X-Vault-Token"] = login.json()["auth"]["client_token"]
        yield client


async def fill_crl(site: MutualTls, entries: int) -> set[int]:
    """Revoke certificates directly in the engine, which is faster than issuing and revoking them through the API."""
    now = SystemClock().now()
    async with storage_client(site) as storage:
        record = await storage.get("secret/data/certificates/.acme-manager/house-ca")
    intermediate = select_signing_intermediate(record.json()["data"]["data"]["pem"], now)
    key = read_private_key(intermediate)
    issuer = x509.load_pem_x509_certificate(intermediate.encode()).subject

    async def revoke(storage: httpx.AsyncClient, serial: int) -> None:
        builder = x509.CertificateBuilder(
            issuer, build_x509_name("w"), key.public_key(), serial, now, now + timedelta(30)
        )
        pem = certificate_to_pem(builder.sign(key, SHA256()))
        (await storage.post("pki/revoke", json={"certificate": pem})).raise_for_status()

    serials = [x509.random_serial_number() for _ in range(entries)]
    for start in range(0, entries, REVOCATIONS_PER_LOGIN):
        async with storage_client(site) as storage:
            batch = serials[start : start + REVOCATIONS_PER_LOGIN]
            await map_concurrently(partial(revoke, storage), batch, max_concurrency=8)
    return set(serials)


async def served_serials(site: MutualTls) -> set[int]:
    while not (answer := await site.api.get(TRUST_URL)).is_success:  # noqa: ASYNC110 it asks a server
        await trio.sleep(1)
    return {serial for crl in parse_crl_bundle(answer.json()["revoked"]) for serial in crl.read_revoked_serials()}


async def revoke_in_bulk(site: MutualTls) -> None:
    async with site.node.anonymous(**AS_ADMINISTRATOR) as admin:
        answer = await admin.post("/api/v1/operations/revoke", json={"names": ["*.bulk.test"]})
        assert answer.is_success, answer.text
        while (await admin.get(f"/api/v1/operations/{answer.json()['id']}")).json()["state"] == "running":  # noqa: ASYNC110
            await trio.sleep(1)


@pytest.mark.parametrize(
    ("entries", "bulk_certificates"),
    [(40, 4), pytest.param(1000, 20, marks=pytest.mark.long), pytest.param(100_000, 1000, marks=pytest.mark.long)],
)
async def test_long_crl_is_served_installed_and_restored(tmp_path, entries, bulk_certificates):
    async with mutual_tls(tmp_path, embedded=True) as site:
        good = await site.issue("good")
        stolen = await site.issue("stolen")
        bulk = await map_concurrently(
            site.issue, [f"{number}.bulk.test" for number in range(bulk_certificates)], max_concurrency=4
        )
        with step(f"{entries} revocations in the engine"):
            revoked = await fill_crl(site, entries)
        with step("one more revocation"):
            await site.revoke(stolen)
        with step(f"a bulk revocation of {bulk_certificates}"):
            await revoke_in_bulk(site)
        revoked |= {client.leaf.serial_number for client in (stolen, *bulk)}
        assert await served_serials(site) == revoked
        with step("the agent installs the CRL"):
            await run_agent(site)
        assert await site.accepts_each(good, stolen, bulk[0]) == [True, False, False]
        with step("backup"):
            await back_up(site, timeout_seconds=STEP_TIMEOUT_SECONDS)
        with step("restore"):
            await lose_everything_and_restore(site, timeout_seconds=STEP_TIMEOUT_SECONDS)
            from_backup = await served_serials(site)
        assert stolen.leaf.serial_number in from_backup
        with step(f"{len(from_backup)} entries came from the backup; the agent restores the others"):
            await run_agent(site)
        assert await served_serials(site) == revoked
        assert await site.accepts_each(good, stolen, bulk[0]) == [True, False, False]
