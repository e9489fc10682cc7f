"""No kind of record bypasses the collections unnoticed."""

from collections import Counter
from pathlib import Path

import pytest

import acme_manager
from acme_manager.services.collections.catalog import list_declarations
from acme_manager.storage.keys import OnRestore, list_record_kinds
from scripts.storage_tables import load_own_stores
from tests.unit.services.world import open_world

PACKAGE = Path(acme_manager.__file__).parent
OWN_KINDS = [kind for store in load_own_stores().values() for kind in store.record_kinds]


def find_modules_with(text: str) -> set[str]:
    return {str(path.relative_to(PACKAGE)) for path in PACKAGE.rglob("*.py") if text in path.read_text()}


def test_every_kind_has_one_declaration_or_a_reason_for_its_own_store() -> None:
    assert find_modules_with("RecordKind(") == {"storage/keys.py"}
    explained = [*(declaration.kind for declaration in list_declarations()), *OWN_KINDS]
    assert Counter(kind.path for kind in explained) == {kind.path: 1 for kind in list_record_kinds(*OnRestore)}


def test_only_collections_promise_to_be_kept_merged_or_reviewed() -> None:
    assert not set(OWN_KINDS).intersection(list_record_kinds(OnRestore.KEEP, OnRestore.MERGE, OnRestore.REVIEW))


def test_titles_identify_the_kinds_in_a_review() -> None:
    assert len({declaration.title for declaration in list_declarations()}) == len(list_declarations())


async def test_any_test_of_a_node_fails_if_it_stores_a_record_of_no_kind() -> None:
    with pytest.raises(AssertionError, match="teams-2/web"):
        async with open_world() as world:
            await world.base.storage.put("certificates/.acme-manager/teams-2/web", {"limit": 1}, expected=0)


def test_only_listed_modules_write_without_a_leader() -> None:
    assert find_modules_with("OfflineCollection") == {
        "services/collections/offline.py",
        "services/access/api_keys.py",  # the command `api-key`
        "services/backup/backup.py",
        "services/backup/facts.py",
        "services/backup/restore_record.py",
        "services/private_ca/records.py",  # the commands for an offline root, and also running nodes
    }


def test_only_collections_and_the_reconciler_ask_whether_storage_was_rolled_back() -> None:
    callers = {path for path in find_modules_with(".is_rolled_back") if not path.startswith("ring/storage_guard/")}
    assert callers == {"services/collections/synchronizer.py", "services/leader/reconciler.py"}
