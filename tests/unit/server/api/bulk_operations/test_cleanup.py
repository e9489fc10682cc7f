from __future__ import annotations

import pytest

from acme_manager.common.errors import StorageDenied
from acme_manager.server.api import bulk_operations
from tests.unit.server.api.harness import ADMIN, open_api
from tests.unit.server.services.certificates.cleanup.harness import WEB, put, secret

PATH = "/api/v1/operations/cleanup"


async def test_cleanup_preview_lists_actions_and_reasons_without_changes(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with open_api() as api:
        storage = api.harness.storage
        await put(storage, WEB, secret(-30), secret(5), secret(60))
        await put(storage, "certificates/alice/notes", {"text": "mine"}, {"text": "still mine"})
        response = await api.client.get(PATH, headers=ADMIN)
        assert response.status_code == 200
        preview = await response.get_json()
        assert (preview["enabled"], preview["complete"]) == (True, True)
        assert preview["totals"] == {"keep": 1, "revoke": 1, "destroy": 1, "purge": 0, "skip": 1}
        lines = {
            (action["action"], action["secret"], action["version"]): action["reason"] for action in preview["actions"]
        }
        assert lines == {
            ("destroy", WEB, 1): "expired on 2026-10-25 12:00 UTC",
            ("revoke", WEB, 2): "expires on 2026-11-29 12:00 UTC, and is no longer needed",
            ("skip", "certificates/alice/notes", 0): (
                "contains data that ACME Manager did not write: version "
                "1 has fields that ACME Manager does not write: text"
            ),
        }
        assert api.harness.ca.revoked == []
        assert [version.destroyed for version in await storage.list_versions(WEB)] == [False] * 3
        monkeypatch.setattr(bulk_operations, "_MAX_CLEANUP_PREVIEW_ACTIONS", 2)
        preview = await (await api.client.get(PATH, headers=ADMIN)).get_json()
        assert (len(preview["actions"]), preview["complete"], preview["totals"]["skip"]) == (2, False, 1)


async def test_cleanup_preview_requires_admin_and_reports_errors() -> None:
    async with open_api() as api:
        assert (await api.client.get(PATH, headers=api.token())).status_code == 401
        api.harness.storage.down = StorageDenied("Vault denies list on secret/metadata/certificates")
        response = await api.client.get(PATH, headers=ADMIN)
        assert response.status_code == 503
        assert (await response.get_json())["type"] == "/problems/storage-denied"
