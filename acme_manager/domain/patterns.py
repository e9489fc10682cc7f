"""Glob patterns for the names of certificates and issuers, as used by tokens and bulk operations.

`*` matches any number of characters, including dots; `?` one character; `[abc]` and `[a-z]` one of these; `[!a-z]` any
other. Case is ignored. Names and patterns may be written in Unicode or with A-labels. Wildcard names are taken
literally, so `*.example.com` covers both `www.example.com` and `*.example.com`. SPIFFE IDs are covered only by `*`, and
by patterns that begin with `spiffe://`; these are case-sensitive.
"""

from __future__ import annotations

import functools
import re
import unicodedata
from collections import defaultdict
from collections.abc import Iterable
from fnmatch import fnmatchcase

import idna

from acme_manager.domain.names import SPIFFE, is_plain, parse_identifier, unicode_name
from acme_manager.errors import InvalidRequest

_MOST_EFFORT = 100
_SPECIAL = re.compile(r"[*?\[\]]")
_GAP = re.compile(r"\[!?[^\]]+\]|\?|\*")
_ELEMENT = re.compile(r"\[!?[^\]]+\]|.")  # a character class, or any other character of a pattern
_NOT_IN_LABELS = frozenset(".:/")
_ANY_LABEL = "x"
_FILLINGS = ("a", "", ":a", "::a")  # the last two are for IPv6 addresses
_ONE = "a0-:._z"  # for `?` and character classes


class Patterns:
    """A list of glob patterns, compiled for matching many names."""

    def __init__(self, patterns: Iterable[str]) -> None:
        all_patterns = tuple(patterns)
        unicode_patterns = [_mapped(unicode_name(pattern)) for pattern in all_patterns if not pattern.isascii()]
        self._plain = _Index(pattern.lower() for pattern in all_patterns)
        self._unicode = _Index(unicode_patterns)
        self._spiffe = _Index(pattern for pattern in all_patterns if pattern == "*" or pattern.startswith(SPIFFE))

    def cover(self, text: str) -> bool:
        """Return True if any of the patterns covers the text."""
        if text.startswith(SPIFFE):
            return self._spiffe.has(text)
        return self._plain.has(text.lower()) or (
            self._unicode.effort > 0 and self._unicode.has(_mapped(unicode_name(text)))
        )

    @property
    def effort(self) -> int:
        """The largest number of comparisons that matching one text takes."""
        return self._plain.effort + self._unicode.effort


class _Index:
    """Indexes patterns by their literal prefix and suffix, so that a text is compared with only a few of them."""

    def __init__(self, patterns: Iterable[str]) -> None:
        self._texts = set[str]()  # patterns without wildcards
        self._stars = set[tuple[str, str]]()  # the texts before and after a single `*`
        self._others: dict[tuple[str, str], list[str]] = defaultdict(list)
        for pattern in patterns:
            head, *rest = _SPECIAL.split(pattern)
            if not rest:
                self._texts.add(pattern)
            elif len(rest) == 1 and "*" in pattern:
                self._stars.add((head, rest[0]))
            else:
                self._others[head, rest[-1]].append(pattern)
        self._lengths = {(len(head), len(tail)) for head, tail in (*self._stars, *self._others)}
        literal_lookups = 1 if self._texts else 0
        self.effort = literal_lookups + len(self._lengths) + max(map(len, self._others.values()), default=0)

    def has(self, text: str) -> bool:
        return text in self._texts or any(self._has(text, head, tail) for head, tail in self._lengths)

    def _has(self, text: str, head: int, tail: int) -> bool:
        end = len(text) - tail
        if head > end:
            return False
        affixes = text[:head], text[end:]
        return affixes in self._stars or any(fnmatchcase(text, pattern) for pattern in self._others.get(affixes, ()))


@functools.lru_cache(maxsize=1024)
def prepared(patterns: tuple[str, ...]) -> Patterns:
    """Return a cached matcher for the patterns."""
    return Patterns(patterns)


def matches(text: str, patterns: tuple[str, ...]) -> bool:
    """Return whether one of the patterns covers a text."""
    return prepared(patterns).cover(text)


def outside(texts: Iterable[str], patterns: Iterable[str]) -> list[str]:
    """Return the texts that no pattern covers."""
    matcher = prepared(tuple(patterns))
    return [text for text in texts if not matcher.cover(text)]


def overlaps(name: str, patterns: tuple[str, ...]) -> bool:
    """Return True if a certificate for this name is valid for any name that one of the patterns covers.

    A wildcard name is valid for one more label, so `*.example.com` overlaps `vault.example.com` and `login.*`, but not
    `*.pay.example.com`.
    """
    if matches(name, patterns):
        return True
    return name.startswith("*.") and _with_any_first_label(patterns).cover(_ANY_LABEL + name.removeprefix("*"))


@functools.lru_cache(maxsize=1024)
def _with_any_first_label(patterns: tuple[str, ...]) -> Patterns:
    """Return the patterns with `_ANY_LABEL` in place of each beginning that can match exactly one label."""
    variants = set[str]()
    for pattern in patterns:
        normalized = pattern if pattern.isascii() else _mapped(unicode_name(pattern))
        if normalized.startswith("*"):
            variants.add(_ANY_LABEL + normalized)
        for element in _ELEMENT.finditer(normalized):
            if element[0] in _NOT_IN_LABELS:
                break
            rest = normalized[element.end() :]
            if rest.startswith((".", "*", "?", "[")):  # what can match the dot after the label
                variants.add(_ANY_LABEL + rest)
    return Patterns(variants)


def escaped(text: str) -> str:
    """Return the pattern that covers exactly this text."""
    return re.sub(r"[*?\[]", r"[\g<0>]", text)


def ending_of(pattern: str) -> str:
    """Return the lower-case suffix of all texts that a pattern covers; empty if unknown."""
    return _SPECIAL.split(pattern.lower())[-1] if pattern.isascii() else ""


def check_effort(patterns: tuple[str, ...], where: str) -> None:
    """Raise InvalidRequest for patterns that take too long to compare: a request may have many names."""
    if prepared(patterns).effort > _MOST_EFFORT:
        raise InvalidRequest(
            f"invalid '{where}' parameter: too many different wildcard patterns: use fewer patterns, or list exact "
            "names",
            where,
        )


def check_name_pattern(pattern: str, where: str) -> None:
    """Raise InvalidRequest for a pattern that no domain name or IP address can ever match."""
    if is_plain(pattern):
        return
    rejection: InvalidRequest | None = None
    for sample in _FILLINGS:
        filled = _GAP.sub(functools.partial(_fill, sample), pattern)
        try:
            example = parse_identifier(filled, where).value
        except InvalidRequest as error:
            rejection = rejection or error
            continue
        if example == filled.lower() or matches(example, (pattern,)):
            return
        rejection = InvalidRequest(
            f"names are compared after normalization, so write the name in its normalized form, '{example}'"
        )
    reason = str(rejection).removeprefix(f"invalid '{where}' parameter: ")
    raise InvalidRequest(f"invalid '{where}' parameter: '{pattern}' can never match a name: {reason}", where)


def check_issuer_pattern(pattern: str, where: str) -> None:
    """Raise InvalidRequest for a pattern that no issuer's name can ever match: names are part of paths."""
    if not pattern or "/" in pattern or not pattern.isprintable():
        reason = "can never match an issuer: issuer names are not empty, and contain no slashes or control characters"
        raise InvalidRequest(f"invalid '{where}' parameter: '{pattern}' {reason}", where)


def _mapped(text: str) -> str:
    """Return the spelling in which texts in Unicode are compared: that of domain names (UTS 46), where possible."""
    if text.isascii():
        return text.lower()
    try:
        return idna.uts46_remap(text, std3_rules=False)
    except idna.IDNAError:
        return unicodedata.normalize("NFKC", text).lower()


def _fill(filling: str, gap: re.Match[str]) -> str:
    if gap[0] == "*":
        return filling
    return next((character for character in _ONE if fnmatchcase(character, gap[0])), "a")
