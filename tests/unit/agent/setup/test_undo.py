"""Undo reverts the changes of a setup, and preserves later changes."""

from __future__ import annotations

import shlex
from pathlib import Path

import pytest

from acme_manager.agent.setup.agent_files import (
    HostSetupMetadata,
    compute_reverted_agent_files,
    compute_web_server_undo_edits,
    list_undoable_setups,
    record_changes_for_undo,
    revert_text_change,
)
from acme_manager.common.errors import Conflict

BEFORE = "server {\n    listen 80;\n    root /a;\n}\n"
AFTER = "server {\n    listen 443 ssl;\n    ssl_certificate /ours.pem;\n    listen 80;\n    root /a;\n}\n"


@pytest.mark.parametrize(
    ("now", "left"),
    [
        (AFTER, BEFORE),
        (f"# Anna's\n{AFTER}server {{ }}\n", f"# Anna's\n{BEFORE}server {{ }}\n"),
        (AFTER.replace("/a", "/b"), BEFORE.replace("/a", "/b")),
        (AFTER.replace("/ours", "/mine"), None),
        (BEFORE, None),
        ("", None),
    ],
)
def test_only_lines_added_by_the_setup_are_removed(now: str, left: str | None) -> None:
    assert revert_text_change(BEFORE, AFTER, now) == left


def test_replaced_lines_are_restored() -> None:
    old = "a\nssl_certificate /old.pem;\nb\n"
    assert revert_text_change(old, old.replace("old", "ours"), "a\nssl_certificate /ours.pem;\nb\nc\n") == f"{old}c\n"
    assert revert_text_change("", "x\n", "x\n") == ""


def test_backups_are_private_to_root_and_later_edits_are_preserved(tmp_path: Path) -> None:
    place, site, config, token = (tmp_path / name for name in ("kept", "site", "config", "token"))
    site.write_text(BEFORE)
    facts = HostSetupMetadata(
        name="www.example.com",
        web_server="nginx",
        own=[str(config), str(token)],
        edited=[str(site)],
        uses=["/ours.pem"],
        was_enabled=False,
    )
    with pytest.raises(OSError, match="full"), record_changes_for_undo(place, facts):
        raise OSError("full")
    assert list_undoable_setups(place) == []  # it has changed nothing
    with record_changes_for_undo(place, facts):
        site.write_text(AFTER)
        config.write_text("one: 1\n")
        token.write_text("t")
    assert place.stat().st_mode & 0o777 == 0o700
    (setup,) = list_undoable_setups(place)
    assert compute_reverted_agent_files([setup]) == {config: None, token: None}
    (edit,) = compute_web_server_undo_edits([setup])
    assert (edit.before, edit.after) == (AFTER, BEFORE)

    config.write_text("one: 1\ntwo: 2\n")
    assert compute_reverted_agent_files([setup]) is None
    site.write_text(AFTER.replace("ours.pem;", "ours.pem; # mine"))
    with pytest.raises(Conflict, match="Revert them manually") as caught:
        compute_web_server_undo_edits([setup])
    _, copy, now = shlex.split(str(caught.value).split("`")[1])
    assert (Path(copy).read_text(), now) == (BEFORE, str(site))
    site.write_text("server { }\n")
    assert compute_web_server_undo_edits([setup]) == []
    setup.delete_undo_record()
    assert list_undoable_setups(place) == []
