from __future__ import annotations

import pytest
from msgspec.structs import replace
from structlog.testing import capture_logs

from acme_manager.agent.files.formats import build_base64_csr
from acme_manager.common.ports.issuance import PlacedOrder
from acme_manager.domain.certificates.certificate import Certificate, StoredCertificate, encode_quoted_text
from acme_manager.domain.certificates.keys import KeyType, generate_private_key, key_to_pem
from acme_manager.domain.request_bodies import RevocationReason
from acme_manager.server.services.certificate_store.versions import CertificateVersion, LoadedVersion
from acme_manager.server.services.orders.records import OrderRecord, OrderRecordStore
from tests.fakes.storage import MemoryStorage
from tests.unit.server.services.harness import ALICE, NOW, FixedClock, certificate_params, open_harness

KEY = "certificates/.acme-manager/orders/alice/test/example.com"


@pytest.mark.parametrize("revoke", [None, RevocationReason.unspecified, RevocationReason.keyCompromise])
async def test_record_preserves_revocation_reason_and_open_operations(
    revoke: RevocationReason | None,
) -> None:
    storage = MemoryStorage(FixedClock())
    order_records = OrderRecordStore(storage, "certificates")
    certificate = Certificate(owner="alice", issuer="test", domain="example.com")
    order = PlacedOrder("https://ca/1")
    record = OrderRecord(
        certificate=certificate, csr=b"csr", expected=3, revoke=revoke, directive_ids=("7", "9"), order=order
    )
    await order_records.write(record)
    assert await order_records.read_all() == [record]
    assert (await storage.get(KEY)).version == 1


async def test_old_record_is_read_with_its_only_revocation_reason() -> None:
    storage = MemoryStorage(FixedClock())
    value = {"owner": "alice", "issuer": "test", "domain": "example.com", "order_url": "u", "order_csr": ""}
    await storage.put(KEY, {**value, "order_expected": 1, "order_revoke": True}, expected=0)
    (record,) = await OrderRecordStore(storage, "certificates").read_all()
    assert (record.revoke, record.directive_ids) == (RevocationReason.superseded, ())


async def test_the_record_of_a_dead_leader_that_the_network_delivers_late_is_replaced() -> None:
    async def before_step(step: str) -> None:
        if step == "validate":
            noted.append(((await storage.get(KEY)).value or {})["order_url"])

    storage, noted = MemoryStorage(FixedClock()), list[str]()
    async with open_harness(storage, before=before_step) as harness:
        harness.cluster.put("challenge/late", b"answer")
        order = PlacedOrder("https://ca/1", ({"token": "late", "answer": "answer"},))
        certificate = Certificate(owner="alice", issuer="test", domain="example.com")
        dead = OrderRecordStore(storage, "certificates")
        await dead.write(OrderRecord(certificate=certificate, csr=b"csr", expected=0, order=order))
        await harness.certificates.request(ALICE, certificate_params())
        assert noted == ["https://ca.test/order/1"]
        assert await storage.list("certificates/.acme-manager/orders") == []
        assert list(harness.cluster.items("challenge/")) == []


async def test_unreadable_late_record_is_replaced_too() -> None:
    storage = MemoryStorage(FixedClock())
    async with open_harness(storage) as harness:
        await storage.put(KEY, {"order_expected": "many"}, expected=0)
        await harness.certificates.request(ALICE, certificate_params())
        assert await storage.list("certificates/.acme-manager/orders") == []


async def test_pending_revocation_of_an_order_runs_before_deletion() -> None:
    async with open_harness() as harness:
        old = await harness.certificates.request(ALICE, certificate_params())
        await harness.certificates.renew(old.certificate.id, "a test")
        orders, order = harness.issuing.open_orders, PlacedOrder("https://ca/1")
        record = OrderRecord(
            certificate=old.certificate, csr=b"csr", expected=1, revoke=RevocationReason.superseded, order=order
        )
        await orders.write(record)
        orders.to_revoke.add(record.certificate.id.key)
        await orders.withdraw(record.certificate.id)
        assert harness.ca.revoked == [(old.cert, RevocationReason.superseded)]
        assert (orders.records, orders.to_revoke) == ({}, set())


async def test_leader_forgets_orders_of_its_earlier_terms() -> None:
    certificate, order = Certificate(owner="alice", issuer="test", domain="example.com"), PlacedOrder("https://ca/1")
    async with open_harness() as harness:
        orders = harness.issuing.open_orders
        orders.to_revoke.add(certificate.id.key)
        await orders.write(OrderRecord(certificate=certificate, csr=b"csr", expected=1, order=order))
        assert orders.to_revoke == set()  # but of the certificate that has replaced it
        orders.to_revoke.add(certificate.id.key)
        await harness.storage.purge(KEY)
        assert (await orders.load(), orders.records, orders.to_revoke) == ([], {}, set())


def test_a_record_shows_no_key() -> None:
    certificate, order = Certificate(domain="example.com"), PlacedOrder("https://ca/1")
    record = OrderRecord(
        certificate=certificate, csr=b"hidden", private_key="hidden", replaces="hidden", expected=0, order=order
    )
    assert "hidden" not in repr(record)


@pytest.mark.parametrize(("revoke", "versions"), [(None, []), (RevocationReason.superseded, [1, 2])])
async def test_any_node_can_tell_which_versions_an_order_is_about_to_revoke(
    revoke: RevocationReason | None, versions: list[int]
) -> None:
    certificate, order = Certificate(owner="alice", issuer="test", domain="example.com"), PlacedOrder("https://ca/1")
    facts = [CertificateVersion(version=number, created=NOW) for number in (1, 2, 3)]
    replaced = [LoadedVersion(info=version, stored=StoredCertificate(certificate=certificate)) for version in facts]
    async with open_harness() as harness:
        orders = harness.issuing.open_orders
        assert list(await orders.find_versions_about_to_be_revoked(certificate.id, replaced)) == []
        await orders.write(OrderRecord(certificate=certificate, csr=b"csr", expected=2, revoke=revoke, order=order))
        assert list(await orders.find_versions_about_to_be_revoked(certificate.id, replaced)) == versions


async def test_externally_deleted_record_causes_no_error() -> None:
    storage = MemoryStorage(FixedClock())
    await storage.put(KEY, {"order_url": "u"}, expected=0)
    await storage.delete(KEY)
    with capture_logs() as logs:
        assert await OrderRecordStore(storage, "certificates").read_all() == []
    assert not logs


async def test_record_without_an_owner_does_not_block_other_records() -> None:
    storage, value = MemoryStorage(FixedClock()), {"issuer": "test", "domain": "example.com", "order_url": "u"}
    value |= {"order_csr": "", "order_expected": 1, "labels": key_to_pem(generate_private_key(KeyType.EC256))}
    await storage.put(KEY, value, expected=0)
    await storage.put(f"{KEY}.org", {**value, "owner": "alice"}, expected=0)
    (record,) = await OrderRecordStore(storage, "certificates").read_all()
    assert record.certificate.owner == "alice"


async def test_a_private_key_that_was_pasted_into_a_request_goes_from_all_versions_of_the_record() -> None:
    storage = MemoryStorage(FixedClock())
    pasted = f"team=web {key_to_pem(generate_private_key(KeyType.EC256))}"
    value = {"owner": "alice", "issuer": "test", "domain": "example.com", "labels": pasted}
    value |= {"order_url": "u", "order_csr": "", "order_expected": 1}
    for number in range(2):
        await storage.put(KEY, value, expected=number)
    (record,) = await OrderRecordStore(storage, "certificates").read_all()
    assert record.certificate.labels.strip() == "team=web"
    assert [version.destroyed for version in await storage.list_versions(KEY)] == [True, True, False]


async def test_order_is_completed_even_if_its_predecessor_is_missing_from_storage() -> None:
    async with open_harness() as harness:
        orders = harness.issuing.open_orders
        certificate, order = (
            Certificate(owner="alice", issuer="test", domain="example.com"),
            PlacedOrder("https://ca/1"),
        )
        await orders.write(
            OrderRecord(
                certificate=certificate, csr=b"csr", expected=1, revoke=RevocationReason.superseded, order=order
            )
        )
        await orders.finish_stored_order(orders.records[certificate.id.key])
        assert orders.records == {}


async def test_record_for_another_ca_duplicates_only_differing_fields() -> None:
    storage, order = MemoryStorage(FixedClock()), PlacedOrder("https://ca/1")
    before = Certificate(owner="alice", issuer="test", domain="example.com", profile="own", labels="team=web")
    ordered = replace(before, issuer="other", profile="")
    csr = build_base64_csr(key_to_pem(generate_private_key(KeyType.EC256)), "example.com", "")
    certificate = replace(before, quoted_csr=encode_quoted_text(csr))
    record = OrderRecord(
        certificate=certificate, csr=b"", expected=0, fallback_request=ordered, order=order
    ).with_latest_csr(certificate)
    await OrderRecordStore(storage, "certificates").write(record)
    assert (await storage.get(KEY)).value["order_instead"] == {"issuer": "other", "profile": None}


async def test_caller_csr_is_stored_once_in_the_record() -> None:
    storage, order = MemoryStorage(FixedClock()), PlacedOrder("https://ca/1")
    certificate = Certificate(owner="alice", issuer="test", domain="example.com", quoted_csr=encode_quoted_text("sent"))
    record = OrderRecord(certificate=certificate, csr=b"csr", expected=0, order=order)
    await OrderRecordStore(storage, "certificates").write(record)
    stored = (await storage.get(KEY)).value
    assert stored is not None
    assert (stored["csr"], stored["order_csr"]) == ("sent", "")
