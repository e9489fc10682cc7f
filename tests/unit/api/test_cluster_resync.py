from __future__ import annotations

import trio
from trio.testing import MockClock

from acme_manager.domain.access import CertificateAccessFilter
from acme_manager.errors import NoQuorum, StorageUnavailable
from tests.unit.api.served import Follower
from tests.unit.api.world import ADMIN, open_api
from tests.unit.services.world import ALICE, certificate_params

PATH = "/api/v1/operations/resync"


async def test_resync_applies_manual_storage_changes() -> None:
    async with open_api() as api:
        await api.world.certificates.request(ALICE, certificate_params())
        await api.world.storage.delete("certificates/alice/test/example.com")
        response = await api.client.post(PATH, headers=ADMIN)
        result = await response.get_json()
        assert response.status_code == 200
        assert result.pop("seconds") >= 0
        assert result == {
            "certificates": 0,
            "tokens": 0,
            "certificates_changed": {"count": 0, "keys": []},
            "certificates_gone": {"count": 1, "keys": ["alice/test/example.com"]},
            "tokens_changed": {"count": 0, "keys": []},
            "tokens_gone": {"count": 0, "keys": []},
        }
        assert api.world.certificates.list(CertificateAccessFilter("alice")) == []


async def test_resync_requires_admin_and_reports_unavailable_storage() -> None:
    async with open_api() as api:
        assert (await api.client.post(PATH, headers=api.token())).status_code == 401
        api.world.storage.down = StorageUnavailable("sealed")
        assert (await api.client.post(PATH, headers=ADMIN)).status_code == 503


async def test_admin_accepts_different_storage_on_affected_node() -> None:
    path = "/api/v1/operations/accept-storage"
    async with open_api(replaced={"cluster": (cluster := Follower())}) as api:
        assert (await api.client.post(path, headers=api.token())).status_code == 401
        assert (await api.client.post(path, headers=ADMIN)).status_code == 409  # the storage has not changed

        async def accept() -> None:
            cluster.leading = True

        cluster.storage.adopt_storage = accept  # type: ignore[method-assign]
        response = await api.client.post(path, headers=ADMIN)
        assert (response.status_code, await response.get_json()) == (200, {"name": "node-a"})


async def test_accept_storage_reports_missing_leader(autojump_clock: MockClock) -> None:
    cluster = Follower(write_error=NoQuorum("only 0 of 1 voters can be reached; unreachable: old-host"))

    async def accept() -> None:
        await trio.lowlevel.checkpoint()

    cluster.storage.adopt_storage = accept  # type: ignore[method-assign]
    async with open_api(replaced={"cluster": cluster}) as api:
        response = await api.client.post("/api/v1/operations/accept-storage", headers=ADMIN)
        assert (response.status_code, (await response.get_json())["type"]) == (503, "/problems/no-quorum")
