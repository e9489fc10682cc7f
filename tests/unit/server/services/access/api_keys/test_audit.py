from __future__ import annotations

import attrs

from acme_manager.common.config.model import ApiKey, CommonConfig
from acme_manager.common.util.concurrency import run_in_background
from acme_manager.domain.audit.search import AuditSearchCriteria
from acme_manager.server.services.access.api_keys.audit import ApiKeyChangeAuditor
from tests.unit.server.services.harness import open_harness

ANNA, BOB = ApiKey(hash="1" * 64, purpose="Anna, laptop"), ApiKey(hash="2" * 64, purpose="Bob, phone")


async def test_audit_log_records_added_and_removed_keys_even_across_downtime() -> None:
    async with (
        open_harness(common=CommonConfig(api_keys=(ANNA,))) as harness,
        run_in_background(lambda: harness.audit(1)),
    ):
        settings = harness.services.settings

        async def noted(*keys: ApiKey, nameless: str = "") -> set[tuple[str, str]]:
            """Apply another configuration, and return the audit entries of a newly started leader."""
            common = attrs.evolve(settings.common, api_keys=keys, api_key_hash=nameless)
            settings.apply_config(attrs.evolve(settings.config, common=common))
            before = len((await harness.audit.search(AuditSearchCriteria(), limit=100)).entries)
            await ApiKeyChangeAuditor(harness.base, harness.audit).audit_key_changes()
            entries = (await harness.audit.search(AuditSearchCriteria(), limit=100)).entries
            return {(entry.action, entry.object) for entry in entries[: len(entries) - before]}

        assert await noted(ANNA) == set(), "an upgrade changes no keys"
        assert await noted(ANNA) == set()
        assert await noted(BOB) == {("api_key.remove", "Anna, laptop"), ("api_key.add", "Bob, phone")}
        assert await noted(attrs.evolve(BOB, hash="3" * 64)) == {
            ("api_key.remove", "Bob, phone"),
            ("api_key.add", "Bob, phone"),
        }
        assert await noted(nameless="4" * 64) == {
            ("api_key.remove", "Bob, phone"),
            ("api_key.add", "common.api_key_hash"),
        }
        record = (await harness.storage.get("certificates/.acme-manager/api-keys")).value
        assert "4" * 64 not in str(record)
