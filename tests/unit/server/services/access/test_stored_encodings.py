"""Access records in the encodings of release 0.2.0 are read, and are written in the same encodings."""

import json

import pytest

from acme_manager.server.acme_server.accounts import ACME_ACCOUNTS
from acme_manager.server.services.access.api_keys.audit import AUDITED_API_KEYS
from acme_manager.server.services.access.api_keys.rotation import API_KEY_ROTATIONS
from acme_manager.server.services.access.offboarding.offboarded_users import OFFBOARDINGS
from acme_manager.server.services.access.teams.store import TEAMS
from acme_manager.server.services.backup.review_record import RESTORE_REVIEWS
from acme_manager.server.services.collections.offline import OfflineCollection
from acme_manager.server.services.collections.stored import StoredCollection
from acme_manager.server.services.features.approvals.queued_requests import QUEUED_REQUESTS
from acme_manager.server.services.features.approvals.store import APPROVALS
from tests.fakes.storage import MemoryStorage
from tests.unit.server.services.harness import FixedClock

TIME = "2026-01-01T00:00:00Z"
APPROVAL = {"owner": "shop", "issuer": "test", "name": "pay.example", "teams": ["pay"], "requested_at": 1}
OFFBOARDING = {"name": "ann", "is_offboarded": True, "revision": 1, "changed_at": TIME, "changed_by": "admin"}
QUEUED = {
    "owner": "shop",
    "params": {"issuer": "test", "domain": "pay.example"},
    "approval_ids": ["a"],
    "queued_at": 1,
    "caller_id": "t",
}
RECORDS = {
    "teams/shop": (TEAMS, {"owner": ".acme-manager", "guards": ["pay.example"], "most_certificates": 3}),
    "approvals/shop/a": (APPROVALS, {"owner": ".acme-manager", "record": json.dumps(APPROVAL)}),
    "queued-requests/shop/a": (QUEUED_REQUESTS, {"owner": ".acme-manager", "record": json.dumps(QUEUED)}),
    "offboarded-users/a": (OFFBOARDINGS, {"owner": ".acme-manager", "record": json.dumps(OFFBOARDING)}),
    "restore-review/latest": (RESTORE_REVIEWS, {"owner": ".acme-manager", "record": json.dumps({"restored_at": TIME})}),
    "acme-server/accounts/a": (ACME_ACCOUNTS, {"id": "a", "key": "{}", "token": "t", "owner": "shop"}),
    "acme-server/accounts/b": (ACME_ACCOUNTS, {"account": "a"}),
    "api-keys": (AUDITED_API_KEYS, {"owner": ".acme-manager", "keys": {"digest": "CI"}}),
    "replaced-api-keys": (API_KEY_ROTATIONS, {"owner": ".acme-manager", "keys": {"old": {"new": "new", "until": 1}}}),
}


def assert_has_fields(written: dict, expected: dict) -> None:
    for field, value in expected.items():
        if field == "record":
            assert_has_fields(json.loads(written[field]), json.loads(value))
        elif isinstance(value, dict):
            assert_has_fields(written[field], value)
        else:
            assert written[field] == value


@pytest.mark.parametrize("name", RECORDS)
async def test_record_keeps_its_path_and_encoding(name: str) -> None:
    declaration, record = RECORDS[name]
    storage = MemoryStorage(FixedClock())
    storage.seed(f"old/.acme-manager/{name}", record)
    [(key, entry)] = (await StoredCollection(declaration, storage, "old").read_all()).entries.items()
    await OfflineCollection(declaration, storage, "new").edit(key, lambda _: entry)
    assert_has_fields((await storage.get(f"new/.acme-manager/{name}")).value, record)
