"""Tests that searches and readers of the audit log do no expensive work for each record that they don't need."""

from __future__ import annotations

from collections import Counter

import pytest

from acme_manager.domain.audit import chain, sanitize
from acme_manager.domain.audit.entries import AuditRecord, audit_entry_from_json, audit_entry_to_json
from acme_manager.domain.certificates import titles
from tests.unit.server.api.audit.helpers import open_audited
from tests.unit.server.api.harness import ADMIN
from tests.unit.server.growth.filled_node import open_filled_node
from tests.unit.server.services.monitoring.catalogue.harness import certificate

_RECORDS = 30


def _count_calls(monkeypatch: pytest.MonkeyPatch, module: object, name: str) -> Counter[str]:
    calls = Counter[str]()
    function = getattr(module, name)

    def count_and_call(*arguments, **options):
        calls[name] += 1
        return function(*arguments, **options)

    monkeypatch.setattr(module, name, count_and_call)
    return calls


def test_ids_and_names_of_an_audit_entry_are_not_scanned_for_private_keys(monkeypatch: pytest.MonkeyPatch) -> None:
    entry = AuditRecord(at=1, action="key.read", object="web/ca/www.example.com", sha256="ab" * 32, source="192.0.2.1")
    calls = _count_calls(monkeypatch, sanitize, "remove_private_keys")
    assert audit_entry_from_json(audit_entry_to_json(entry)) == entry
    assert calls.total() == 0


async def test_verification_parses_each_audit_entry_once(monkeypatch: pytest.MonkeyPatch, autojump_clock) -> None:
    async with open_audited() as api:
        audit = api.services.audit
        for number in range(_RECORDS):
            audit.record_system_action("certificate.issue", certificate(f"host{number}.example"))
        await audit._try_store_pending()
        calls = _count_calls(monkeypatch, chain, "audit_entry_from_json")
        verification = await audit.verify_hash_chain()
        assert calls.total() == verification.entries == _RECORDS


@pytest.mark.exhaustive
async def test_search_builds_links_only_for_returned_results(monkeypatch: pytest.MonkeyPatch, autojump_clock) -> None:
    async with open_filled_node(_RECORDS) as node:
        path = "/api/v1/search?q=host17"
        await node.api.client.get(path, headers=ADMIN)
        calls = _count_calls(monkeypatch, titles, "urlencode")
        assert (await node.api.client.get(path, headers=ADMIN)).status_code == 200
        assert 0 < calls.total() < _RECORDS
