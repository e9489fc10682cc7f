from __future__ import annotations

import pytest
from msgspec.structs import replace

from acme_manager.domain.access import EVERYTHING, Access, compared_name
from acme_manager.domain.certificate import (
    API,
    OWNER,
    Certificate,
)

ONE = Certificate(owner="alice", issuer="le", domain="a.example", san="b.example, Bücher.example")


@pytest.mark.parametrize(
    ("access", "covered"),
    [
        (EVERYTHING, True),
        (Access("alice"), True),
        (Access("bob"), False),
        (Access("alice", ("*.example",)), True),
        (Access("alice", ("a.example", "b.example", "bücher.example")), True),
        (Access("alice", ("a.example", "b.example")), False),
        (Access("alice", (), ("le",)), True),
        (Access("alice", ("*.example",), ("other",)), False),
    ],
)
def test_a_certificate_is_covered_with_all_of_its_names_or_not_at_all(access: Access, covered: bool) -> None:
    for _ in range(2):
        assert access.covers(ONE) is covered


@pytest.mark.parametrize("facts", [{"domain": ""}, {"domain": "a b"}, {"domain": "a.example", "san": "b..example"}])
def test_names_that_can_not_be_read_are_covered_by_no_pattern(facts: dict[str, str]) -> None:
    assert not Access("alice", ("a*", "b*")).covers(Certificate(owner="alice", **facts))
    assert Access("alice").covers(Certificate(owner="alice", **facts))


def test_a_token_with_the_name_of_the_server_s_owner_does_not_reach_its_certificates() -> None:
    own = Certificate(owner=OWNER, name=API, domain="acme.example")
    assert [one.covers(own) for one in (EVERYTHING, Access(OWNER, own=True), Access(OWNER))] == [True, True, False]
    theirs = [replace(own, name="web"), replace(own, acme_account="1")]
    assert all(map(Access(OWNER).covers, theirs)), "earlier releases gave that name to tokens"
    assert [one.limited for one in (EVERYTHING, Access("alice"), Access(OWNER))] == [False, False, True]


def test_a_host_reaches_the_certificates_that_its_token_was_made_for_whatever_they_are_for() -> None:
    access = Access("alice", ("old.example",), keys=("alice/le/a.example",))
    assert [access.covers(one) for one in (ONE, Certificate(owner="alice", domain="old.example"))] == [True, False]


@pytest.mark.parametrize("limits", [{"domains": ("a",)}, {"issuers": ("le",)}, {"keys": ("alice/le/a",)}])
def test_any_list_limits_what_a_token_reaches(limits: dict[str, tuple[str, ...]]) -> None:
    assert Access("alice", **limits).limited


def test_a_certificate_has_each_name_once_and_the_main_one_first() -> None:
    assert list(map(str, ONE.identifiers)) == ["a.example", "b.example", "xn--bcher-kva.example"]


@pytest.mark.parametrize(
    ("domain", "name"), [("WWW.example", "www.example"), ("Bücher.example", "xn--bcher-kva.example"), ("a b", "")]
)
def test_a_main_name_is_compared_in_the_servers_spelling(domain: str, name: str) -> None:
    assert compared_name(Certificate(domain=domain)) == name


def test_access_covers_certificates_whose_names_all_match_and_says_how_they_end() -> None:
    access, one = Access(domains=("*.Example", "a.test")), Certificate(domain="a.example", san="b.example")
    assert access.endings == {".example", "a.test"}
    assert Access().endings == {""}
    assert access.covers(one)
    assert not access.covers(replace(one, san="b.example,b.test"))
    assert not access.covers(replace(one, domain="a b"))
