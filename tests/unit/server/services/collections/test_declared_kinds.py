"""No kind of record bypasses the collections unnoticed."""

import re
from collections import Counter
from datetime import timedelta
from itertools import permutations
from pathlib import Path

import msgspec
import pytest

import acme_manager
from acme_manager.common.storage import keys
from acme_manager.common.storage.keys import OnRestore, list_record_kinds
from acme_manager.server.services.collections.catalog import list_declarations
from acme_manager.server.services.collections.declaration import ShareValues
from scripts.generators.storage_tables import load_own_stores
from tests.support.serialized_names import UPDATE_COMMAND, describe_class, read_snapshot
from tests.unit.server.services.collections.all_samples import SAMPLES
from tests.unit.server.services.harness import NOW, open_harness

PACKAGE = Path(acme_manager.__file__).parent
OWN_KINDS = [kind for store in load_own_stores().values() for kind in store.record_kinds]


def find_modules_with(text: str) -> set[str]:
    return {str(path.relative_to(PACKAGE)) for path in PACKAGE.rglob("*.py") if text in path.read_text()}


@pytest.mark.exhaustive
def test_every_kind_has_one_declaration_or_a_reason_for_its_own_store() -> None:
    assert find_modules_with("RecordKind(") == {"common/storage/keys.py"}
    explained = [*(declaration.kind for declaration in list_declarations()), *OWN_KINDS]
    assert Counter(kind.path for kind in explained) == {kind.path: 1 for kind in list_record_kinds(*OnRestore)}


def test_only_collections_promise_to_be_kept_merged_or_reviewed() -> None:
    assert not set(OWN_KINDS).intersection(list_record_kinds(OnRestore.KEEP, OnRestore.MERGE, OnRestore.REVIEW))


def test_titles_identify_the_kinds_in_a_review() -> None:
    assert len({declaration.title for declaration in list_declarations()}) == len(list_declarations())


async def test_any_test_of_a_node_fails_if_it_stores_a_record_of_no_kind() -> None:
    with pytest.raises(AssertionError, match="teams-2/web"):
        async with open_harness() as harness:
            await harness.base.storage.put("certificates/.acme-manager/teams-2/web", {"limit": 1}, expected=0)


@pytest.mark.exhaustive
def test_only_listed_modules_write_without_a_leader() -> None:
    assert find_modules_with("OfflineCollection") == {
        "server/services/collections/offline.py",
        "server/services/access/api_keys/rotation.py",  # the command `api-key`
        "server/services/backup/backup.py",
        "server/services/backup/facts.py",
        "server/services/backup/restore_record.py",
        "server/services/features/private_ca/offline_changes.py",
    }


@pytest.mark.exhaustive
def test_only_collections_the_reconciler_and_the_upgrade_ask_whether_storage_was_rolled_back() -> None:
    callers = {
        path for path in find_modules_with(".is_rolled_back") if not path.startswith("server/ring/storage_guard/")
    }
    assert callers == {
        "server/services/collections/synchronizer.py",
        "server/services/leader/reconciler.py",
        "server/storage_upgrade/upgrade.py",  # its steps wait for the repair
    }


def test_no_two_kinds_overlap_in_the_shared_map() -> None:
    sharings = [declaration.sharing for declaration in list_declarations() if declaration.sharing]
    prefixes = [sharing.prefix if isinstance(sharing, ShareValues) else sharing.map_key for sharing in sharings]
    assert not [(first, second) for first, second in permutations(prefixes, 2) if first.startswith(second)]


def test_facts_are_shared_unless_their_service_restores_them_after_a_rollback() -> None:
    unshared = {
        declaration.kind for declaration in list_declarations() if declaration.holds_facts and not declaration.sharing
    }
    assert unshared == {
        keys.REPLACED_API_KEYS,  # every node calls `remember_fact`
        keys.PRIVATE_CA_REVOKED,  # private_ca/recovery.py
        keys.CA_CRL_ADDITION,  # private_ca/recovery.py
        keys.CA_OFFLINE_CRL,  # only the restore commands apply these two kinds (backup/facts.py)
        keys.REVOKED_CREDENTIALS,
    }, "share the facts: a rollback removes a fact of which no node has a copy"


@pytest.mark.exhaustive
def test_only_listed_modules_read_a_table_without_checking_that_it_is_loaded() -> None:
    readers = find_modules_with("collections.open(") & find_modules_with(".table")
    unchecked = readers - find_modules_with("require_loaded()") - find_modules_with(".is_complete")
    assert unchecked <= {
        "server/services/monitoring/alerts/rules/delivery_alerts.py",
        "server/services/features/approvals/store.py",
        "server/services/hosts/reports/registry.py",
        "server/services/activity/removed_hosts.py",  # its alert needs minutes of refusals
        "server/services/activity/usage_gap.py",
        "server/services/backup/status.py",  # only imports state.tables
        "server/services/certificate_store/host_csrs.py",  # without an entry, the server asks again or keeps the key
        "server/services/certificate_store/versions.py",
        "server/services/certificates/disclosures.py",
        "server/services/certificates/former_ids.py",  # without an entry, an old ID is not found, which is true
        "server/services/certificates/pending_moves.py",
        "server/services/features/approvals/queued_requests.py",
        "server/services/get_started.py",
        "server/services/impact/losses.py",
        "server/services/issuers/dns_status.py",
        "server/services/limits/order_limits.py",
        "server/services/monitoring/notifications/silences.py",
        "server/services/orders/omitted_names.py",  # without a history, no name is left out
        "server/services/preflight/results.py",
        "server/services/runtime/follow_ups.py",
        "server/services/runtime/identities.py",
        "server/storage_upgrade/approval_requests.py",  # runs after the leader has loaded the state
    }, "call `require_loaded()` before answering from `table`, or list the module if its callers do"


def test_retention_is_enforced_by_the_collection_or_by_a_listed_service() -> None:
    no_expiry = re.compile(r"(forever|permanently)\b.*|until (deleted|finished)", re.IGNORECASE)
    unenforced = {
        declaration.kind
        for declaration in list_declarations()
        if declaration.retention.is_expired is None and not no_expiry.fullmatch(declaration.retention.description)
    }
    assert unenforced <= {
        keys.KEPT_KEY_RIGHTS,
        keys.ACME_ACCOUNT,
        keys.ACME_CA_METADATA,
        keys.API_KEYS,
        keys.BULK_OPERATION,
        keys.CA_VERSION,
        keys.CERTIFICATE_LOSSES,
        keys.DELETED_CERTIFICATE,
        keys.DELETION,
        keys.DISCLOSURE,
        keys.DNS_ORDER_RESULTS,
        keys.DNS_TEST_RESULTS,
        keys.DNS_ZONE_FAILURES,
        keys.ENDPOINT_NAMES,
        keys.ENDPOINT_RESULTS,
        keys.HELD_NAMES,
        keys.HOST,
        keys.IDENTITY_REPORTS,
        keys.RENEWAL_TEST_RESULTS,
        keys.LAST_BACKUP,
        keys.NAME_HISTORIES,
        keys.NOTIFICATION_ATTEMPTS,
        keys.NOTIFICATIONS,
        keys.ORDER_COUNTS,
        keys.PENDING_CSR,
        keys.PRIVATE_CA_REVOKED,
        keys.RESTORE_REVIEW,
        keys.REVOCATION,
        keys.UNREVOKED,
    }, "pass `is_expired` to Retention, or list the kind if its service deletes or replaces the entries"


@pytest.mark.exhaustive
def test_only_the_private_ca_decides_itself_when_a_fact_expires() -> None:
    callers = {
        path
        for path in find_modules_with("collections.open(")
        if re.search(r"\.expire\b", (PACKAGE / path).read_text())
    }
    assert callers == {"server/services/features/private_ca/records.py"}  # a revocation must first have left the CRL


def test_fields_of_all_entries_are_pinned() -> None:
    pinned = set(read_snapshot())
    entries = [sample.make(sample.keys[0], 1) for sample in SAMPLES if sample.declaration in list_declarations()]
    classes = {type(entry) for entry in entries if isinstance(entry, msgspec.Struct)}
    unpinned = sorted(
        f"{cls.__module__}.{cls.__name__}" for cls in classes if not pinned.issuperset(describe_class(cls))
    )
    assert not unpinned, f"run: {UPDATE_COMMAND} {' '.join(unpinned)}"


@pytest.mark.parametrize(
    ("kind", "days"), [(keys.PENDING_ACME_ACCOUNTS, 7), (keys.LEGACY_APPROVALS, 30), (keys.QUEUED_REQUEST, 30)]
)
def test_undecided_requests_expire(kind, days) -> None:
    [sample] = [sample for sample in SAMPLES if sample.declaration.kind is kind]
    entry = sample.make(sample.keys[0], 1)
    assert not sample.declaration.is_expired(entry, NOW + timedelta(days=days, hours=-1))
    assert sample.declaration.is_expired(entry, NOW + timedelta(days=days, hours=1))
