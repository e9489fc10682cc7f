"""KV engines that are set up differently from the manual, at a real OpenBao."""

from __future__ import annotations

import attrs
import httpx
import pytest
from prometheus_client import CollectorRegistry

from acme_manager.common.config.model import VaultConfig
from acme_manager.common.errors import StorageUnavailable
from acme_manager.common.ports.storage import VersionedValue
from acme_manager.common.storage.vault import open_vault
from acme_manager.common.util.concurrency import map_concurrently
from tests.integration.site import case, eventually
from tests.integration.storage.roles import SHIPPED_POLICY, make_role, set_policy
from tests.support.servers.openbao import OpenBao, product

KEY = "certificates/o/le/example.com"


async def mounted(bao: OpenBao, engine: str, version: str, *, namespace: str = "", **settings: object) -> VaultConfig:
    """Mount an engine, and return the configuration of a role with our policy for it."""
    config = await make_role(bao, engine)
    await set_policy(bao, engine, SHIPPED_POLICY.read_text().replace('"secret/', f'"{namespace}{engine}/'))
    await bao.api("POST", f"auth/approle/role/{engine}", {"token_policies": [engine], "token_no_default_policy": True})
    await bao.api("POST", f"{namespace}sys/mounts/{engine}", {"type": "kv", "options": {"version": version}})

    async def configured() -> bool:
        try:
            await bao.api("POST", f"{engine}/config", settings)
        except httpx.HTTPStatusError:  # a new engine of version 2 refuses everything for a moment
            return False
        return True

    if settings:
        await eventually(configured)
    return attrs.evolve(config, secret_engine=f"{namespace}{engine}")


async def test_a_sealed_namespace_is_not_taken_for_a_sealed_server(bao: OpenBao) -> None:
    if not product().namespaces:
        pytest.skip("it has no namespaces")
    shamir = 'seal "shamir" {\n shares = 1\n threshold = 1\n}'
    await bao.api("POST", "sys/namespaces/team", {"seal": shamir})
    await bao.api("PUT", "sys/namespaces/team/seal")
    config = attrs.evolve(await make_role(bao), retry_max=0)
    async with open_vault(attrs.evolve(config, namespace="team"), CollectorRegistry()) as storage:
        with pytest.raises(StorageUnavailable, match=r"^the namespace 'team' is sealed; unseal it"):
            await storage.get(KEY)


async def test_engines_that_differ_from_the_documentation(bao: OpenBao) -> None:
    with case("version 1 is named, and nothing is written to it"):
        async with open_vault(await mounted(bao, "old", "1"), CollectorRegistry()) as storage:
            assert "('old') is KV version 1, but must be KV version 2" in (await storage.check_health() or "")
            with pytest.raises(StorageUnavailable, match=r"is KV version 1.*set it to a KV version 2 engine"):
                await storage.put(KEY, {"n": 1}, expected=0)
        with pytest.raises(httpx.HTTPStatusError, match="404"):
            await bao.api("LIST", "old/data/certificates")

    with case("so is an engine of another type"):
        config = attrs.evolve(await make_role(bao), secret_engine="cubbyhole")
        async with open_vault(config, CollectorRegistry()) as storage:
            assert str(await storage.check_health()).endswith(
                "is of type 'cubbyhole', but must be KV version 2: "
                "set it to a KV version 2 engine, and restart the server"
            )

    with case("a version that will expire is not deleted yet, and people are told that it will"):
        registry = CollectorRegistry()
        config = await mounted(bao, "expiring", "2", delete_version_after="24h")
        async with open_vault(config, registry) as storage:
            assert await storage.deletions.check_auto_deletion() == {}
            await storage.put(KEY, {"n": 1}, expected=0)
            assert "delete records that are in use" in str(await storage.deletions.check_auto_deletion())
            await storage.put(KEY, {"n": 2}, expected=1)
            assert [version.deleted for version in await storage.list_versions(KEY)] == [False, False]
            await storage.delete(KEY)
            assert [version.deleted for version in await storage.list_versions(KEY)] == [False, True]
        assert registry.get_sample_value("acme_manager_vault_expiring_records_total") == 2

    with case("an engine that requires check-and-set gets it"):
        async with open_vault(await mounted(bao, "strict", "2", cas_required=True), CollectorRegistry()) as storage:
            await storage.put(KEY, {"n": 1}, expected=0)
            assert await storage.get(KEY) == VersionedValue({"n": 1}, 1)
            await storage.delete(KEY)
            await storage.put(KEY, {"n": 2}, expected=1)
            await storage.destroy_versions(KEY, [1])
            await storage.purge(KEY)
            assert await storage.check_health() is None

    if product().namespaces:
        with case("an engine may be in a namespace below that of the login"):
            await bao.api("POST", "sys/namespaces/team", {})
            async with open_vault(await mounted(bao, "below", "2", namespace="team/"), CollectorRegistry()) as storage:
                await storage.put(KEY, {"n": 1}, expected=0)
                assert await storage.list("certificates/o/le") == [KEY]
                assert await storage.check_health() is None
            assert (await bao.api("GET", f"team/below/data/{KEY}"))["data"]["data"] == {"n": 1}

    with case("a quota that always asks for a pause of 0 seconds delays requests, and none fails"):
        config = attrs.evolve(await make_role(bao), retry_wait_min=1, retry_wait_max=4)
        await bao.api("POST", "sys/quotas/config", {"enable_rate_limit_response_headers": True})
        await bao.api("POST", "sys/quotas/rate-limit/all", {"rate": 8, "interval": "1s", "path": "secret/"})
        registry = CollectorRegistry()
        async with open_vault(config, registry) as storage:
            await map_concurrently(storage.get, [f"{KEY}-{number}" for number in range(24)], max_concurrency=24)
        assert registry.get_sample_value("acme_manager_vault_request_retries_total")
