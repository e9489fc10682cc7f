"""Records of every version that nodes have written (domain/cluster/formats.py)."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from acme_manager.common.errors import RecordTooLarge
from acme_manager.common.ports.issuance import PlacedOrder
from acme_manager.common.storage.vault import count_json_strings, unpack_record
from acme_manager.domain.access.token import token_to_storage_record
from acme_manager.domain.certificates.certificate import (
    Certificate,
    encode_quoted_text,
    stored_certificate_from_json,
    stored_certificate_to_json,
)
from acme_manager.domain.certificates.keys import parse_csr
from acme_manager.domain.request_bodies import RevocationReason
from acme_manager.server.acme_server.accounts import AcmeClientAccountStore
from acme_manager.server.ring.storage_guard.identity import identity_from_json
from acme_manager.server.services.orders.records import OrderRecord, OrderRecordStore
from acme_manager.server.storage_upgrade.records.tokens import convert_token
from tests.fakes.storage import MemoryStorage
from tests.unit.server.services.certificates.helpers import csr_for
from tests.unit.server.services.harness import FixedClock, open_harness
from tests.unit.server.services.stored_data import build_storage_with

_DATA = Path(__file__).parents[3] / "data"
FIRST_RELEASE = json.loads((_DATA / "first-release.json").read_text())
FORMAT_6 = json.loads((_DATA / "format-6.json").read_text())
FORMAT_16 = json.loads((_DATA / "format-16.json").read_text())
CERTIFICATE = Certificate(owner="alice", issuer="test", domain="example.com", san="www.example.com", labels="team=web")


class Limited(MemoryStorage):
    """Storage that enforces OpenBao's limits."""

    async def put(self, key: str, value: Any, *, expected: int) -> int:
        if count_json_strings(value) > 1000:
            raise RecordTooLarge("it exceeds max_request_json_strings")
        return await super().put(key, value, expected=expected)


async def test_records_of_the_first_release_are_read_completely() -> None:
    assert all(unpack_record(record) == record for record in FIRST_RELEASE.values())
    storage = await build_storage_with(FIRST_RELEASE)
    made, own = await OrderRecordStore(storage, "certificates").read_all()
    assert own.csr == parse_csr(own.certificate.csr).der
    assert own.fallback_request == replace(own.certificate, issuer="other", dns_challenge="", http_challenge="kvring")
    assert (own.revoke, own.directive_ids, own.expected, len(own.order.traces)) == (
        RevocationReason.superseded,
        ("7",),
        2,
        2,
    )
    assert (made.private_key, made.certificate.name, bool(made.csr)) == ("a key", "shop", True)
    async with open_harness(storage, lead=False, load=False) as harness:
        await harness.base.collections.reconcile(after_rollback=True)
        operation = harness.operations.directives.table.get("7")
        assert operation is not None
        assert (len(operation.selector.serials), operation.failures[0].cause) == (30, "caa")
        verdict = await harness.audit.verify_hash_chain()
        assert (verdict.entries, verdict.breaks) == (6, ())
        await harness.reconciler.resync()
        token = harness.state.tokens.get("5f0c")
        assert token is not None
        assert len(token.domains) == 30
        assert token.reads_beyond_write_access, "as it always has"


async def test_records_of_format_6_are_read_completely_and_written_unchanged() -> None:
    storage = await build_storage_with(FORMAT_6)
    identity = identity_from_json(FORMAT_6["certificates/.acme-manager/identity"])
    assert identity.format == 6
    (order,) = await OrderRecordStore(storage, "certificates").read_all()
    assert (order.certificate.domain, order.certificate.key_type) == ("open.example.test", "ec256")
    assert order.private_key.startswith("-----BEGIN")
    async with open_harness(storage, lead=False, load=False) as harness:
        await harness.base.collections.reconcile(after_rollback=True)
        await harness.reconciler.resync()
        assert [
            (operation.kind, operation.selector.all) for _, operation in harness.operations.directives.table.items()
        ] == [("renew", True)]
        verdict = await harness.audit.verify_hash_chain()
        assert (verdict.entries, verdict.breaks) == (8, ())
        certificates = {f"certificates/{key}": certificate for key, certificate in harness.state.certificates.items()}
        tokens = {f"tokens/{token.username}/{id}": token for id, token in harness.state.tokens.items()}
        assert (len(certificates), len(tokens)) == (4, 2)
        for key in certificates:
            assert stored_certificate_to_json(stored_certificate_from_json(FORMAT_6[key])) == FORMAT_6[key]
        for key, token in tokens.items():
            assert token_to_storage_record(token) == convert_token(FORMAT_6[key])
        (client,) = [certificate for certificate in certificates.values() if certificate.acme_account]
        account = await AcmeClientAccountStore(harness.base).find_by_id(client.acme_account)
        assert account is not None
        assert f"tokens/web/{account.token}" in tokens


async def test_records_of_format_16_are_read_whole_and_keep_their_meaning() -> None:
    identity = identity_from_json(FORMAT_16["certificates/.acme-manager/identity"])
    assert identity.format == 16
    async with open_harness(await build_storage_with(FORMAT_16)) as harness:
        verdict = await harness.audit.verify_hash_chain()
        assert verdict.entries >= 8
        assert verdict.breaks == ()
        key = "certificates/shop/private-client/www.shop.example"
        assert harness.state.certificates.get(key.removeprefix("certificates/")).labels == "env=prod"
        assert (
            stored_certificate_to_json(stored_certificate_from_json(FORMAT_16[key])).items() <= FORMAT_16[key].items()
        )
        tokens = {f"tokens/{token.username}/{id}": token for id, token in harness.state.tokens.items()}
        assert len(tokens) == 2
        for key, token in tokens.items():
            assert token_to_storage_record(token) == convert_token(FORMAT_16[key])
        shop = harness.state.get_team("shop")
        assert (shop.names, shop.max_certificates, shop.max_orders_per_week) == (("*.example",), 5, 50)
        names = ["approved.pay.example", "pending.pay.example"]
        for issuer in ("private-client", "private-server"):  # an approval of that release covers every issuer
            assert harness.services.features.approvals.find_unapproved_names("shop", issuer, names) == {
                "pending.pay.example": ["pay"]
            }


@pytest.mark.parametrize("own_key", [True, False])
async def test_order_record_round_trips(own_key: bool) -> None:
    certificate = replace(
        CERTIFICATE,
        quoted_csr=encode_quoted_text(csr_for("example.com", "www.example.com") if own_key else ""),
        dns_challenge="x",
    )
    traces = tuple({"type": "dns-01", "name": f"h{number}", "value": "v"} for number in range(3))
    record = OrderRecord(
        certificate=certificate,
        csr=parse_csr(csr_for("example.com", "www.example.com")).der if not own_key else parse_csr(certificate.csr).der,
        private_key="" if own_key else "a key",
        expected=3,
        revoke=RevocationReason.keyCompromise,
        fallback_request=replace(certificate, issuer="other", dns_challenge="", days=3),
        order=PlacedOrder("https://ca/1", traces),
    )
    order_records = OrderRecordStore(MemoryStorage(FixedClock()), "certificates")
    await order_records.write(record)
    assert await order_records.read_all() == [record]
