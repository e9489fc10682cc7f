"""Undo reverts the changes of a setup in the agent's files, and preserves later changes."""

from __future__ import annotations

from pathlib import Path

import pytest

from acme_manager.agent.setup.agent_files import (
    HostSetupMetadata,
    compute_reverted_agent_files,
    list_undoable_setups,
    record_changes_for_undo,
    revert_text_change,
)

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
    place, config, token = (tmp_path / name for name in ("kept", "config", "token"))
    facts = HostSetupMetadata(
        name="www.example.com", web_server="", own=[str(config), str(token)], edited=[], uses=[], was_enabled=False
    )
    with pytest.raises(OSError, match="full"), record_changes_for_undo(place, facts):
        raise OSError("full")
    assert list_undoable_setups(place) == []  # it has changed nothing
    with record_changes_for_undo(place, facts):
        config.write_text("one: 1\n")
        token.write_text("t")
    assert place.stat().st_mode & 0o777 == 0o700
    (setup,) = list_undoable_setups(place)
    assert compute_reverted_agent_files([setup]) == {config: None, token: None}

    config.write_text("one: 1\ntwo: 2\n")
    assert compute_reverted_agent_files([setup]) is None
    setup.delete_undo_record()
    assert list_undoable_setups(place) == []
