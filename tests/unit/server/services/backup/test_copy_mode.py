"""A test copy of a backup can't act on production, and can't be mistaken for production."""

import re

import attrs
import pytest
import trio
from msgspec.structs import replace
from structlog.testing import capture_logs

from acme_manager.common.config.model import CommonConfig, Flags
from acme_manager.common.errors import BackupInvalid, ConfigInvalid, Conflict
from acme_manager.common.util.concurrency import run_in_background
from acme_manager.server.cli.data.copy_mode import require_isolated_test_copy
from acme_manager.server.workers.leader import register_leader_term
from tests.unit.server.api.harness import ADMIN, open_api
from tests.unit.server.cli.data.backup_commands import CONFIG, IDENTITY, create_storage
from tests.unit.server.ring.harness import restart, until, virtually
from tests.unit.server.services.backup.helpers import create_backup_bytes, restore

TEST_COPY = CommonConfig(test_copy=True)


@pytest.mark.exhaustive
async def test_every_route_but_logins_and_downloads_refuses_changes():
    async with open_api(common=TEST_COPY) as api:
        allowed = set()
        for rule in api.app.url_map.iter_rules():
            path = re.sub("<[^>]+>", "1", rule.rule)
            for method in rule.methods - {"GET", "HEAD", "OPTIONS"}:
                response = await api.client.open(path, method=method, headers=ADMIN)
                if response.status_code != 409:
                    allowed.add(path.rpartition("/")[2])
        assert allowed == {"login", "login-owner", "logout", "certificate-key", "key", "pkcs12"}
        as_agent = api.token() | {"User-Agent": "acme-manager-client/0.1.0"}
        assert (await api.client.get("/api/v1/certificate/metadata", headers=as_agent)).status_code == 503
        assert "Test copy" in await (await api.client.get("/ui/login")).get_data(as_text=True)


@pytest.mark.exhaustive
@pytest.mark.parametrize("is_copy", [True, False])
async def test_copy_runs_no_worker_that_reaches_production(is_copy, autojump_clock):
    async with open_api(common=CommonConfig(test_copy=is_copy)) as api:
        tasks = api.harness.base.tasks
        register_leader_term(api.harness.base, api.harness.leader, lambda _term: None)
        async with run_in_background(*tasks.term_tasks[-1].background_loops, *tasks.on_every_node.loops):
            await trio.sleep(1)
            workers = {run.worker for run in tasks.runs.latest_runs()}
        outgoing = {"renewal", "revocations", "left TXT records", "endpoint checks", "notifications", "issuer health"}
        assert workers & outgoing == (set() if is_copy else outgoing)
        with capture_logs() as log:
            api.services.audit.record_system_action("problem.begin", None)
        assert any(line["event"] == "audit" for line in log) != is_copy


async def test_restore_marks_the_copy_and_never_replaces_production():
    production = create_storage("production")
    backup = await create_backup_bytes(production)
    with pytest.raises(Conflict, match="may be production's"):
        await restore(backup, production, replacing=True, as_test_copy=True)
    copy = create_storage("", "")
    for replacing in (False, True):
        await restore(backup, copy, replacing=replacing, as_test_copy=True)
    identity = (await copy.get(IDENTITY)).value
    assert (identity["test_copy"], identity["format"]) == (True, 25)
    with pytest.raises(BackupInvalid, match="test copy"):
        await create_backup_bytes(copy)
    await restore(backup, copy, replacing=True)
    assert "test_copy" not in (await copy.get(IDENTITY)).value


@pytest.mark.exhaustive
def test_node_without_the_setting_never_leads_a_copy():
    async def scenario(harness):
        await harness.start(1)
        node = await harness.agreed()
        await trio.sleep(10)
        harness.fences.identity = replace(harness.fences.identity, test_copy=True)
        node = await restart(harness, node, harness.fences)
        await until(lambda: "set common.test_copy" in str(node.ring.storage.error), 60)
        await trio.sleep(120)
        assert not node.ring.is_leader()

    virtually(scenario)


def test_copy_refuses_the_addresses_of_other_nodes_except_in_a_pod(monkeypatch):
    monkeypatch.delenv("KUBERNETES_SERVICE_HOST", raising=False)
    config = attrs.evolve(CONFIG, common=attrs.evolve(TEST_COPY, ring_members=("127.0.0.2",)))
    with pytest.raises(ConfigInvalid, match=r"remove common\.ring_members and --ring\.join-members"):
        require_isolated_test_copy(config, Flags(ring_join_members="127.0.0.2:7946"))
    monkeypatch.setenv("KUBERNETES_SERVICE_HOST", "127.0.0.1")
    require_isolated_test_copy(attrs.evolve(CONFIG, common=TEST_COPY), Flags(ring_join_members="127.0.0.2:7946"))


@pytest.mark.parametrize("is_copy", [True, False])
async def test_copy_does_not_ask_for_a_review_of_the_restore(is_copy):
    async with open_api(common=CommonConfig(test_copy=is_copy)) as api:
        reviews = api.services.access.restore_reviews
        await reviews.record_rollback([], ["web"])
        assert bool(list(reviews.find_problems())) != is_copy
