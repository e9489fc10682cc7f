"""Undo reverts the changes of a setup in the agent's files, and preserves later changes."""

from __future__ import annotations

from pathlib import Path

import pytest

from acme_manager.agent.setup.installation.agent_files import AgentInstallation
from acme_manager.agent.setup.journal.reverting import compute_reverted_agent_files, revert_text_change
from acme_manager.agent.setup.journal.store import Journal
from tests.unit.agent.setup.recorded_changes import record_agent_files

BEFORE = "certificate:\n- install: a\n  check: a:443\n"
AFTER = "certificate:\n- install: ours\n- install: a\n  check: a:443\n"


@pytest.mark.parametrize(
    ("now", "left"),
    [
        (AFTER, BEFORE),
        (f"# Anna's\n{AFTER}- install: b\n", f"# Anna's\n{BEFORE}- install: b\n"),
        (AFTER.replace(":443", ":8443"), BEFORE.replace(":443", ":8443")),
        (AFTER.replace("ours", "mine"), None),
        (BEFORE, None),
        ("", None),
    ],
)
def test_only_lines_added_by_the_setup_are_removed(now: str, left: str | None) -> None:
    assert revert_text_change(BEFORE, AFTER, now) == left


def test_replaced_lines_are_restored() -> None:
    old = "a: 1\ninstall: old\nb: 1\n"
    assert revert_text_change(old, old.replace("old", "ours"), "a: 1\ninstall: ours\nb: 1\nc: 1\n") == f"{old}c: 1\n"
    assert revert_text_change("", "x\n", "x\n") == ""


def test_backups_are_private_to_root_and_later_edits_are_preserved(tmp_path: Path) -> None:
    places = AgentInstallation(tmp_path)
    journal = Journal(places)
    config = places.config
    token = places.token
    with pytest.raises(OSError, match="full"), record_agent_files(places, config, token):
        raise OSError("full")
    assert journal.list_changes() == []  # the command has changed nothing
    with record_agent_files(places, config, token):
        config.write_text("one: 1\n")
        token.write_text("t")
    assert journal.folder.stat().st_mode & 0o777 == 0o700
    records = journal.list_changes()
    assert compute_reverted_agent_files(records, token) == {config: None, token: None}

    config.write_text("one: 1\ntwo: 2\n")
    assert compute_reverted_agent_files(records, token) is None
    journal.delete_changes(records)
    assert journal.list_changes() == []


def test_replaced_token_does_not_return_and_does_not_prevent_the_next_undo(tmp_path: Path) -> None:
    places = AgentInstallation(tmp_path)
    files = (places.config, places.token)
    with record_agent_files(places, *files):
        places.config.write_text("one: 1\n")
        places.token.write_text("original")
    with record_agent_files(places, *files):
        places.token.write_text("clone")
    second, first = Journal(places).list_changes()
    assert places.token not in compute_reverted_agent_files([second], places.token)
    assert compute_reverted_agent_files([first], places.token) == dict.fromkeys(files)
