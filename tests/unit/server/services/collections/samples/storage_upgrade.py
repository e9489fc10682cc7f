from acme_manager.server.storage_upgrade.pasted_keys import KEY_SEARCH, KeySearchProgress
from acme_manager.server.storage_upgrade.upgrade import COMPLETED_UPGRADE, CompletedUpgrade
from tests.unit.server.services.collections.harness import Sample

SAMPLES = [
    Sample(KEY_SEARCH, lambda _key, number: KeySearchProgress(upto=f"certificates/{number}"), [""]),
    Sample(COMPLETED_UPGRADE, lambda _key, number: CompletedUpgrade(number), [""]),
]
