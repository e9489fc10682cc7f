from __future__ import annotations

from fnmatch import fnmatchcase

import pytest

from acme_manager.common.errors import InvalidRequest
from acme_manager.domain.access.patterns import (
    escape_glob_pattern,
    get_pattern_literal_suffix,
    list_unmatched_names,
    matches_any_pattern,
    validate_issuer_pattern,
    validate_name_pattern,
    validate_pattern_complexity,
)


def test_patterns_cover_names_with_dots_and_wildcards() -> None:
    assert list_unmatched_names(["www.example.com", "a.b.example.com", "*.example.com"], ["*.example.com"]) == []
    assert list_unmatched_names(["example.com", "evil-example.com"], ["*.Example.com"]) == [
        "example.com",
        "evil-example.com",
    ]
    assert list_unmatched_names(["example.com"], []) == ["example.com"]


@pytest.mark.parametrize(
    ("name", "pattern"),
    [
        ("xn--bcher-kva.example", "bücher.example"),
        ("xn--bcher-kva.example", "BU\u0308CHER.Example"),
        ("xn--bcher-kva.example", "xn--bcher-kva.example"),
        ("xn--bcher-kva.example", "bü*.example"),
        ("*.xn--bcher-kva.example", "*.bücher.example"),
        ("www.xn--bcher-kva.example", "*.bücher\u3002example"),  # the dot of Chinese and Japanese keyboards
        ("xn--strae-oqa.xn--bcher-kva.example", "straße.xn--bcher-kva.*"),
        ("Müller GmbH", "MÜLLER*"),  # an owner
        ("db7.example", "db[0-9].example"),
        ("db7.example", "db?.example"),
    ],
)
def test_a_pattern_matches_in_any_spelling(name: str, pattern: str) -> None:
    assert matches_any_pattern(name, ("other", pattern))


def test_spiffe_id_matches_only_star_or_spiffe_patterns() -> None:
    patterns = ("*", "spiffe://a.test/*", "SPIFFE://a.test/*", "*/web")
    assert [matches_any_pattern("spiffe://a.test/web", (pattern,)) for pattern in patterns] == [
        True,
        True,
        False,
        False,
    ]


def test_ascii_pattern_matches_punycode_form() -> None:
    assert not matches_any_pattern("xn--bcher-kva.example", ("b?cher.example",))
    assert not matches_any_pattern("xn--bcher-kva.example", ("büro.example",))
    assert not matches_any_pattern("www.example", ("bü*.example",))


@pytest.mark.parametrize(
    "pattern",
    [
        "*", "?", "**", "*.*", "www.example.com", "WWW.Example.com", "*.example.com", "*example.com", "shop-*.com",
        "db[0-9].example.com", "db[!0-9].example.com", "bücher.example", "bü*.example", "_dmarc.*", "localhost",
        f"{'a' * 63}*.com", "192.0.2.1", "192.0.2.*", "2001:db8::1", "2001:db8:*", "*:1",
    ],
)  # fmt: skip
def test_a_pattern_that_can_match_is_accepted(pattern: str) -> None:
    validate_name_pattern(pattern, "domains")


@pytest.mark.parametrize(
    ("pattern", "reason"),
    [
        ("", "domain is empty"),
        ("https://blog.example.com", 'invalid label "https://blog"'),
        ("blog.example.com/", 'invalid label "com/"'),
        ("blog.example.com:443", 'invalid label "com:443"'),
        ("example.com.", "empty label"),
        (".example.com", "empty label"),
        ("*..com", "empty label"),
        ("*.-shop.com", 'invalid label "-shop"'),
        ("a.com b.com", 'invalid label "com b"'),
        ("a@example.com", 'invalid label "a@example"'),
        ("10.0.0.0/8", 'invalid label "0/8"'),
        ("2001:DB8:0:0::1", "write the name in its normalized form, '2001:db8::1'"),
    ],
)
def test_a_pattern_that_can_never_match_is_refused_with_the_reason(pattern: str, reason: str) -> None:
    with pytest.raises(InvalidRequest) as refused:
        validate_name_pattern(pattern, "domains")
    assert str(refused.value).startswith(f"invalid 'domains' parameter: '{pattern}' can never match a name: ")
    assert reason in str(refused.value)


PATTERNS = [
    "*.Example.com",
    "web*.example.org",
    "www.example.net",
    "a*b*.example.edu",
    "h?.example.edu",
    "x[0-9]",
    "*",
    "a*a",
]
NAMES = ["www.example.com", "*.example.com", "example.com", ".example.com", "web.example.org", "web1.x.example.org"]
NAMES += [
    "www.example.net",
    "xwww.example.net",
    "ab.example.edu",
    "axbx.example.edu",
    "a.example.edu",
    "x1",
    "x",
    "a",
    "",
]


@pytest.mark.parametrize("pattern", PATTERNS)
def test_compiled_patterns_agree_with_fnmatch(pattern: str) -> None:
    assert [matches_any_pattern(name, (pattern,)) for name in NAMES] == [
        fnmatchcase(name, pattern.lower()) for name in NAMES
    ]
    assert [matches_any_pattern(name, tuple(PATTERNS[:6])) for name in NAMES] == [
        any(fnmatchcase(name, listed.lower()) for listed in PATTERNS[:6]) for name in NAMES
    ]


def test_escaped_pattern_matches_only_itself() -> None:
    text = "*.a?b[1].example"
    assert [
        matches_any_pattern(name, (escape_glob_pattern(text),)) for name in (text, "x.a?b[1].example", "*.axb1.example")
    ] == [
        True,
        False,
        False,
    ]


def test_literal_suffix_of_pattern_is_ascii() -> None:
    assert [get_pattern_literal_suffix(pattern) for pattern in ("*.Example.com", "a?b", "*.b\u00fccher.example")] == [
        ".example.com",
        "b",
        "",
    ]


def test_complexity_limit_allows_many_domains_but_not_many_wildcard_patterns() -> None:
    domains = tuple(f"{start}customer{number}.example.com" for number in range(5000) for start in ("", "*."))
    validate_pattern_complexity(domains, "domains")
    with pytest.raises(InvalidRequest, match="too many different wildcard patterns"):
        validate_pattern_complexity(tuple(f"*x{number}*" for number in range(5000)), "domains")
    with pytest.raises(InvalidRequest, match="too many different wildcard patterns"):
        validate_pattern_complexity(tuple(f"*ü{number}*" for number in range(5000)), "domains")


def test_complexity_limit_counts_long_patterns_and_all_groups_that_one_name_reaches() -> None:
    long_patterns = tuple(f"*{'[a-c]' * 40}x{number}*" for number in range(95))
    nested_groups = tuple(f"{'a' * length}*x{number}*" for length in range(45) for number in range(45))
    for patterns in (long_patterns, nested_groups):
        with pytest.raises(InvalidRequest, match="too many different wildcard patterns"):
            validate_pattern_complexity(patterns, "domains")
    validate_pattern_complexity(tuple(f"web-*.*.customer{number}.example.com" for number in range(5000)), "domains")


def test_issuer_pattern_must_be_valid_path_segment() -> None:
    for pattern in ("letsencrypt", "le-*", "Our CA"):
        validate_issuer_pattern(pattern, "issuers")
    for pattern in ("", "https://ca.example/dir", "a\nb"):
        with pytest.raises(InvalidRequest, match="can never match an issuer"):
            validate_issuer_pattern(pattern, "issuers")
