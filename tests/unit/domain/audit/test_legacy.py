"""Entries from before format 28 stay readable and verifiable."""

from __future__ import annotations

import attrs
import pytest

from acme_manager.domain.audit.certificates import get_id_change
from acme_manager.domain.audit.chain import (
    AuditChainVerifier,
    build_audit_segment,
    hash_audit_segment,
    parse_segment_entries,
)
from acme_manager.domain.audit.entries import AuditRecord, with_typed_fields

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
    (old,) = parse_segment_entries(OLD_SEGMENT)
    assert build_audit_segment(1, "", [old]) == OLD_SEGMENT
    new = attrs.evolve(old, number=2, object_kind="certificate", moved_from="shop/typed")
    segment = build_audit_segment(2, OLD_DIGEST, [new])
    verifier = AuditChainVerifier("")
    verifier.verify_segment(1, OLD_SEGMENT)
    verifier.verify_segment(2, segment)
    verifier.verify_final_hash(hash_audit_segment(segment))
    assert (verifier.breaks, verifier.entries) == ([], 2)
    assert get_id_change(old) == ("shop/old", "shop/new")
    assert get_id_change(*parse_segment_entries(segment)) == ("shop/typed", "shop/new")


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
    ],
)
def test_only_old_entries_are_parsed(action: str, detail: str, field: str, value: str) -> None:
    entry = AuditRecord(at=1, action=action, object="shop/spiffe://example/api", detail=detail)
    assert getattr(with_typed_fields(entry), field) == value
    assert getattr(with_typed_fields(attrs.evolve(entry, object_kind="certificate")), field) == ""
