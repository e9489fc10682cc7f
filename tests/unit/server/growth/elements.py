"""The kinds of elements with which parameters are filled."""

from __future__ import annotations

import string
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import attrs

from tests.unit.server.growth.filled_node import OWNER


@attrs.frozen
class ElementKind:
    """Builds the element with a number. In a text, `separator` is between the elements."""

    name: str
    build: Callable[[int], Any]
    separator: str = ","


def _build_short_word(number: int) -> str:
    """Return a different word for each number, as short as possible."""
    rest, letter = divmod(number, len(string.ascii_letters))
    return string.ascii_letters[letter] + (_build_short_word(rest) if rest else "")


def build_kind(template: str, separator: str = ",") -> ElementKind:
    """Return the elements that a template yields for each number."""
    return ElementKind(template, template.format, separator)


_MATCHING_WORDS = build_kind("e", " ")  # a search can't stop early, because every row has this letter
_WORDS = ElementKind("words", _build_short_word, " ")
_LABELS = ElementKind("labels", lambda number: f"{_build_short_word(number)}=")
_MATCHING_LABELS = build_kind("env")
_NAMES = build_kind("host{}.example")
_PATTERNS = build_kind("*.n{:05}.example")  # of one length, because the search for private keys skips short texts
_SECRET_LOOKALIKES = build_kind("{:043}", " ")
_TOKEN_IDS = build_kind("host{}")
_OWNERS = build_kind("team{}")
_CERTIFICATE_IDS = build_kind(OWNER + "/test/host{}.example")

DEFAULT_KINDS = (_WORDS,)
_KINDS_BY_PARAMETERS: Mapping[tuple[str, ...], Sequence[ElementKind]] = {
    ("q",): (_MATCHING_WORDS, _WORDS),
    ("label", "labels"): (_LABELS, _MATCHING_LABELS),
    ("add",): (_LABELS,),
    ("issuers", "groups", "remove"): (build_kind("name{}"),),
    ("san", "approved_names", "names"): (_NAMES,),
    ("domains", "protected_names"): (_PATTERNS,),
    ("purpose", "text"): (_SECRET_LOOKALIKES,),
    ("tokens", "end_tokens", "hand_over", "machine"): (_TOKEN_IDS,),
    ("owners", "teams"): (_OWNERS,),
    ("certificate", "certificates"): (_CERTIFICATE_IDS,),
    ("serials",): (build_kind("a{}"),),
    ("scope",): (build_kind("read"),),
    ("key_types",): (build_kind("ec256"),),
}


def get_expected_kinds(parameter: str) -> Sequence[ElementKind]:
    """Return the kinds of elements that get furthest in a parameter with this name."""
    return next((kinds for names, kinds in _KINDS_BY_PARAMETERS.items() if parameter in names), DEFAULT_KINDS)
