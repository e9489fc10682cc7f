"""Reverts recorded changes in the agent's own files. Only the lines that a change has made are reverted."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from difflib import SequenceMatcher
from pathlib import Path

from acme_manager.agent.setup.journal.changes import ChangeRecord
from acme_manager.agent.setup.web_servers.change import read_text_losslessly


def compute_reverted_agent_files(records: Sequence[ChangeRecord], token_file: Path) -> dict[Path, str | None] | None:
    """Return the content of the agent's files without these changes, the most recent first. None deletes a file.

    Returns None if later changes to the files prevent the undo. The token is deleted with the change that has created
    its file, and otherwise stays: an install command replaces only an invalid token, or that of another machine.
    """
    contents = dict[Path, str | None]()
    own_files = dict.fromkeys(file for record in records for file in record.metadata.own)
    for path in map(Path, own_files):
        copies = [record.read_saved_copies(path) for record in records if str(path) in record.metadata.own]
        original_text = copies[-1][0]
        if not path.exists():
            was_deleted_by_change = copies[0][1] is None
            if was_deleted_by_change and original_text is not None:
                contents[path] = original_text
        elif path == token_file.absolute():
            if original_text is None:
                contents[path] = None
        else:
            is_revertible, contents[path] = _revert_file(read_text_losslessly(path), copies)
            if not is_revertible:
                return None
    return contents


def _revert_file(text: str, copies: Sequence[tuple[str | None, str | None]]) -> tuple[bool, str | None]:
    """Return whether a file's changes can be reverted, and the file's text without those changes."""
    if _differs_only_by_setup_lines(text, copies):
        return True, copies[-1][0]
    reverted_text: str | None = text
    for before, after in copies:
        if reverted_text == after:
            reverted_text = before
        elif reverted_text is not None:
            if before is None or after is None:
                return False, None
            reverted_text = revert_text_change(before, after, reverted_text)
            if reverted_text is None:
                return False, None
    return True, reverted_text


def _differs_only_by_setup_lines(text: str, copies: Sequence[tuple[str | None, str | None]]) -> bool:
    """Return True if a text is the oldest copy plus lines that commands added, as after `delete --remove-entry`."""
    added_lines = Counter[str]()
    for before, after in copies:
        added_lines += Counter((after or "").splitlines()) - Counter((before or "").splitlines())
    original_lines = (copies[-1][0] or "").splitlines()
    remaining_lines = iter(text.splitlines())
    has_original_in_order = all(line in remaining_lines for line in original_lines)
    return has_original_in_order and Counter(text.splitlines()) <= Counter(original_lines) + added_lines


def revert_text_change(before: str, after: str, current: str) -> str | None:
    """Return `current` without the change from `before` to `after`.

    Returns None if the changed lines, or the lines next to them, were edited afterwards.
    """
    before_lines = before.splitlines(keepends=True)
    after_lines = after.splitlines(keepends=True)
    current_lines = current.splitlines(keepends=True)
    current_index = dict[int, int]()  # by index in `after_lines`, for the lines that still exist
    unchanged_blocks = SequenceMatcher(None, after_lines, current_lines, autojunk=False).get_matching_blocks()
    for after_start, current_start, size in unchanged_blocks:
        for offset in range(size):
            current_index[after_start + offset] = current_start + offset
    opcodes = SequenceMatcher(None, after_lines, before_lines, autojunk=False).get_opcodes()
    for kind, after_start, after_end, before_start, before_end in reversed(opcodes):
        if kind != "equal":
            context = range(max(after_start - 1, 0), min(after_end + 1, len(after_lines)))
            indexes = [current_index.get(index, -1) for index in context]
            if not indexes or indexes != list(range(indexes[0], indexes[0] + len(indexes))) or indexes[0] < 0:
                return None
            start = indexes[0] + after_start - context[0]
            current_lines[start : start + after_end - after_start] = before_lines[before_start:before_end]
    return "".join(current_lines)
