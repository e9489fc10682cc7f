"""The entries from `init` reach storage exactly once."""

from __future__ import annotations

from datetime import timedelta
from unittest.mock import patch

import pytest

from acme_manager.common.config.stored_dns_credentials import DnsCredentialsParams
from acme_manager.common.errors import Conflict, Unavailable
from acme_manager.common.util.concurrency import run_in_background
from acme_manager.server.cli.installation.init_stored_entries import build_initial_entries
from acme_manager.server.services.issuer_settings import wiring
from acme_manager.server.services.issuer_settings.initial_entries import InitialEntriesImporter, write_initial_entries
from tests.unit.server.api.issuers.issuer_settings import CA, DNS, SECRET
from tests.unit.server.http_server.forwarding.helpers import eventually
from tests.unit.server.services.harness import open_harness

ENTRIES = build_initial_entries({"public": CA}, DnsCredentialsParams(**DNS))


async def import_entries(node, path):
    service = node.services.issuer_settings
    importer = InitialEntriesImporter(path=path, store=service.store, validator=service.validator, audit=node.audit)
    await importer.import_entries()


async def test_copy_of_the_file_does_not_bring_deleted_entries_back(tmp_path):
    path = tmp_path / "entries"
    write_initial_entries(path, ENTRIES)
    async with open_harness() as node:
        await import_entries(node, path)
        assert node.services.settings.chosen_default_issuer == "public"
        await node.services.issuer_settings.actions.delete_issuer("public", force=False)
        await node.services.issuer_settings.actions.delete_dns_credentials("rfc2136-dns", force=False)
    write_initial_entries(path, ENTRIES)
    async with open_harness(node.storage) as restarted:
        await import_entries(restarted, path)
        assert "public" not in restarted.services.settings.issuers
        assert not restarted.services.settings.config.dns_credentials
    assert not path.exists()


async def test_file_stays_until_storage_has_the_entries(tmp_path):
    path = tmp_path / "entries"
    write_initial_entries(path, ENTRIES)
    async with open_harness() as node:
        with patch.object(type(node.storage), "put", side_effect=Unavailable("down")), pytest.raises(Unavailable):
            await import_entries(node, path)
        await import_entries(node, path)
        assert "public" in node.services.settings.issuers


async def test_damaged_file_is_reported_without_its_secret(tmp_path):
    path = tmp_path / "entries"
    write_initial_entries(path, ENTRIES)
    path.write_bytes(path.read_bytes()[:-3])
    async with open_harness() as node:
        with pytest.raises(Conflict, match="can't be moved into storage") as caught:
            await import_entries(node, path)
    assert SECRET not in str(caught.value)


async def test_leader_without_entries_replaces_the_last_run_of_an_earlier_leader(tmp_path, monkeypatch):
    """Otherwise that run would become overdue, and raise an alert for a week."""
    monkeypatch.setattr(wiring, "locate_initial_entries", lambda _paths: tmp_path / "entries")
    async with open_harness() as node:
        tasks = node.base.tasks
        with tasks.runs.record_run("initial issuers", 10, leader_only=True):
            pass
        loop_count = len(tasks.on_leader.loops)
        wiring.register_initial_entries_import(node.base, node.services.issuer_settings, node.audit)

        def stays_on_time():
            (run,) = tasks.runs.latest_runs()
            return not run.is_overdue(run.ended + timedelta(hours=1))

        async with run_in_background(*tasks.on_leader.loops[loop_count:]):
            await eventually(stays_on_time)
