"""Records changes in a host's journal, as a command would."""

from __future__ import annotations

from acme_manager.agent.setup.journal.changes import ChangeMetadata, CommandKind
from acme_manager.agent.setup.journal.recording import CommandRecorder
from acme_manager.agent.setup.journal.store import Journal


def record_agent_files(places, *paths, was_enabled=False):
    """Return the block of a command that changes these files of the agent."""
    metadata = ChangeMetadata(
        kind=CommandKind.INSTALL, name="a.test", own=[str(path) for path in paths], was_enabled=was_enabled
    )
    return CommandRecorder(Journal(places), metadata).recording()


def apply_recorded_edits(places, web_server, edits, certificate_files):
    """Edit a web server's files as an install command does."""
    recorder = CommandRecorder(Journal(places), ChangeMetadata(kind=CommandKind.INSTALL, name="a.test"))
    with recorder.recording(), recorder.recording_site_edits(web_server, edits, certificate_files=certificate_files):
        for edit in edits:
            edit.path.parent.mkdir(parents=True, exist_ok=True)
            edit.path.write_text(edit.after)
