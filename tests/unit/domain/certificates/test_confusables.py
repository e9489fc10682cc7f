from __future__ import annotations

import pytest

from acme_manager.domain.certificates.confusables import (
    ConfusableNameIndex,
    find_confusable_name,
    format_did_you_mean,
    format_did_you_mean_domain,
    normalize_confusable_name,
    suggest_typo_correction,
)


@pytest.mark.parametrize(
    "other",
    [
        "Eve Müller ",
        " eve müller",
        "EVE  MU\u0308LLER",  # a combining mark
        "eve\u00a0mu\u0308ller",
        "evemüller",
        "\uff45\uff56\uff45 müller",  # full width
        "eve\u200b mül\u00adler",
        "eve\ufe0f müller",
    ],
)
def test_names_differing_in_whitespace_case_or_normalization_are_confusable(other: str) -> None:
    assert normalize_confusable_name(other) == normalize_confusable_name("eve müller")
    assert find_confusable_name(other, ["bob", "eve müller"]) == "eve müller"


@pytest.mark.parametrize(
    ("text", "correction"),
    [
        ("exmaple.com", "example.com"),
        ("exanple.co", "example.com"),
        ("example.com", None),
        ("sample.org", None),
        ("alcie", "alice"),
        ("exbmqle-shzp.com", None),
        ("bbo", "bob"),
        ("alan", None),
        ("bib", None),
        ("", None),
    ],
)
def test_typo_of_one_or_two_letters_is_corrected(text: str, correction: str | None) -> None:
    assert suggest_typo_correction(text, ["alice", "bob", "example.com", "example-shop.com"]) == correction


@pytest.mark.parametrize(("length", "is_corrected"), [(255, True), (256, False), (2**20, False)])
def test_overlong_text_gets_no_correction(length, is_corrected):
    valid_text = "ab".ljust(length, "c")
    correction = suggest_typo_correction("ba".ljust(length, "c"), [valid_text])
    assert (correction == valid_text) is is_corrected


@pytest.mark.parametrize("other", ["eve", "eve muller", "eve-müller", "eve.müller", "eve müller2", ""])
def test_distinct_names_are_not_confusable(other: str) -> None:
    assert find_confusable_name(other, ["eve müller"]) is None


def test_exact_match_is_not_reported_as_confusable() -> None:
    assert find_confusable_name("eve ", ["eve", "eve "]) is None
    assert find_confusable_name("Eve", ["eve", "eve "]) == "eve"


def test_case_is_folded_beyond_ascii() -> None:
    assert normalize_confusable_name("STRASSE") == normalize_confusable_name("straße")
    assert normalize_confusable_name("ΣΊΣΥΦΟΣ") == normalize_confusable_name("σίσυφος")


def test_did_you_mean_corrects_misspelled_parent_domain() -> None:
    domains = ["example.com", "shop.example.net", "192.0.2.1"]
    assert (
        format_did_you_mean_domain(["www.example.com", "a.exmaple.com"], domains) == "; did you mean 'a.example.com'?"
    )
    assert format_did_you_mean_domain(["example.net", "other.test"], domains) == ""
    for address, other in (("192.0.21.2", "192.0.12.2"), ("2001:db8::a21b", "2001:db8::a12b")):
        assert format_did_you_mean_domain([address], [other]) == "", "an address is in no domain"


def test_did_you_mean_suggests_only_close_matches() -> None:
    assert format_did_you_mean("exmaple", ["example", "other"]) == "; did you mean 'example'?"
    assert format_did_you_mean("exmaple", ["other"]) == ""


def test_invisible_characters_are_ignored() -> None:
    invisible = "\u034f\u115f\u1160\u17b4\u17b5\u3164\uffa0\u180b\u180f\ufe00\ufe0f"
    assert [normalize_confusable_name(f"a{character}b") for character in invisible] == ["ab"] * len(invisible)
    assert normalize_confusable_name("a\u1810b") != "ab", "a digit of Mongolian"


def test_removed_name_is_no_longer_confusable() -> None:
    index = ConfusableNameIndex()
    keys = ("alice/Web", "alice/web", "alice/WEB")
    for key in keys:
        index.add(key)
    assert index.confusable_keys == {*keys}
    index.remove(keys[0])
    assert index.confusable_keys == {*keys[1:]}
    index.remove(keys[1])
    assert index.confusable_keys == set()
