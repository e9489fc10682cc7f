"""Tests of the server's own backups, with restarts, wrong clocks, full disks and failing mounts."""

from __future__ import annotations

import os
import shutil
import threading
from contextlib import asynccontextmanager
from datetime import timedelta
from types import SimpleNamespace

import attrs
import pyrage
import pytest

from acme_manager.common.config.backup import BackupConfig
from acme_manager.common.config.embedded import EmbeddedConfig, StorageSecret
from acme_manager.common.config.model import VAULT_PKI, ApiKey, Flags, IssuerConfig
from acme_manager.common.errors import StorageUnavailable
from acme_manager.domain.access.token import hash_secret
from acme_manager.domain.cluster import formats
from acme_manager.server.services.backup import folders, scheduler
from acme_manager.server.services.backup.backup import BackupSecretRecord, BackupWriter, track_backup_outcome
from acme_manager.server.services.backup.directory import list_backups, name_new_backup
from acme_manager.server.services.backup.encryption import parse_private_keys
from acme_manager.server.services.backup.secret_keys import derive_key_file
from acme_manager.server.services.monitoring.alerts.rules.backups import find_backup_problems
from acme_manager.server.services.runtime import upgrade_backup
from acme_manager.server.services.settings import Settings
from tests.fakes.offline_ca import CA_BUNDLE, sign_csr
from tests.unit.server.api.audit.helpers import ADMIN, audited, entries
from tests.unit.server.api.harness import open_api
from tests.unit.server.services import harness
from tests.unit.server.services.collections.old_data import read_entries, write_old_entries
from tests.unit.server.services.features.imports.buyer import OWN_CSR, OWN_KEY, Buyer
from tests.unit.server.web.access.helpers import configure_common
from tests.unit.server.web.browser import Form, administrator

SECRET = StorageSecret(bytes(32))
SECRET_KEYS = parse_private_keys(derive_key_file(SECRET))
DAY = timedelta(days=1)


class Node:
    """An in-memory node that is configured for embedded storage."""

    def __init__(self, api, clock):
        self.api = api
        self.clock = clock
        self.deps = api.harness.base
        self.local = api.services.backups.local
        self.restart()

    def restart(self):
        self.scheduler = scheduler.BackupScheduler(self.deps, self.local, self.api.services.backups.status)

    def configure(self, **settings):
        config = self.deps.settings.config
        backup = attrs.evolve(config.backup, **settings)
        self.deps.settings.apply_config(attrs.evolve(config, backup=backup, digest=repr(backup)))

    async def run_after(self, delay=timedelta(minutes=5)):
        self.clock.at += delay
        await self.scheduler.make_due_backups()
        return list_backups(self.local.folder) if self.local.folder.exists() else []

    async def issue(self):
        await self.api.harness.certificates.request(harness.ALICE, harness.certificate_params())

    async def renew(self):
        [certificate] = self.deps.state.certificates.records()
        await self.api.harness.certificates.renew(certificate.id, "test", quiet=True)
        assert self.deps.state.certificates.get(certificate.key).fingerprint != certificate.fingerprint

    @property
    def alerts(self):
        return [problem.code for problem in find_backup_problems(self.api.services.monitoring.alerts.context)]


@pytest.fixture
def open_node(tmp_path, monkeypatch):
    make_settings = harness.settings_with
    (tmp_path / "config.yml").write_text("common: {}\n")

    @asynccontextmanager
    async def open_configured_node(*, daily=True, dev=False, has_vault=False):
        embedded = None if has_vault else EmbeddedConfig(path=tmp_path / "storage", secret=SECRET)

        def make_embedded_settings(*arguments):
            config = make_settings(*arguments).config
            return Settings(attrs.evolve(config, embedded=embedded, backup=BackupConfig(daily=daily)))

        monkeypatch.setattr(harness, "settings_with", make_embedded_settings)
        clock = harness.MovableClock()
        flags = Flags(config_path=str(tmp_path / "config.yml"), env_config_path=str(tmp_path / ".env"), dev=dev)
        async with open_api(clock=clock, flags=flags) as api:
            await api.services.health.backup.refresh_from_storage()
            yield Node(api, clock)

    return open_configured_node


def fill_disk(monkeypatch):
    monkeypatch.setattr(shutil, "disk_usage", lambda _path: SimpleNamespace(free=100 << 20))


@pytest.mark.exhaustive
async def test_restarts_neither_repeat_nor_skip_a_backup(open_node):
    async with open_node() as node:
        [empty] = await node.run_after()
        await node.issue()
        [first] = await node.run_after()
        assert first != empty
        node.restart()
        assert await node.run_after() == [first]
        (node.local.folder / ".killed.new").touch()
        assert len(await node.run_after(DAY)) == 2
        assert not list(node.local.folder.glob(".*.new"))
        assert first.path.name not in (await (await administrator(node.api)).get("backups")).text
        status = await (await node.api.client.get("/api/v1/status", headers=ADMIN)).get_json()
        assert [location["folder"] for location in status["backups"]["locations"]] == [str(node.local.folder)]


async def test_deleting_a_certificate_does_not_replace_the_backup_that_has_it(open_node):
    async with open_node() as node:
        await node.issue()
        [backup] = await node.run_after()
        [certificate] = node.deps.state.certificates.records()
        await node.api.harness.removal.delete(certificate.id, revoke=False)
        assert len(node.deps.state.certificates) == 0
        assert await node.run_after() == [backup]
        node.configure(admin_downloads=True)
        assert await node.run_after() != [backup]


async def test_backup_from_the_future_does_not_suspend_backups(open_node):
    async with open_node() as node:
        await node.run_after(400 * DAY)
        assert len(await node.run_after(-400 * DAY)) == 2


@pytest.mark.exhaustive
async def test_backups_of_a_job_are_neither_deleted_nor_taken_for_daily_backups(open_node, tmp_path, monkeypatch):
    monkeypatch.setattr(folders, "require_mounted", lambda _folder, _state_folder: None)
    share = tmp_path / "share"
    share.mkdir()
    async with open_node() as node:
        [first] = await node.run_after()
        job_backups = {
            name_new_backup(folder, first.made + timedelta(days=day, seconds=1), first.cluster)
            for folder in (share, node.local.folder)
            for day in range(-10, 10)
        }
        for backup in job_backups:
            backup.path.write_text("backup")
        node.configure(folders=(share,))
        for _ in range(8):
            await node.run_after(DAY)
        assert all(backup.has_content() for backup in job_backups)
        for folder in (share, node.local.folder):
            assert len(set(list_backups(folder)) - job_backups) == 7
            assert len(list(folder.glob(".*.by-server"))) == 7


async def test_own_recipient_excludes_the_storage_secret_at_once(open_node):
    key = pyrage.x25519.Identity.generate()
    async with open_node() as node:
        [backup] = await node.run_after()
        assert pyrage.decrypt(backup.path.read_bytes(), SECRET_KEYS)
        node.configure(recipients=(str(key.to_public()),))
        [backup] = await node.run_after()
        assert pyrage.decrypt(backup.path.read_bytes(), [key])
        with pytest.raises(pyrage.DecryptError):
            pyrage.decrypt(backup.path.read_bytes(), SECRET_KEYS)


async def test_full_disk_keeps_old_backups_and_does_not_stop_renewals(open_node, monkeypatch):
    async with open_node() as node:
        await node.issue()
        backups = await node.run_after()
        with monkeypatch.context() as patch:
            fill_disk(patch)
            assert await node.run_after(DAY) == backups
            assert node.alerts == ["backup failed"]
            await node.renew()
        assert len(await node.run_after()) == 2
        assert node.alerts == []


async def test_missing_mount_is_a_failure_until_the_folder_is_removed(open_node, tmp_path):
    (tmp_path / "unmounted").mkdir()
    async with open_node() as node:
        node.configure(folders=(tmp_path / "missing", tmp_path / "unmounted"))
        assert await node.run_after()
        assert node.alerts == ["backup failed"] * 2
        assert not list_backups(tmp_path / "unmounted")
        node.configure(folders=())
        await node.run_after()
        assert node.alerts == []


async def test_hanging_mount_takes_one_thread_and_blocks_nothing(open_node, tmp_path, monkeypatch):
    hanging = tmp_path / "hanging"
    working = tmp_path / "working"
    working.mkdir()
    released = threading.Event()
    hanging_calls = []

    def hang(folder, _state_folder):
        if folder == hanging:
            hanging_calls.append(folder)
            released.wait(60)

    monkeypatch.setattr(folders, "require_mounted", hang)
    async with open_node() as node:
        await node.issue()
        try:
            node.configure(folders=(hanging,))
            with monkeypatch.context() as patch:
                patch.setattr(scheduler, "_COPY_TIMEOUT_SECONDS", 0.05)
                while not hanging_calls:
                    await node.run_after()
            node.configure(folders=(hanging, working))
            backups = await node.run_after(DAY)
            await node.renew()
            assert node.alerts == ["backup failed"]
            assert len(hanging_calls) == 1
            assert (working / backups[-1].path.name).read_bytes() == backups[-1].path.read_bytes()
        finally:
            released.set()


async def test_old_storage_is_converted_only_after_a_backup_of_its_raw_records(open_node, monkeypatch):
    async with open_node(daily=False) as node:
        storage = node.api.harness.storage
        old_token = {"tokenHash": hash_secret("s"), "username": "alice", "scope": ["read"], "expires": "Never"}
        storage.seed("tokens/alice/old", old_token)
        await write_old_entries(storage, {"restore-hold/x": '["x"]'})
        guard = node.deps.ring.storage
        guard.awaits_conversion = True
        upgrade = node.api.harness.upgrade.storage
        with monkeypatch.context() as patch:
            fill_disk(patch)
            with pytest.raises(
                StorageUnavailable, match=r"only after a backup, which failed .* the disk is almost full"
            ):
                await upgrade.prepare_storage(after_rollback=False)
        assert (guard.awaits_conversion, await read_entries(storage)) == (True, {})
        backed_up = {}
        write_line = BackupWriter.write_line

        async def record_line(writer, line):
            if isinstance(line, BackupSecretRecord):
                backed_up[line.key] = line.versions[-1]
            await write_line(writer, line)

        monkeypatch.setattr(BackupWriter, "write_line", record_line)
        await upgrade.prepare_storage(after_rollback=False)
        assert (guard.awaits_conversion, await read_entries(storage)) == (False, {"restore-hold/x": '["x"]'})
        assert backed_up["alice/old"] == old_token
        assert "moved" not in backed_up[".acme-manager/kept-entries"]
        assert len(list_backups(node.local.upgrade_folder)) == 1


async def test_format_switch_waits_for_a_backup_without_daily_backups(open_node, monkeypatch):
    async with open_node(daily=False) as node:
        monkeypatch.setattr(type(node.deps.ring), "get_data_format", lambda _ring: formats.NEWEST - 1)
        with monkeypatch.context() as patch:
            fill_disk(patch)
            await node.run_after()
            assert node.deps.context.upgrade_backup.delays_format_switch()
            assert node.alerts == ["backup failed"]
        assert await node.run_after() == []
        assert not node.deps.context.upgrade_backup.delays_format_switch()
        assert len(list_backups(node.local.upgrade_folder)) == 1
        assert node.alerts == []


async def test_late_format_switch_waits_for_a_fresh_backup(open_node, monkeypatch):
    async with open_node(daily=False) as node:
        monkeypatch.setattr(type(node.deps.ring), "get_data_format", lambda _ring: formats.NEWEST - 1)
        state = node.deps.context.upgrade_backup
        await node.run_after()
        [first] = list_backups(node.local.upgrade_folder)
        await node.run_after(timedelta(days=7))
        assert list_backups(node.local.upgrade_folder) == [first], "no switch is due"
        with monkeypatch.context() as patch:
            patch.setattr(upgrade_backup, "_MAX_AGE_SECONDS", -1)
            assert state.delays_format_switch()
        await node.run_after()
        assert max(backup.made for backup in list_backups(node.local.upgrade_folder)) == node.clock.at
        assert not state.delays_format_switch()


@pytest.mark.parametrize("layout", ["usual", "read-only parent", "volume of a container", "disk of a host"])
def test_backups_are_in_a_folder_that_is_writable_and_lasts(tmp_path, monkeypatch, layout):
    storage = tmp_path / "storage"
    storage.mkdir()
    monkeypatch.setattr(folders, "is_in_container", lambda: layout != "disk of a host")
    with monkeypatch.context() as patch:
        if layout == "read-only parent":
            patch.setattr(os, "access", lambda path, mode: path.exists() and (path != tmp_path or mode != os.W_OK))
        elif layout != "usual":
            patch.setattr(os.path, "ismount", lambda path: path == storage)
        folder = folders.choose_local_folder(storage)
    assert folder.parent == (tmp_path if layout in {"usual", "disk of a host"} else storage)
    folders.prepare_local_folder(folder)
    assert folders.choose_local_folder(storage) == folder, "another user or sandbox finds the same backups"


@pytest.mark.exhaustive
async def test_format_switch_waits_for_a_backup_that_outlasts_daily_backups(open_node, monkeypatch):
    async with open_node() as node:
        await node.issue()
        monkeypatch.setattr(type(node.deps.ring), "get_data_format", lambda _ring: formats.NEWEST - 1)
        with monkeypatch.context() as patch:
            fill_disk(patch)
            await node.run_after()
            assert node.deps.context.upgrade_backup.delays_format_switch()
            await node.renew()
        await node.run_after()
        assert not node.deps.context.upgrade_backup.delays_format_switch()
        [backup] = list_backups(node.local.upgrade_folder)
        for _ in range(8):
            daily_backups = await node.run_after(DAY)
        assert len(daily_backups) == 7
        assert list_backups(node.local.upgrade_folder) == [backup]


@pytest.mark.exhaustive
@pytest.mark.parametrize("interface", ["api", "ui"])
async def test_backup_job_is_independent_of_daily_backups_and_can_be_removed(open_node, tmp_path, interface):
    async with open_node() as node:
        job_time = node.clock.now()
        async with track_backup_outcome(node.deps.storage, "certificates", job_time, DAY.total_seconds()):
            pass
        await node.api.services.health.backup.refresh_from_storage()
        assert await node.run_after()
        assert node.alerts == []
        await node.run_after(2 * DAY)
        node.configure(folders=(tmp_path / "nas",))
        assert node.alerts == ["backup"]
        metric = "acme_manager_backup_last_success_timestamp_seconds"
        assert node.deps.context.registry.get_sample_value(metric) == job_time.timestamp()

        if interface == "api":
            assert (await node.api.client.delete("/api/v1/backups/job", headers=ADMIN)).status_code == 204
        else:
            admin = await administrator(node.api)
            page = await admin.get("backups")
            assert "Overdue" in page.text
            await admin.submit(page.form("backup-job-remove"))
        assert node.alerts == []
        assert node.deps.context.registry.get_sample_value(metric) == node.clock.now().timestamp()


async def test_access_review_lists_a_downloaded_backup(open_node):
    async with open_node() as node, audited(node.api):
        node.configure(admin_downloads=True)
        api_keys = [ApiKey(hash=hash_secret("key-of-ann"), purpose="ann"), *node.deps.settings.config.common.api_keys]
        configure_common(node.api.services, api_keys=tuple(api_keys))
        await node.api.client.post("/api/v1/backups/download", headers={"X-API-Key": "key-of-ann"})
        [entry] = await entries(node.api, "?action=storage.download")
        query = "?api_key=ann"
        review = await (await node.api.client.get(f"/api/v1/access-review{query}", headers=ADMIN)).get_json()
        assert review["downloaded_backups"] == [entry["object"]]


@pytest.mark.exhaustive
async def test_only_the_explicit_choice_ends_the_alert_about_missing_backups(open_node):
    async with open_node(daily=False) as node:
        assert node.alerts == []
        await node.issue()
        assert not await node.run_after()
        admin = await administrator(node.api)
        overview = await admin.get()
        assert "No backups are scheduled" in overview.text
        await admin.submit(Form.read(overview.id("get-started").all("form")[0]))  # dismisses the checklist
        assert node.alerts == ["backups off"]
        await admin.submit((await admin.get("backups")).form("get-started"))
        assert node.alerts == []


def add_private_issuer(node, **storage_settings):
    config = node.deps.settings.config
    issuers = {**config.issuers, "private": IssuerConfig(name="private", type=VAULT_PKI, role="servers")}
    embedded = attrs.evolve(config.embedded, **storage_settings)
    node.deps.settings.apply_config(attrs.evolve(config, issuers=issuers, embedded=embedded))


async def record_backup_job(node, *, is_on_own_disk):
    interval = DAY.total_seconds()
    storage = node.deps.storage
    async with track_backup_outcome(storage, "certificates", node.clock.now(), interval, is_on_own_disk=is_on_own_disk):
        pass
    await node.api.services.health.backup.refresh_from_storage()


@pytest.mark.exhaustive
@pytest.mark.parametrize("remedy", ["folder", "job", "snapshots", "confirmation"])
async def test_private_ca_has_an_alert_until_backups_leave_the_disk(open_node, tmp_path, monkeypatch, remedy):
    async with open_node() as node:
        await node.issue()
        assert await node.run_after()
        assert node.alerts == [], "a public CA can issue its certificates again"
        add_private_issuer(node)
        assert node.alerts == ["backups on same disk"]
        add_private_issuer(node, snapshot_path=tmp_path / "snapshots")
        await record_backup_job(node, is_on_own_disk=True)
        await node.run_after()
        assert node.alerts == ["backups on same disk"]

        if remedy == "folder":
            monkeypatch.setattr(folders, "is_on_own_disk", lambda _path, _state_folder: False)
            (tmp_path / "nas").mkdir()
            node.configure(folders=(tmp_path / "nas",))
        elif remedy == "job":
            await record_backup_job(node, is_on_own_disk=False)
        elif remedy == "snapshots":
            monkeypatch.setattr(scheduler, "is_on_own_disk", lambda _path, _state_folder: False)
        else:
            admin = await administrator(node.api)
            await admin.submit((await admin.get("backups")).form("get-started"))
        await node.run_after()
        assert node.alerts == []


async def test_imported_key_has_an_alert_while_backups_stay_on_the_disk(open_node):
    async with open_node() as node:
        buyer = Buyer(node.api, node.api.token(username="alice"))
        await buyer.upload(sign_csr(OWN_CSR), CA_BUNDLE, OWN_KEY, name="shop", accept_warnings=True)
        assert await node.run_after()
        assert node.alerts == ["backups on same disk"]


@pytest.mark.exhaustive
@pytest.mark.parametrize("kind", ["vault", "dev", "test copy"])
async def test_other_servers_get_no_reminder(open_node, kind):
    async with open_node(daily=kind == "test copy", dev=kind == "dev", has_vault=kind == "vault") as node:
        await node.issue()
        config = node.deps.settings.config
        common = attrs.evolve(config.common, test_copy=kind == "test copy")
        node.deps.settings.apply_config(attrs.evolve(config, common=common))
        checklist = await (await node.api.client.get("/api/v1/get-started", headers=ADMIN)).get_json()
        assert "backup" not in [step["step"] for step in checklist["steps"]]
        assert node.alerts == []


async def test_download_needs_the_setting_and_a_stored_audit_entry(open_node, monkeypatch):
    async def fail_to_write(*_arguments, **_options):
        raise StorageUnavailable("read-only")

    async with open_node() as node, audited(node.api):

        async def download():
            return await node.api.client.post("/api/v1/backups/download", headers=ADMIN)

        assert (await download()).status_code == 409
        node.configure(admin_downloads=True)
        assert pyrage.decrypt(await (await download()).get_data(), SECRET_KEYS)
        assert len(await entries(node.api, "?action=storage.download")) == 2
        with monkeypatch.context() as patch:
            patch.setattr(node.api.harness.storage, "put", fail_to_write)
            assert (await download()).status_code == 503


async def test_download_leaves_the_daily_backups_unchanged(open_node, monkeypatch):
    async with open_node() as node, audited(node.api):

        async def download():
            node.clock.at += timedelta(minutes=1)
            return await node.api.client.post("/api/v1/backups/download", headers=ADMIN)

        node.configure(admin_downloads=True)
        [daily] = await node.run_after()
        files = set(node.local.folder.iterdir())
        content = await (await download()).get_data()
        assert pyrage.decrypt(content, SECRET_KEYS)
        assert await node.run_after() == [daily]
        assert content != daily.path.read_bytes()

        monkeypatch.setattr("acme_manager.server.actions.backups._NEW_BACKUP_TIMEOUT_SECONDS", 0)
        assert await (await download()).get_data() == daily.path.read_bytes()
        monkeypatch.setattr("acme_manager.server.actions.backups._MAX_DOWNLOAD_BYTES", 10)
        assert (await download()).status_code == 409
        assert set(node.local.folder.iterdir()) == files
