from __future__ import annotations

from datetime import timedelta
from functools import partial

import attrs
import pytest

from acme_manager.config.api_key_rotation import add_key_replacement
from acme_manager.config.model import CommonConfig, Config, VaultConfig
from acme_manager.errors import StorageUnavailable
from acme_manager.services.access.api_keys import ApiKeyRotationLoader, ApiKeyRotationStore
from acme_manager.services.settings import ConfigSubscriber, Settings, reconfigure
from acme_manager.storage import keys
from acme_manager.util.clock import SystemClock
from tests.fakes.storage import MemoryStorage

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
    loader = ApiKeyRotationLoader(ApiKeyRotationStore(storage, "c"), settings)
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
