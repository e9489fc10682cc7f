from __future__ import annotations

import pytest
import trio
from trio.testing import MockClock

from acme_manager.common.errors import NoQuorum, StorageUnavailable, WrongStorage
from acme_manager.domain.access.filter import CertificateAccessFilter
from tests.unit.server.api.harness import ADMIN, open_api
from tests.unit.server.api.socket_server import Follower
from tests.unit.server.services.harness import ALICE, certificate_params, token_params

PATH = "/api/v1/operations/resync"


async def test_resync_applies_manual_storage_changes() -> None:
    async with open_api() as api:
        await api.harness.certificates.request(ALICE, certificate_params())
        await api.harness.storage.delete("certificates/alice/test/example.com")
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
        assert api.harness.certificates.list(CertificateAccessFilter("alice")) == []


async def test_resync_requires_admin_and_reports_unavailable_storage() -> None:
    async with open_api() as api:
        assert (await api.client.post(PATH, headers=api.token())).status_code == 401
        api.harness.storage.down = StorageUnavailable("sealed")
        assert (await api.client.post(PATH, headers=ADMIN)).status_code == 503


async def test_preview_of_another_storage_predicts_the_resync() -> None:
    async with open_api() as api:
        storage = api.harness.storage
        for name in ("kept", "lost", "different"):
            await api.harness.certificates.request(ALICE, certificate_params(domain=f"{name}.example.com"))
            await api.harness.tokens.create_token(token_params())
        _, lost_token_path, different_token_path = await storage.list("tokens")
        await storage.delete("certificates/alice/test/lost.example.com")
        await storage.delete(lost_token_path)
        for path, change in (
            ("certificates/alice/test/different.example.com", {"labels": "a=b"}),
            (different_token_path, {"scope": ["delete"]}),
        ):
            stored = await storage.get(path)
            await storage.put(path, {**stored.value, **change}, expected=stored.version)

        api.services.cluster.storage.error = WrongStorage("another storage")
        preview = await (await api.client.get("/api/v1/operations/accept-storage", headers=ADMIN)).get_json()
        api.services.cluster.storage.error = None
        result = await (await api.client.post(PATH, headers=ADMIN)).get_json()
        assert {**preview, "seconds": 0} == {**result, "seconds": 0}
        assert [entries["count"] for entries in preview.values() if isinstance(entries, dict)] == [1, 1, 1, 1]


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


@pytest.mark.exhaustive
async def test_accept_storage_reports_missing_leader(autojump_clock: MockClock) -> None:
    cluster = Follower(write_error=NoQuorum("only 0 of 1 voters can be reached; unreachable: old-host"))

    async def accept() -> None:
        await trio.lowlevel.checkpoint()

    cluster.storage.adopt_storage = accept  # type: ignore[method-assign]
    async with open_api(replaced={"cluster": cluster}) as api:
        response = await api.client.post("/api/v1/operations/accept-storage", headers=ADMIN)
        assert (response.status_code, (await response.get_json())["type"]) == (503, "/problems/no-quorum")
