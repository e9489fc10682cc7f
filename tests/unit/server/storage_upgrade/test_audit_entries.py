"""Entries from before format 28 stay readable and verifiable."""

from __future__ import annotations

import attrs
import pytest

from acme_manager.domain.audit.actions import KEY_RETURNED_SUFFIX
from acme_manager.domain.audit.certificates import get_id_change
from acme_manager.domain.audit.chain import (
    AuditChainVerifier,
    build_audit_segment,
    hash_audit_segment,
)
from acme_manager.domain.audit.entries import AuditRecord, audit_entry_to_public_json
from acme_manager.server.services.audit.stored_entries import read_entries
from acme_manager.server.storage_upgrade.records.audit_entries import convert_audit_entry

# Encoded and hashed by the release with format 26.
OLD_SEGMENT = {
    "number": 1,
    "before": "",
    "entries": [
        {
            "number": 1,
            "at": 1,
            "owner": "shop",
            "action": "certificate.rename",
            "object": "shop/new",
            "status": 200,
            "detail": "before shop/old",
        }
    ],
}
OLD_DIGEST = "803d43ce53e858e43425ead41a160d365b2f08174fc19b88d013aa2172f89208"


def test_chain_continues_from_an_old_segment() -> None:
    (old,) = read_entries(OLD_SEGMENT)
    assert [audit_entry_to_public_json(old)] == OLD_SEGMENT["entries"]
    new = attrs.evolve(old, number=2, object_kind="certificate", moved_from="shop/typed")
    segment = build_audit_segment(2, OLD_DIGEST, [new])
    verifier = AuditChainVerifier("")
    verifier.verify_segment(1, OLD_SEGMENT)
    verifier.verify_segment(2, segment)
    verifier.verify_final_hash(hash_audit_segment(segment))
    assert (verifier.breaks, verifier.entries) == ([], 2)
    assert get_id_change(old) == ("shop/old", "shop/new")
    assert get_id_change(*read_entries(segment)) == ("shop/typed", "shop/new")


@pytest.mark.parametrize(
    ("action", "detail", "field", "value"),
    [
        ("certificate.transfer", "now pay/www", "moved_to", "pay/www"),
        ("certificate.revoke", "serial: 1f; reason: superseded", "reason", "superseded"),
        ("certificate.share", "a.example pay/www", "shared_with", "pay/www"),
        ("approval.deny", "issuer: test; status before: pending", "approval_issuer", "test"),
        ("team.answer", "yes", "object_owner", "shop"),
        ("acme_order.create", "order: 7", "order_id", "7"),
        ("problem.silence", "until noon (planned): Host offline", "alert_title", "Host offline"),
        ("certificate.request", f"issuer: test{KEY_RETURNED_SUFFIX}", "returned_key_serial", "unknown"),
    ],
)
def test_only_old_entries_are_parsed(action: str, detail: str, field: str, value: str) -> None:
    entry = AuditRecord(at=1, action=action, object="shop/spiffe://example/api", detail=detail)
    assert getattr(convert_audit_entry(entry), field) == value
    assert getattr(convert_audit_entry(attrs.evolve(entry, object_kind="certificate")), field) == ""
