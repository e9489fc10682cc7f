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

from acme_manager.common.errors import InvalidRequest
from acme_manager.domain.certificates.names import (
    SPIFFE_SCHEME,
    domain_to_unicode,
    is_plain_ascii_domain,
    parse_identifier,
)

_MAX_COMPARISONS_PER_NAME = 100
_SEARCHED_ELEMENTS_PER_COMPARISON = 8
_GLOB_CHARACTER = re.compile(r"[*?\[\]]")
_GLOB_WILDCARD = re.compile(r"\[!?[^\]]+\]|\?|\*")
_ELEMENT = re.compile(r"\[!?[^\]]+\]|.")  # a character class, or any other character of a pattern
_NOT_IN_LABELS = frozenset(".:/")
_ANY_LABEL = "x"
_STAR_SAMPLES = ("a", "", ":a", "::a")  # the last two are for IPv6 addresses
_SAMPLE_CHARACTERS = "a0-:._z"  # for `?` and character classes


class NamePatternMatcher:
    """A list of glob patterns, compiled for matching many names."""

    def __init__(self, patterns: Iterable[str]) -> None:
        all_patterns = tuple(patterns)
        unicode_patterns = [
            _normalize_unicode_name(domain_to_unicode(pattern)) for pattern in all_patterns if not pattern.isascii()
        ]
        self._plain = _GlobPatternIndex(pattern.lower() for pattern in all_patterns)
        self._unicode = _GlobPatternIndex(unicode_patterns)
        self._spiffe = _GlobPatternIndex(
            pattern for pattern in all_patterns if pattern == "*" or pattern.startswith(SPIFFE_SCHEME)
        )

    def matches_name(self, text: str) -> bool:
        """Return True if any of the patterns covers the text."""
        if text.startswith(SPIFFE_SCHEME):
            return self._spiffe.matches_text(text)
        return self._plain.matches_text(text.lower()) or (
            self._unicode.max_comparisons > 0
            and self._unicode.matches_text(_normalize_unicode_name(domain_to_unicode(text)))
        )

    @property
    def max_comparisons(self) -> int:
        """The largest number of comparisons that matching one text takes."""
        return self._plain.max_comparisons + self._unicode.max_comparisons


class _GlobPatternIndex:
    """Indexes patterns by their literal prefix and suffix, so that a text is compared with only a few of them."""

    def __init__(self, patterns: Iterable[str]) -> None:
        self._literals = set[str]()  # patterns without wildcards
        self._single_star_affixes = set[tuple[str, str]]()  # the texts before and after a single `*`
        self._patterns_by_affixes: dict[tuple[str, str], list[str]] = defaultdict(list)
        for pattern in patterns:
            head, *rest = _GLOB_CHARACTER.split(pattern)
            if not rest:
                self._literals.add(pattern)
            elif len(rest) == 1 and "*" in pattern:
                self._single_star_affixes.add((head, rest[0]))
            else:
                self._patterns_by_affixes[head, rest[-1]].append(pattern)
        self._affix_lengths = {
            (len(head), len(tail)) for head, tail in (*self._single_star_affixes, *self._patterns_by_affixes)
        }
        literal_lookups = 1 if self._literals else 0
        # For each pair of affix lengths, a text is compared with one group of patterns.
        comparisons_by_lengths = dict.fromkeys(self._affix_lengths, 1)
        for (head, tail), group in self._patterns_by_affixes.items():
            lengths = len(head), len(tail)
            comparisons = sum(_estimate_comparisons(pattern.removesuffix(tail)) for pattern in group)
            comparisons_by_lengths[lengths] = max(comparisons_by_lengths[lengths], comparisons)
        self.max_comparisons = literal_lookups + sum(comparisons_by_lengths.values())

    def matches_text(self, text: str) -> bool:
        return text in self._literals or any(
            self._matches_with_affix_lengths(text, head, tail) for head, tail in self._affix_lengths
        )

    def _matches_with_affix_lengths(self, text: str, prefix_length: int, suffix_length: int) -> bool:
        end = len(text) - suffix_length
        if prefix_length > end:
            return False
        affixes = text[:prefix_length], text[end:]
        return affixes in self._single_star_affixes or any(
            fnmatchcase(text, pattern) for pattern in self._patterns_by_affixes.get(affixes, ())
        )


def _estimate_comparisons(pattern: str) -> int:
    """Return the cost of matching a pattern, in comparisons. The part after a `*` is tried at every position."""
    searched_elements = _ELEMENT.findall(pattern.partition("*")[2])
    return 1 + len(searched_elements) // _SEARCHED_ELEMENTS_PER_COMPARISON


@functools.lru_cache(maxsize=1024)
def compile_name_patterns(patterns: tuple[str, ...]) -> NamePatternMatcher:
    """Return a cached matcher for the patterns."""
    return NamePatternMatcher(patterns)


def matches_any_pattern(text: str, patterns: tuple[str, ...]) -> bool:
    """Return whether one of the patterns covers a text."""
    return compile_name_patterns(patterns).matches_name(text)


def list_unmatched_names(texts: Iterable[str], patterns: Iterable[str]) -> list[str]:
    """Return the texts that no pattern covers."""
    matcher = compile_name_patterns(tuple(patterns))
    return [text for text in texts if not matcher.matches_name(text)]


def name_overlaps_patterns(name: str, patterns: tuple[str, ...]) -> bool:
    """Return True if a certificate for this name is valid for any name that one of the patterns covers.

    A wildcard name is valid for one more label, so `*.example.com` overlaps `vault.example.com` and `login.*`, but not
    `*.pay.example.com`.
    """
    if matches_any_pattern(name, patterns):
        return True
    return name.startswith("*.") and _compile_wildcard_overlap_patterns(patterns).matches_name(
        _ANY_LABEL + name.removeprefix("*")
    )


@functools.lru_cache(maxsize=1024)
def _compile_wildcard_overlap_patterns(patterns: tuple[str, ...]) -> NamePatternMatcher:
    """Return the patterns with `_ANY_LABEL` in place of each beginning that can match exactly one label."""
    variants = set[str]()
    for pattern in patterns:
        normalized = pattern if pattern.isascii() else _normalize_unicode_name(domain_to_unicode(pattern))
        if normalized.startswith("*"):
            variants.add(_ANY_LABEL + normalized)
        for element in _ELEMENT.finditer(normalized):
            if element[0] in _NOT_IN_LABELS:
                break
            rest = normalized[element.end() :]
            if rest.startswith((".", "*", "?", "[")):  # what can match the dot after the label
                variants.add(_ANY_LABEL + rest)
    return NamePatternMatcher(variants)


def escape_glob_pattern(text: str) -> str:
    """Return the pattern that covers exactly this text."""
    return re.sub(r"[*?\[]", r"[\g<0>]", text)


def get_pattern_literal_prefix(pattern: str) -> str:
    """Return the lower-case prefix of all texts that a pattern covers; empty if unknown."""
    return _GLOB_CHARACTER.split(pattern.lower())[0] if pattern.isascii() else ""


def get_pattern_literal_suffix(pattern: str) -> str:
    """Return the lower-case suffix of all texts that a pattern covers; empty if unknown."""
    return _GLOB_CHARACTER.split(pattern.lower())[-1] if pattern.isascii() else ""


def validate_pattern_complexity(patterns: tuple[str, ...], field: str) -> None:
    """Raise InvalidRequest for patterns that take too long to compare: a request may have many names."""
    if compile_name_patterns(patterns).max_comparisons > _MAX_COMPARISONS_PER_NAME:
        raise InvalidRequest(
            f"invalid '{field}' parameter: too many different wildcard patterns: use fewer patterns, or list exact "
            "names",
            field,
        )


def validate_name_pattern(pattern: str, field: str) -> None:
    """Raise InvalidRequest for a pattern that no domain name or IP address can ever match."""
    if is_plain_ascii_domain(pattern):
        return
    rejection: InvalidRequest | None = None
    for sample in _STAR_SAMPLES:
        filled = _GLOB_WILDCARD.sub(functools.partial(_expand_wildcard_to_sample, sample), pattern)
        try:
            example = parse_identifier(filled, field).value
        except InvalidRequest as error:
            rejection = rejection or error
            continue
        if example == filled.lower() or matches_any_pattern(example, (pattern,)):
            return
        rejection = InvalidRequest(
            f"names are compared after normalization, so write the name in its normalized form, '{example}'"
        )
    reason = str(rejection).removeprefix(f"invalid '{field}' parameter: ")
    raise InvalidRequest(f"invalid '{field}' parameter: '{pattern}' can never match a name: {reason}", field)


def validate_issuer_pattern(pattern: str, field: str) -> None:
    """Raise InvalidRequest for a pattern that no issuer's name can ever match: names are part of paths."""
    if not pattern or "/" in pattern or not pattern.isprintable():
        reason = "can never match an issuer: issuer names are not empty, and contain no slashes or control characters"
        raise InvalidRequest(f"invalid '{field}' parameter: '{pattern}' {reason}", field)


def _normalize_unicode_name(text: str) -> str:
    """Return the spelling in which texts in Unicode are compared: that of domain names (UTS 46), where possible."""
    if text.isascii():
        return text.lower()
    try:
        return idna.uts46_remap(text, std3_rules=False)
    except idna.IDNAError:
        return unicodedata.normalize("NFKC", text).lower()


def _expand_wildcard_to_sample(star_sample: str, wildcard: re.Match[str]) -> str:
    if wildcard[0] == "*":
        return star_sample
    return next((character for character in _SAMPLE_CHARACTERS if fnmatchcase(character, wildcard[0])), "a")
