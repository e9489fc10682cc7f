from __future__ import annotations

from datetime import timedelta
from functools import partial
from itertools import combinations
from unittest.mock import Mock

import attrs
import pytest

from acme_manager.common.config.api_key_rotation import (
    add_key_replacement,
    end_grace_periods,
    list_valid_api_keys,
    merge_key_replacements,
)
from acme_manager.common.config.model import ApiKey, CommonConfig, Config, VaultConfig
from acme_manager.common.errors import StorageUnavailable
from acme_manager.common.storage import keys
from acme_manager.common.util.clock import SystemClock
from acme_manager.server.services.access.api_keys.audit import ApiKeyChangeAuditor
from acme_manager.server.services.access.api_keys.rotation import (
    API_KEY_ROTATIONS,
    ApiKeyRotationLoader,
    ApiKeyRotationStore,
)
from acme_manager.server.services.settings import ConfigSubscriber, Settings, reconfigure
from tests.fakes.storage import MemoryStorage
from tests.unit.server.services.collections.harness import FaultyStorage, Node

OLD, NEW = "1" * 64, "2" * 64
VAULT = VaultConfig(url="https://vault", role_id="r", secret_id="s", secret_engine="kv", certificate_prefix="c")
BEFORE = Config(common=CommonConfig(api_key_hash=OLD), issuers={}, vault=VAULT, digest="0" * 64)
AFTER = attrs.evolve(BEFORE, common=CommonConfig(api_key_hash=NEW))


class Away(MemoryStorage):
    async def get(self, key: str, version: int | None = None) -> None:
        raise StorageUnavailable("away")


async def valid_after_change(storage: MemoryStorage) -> set[str]:
    """Return the API keys that are valid after a node has applied a file with the new key."""
    settings = Settings(BEFORE)
    loader = ApiKeyRotationLoader(
        ApiKeyRotationStore(storage, "c"), Node(API_KEY_ROTATIONS, storage).collection, settings
    )
    await reconfigure([loader, ConfigSubscriber(settings.apply_config)], BEFORE, AFTER)
    return {key.hash for key in settings.valid_api_keys(SystemClock().now())}


async def test_old_key_grace_period_starts_when_new_file_is_applied() -> None:
    storage, until = MemoryStorage(SystemClock()), SystemClock().now() + timedelta(hours=1)
    await ApiKeyRotationStore(storage, "c").update_rotations(
        partial(add_key_replacement, old=OLD, new=NEW, until=until)
    )
    assert await valid_after_change(storage) == {OLD, NEW}


@pytest.mark.parametrize("damaged", [False, True])
async def test_new_key_applies_without_a_readable_record(damaged: bool) -> None:
    storage = MemoryStorage(SystemClock()) if damaged else Away(SystemClock())
    if damaged:
        await storage.put(keys.REPLACED_API_KEYS.build_path("c"), {"keys": "gone"}, expected=0)
    assert await valid_after_change(storage) == {NEW}


@pytest.mark.parametrize("is_rollback_noticed", [False, True])
async def test_rotation_survives_a_snapshot_restore_and_a_restart(is_rollback_noticed: bool) -> None:
    storage = FaultyStorage()
    node = await Node(API_KEY_ROTATIONS, storage).lead()
    store = ApiKeyRotationStore(storage, "certificates")
    loader = ApiKeyRotationLoader(store, node.collection, node.deps.context.settings)
    snapshot = storage.take_snapshot()
    await store.update_rotations(partial(add_key_replacement, old=OLD, new=NEW, until=None))
    await loader.refresh_rotations()
    storage.restore(snapshot)
    await loader.refresh_rotations()
    assert loader.settings.replaced_keys[OLD].new == NEW
    if is_rollback_noticed:
        await node.registry.reconcile(after_rollback=True)
    else:
        await ApiKeyChangeAuditor(node.deps, Mock()).audit_key_changes()
    restarted = Node(API_KEY_ROTATIONS, storage)
    settings = restarted.deps.context.settings
    await ApiKeyRotationLoader(store, restarted.collection, settings).preload_rotations()
    assert settings.replaced_keys[OLD].new == NEW


def list_valid_hashes(configured: str, replacements) -> set[str]:
    valid_keys = list_valid_api_keys([ApiKey(hash=configured, purpose="test")], replacements, SystemClock().now())
    return {key.hash for key in valid_keys}


def test_merged_copies_accept_the_same_keys_as_the_later_copy() -> None:
    until = SystemClock().now() + timedelta(hours=1)
    history = [{}]
    for digit in "234":
        history.append(add_key_replacement(history[-1], old=OLD, new=digit * 64, until=until))
    history.append(end_grace_periods(history[-1]))
    for earlier, later in combinations(history, 2):
        assert merge_key_replacements(later, earlier) == later
        assert list_valid_hashes(OLD, merge_key_replacements(earlier, later)) == list_valid_hashes(OLD, later)


def test_rotation_right_after_a_restore_also_replaces_the_remembered_key() -> None:
    remembered = add_key_replacement({}, old=OLD, new=NEW, until=None)
    stored = add_key_replacement({}, old=OLD, new="3" * 64, until=None)
    merged = merge_key_replacements(stored, remembered)
    assert list_valid_hashes(OLD, merged) == list_valid_hashes(NEW, merged) == {"3" * 64}
