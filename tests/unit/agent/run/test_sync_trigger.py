"""When the agent's service starts a run of automatic sync. The unit, the web servers and the server are fakes."""

from __future__ import annotations

import subprocess
from contextlib import asynccontextmanager
from datetime import UTC, datetime
from unittest.mock import Mock

import pytest
import trio
from msgspec.structs import replace

from acme_manager import __version__
from acme_manager.agent.automatic_sync.reloads import RunningWebServers, WebServerReload
from acme_manager.agent.automatic_sync.report import AutomaticSyncReporter
from acme_manager.agent.automatic_sync.settings import get_settings_path
from acme_manager.agent.automatic_sync.state import PendingNameRecord, load_state, save_state
from acme_manager.agent.config.model import CommonSection
from acme_manager.agent.run import sync_trigger
from acme_manager.common.util.concurrency import run_in_background
from acme_manager.domain.hosts.automatic_sync import PendingNameState
from acme_manager.domain.hosts.migration import MigrationCredentials, MigrationState
from acme_manager.domain.hosts.sync import NameResult, NameStatus, NameVerification

HOUR = 3600
EPOCH = 1_800_000_000


class Service:
    """A trigger in virtual time. A run of the unit leaves nothing pending."""

    def __init__(self, folder, monkeypatch):
        self.folder = folder
        self.config_file = folder / "client-config.yml"
        self.run_count = 0
        self.request_count = 0
        self.digest = "first"
        self.has_unloaded_edits = False
        self.unit_error = ""
        self.name_status = NameStatus.MISSING
        self.proposal_state = MigrationState.PROPOSED
        get_settings_path(self.config_file).write_text("{}")
        self.runner = Mock(automatic_sync=AutomaticSyncReporter(), open_server_client=self._open_server_client)
        self.runner.lost_names = set()
        self.runner.event_streams.loop_seen_at = 0
        self.runner.flags.config_path = str(self.config_file)
        self.runner.last_configuration.common = CommonSection(certificate_dir=folder)
        self.runner.clock.now = lambda: datetime.fromtimestamp(self.unix_now, UTC)
        self.trigger = sync_trigger.AutomaticSyncTrigger(self.runner, lambda: None)
        monkeypatch.setattr(sync_trigger, "SYSTEMD_RUNTIME_DIR", folder)
        monkeypatch.setattr(sync_trigger, "SETTINGS_FILE", folder / "no-relay")
        monkeypatch.setattr(sync_trigger, "observe_web_servers", self._observe)
        monkeypatch.setattr(sync_trigger, "run_folder_io_in_thread", self._call_without_thread)
        monkeypatch.setattr(trio, "run_process", self._run_unit)

    @property
    def unix_now(self):
        return EPOCH + trio.current_time()

    def update_state(self, **fields):
        save_state(self.folder, replace(load_state(self.folder), **fields))

    def reload(self, digest):
        self.digest = digest
        (self.folder / "pid").write_text(digest)

    async def count_runs(self, seconds):
        before = self.run_count
        self.trigger.poll()
        await trio.sleep(seconds)
        return self.run_count - before

    async def send_sync_request(self, _path, params, _response_type):
        self.request_count += 1
        return NameVerification(names=dict.fromkeys(params.names, NameResult(status=self.name_status)))

    async def send_migration_request(self, _path, _params):
        return Mock(state=self.proposal_state)

    @asynccontextmanager
    async def _open_server_client(self, _common):
        yield self

    async def _call_without_thread(self, _folder, function, *arguments, **_options):
        return function(*arguments)

    def _observe(self, *_):
        edited_since = float(self.has_unloaded_edits)
        reload = WebServerReload(web_server="nginx", generation="", loaded_digest="", edited_since=edited_since)
        return RunningWebServers(reloads={"main": reload}, digest=self.digest, reload_signals=[self.folder / "pid"])

    async def _run_unit(self, command, **_options):
        self.run_count += 1
        if not self.unit_error:
            self.update_state(
                last_run_at=self.unix_now, examined_digest=self.digest, next_run_at=0, names={}, proposal=None
            )
        return subprocess.CompletedProcess(command, 0, stderr=self.unit_error.encode())


@pytest.fixture(name="service")
async def fixture_service(tmp_path, monkeypatch, autojump_clock):
    service = Service(tmp_path, monkeypatch)
    async with run_in_background(service.trigger.start_runs_when_due):
        service.trigger.notice_verification()
        assert await service.count_runs(5) == 1
        yield service


async def test_idle_host_starts_no_run_and_sends_no_request(service, autojump_clock):
    assert (await service.count_runs(24 * HOUR), service.request_count) == (0, 0)


async def test_each_newly_lost_name_starts_one_run(service, autojump_clock):
    for lost_names, run_count in (({"a.test"}, 1), ({"a.test"}, 0), ({"a.test", "b.test"}, 1), (set(), 0)):
        service.runner.lost_names = lost_names
        service.trigger.notice_verification()
        assert await service.count_runs(5) == run_count


async def test_only_a_loaded_change_starts_a_run(service, autojump_clock):
    service.reload("first")
    assert await service.count_runs(5) == 0
    service.has_unloaded_edits = True
    service.reload("second edit")
    service.update_state(next_run_at=service.unix_now)
    assert await service.count_runs(2 * HOUR) == 0
    service.has_unloaded_edits = False
    service.reload("third")
    assert await service.count_runs(1) == 1


@pytest.mark.exhaustive
async def test_name_that_has_waited_for_weeks_starts_a_run_soon_after_it_points_here(service, autojump_clock):
    record = PendingNameRecord(
        state=PendingNameState.WAITS_FOR_DNS, since=service.unix_now, last_status=NameStatus.MISSING
    )
    service.update_state(names={"late.test": record})
    assert await service.count_runs(14 * 24 * HOUR) == 0
    assert service.request_count < 14 * 24 * 5
    service.name_status = NameStatus.REACHES_HOST
    assert await service.count_runs(16 * 60) == 1


@pytest.mark.exhaustive
async def test_decided_proposal_and_due_retry_each_start_one_run(service, autojump_clock):
    service.update_state(proposal=MigrationCredentials(id="id", secret="secret"))
    assert await service.count_runs(HOUR) == 0
    service.proposal_state = MigrationState.CONFIRMED
    assert await service.count_runs(20) == 1
    service.update_state(next_run_at=service.unix_now + 300)
    assert [await service.count_runs(seconds) for seconds in (299, 2, HOUR)] == [0, 1, 0]


async def test_unit_that_does_not_run_is_reported_and_retried_with_backoff(service, autojump_clock):
    def read_error():
        return service.runner.automatic_sync.build_report(service.config_file, service.folder, service.unix_now).error

    service.unit_error = "Unit is masked."
    service.reload("second")
    assert 2 < await service.count_runs(HOUR) < 12
    assert "Unit is masked." in read_error()
    service.unit_error = ""
    assert (await service.count_runs(HOUR), read_error()) == (1, "")


async def test_nothing_runs_after_automatic_sync_is_turned_off(service, autojump_clock):
    get_settings_path(service.config_file).unlink()
    service.reload("second")
    assert await service.count_runs(HOUR) == 0


async def test_each_check_that_finds_a_redirect_loop_starts_one_run(service, autojump_clock):
    run_counts = []
    for loop_seen_at in (EPOCH, EPOCH, 0, EPOCH, EPOCH + 120):  # a new stream has no event at first
        service.runner.event_streams.loop_seen_at = loop_seen_at
        run_counts.append(await service.count_runs(60))
    assert run_counts == [1, 0, 0, 0, 1]


@pytest.mark.parametrize(("agent_version", "run_count"), [("", 1), (__version__, 0)])
async def test_upgrade_starts_one_run(tmp_path, monkeypatch, autojump_clock, agent_version, run_count):
    service = Service(tmp_path, monkeypatch)
    service.update_state(examined_digest=service.digest, agent_version=agent_version)
    async with run_in_background(service.trigger.start_runs_when_due):
        service.trigger.notice_verification()
        assert await service.count_runs(24 * HOUR) == run_count
