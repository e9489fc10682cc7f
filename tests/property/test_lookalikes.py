"""Properties of lookalike name detection after any sequence of additions and removals."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from acme_manager.domain.certificates.confusables import (
    ConfusableNameIndex,
    group_confusable_names,
    normalize_confusable_name,
)

_NAMES = ("web", "Web", "WEB ", "shop", "Shop")
_KEYS = (*(f"{owner}/{name}" for owner in ("eve", "bob") for name in _NAMES), "eve/le/web", "eve/le/Web")


@given(st.lists(st.tuples(st.booleans(), st.sampled_from(_KEYS)), max_size=25))
def test_lookalikes_are_limited_to_the_same_owner(steps: list[tuple[bool, str]]) -> None:
    index, present = ConfusableNameIndex(), set[str]()
    for comes, key in steps:
        (index.add if comes else index.remove)(key)
        (present.add if comes else present.discard)(key)
    for key in _KEYS:
        owner, _, name = key.partition("/")
        alike = [
            candidate
            for candidate in _NAMES
            if candidate != name
            and normalize_confusable_name(candidate) == normalize_confusable_name(name)
            and f"{owner}/{candidate}" in present
        ]
        assert list(index.list_confusable_names(key)) == sorted(alike)
        assert (key in index.confusable_keys) == (key in present and bool(alike))


@given(st.lists(st.sampled_from(_NAMES)))
def test_lookalike_names_are_grouped_together(names: list[str]) -> None:
    groups = group_confusable_names(names)
    assert all(groups.values())
    for name in _NAMES:
        others = {
            candidate
            for candidate in names
            if candidate != name and normalize_confusable_name(candidate) == normalize_confusable_name(name)
        }
        assert set(groups.get(name, ())) == (others if name in names else set())
