"""The journal's lock, its requests, and what a killed command or another release leaves there."""

from __future__ import annotations

import json
import shutil

import pytest

from acme_manager.agent.server.client import HostEnrollment
from acme_manager.agent.setup.installation.agent_files import AgentInstallation
from acme_manager.agent.setup.journal.changes import JOURNAL_VERSION, ChangeMetadata, CommandKind
from acme_manager.agent.setup.journal.recording import CommandRecorder
from acme_manager.agent.setup.journal.requests import HostRequest, InstallRequest
from acme_manager.agent.setup.journal.store import Journal
from acme_manager.agent.setup.web_servers.change import ConfigFileEdit
from acme_manager.common.errors import Conflict
from acme_manager.domain.hosts.migration import SelectedCertificate, SwitchOutcome, SwitchResult
from tests.unit.agent.setup.recorded_changes import record_agent_files

INSTALL = InstallRequest(url="https://acme.test", pinned_key="", enrollment=HostEnrollment("web", ["a.test"], {}, ""))


@pytest.fixture(name="journal")
def fixture_journal(tmp_path):
    return Journal(AgentInstallation(tmp_path))


def test_lock_keeps_a_second_command_out_and_leaves_no_folder(journal, tmp_path):
    with journal.lock(), pytest.raises(Conflict, match="another command"), journal.lock():
        pass
    assert not list(tmp_path.iterdir())


def test_retry_continues_the_most_recent_unfinished_request(journal):
    migration = HostRequest(id="id", secret="secret", url="https://acme.test")
    journal.save_install_request(INSTALL)
    journal.save_host_request(migration)
    assert journal.find_open_request() == migration
    journal.save_install_request(INSTALL)
    assert journal.find_open_request() == INSTALL

    migration.selections = {"1": SelectedCertificate(key="1", names=("a.test",))}
    migration.results = {"1": SwitchResult(key="1", outcome=SwitchOutcome.MIGRATED)}
    journal.save_host_request(migration)
    assert journal.find_open_request() == INSTALL
    journal.delete_install_request()
    assert (journal.find_open_request(), journal.index_host_requests()) == (None, {"id": migration})
    assert len(list(journal.folder.iterdir())) == 1


def test_next_command_completes_the_record_of_a_killed_command_without_later_edits(journal):
    config = journal.places.config
    with record_agent_files(journal.places, config):
        journal.places.write_config("one: 1\n")
    shutil.rmtree(journal.folder / "1/after")
    unrecorded_folder = journal.create_folder()
    config.write_text("one: 1\ntwo: 2\n")
    with journal.lock():
        (record,) = journal.list_changes()
        assert record.read_saved_copies(config) == (None, "one: 1\n")
        assert [path.name for path in journal.folder.iterdir()] == ["1"]
        assert not unrecorded_folder.exists()


def test_change_of_a_newer_version_is_refused(journal):
    with record_agent_files(journal.places, journal.places.token):
        journal.places.token.write_text("token")
    (file,) = journal.folder.glob("*/set-up.json")
    stored = json.loads(file.read_text())
    file.write_text(json.dumps(stored | {"version": JOURNAL_VERSION + 1}))
    with pytest.raises(Conflict, match="upgrade the agent"):
        journal.list_changes()


@pytest.mark.parametrize(
    ("stored", "kind"),
    [
        ({}, CommandKind.INSTALL),
        ({"migration": "id"}, CommandKind.MIGRATION),
        ({"migration": "id", "group": "group", "description": "the sync of a.test"}, CommandKind.SYNC),
        ({"description": "the change of mail, which was:"}, CommandKind.SERVICE_UPDATE),
        ({"description": "the removal of mail"}, CommandKind.SERVICE_REMOVAL),
        ({"description": "the stop of certbot's renewals of a.test"}, CommandKind.OLD_CLIENT_STOP),
        ({"kind": "install", "description": "the setup of a.test"}, CommandKind.INSTALL),
    ],
)
def test_kind_of_command_is_derived_only_if_an_earlier_release_has_not_stored_the_kind(journal, stored, kind):
    (journal.create_folder() / "set-up.json").write_text(json.dumps({"name": "a.test", "version": 1, **stored}))
    (record,) = journal.list_changes()
    assert record.metadata.kind is kind
    assert record.metadata.enrolls_host == (kind in {CommandKind.INSTALL, CommandKind.MIGRATION})


def test_only_the_first_record_of_a_command_has_the_permissions_of_all_services(journal, tmp_path):
    permissions = {"le/a.test": {}, "le/b.test": {}}
    recorder = CommandRecorder(journal, ChangeMetadata(kind=CommandKind.SYNC, name="c.test", permissions=permissions))
    edit = ConfigFileEdit(path=tmp_path / "site", before="", after="server {}")
    with recorder.recording(), recorder.recording_site_edits("nginx", [edit]):
        edit.path.write_text(edit.after)
    assert [record.metadata.permissions for record in journal.list_changes()] == [{}, permissions]
