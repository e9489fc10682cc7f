"""Suggests commands and options for a typo, without leading from a harmless intention to a destructive name."""

from __future__ import annotations

import difflib
import re
from collections.abc import Iterable

_MIN_SIMILARITY = 0.7
_MIN_PREFIX_CHARACTERS = 3
_MIN_SLIP_CHARACTERS = 5  # shorter words differ from other words by one letter
_DESTRUCTIVE_NAME = re.compile(
    r"\b(abort|accept|all|allow|apply|cancel|clear|complete|delete|deny|end|force|in-use|lock-out|logout|lost|move|"
    r"offboard|overwrite|prune|purge|remove|replace|reset|restore|retire|revoke|rotate|transfer|undo|uninstall|"
    r"withdraw|yes|y)\b"
)
_PREVIEW_NAME = re.compile(r"n|no-?op|check(-only)?|diff|dry.*|plan|pretend|preview|simulate|test|what-?if")
_SYNONYMS = {
    "add": ("create", "request"),
    "create": ("request", "add"),
    "describe": ("show",),
    "edit": ("update",),
    "get": ("show",),
    "ls": ("list",),
}


def suggest_name(typed_name: str, valid_names: Iterable[str]) -> str:
    """Return the valid name that the user probably means; empty if there is none.

    A destructive name is suggested only for a slip of one letter, which leaves no doubt about the intention.
    """
    name_by_word = {name.lstrip("-"): name for name in valid_names}
    word = typed_name.lstrip("-").lower()
    expected_words = ("dry-run",) if _PREVIEW_NAME.fullmatch(word) else _SYNONYMS.get(word, ())
    candidates = [expected for expected in expected_words if expected in name_by_word]
    if len(word) >= _MIN_PREFIX_CHARACTERS:
        candidates += sorted((valid for valid in name_by_word if valid.startswith(word)), key=len)
    candidates += difflib.get_close_matches(word, name_by_word, n=1, cutoff=_MIN_SIMILARITY)
    if not candidates or (_DESTRUCTIVE_NAME.search(candidates[0]) and not _is_slip(word, candidates[0])):
        return ""
    if word in {f"add-{candidates[0]}", f"remove-{candidates[0]}"}:  # the candidate replaces the whole list
        return ""
    return name_by_word[candidates[0]]


def _is_slip(typed_word: str, word: str) -> bool:
    """Return True if a word was typed with one letter missing, added, wrong or misplaced."""
    return len(word) >= _MIN_SLIP_CHARACTERS and not _drop_one_letter(typed_word).isdisjoint(_drop_one_letter(word))


def _drop_one_letter(word: str) -> set[str]:
    return {word[:position] + word[position + 1 :] for position in range(len(word) + 1)}
