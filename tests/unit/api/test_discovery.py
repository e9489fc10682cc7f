"""`/api/v1/discovery`, and its deprecated alias `/api/v1/findings`."""

from __future__ import annotations

import pytest

from acme_manager.domain.access.filter import ALL_CERTIFICATES
from acme_manager.domain.access.token import Scope
from tests.unit.api.world import open_api
from tests.unit.domain.discovery.samples import make_certificate, pem

SHOP = make_certificate("shop.example.com", "shop.example.com", by="Other CA")
SCAN = {"by": "nmap", "found": [{"certificate": pem(SHOP), "place": "shop.example.com:443"}]}
NEW_PATH = "/api/v1/discovery"
OLD_PATH = "/api/v1/findings"


@pytest.mark.parametrize(("first_path", "second_path"), [(NEW_PATH, OLD_PATH), (OLD_PATH, NEW_PATH)])
async def test_both_paths_change_the_same_discovered_certificates(first_path, second_path):
    async with open_api() as api:
        headers = api.token(Scope.REPORT)
        invalid = await api.client.post(first_path, json=SCAN | {"found": [{"certificate": "x"}]}, headers=headers)
        assert invalid.status_code == 400

        assert (await api.client.post(first_path, json=SCAN, headers=headers)).status_code == 204
        (discovered,) = await api.services.activity.discovery.list_visible_certificates(ALL_CERTIFICATES)
        assert discovered.names == ["shop.example.com"]

        empty_scan = {"by": "nmap", "complete": True, "found": []}
        assert (await api.client.post(second_path, json=empty_scan, headers=headers)).status_code == 204
        assert not await api.services.activity.discovery.list_visible_certificates(ALL_CERTIFICATES)


async def test_openapi_marks_only_the_old_path_as_deprecated():
    async with open_api() as api:
        paths = (await (await api.client.get("/swagger/doc.json")).get_json())["paths"]
    new_operation = paths[NEW_PATH]["post"]
    old_operation = paths[OLD_PATH]["post"]
    assert "deprecated" not in new_operation
    assert old_operation["deprecated"] is True
    assert new_operation["requestBody"] == old_operation["requestBody"]
