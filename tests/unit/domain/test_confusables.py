from __future__ import annotations

import pytest

from acme_manager.domain.confusables import Namesakes, did_you_mean, did_you_mean_domain, likeness, lookalike, mistyped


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
    assert likeness(other) == likeness("eve müller")
    assert lookalike(other, ["bob", "eve müller"]) == "eve müller"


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
    assert mistyped(text, ["alice", "bob", "example.com", "example-shop.com"]) == meant


@pytest.mark.parametrize("other", ["eve", "eve muller", "eve-müller", "eve.müller", "eve müller2", ""])
def test_other_names_do_not(other: str) -> None:
    assert lookalike(other, ["eve müller"]) is None


def test_a_known_name_has_no_lookalike() -> None:
    assert lookalike("eve ", ["eve", "eve "]) is None
    assert lookalike("Eve", ["eve", "eve "]) == "eve"


def test_case_is_folded_beyond_ascii() -> None:
    assert likeness("STRASSE") == likeness("straße")
    assert likeness("ΣΊΣΥΦΟΣ") == likeness("σίσυφος")


def test_a_name_outside_of_all_domains_may_be_nearly_in_one() -> None:
    known = ["example.com", "shop.example.net", "192.0.2.1"]
    assert did_you_mean_domain(["www.example.com", "a.exmaple.com"], known) == "; did you mean 'a.example.com'?"
    assert did_you_mean_domain(["example.net", "other.test"], known) == ""
    for one, other in (("192.0.21.2", "192.0.12.2"), ("2001:db8::a21b", "2001:db8::a12b")):
        assert did_you_mean_domain([one], [other]) == "", "an address is in no domain"


def test_an_error_about_an_unknown_text_names_the_one_that_may_be_meant() -> None:
    assert did_you_mean("exmaple", ["example", "other"]) == "; did you mean 'example'?"
    assert did_you_mean("exmaple", ["other"]) == ""


def test_what_nobody_sees_makes_no_difference() -> None:
    unseen = "\u034f\u115f\u1160\u17b4\u17b5\u3164\uffa0\u180b\u180f\ufe00\ufe0f"
    assert [likeness(f"a{one}b") for one in unseen] == ["ab"] * len(unseen)
    assert likeness("a\u1810b") != "ab", "a digit of Mongolian"


def test_a_name_that_is_gone_has_no_namesakes() -> None:
    known, keys = Namesakes(), ("alice/Web", "alice/web", "alice/WEB")
    for key in keys:
        known.add(key)
    assert known.alike == {*keys}
    known.remove(keys[0])
    assert known.alike == {*keys[1:]}
    known.remove(keys[1])
    assert known.alike == set()
