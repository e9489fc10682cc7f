"""What the audit log says of ACME clients."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import attrs
import trio.testing
from cryptography.hazmat.primitives.serialization import Encoding
from cryptography.x509 import load_pem_x509_certificate

from acme_manager.domain.audit import AuditRecord, AuditSearchCriteria
from acme_manager.domain.encoding import encode_base64url
from acme_manager.domain.keys import KeyType, generate_private_key
from acme_manager.issuance.jws import AccountKey
from acme_manager.ports.clock import Clock
from acme_manager.util.concurrency import run_in_background
from tests.unit.acme_server.world import Client, House, csr_for, open_house

ADMIN = {"X-API-Key": "admin"}


@asynccontextmanager
async def open_audited(clock: Clock | None = None, **acme_server: Any) -> AsyncIterator[House]:
    """A house whose node does for the log what a leader does."""
    async with open_house(clock=clock) as house, run_in_background(lambda: house.world.audit(1)):
        settings = house.world.services.settings
        changed = attrs.evolve(settings.config.acme_server, **acme_server)
        settings.apply_config(attrs.evolve(settings.config, acme_server=changed))
        await trio.testing.wait_all_tasks_blocked()
        yield house


async def entries(house: House, **search: Any) -> list[AuditRecord]:
    """What the log has, the oldest first."""
    found = await house.world.audit.search(AuditSearchCriteria(**search), limit=100)
    return list(reversed(found.entries))


async def test_owners_read_that_their_certificate_was_revoked_with_its_own_key() -> None:
    async with open_audited() as house:
        client, key = await house.registered(), generate_private_key(KeyType.EC256)
        _, chain = await client.certificate("www.example.com", csr=csr_for("www.example.com", key=key))
        leaf = encode_base64url(load_pem_x509_certificate(chain.encode()).public_bytes(Encoding.DER))
        holder = Client(http=house.http, key=AccountKey.from_private_key(key))
        assert (await holder.post("revoke-cert", {"certificate": leaf}, kid=""))[0].status_code == 200
        (entry,) = await entries(house, owner="alice", action="certificate.revoke")
        assert entry.object.startswith("alice/")


async def test_owners_read_that_a_client_got_the_rights_of_their_token() -> None:
    async with open_audited(approval=True) as house:
        answer, _ = await house.client().post("new-account", {}, kid="")
        wanted = {"account": answer.headers["Location"].rpartition("/")[2], "token": (await house.token()).id}
        await house.http.post("/api/v1/acme-account/approve", json=wanted, headers=ADMIN)
        (entry,) = await entries(house, owner="alice", action="acme_account.approve")
        assert entry.object == wanted["account"]
