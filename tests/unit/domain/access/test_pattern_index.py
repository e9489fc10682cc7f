"""The pattern index never misses a match, which would leave a protected name unprotected."""

from __future__ import annotations

from itertools import product

import pytest

from acme_manager.domain.access.pattern_index import PatternIndex
from acme_manager.domain.access.patterns import matches_any_pattern, name_overlaps_patterns


def _join_labels(*labels: str) -> list[str]:
    return [".".join(parts) for length in (1, 2, 3) for parts in product(labels, repeat=length)]


@pytest.mark.exhaustive
def test_candidates_include_every_match_also_after_removals() -> None:
    patterns = [*_join_labels("ab", "A*", "*", "?b", "[*]", "ü"), "a[.]b", "ab?ab", "spiffe://ab/X*", "10.0.*", "a]b"]
    names = _join_labels("ab", "a", "xn--tda")
    names += [*(f"*.{name}" for name in names), "AB.ab", "a.b", "*.b", "spiffe://ab/Xy", "10.0.0.1", ""]
    index = PatternIndex[str]()
    index.add("removed", patterns)
    for pattern in patterns:
        index.add(pattern, [pattern])
    index.remove("removed", patterns)
    for name in names:
        matching = {pattern for pattern in patterns if matches_any_pattern(name, (pattern,))}
        overlapping = {pattern for pattern in patterns if name_overlaps_patterns(name, (pattern,))}
        assert matching <= index.find_match_candidates(name), name
        assert overlapping <= index.find_overlap_candidates(name) <= set(patterns), name
