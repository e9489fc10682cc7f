from __future__ import annotations

from datetime import datetime, timedelta
from typing import Any

import pytest

from acme_manager.domain.bulk_operations.operation import BulkOperationKind
from acme_manager.domain.certificates.keys import KeyType, compute_ari_certificate_id, generate_private_key
from acme_manager.domain.request_bodies import OperationParams
from acme_manager.domain.text.encoding import encode_base64url
from acme_manager.server.acme_server.lineage import extract_serial_from_ari_id
from tests.fakes.ca import MemoryCa
from tests.unit.server.acme_server.harness import AcmeTestServer, der, open_acme_test_server
from tests.unit.server.services.harness import MovableClock


async def get_renewal_info(server: AcmeTestServer, chain: str) -> tuple[int, Any]:
    """Request the renewal information (ARI) for a certificate, and return the status and body."""
    response = await server.http.get(f"/acme/renewal-info/{compute_ari_certificate_id(chain)}")
    return response.status_code, await response.get_json()


async def test_window_follows_plan_and_is_due_after_bulk_operation() -> None:
    async with open_acme_test_server(clock=(clock := MovableClock())) as server:
        _, chain = await (await server.registered()).certificate("www.example.com")
        status, record = await get_renewal_info(server, chain)
        now = server.harness.services.clock.now()
        start = datetime.fromisoformat(record["suggestedWindow"]["start"])
        assert status == 200
        assert start > now + timedelta(days=50)

        clock.at = now = now + timedelta(hours=1)
        await server.harness.operations.start_operation(BulkOperationKind.REPLACE, OperationParams(all=True), "admin")
        _, record = await get_renewal_info(server, chain)
        assert datetime.fromisoformat(record["suggestedWindow"]["end"]) <= now


@pytest.mark.exhaustive
@pytest.mark.parametrize("how", ["by its client", "by its owner"])
async def test_revoked_certificate_is_due_immediately(how: str) -> None:
    async with open_acme_test_server(clock=(clock := MovableClock())) as server:
        client = await server.registered()
        _, other = await client.certificate("other.example.com")
        _, chain = await client.certificate("www.example.com")
        clock.at += timedelta(days=20)
        server.acme.orders.remove_expired_orders()
        if how == "by its client":
            await client.post("revoke-cert", {"certificate": der(chain)})
        else:
            (id,) = [
                record.id
                for _, record in server.harness.state.certificates.items()
                if record.domain == "www.example.com"
            ]
            await server.harness.removal.delete(id, revoke=True)
        status, record = await get_renewal_info(server, chain)
        assert (status, datetime.fromisoformat(record["suggestedWindow"]["end"]) <= clock.at) == (200, True)
        assert datetime.fromisoformat((await get_renewal_info(server, other))[1]["suggestedWindow"]["start"]) > clock.at
        clock.at += timedelta(days=70)
        await server.acme.clean_up_expired_records()
        assert (await get_renewal_info(server, chain))[0] == 404


@pytest.mark.exhaustive
async def test_a_deleted_certificate_that_is_still_valid_keeps_its_window() -> None:
    async with open_acme_test_server(clock=(clock := MovableClock())) as server:
        client = await server.registered()
        _, first = await client.certificate("www.example.com")
        clock.at += timedelta(days=20)
        _, second = await client.certificate("www.example.com")
        before = [await get_renewal_info(server, pem) for pem in (first, second)]
        (id,) = [record.id for _, record in server.harness.state.certificates.items()]
        await server.harness.removal.delete(id, revoke=False)
        assert [await get_renewal_info(server, pem) for pem in (first, second)] == before
        assert [status for status, _ in before] == [200, 200]
        clock.at += timedelta(days=71)
        assert [(await get_renewal_info(server, pem))[0] for pem in (first, second)] == [404, 404]


@pytest.mark.exhaustive
async def test_same_serial_at_two_cas_has_separate_windows() -> None:
    async with open_acme_test_server(fallback={"other": (other := MemoryCa())}) as server:
        server.harness.ca.next_serial = other.next_serial = lambda: 3
        other.lifetime = timedelta(days=30)
        client = await server.registered()
        _, first = await client.certificate("www.example.com")
        before = await get_renewal_info(server, first)
        foreign = f"{encode_base64url(b'another key')}.{compute_ari_certificate_id(first).partition('.')[2]}"
        assert (await server.http.get(f"/acme/renewal-info/{foreign}")).status_code == 404
        _, second = await client.certificate("mail.example.com", issuer="other")
        assert await get_renewal_info(server, first) == before != await get_renewal_info(server, second)


def test_ari_id_is_accepted_without_sign_byte() -> None:
    signed, unsigned = (f"AAAA.{encode_base64url(sign + bytes.fromhex('8f01'))}" for sign in (b"\0", b""))
    assert extract_serial_from_ari_id(signed) == extract_serial_from_ari_id(unsigned) == "8f01"


async def test_unknown_certificate_has_no_renewal_info() -> None:
    async with open_acme_test_server() as server:
        assert (await server.http.get("/acme/renewal-info/AAAA.AAAA")).status_code == 404
        assert (await server.http.get("/acme/renewal-info/nonsense")).status_code == 404


@pytest.mark.exhaustive
@pytest.mark.parametrize("state", ["current", "replaced", "deleted", "revoked"])
async def test_known_serial_number_of_another_ca_gets_no_renewal_information(state):
    async with open_acme_test_server() as server:
        client = await server.registered()
        _, chain = await client.certificate("www.example.com")
        (record,) = server.harness.state.certificates.records()
        if state == "replaced":
            server.harness.ca._key = generate_private_key(KeyType.EC256)  # the CA has rotated its intermediate
            await client.certificate("www.example.com")
        elif state != "current":
            await server.harness.removal.delete(record.id, revoke=state == "revoked")

        serial = compute_ari_certificate_id(chain).partition(".")[2]
        assert (await server.http.get(f"/acme/renewal-info/AAAAAAAAAAAAAAAAAAAAAAAAAAA.{serial}")).status_code == 404
        assert (await get_renewal_info(server, chain))[0] == 200
