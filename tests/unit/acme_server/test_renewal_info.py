from __future__ import annotations

from datetime import datetime, timedelta
from typing import Any

import pytest

from acme_manager.acme_server.lineage import extract_serial_from_ari_id
from acme_manager.domain.bulk_operation import BulkOperationKind
from acme_manager.domain.encoding import encode_base64url
from acme_manager.domain.keys import KeyType, compute_ari_certificate_id, generate_private_key
from acme_manager.domain.request import OperationParams
from tests.fakes.ca import MemoryCa
from tests.unit.acme_server.world import House, der, open_house
from tests.unit.services.world import MovableClock


async def window(house: House, chain: str) -> tuple[int, Any]:
    """When to renew, as a client asks for it."""
    answer = await house.http.get(f"/acme/renewal-info/{compute_ari_certificate_id(chain)}")
    return answer.status_code, await answer.get_json()


async def test_the_window_is_that_of_the_plan_and_has_begun_once_an_operation_wants_it() -> None:
    async with open_house(clock=(clock := MovableClock())) as house:
        _, chain = await (await house.registered()).certificate("www.example.com")
        status, record = await window(house, chain)
        now = house.world.services.clock.now()
        start = datetime.fromisoformat(record["suggestedWindow"]["start"])
        assert status == 200
        assert start > now + timedelta(days=50)

        clock.at = now = now + timedelta(hours=1)
        await house.world.operations.start_operation(BulkOperationKind.REPLACE, OperationParams(all=True), "admin")
        _, record = await window(house, chain)
        assert datetime.fromisoformat(record["suggestedWindow"]["end"]) <= now


@pytest.mark.parametrize("how", ["by its client", "by its owner"])
async def test_whoever_still_has_a_revoked_certificate_is_told_to_renew_at_once(how: str) -> None:
    async with open_house(clock=(clock := MovableClock())) as house:
        client = await house.registered()
        _, other = await client.certificate("other.example.com")
        _, chain = await client.certificate("www.example.com")
        clock.at += timedelta(days=20)
        house.acme.orders.remove_expired_orders()
        if how == "by its client":
            await client.post("revoke-cert", {"certificate": der(chain)})
        else:
            (id,) = [one.id for _, one in house.world.state.certificates.items() if one.domain == "www.example.com"]
            await house.world.removal.delete(id, revoke=True)
        status, record = await window(house, chain)
        assert (status, datetime.fromisoformat(record["suggestedWindow"]["end"]) <= clock.at) == (200, True)
        assert datetime.fromisoformat((await window(house, other))[1]["suggestedWindow"]["start"]) > clock.at
        clock.at += timedelta(days=70)
        await house.acme.clean_up_expired_records()
        assert (await window(house, chain))[0] == 404


async def test_a_deleted_certificate_that_is_still_valid_keeps_its_window() -> None:
    async with open_house(clock=(clock := MovableClock())) as house:
        client = await house.registered()
        _, first = await client.certificate("www.example.com")
        clock.at += timedelta(days=20)
        _, second = await client.certificate("www.example.com")
        before = [await window(house, one) for one in (first, second)]
        (id,) = [one.id for _, one in house.world.state.certificates.items()]
        await house.world.removal.delete(id, revoke=False)
        assert [await window(house, one) for one in (first, second)] == before
        assert [status for status, _ in before] == [200, 200]
        clock.at += timedelta(days=71)
        assert [(await window(house, one))[0] for one in (first, second)] == [404, 404]


async def test_certificates_of_two_cas_that_number_them_alike_have_each_its_own_window() -> None:
    async with open_house(fallback={"other": (other := MemoryCa())}) as house:
        house.world.ca.next_serial = other.next_serial = lambda: 3
        other.lifetime = timedelta(days=30)
        client = await house.registered()
        _, first = await client.certificate("www.example.com")
        before = await window(house, first)
        foreign = f"{encode_base64url(b'another key')}.{compute_ari_certificate_id(first).partition('.')[2]}"
        assert (await house.http.get(f"/acme/renewal-info/{foreign}")).status_code == 404
        _, second = await client.certificate("mail.example.com", issuer="other")
        assert await window(house, first) == before != await window(house, second)


def test_clients_that_leave_the_sign_of_a_serial_number_out_mean_the_same_certificate() -> None:
    signed, unsigned = (f"AAAA.{encode_base64url(sign + bytes.fromhex('8f01'))}" for sign in (b"\0", b""))
    assert extract_serial_from_ari_id(signed) == extract_serial_from_ari_id(unsigned) == "8f01"


async def test_an_unknown_certificate_has_none() -> None:
    async with open_house() as house:
        assert (await house.http.get("/acme/renewal-info/AAAA.AAAA")).status_code == 404
        assert (await house.http.get("/acme/renewal-info/nonsense")).status_code == 404


@pytest.mark.parametrize("state", ["current", "replaced", "deleted", "revoked"])
async def test_known_serial_number_of_another_ca_gets_no_renewal_information(state):
    async with open_house() as house:
        client = await house.registered()
        _, chain = await client.certificate("www.example.com")
        (record,) = house.world.state.certificates.records()
        if state == "replaced":
            house.world.ca._key = generate_private_key(KeyType.EC256)  # the CA has rotated its intermediate
            await client.certificate("www.example.com")
        elif state != "current":
            await house.world.removal.delete(record.id, revoke=state == "revoked")

        serial = compute_ari_certificate_id(chain).partition(".")[2]
        assert (await house.http.get(f"/acme/renewal-info/AAAAAAAAAAAAAAAAAAAAAAAAAAA.{serial}")).status_code == 404
        assert (await window(house, chain))[0] == 200
