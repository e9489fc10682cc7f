from __future__ import annotations

import pytest

from acme_manager.domain.confusables import (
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
def test_names_that_differ_by_blanks_case_or_spelling_look_alike(other: str) -> None:
    assert normalize_confusable_name(other) == normalize_confusable_name("eve müller")
    assert find_confusable_name(other, ["bob", "eve müller"]) == "eve müller"


@pytest.mark.parametrize(
    ("text", "meant"),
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
def test_a_text_with_one_or_two_wrong_letters_is_recognized(text: str, meant: str | None) -> None:
    assert suggest_typo_correction(text, ["alice", "bob", "example.com", "example-shop.com"]) == meant


@pytest.mark.parametrize("other", ["eve", "eve muller", "eve-müller", "eve.müller", "eve müller2", ""])
def test_other_names_do_not(other: str) -> None:
    assert find_confusable_name(other, ["eve müller"]) is None


def test_a_known_name_has_no_lookalike() -> None:
    assert find_confusable_name("eve ", ["eve", "eve "]) is None
    assert find_confusable_name("Eve", ["eve", "eve "]) == "eve"


def test_case_is_folded_beyond_ascii() -> None:
    assert normalize_confusable_name("STRASSE") == normalize_confusable_name("straße")
    assert normalize_confusable_name("ΣΊΣΥΦΟΣ") == normalize_confusable_name("σίσυφος")


def test_a_name_outside_of_all_domains_may_be_nearly_in_one() -> None:
    known = ["example.com", "shop.example.net", "192.0.2.1"]
    assert format_did_you_mean_domain(["www.example.com", "a.exmaple.com"], known) == "; did you mean 'a.example.com'?"
    assert format_did_you_mean_domain(["example.net", "other.test"], known) == ""
    for one, other in (("192.0.21.2", "192.0.12.2"), ("2001:db8::a21b", "2001:db8::a12b")):
        assert format_did_you_mean_domain([one], [other]) == "", "an address is in no domain"


def test_an_error_about_an_unknown_text_names_the_one_that_may_be_meant() -> None:
    assert format_did_you_mean("exmaple", ["example", "other"]) == "; did you mean 'example'?"
    assert format_did_you_mean("exmaple", ["other"]) == ""


def test_what_nobody_sees_makes_no_difference() -> None:
    unseen = "\u034f\u115f\u1160\u17b4\u17b5\u3164\uffa0\u180b\u180f\ufe00\ufe0f"
    assert [normalize_confusable_name(f"a{one}b") for one in unseen] == ["ab"] * len(unseen)
    assert normalize_confusable_name("a\u1810b") != "ab", "a digit of Mongolian"


def test_a_name_that_is_gone_has_no_namesakes() -> None:
    known, keys = ConfusableNameIndex(), ("alice/Web", "alice/web", "alice/WEB")
    for key in keys:
        known.add(key)
    assert known.confusable_keys == {*keys}
    known.remove(keys[0])
    assert known.confusable_keys == {*keys[1:]}
    known.remove(keys[1])
    assert known.confusable_keys == set()
