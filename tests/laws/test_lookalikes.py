"""Names that people could take for others are known, whatever has come and gone."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from acme_manager.domain.confusables import ConfusableNameIndex, group_confusable_names, normalize_confusable_name

_NAMES = ("web", "Web", "WEB ", "shop", "Shop")
_KEYS = (*(f"{owner}/{name}" for owner in ("eve", "bob") for name in _NAMES), "eve/le/web", "eve/le/Web")


@given(st.lists(st.tuples(st.booleans(), st.sampled_from(_KEYS)), max_size=25))
def test_certificates_have_namesakes_of_the_same_owner_only(steps: list[tuple[bool, str]]) -> None:
    known, there = ConfusableNameIndex(), set[str]()
    for comes, key in steps:
        (known.add if comes else known.remove)(key)
        (there.add if comes else there.discard)(key)
    for key in _KEYS:
        owner, _, name = key.partition("/")
        alike = [
            one
            for one in _NAMES
            if one != name
            and normalize_confusable_name(one) == normalize_confusable_name(name)
            and f"{owner}/{one}" in there
        ]
        assert list(known.list_confusable_names(key)) == sorted(alike)
        assert (key in known.confusable_keys) == (key in there and bool(alike))


@given(st.lists(st.sampled_from(_NAMES)))
def test_of_some_names_those_that_look_alike_are_found_with_each_other(names: list[str]) -> None:
    found = group_confusable_names(names)
    assert all(found.values())
    for name in _NAMES:
        others = {
            one for one in names if one != name and normalize_confusable_name(one) == normalize_confusable_name(name)
        }
        assert set(found.get(name, ())) == (others if name in names else set())
