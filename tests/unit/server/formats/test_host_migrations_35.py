"""In format 35, a migration lists the IDs that it has granted. From format 36, the token's bindings have grants."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from acme_manager.domain.audit.entries import SYSTEM_ACTOR
from acme_manager.domain.certificates.certificate import CertificateId
from tests.unit.server.api.harness import open_api
from tests.unit.server.api.hosts.migrating_host import (
    BLOG,
    SHOP,
    UNFORWARDED,
    MigratingHost,
    list_domains,
)
from tests.unit.server.services.harness import ALICE, certificate_params
from tests.unit.server.services.stored_data import build_storage_with

pytestmark = pytest.mark.exhaustive

RECORDED = json.loads((Path(__file__).parents[3] / "data" / "host-migrations-35.json").read_text())


def get_recorded_host(api, name):
    return MigratingHost(api.client, RECORDED["codes"][name], bearer=RECORDED["bearer"])


async def read_listed_keys(api, host):
    stored = await api.harness.storage.get(f"certificates/.acme-manager/host-migrations/{host.id}")
    return json.loads(stored.value["record"]).get("granted_keys", [])


async def has_stored_grants(api):
    (path,) = await api.harness.storage.list("tokens")
    return any("grants" in binding for binding in (await api.harness.storage.get(path)).value["bindings"])


async def test_undo_takes_back_only_what_the_recorded_migration_has_granted():
    async with open_api(storage=await build_storage_with(RECORDED["storage"])) as api:
        await api.harness.upgrade.storage.run_due_steps()
        older = get_recorded_host(api, "older")
        await get_recorded_host(api, "newer").report("undone", SHOP)
        assert await older.list_readable() == [UNFORWARDED, "news", SHOP]
        await older.report("undone", BLOG, UNFORWARDED)
        assert await older.list_readable() == [UNFORWARDED, SHOP]
        assert await has_stored_grants(api)
        assert await read_listed_keys(api, older) == []
        await older.report("undone", SHOP)
        assert (await older.list_readable(), list_domains(api)) == ([UNFORWARDED], [UNFORWARDED])


async def test_failure_keeps_what_a_newer_recorded_migration_uses():
    async with open_api(storage=await build_storage_with(RECORDED["storage"])) as api:
        await api.harness.upgrade.storage.run_due_steps()
        older = get_recorded_host(api, "older")
        await older.report("not_migrated", SHOP)
        assert SHOP in await older.list_readable()
        await get_recorded_host(api, "newer").report("undone", SHOP)
        assert SHOP not in await older.list_readable()


async def test_undo_takes_back_the_replacement_of_a_recorded_certificate():
    async with open_api(storage=await build_storage_with(RECORDED["storage"])) as api:
        await api.harness.upgrade.storage.run_due_steps()
        await api.harness.removal.delete(CertificateId("alice", "test", SHOP), revoke=False, actor=SYSTEM_ACTOR)
        await api.harness.certificates.request(ALICE, certificate_params(domain=SHOP))
        older = get_recorded_host(api, "older")
        assert SHOP in await older.list_readable()
        await older.report("undone", SHOP)
        assert SHOP not in await older.list_readable()
        assert SHOP in list_domains(api)
