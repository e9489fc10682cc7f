from __future__ import annotations

import dns.flags
import dns.message
import dns.rcode
import dns.rrset
import pytest
from dns.flags import AA

from acme_manager.dns.responses import (
    evaluate_txt_response,
    get_cname_target,
    get_referral_zone,
    get_zone_from_soa,
    is_usable_response,
)

NAME = "_acme-challenge.www.example.test"


def answer(
    answer: str = "", authority: str = "", rcode: dns.rcode.Rcode = dns.rcode.NOERROR, flags: dns.flags.Flag = AA
) -> dns.message.Message:
    message = dns.message.make_response(dns.message.make_query(NAME, "TXT"))
    message.flags |= flags
    message.set_rcode(rcode)
    message.answer = rrsets(answer)
    message.authority = rrsets(authority)
    return message


def rrsets(text: str) -> list[dns.rrset.RRset]:
    """Records in zone file form, one a line; those of one name and type make one set."""
    sets: dict[tuple[str, str], list[str]] = {}
    for name, _, _, kind, data in (line.split(maxsplit=4) for line in text.splitlines()):
        sets.setdefault((name, kind), []).append(data)
    return [dns.rrset.from_text(name, 5, "IN", kind, *data) for (name, kind), data in sets.items()]


SOA = "SOA ns1.example.test. host.example.test. 1 60 60 600 1"


def test_a_record_in_two_strings_is_one_value() -> None:
    assert evaluate_txt_response(answer(f'{NAME}. 5 IN TXT "ab" "cd"'), {"abcd"}).has_all_values


def test_every_value_must_show_and_others_may() -> None:
    shown = answer(f'{NAME}. 5 IN TXT "a"\n{NAME}. 5 IN TXT "b"')
    assert evaluate_txt_response(shown, {"a"}).has_all_values
    assert evaluate_txt_response(shown, {"a", "b"}).has_all_values
    partly = evaluate_txt_response(shown, {"a", "c"})
    assert not partly.has_all_values
    assert partly.description == "returns 1 of 2 values"


@pytest.mark.parametrize(
    ("message", "words"),
    [
        (answer(rcode=dns.rcode.NXDOMAIN), "reports that the name does not exist (NXDOMAIN)"),
        (answer(rcode=dns.rcode.REFUSED), "refuses the query (REFUSED)"),
        (answer(rcode=dns.rcode.SERVFAIL), "fails to answer the query (SERVFAIL)"),
        (answer(rcode=dns.rcode.NOTIMP), "returns NOTIMP"),
        (answer(), "returns no TXT record"),
        (answer(f"{NAME}. 5 IN CNAME elsewhere.test."), "returns a CNAME to elsewhere.test"),
        (answer(f'{NAME}. 5 IN TXT "old"'), "returns other values: 'old'"),
        (
            answer("\n".join(f'{NAME}. 5 IN TXT "v{number}"' for number in range(5))),
            "returns other values: 'v0', 'v1', 'v2' and 2 more",
        ),
    ],
)
def test_what_a_server_showed_instead_is_put_in_words(message: dns.message.Message, words: str) -> None:
    answer = evaluate_txt_response(message, {"wanted"})
    assert (answer.has_all_values, answer.description) == (False, words)


NOBODY = dns.flags.Flag(0)


@pytest.mark.parametrize(
    ("message", "kind"),
    [
        (answer(rcode=dns.rcode.NXDOMAIN), "is_record_missing"),
        (answer(f'{NAME}. 5 IN TXT "old"'), "is_record_missing"),
        (answer(rcode=dns.rcode.REFUSED), "is_inconclusive"),
        (answer(rcode=dns.rcode.SERVFAIL), "is_inconclusive"),
        (answer(authority=". 5 IN NS a.root-servers.test.", flags=NOBODY), "is_inconclusive"),
        (answer(rcode=dns.rcode.NXDOMAIN, flags=NOBODY), "is_cached"),
        (answer(authority=f"example.test. 5 IN {SOA}", flags=NOBODY), "is_cached"),
        (answer(f'{NAME}. 5 IN TXT "old"', flags=NOBODY), "is_cached"),
        (answer(f'{NAME}. 5 IN TXT "wanted"', flags=NOBODY), "has_all_values"),
    ],
)
def test_only_a_server_of_the_zone_can_prove_that_a_record_is_missing(message: dns.message.Message, kind: str) -> None:
    answer = evaluate_txt_response(message, {"wanted"})
    assert [
        one for one in ("has_all_values", "is_record_missing", "is_inconclusive", "is_cached") if getattr(answer, one)
    ] == [kind]


def test_only_a_statement_about_the_name_is_usable() -> None:
    assert is_usable_response(answer())
    assert is_usable_response(answer(rcode=dns.rcode.NXDOMAIN))
    assert not is_usable_response(answer(rcode=dns.rcode.SERVFAIL))


def test_the_zone_shows_in_an_answer_and_in_a_denial() -> None:
    assert get_zone_from_soa(answer(f"example.test. 5 IN {SOA}"), "example.test") == "example.test"
    assert (
        get_zone_from_soa(answer(authority=f"EXAMPLE.test. 5 IN {SOA}", rcode=dns.rcode.NXDOMAIN), NAME)
        == "example.test"
    )
    assert get_zone_from_soa(answer(authority=f". 5 IN {SOA}"), NAME) == ""


def test_the_zone_of_an_aliass_target_is_not_taken_for_the_names_own() -> None:
    assert get_zone_from_soa(answer(f"{NAME}. 5 IN CNAME web.test.", f"test. 5 IN {SOA}"), NAME) is None


def test_a_zone_elsewhere_is_not_taken_for_the_names_own() -> None:
    assert get_zone_from_soa(answer(authority=f"other.test. 5 IN {SOA}"), NAME) is None


def test_an_alias_is_that_of_the_name_itself() -> None:
    chain = answer(f"{NAME}. 5 IN CNAME B.test.\nb.test. 5 IN CNAME c.test.")
    assert (get_cname_target(chain, NAME), get_cname_target(chain, "b.test"), get_cname_target(chain, "c.test")) == (
        "b.test",
        "c.test",
        None,
    )


def test_a_referral_points_below_the_zone_and_towards_the_name() -> None:
    assert (
        get_referral_zone(answer(authority="www.example.test. 5 IN NS ns.test."), NAME, "example.test")
        == "www.example.test"
    )
    assert get_referral_zone(answer(authority="example.test. 5 IN NS ns.test."), NAME, "example.test") is None
    assert get_referral_zone(answer(authority="other.example.test. 5 IN NS ns.test."), NAME, "example.test") is None
    assert get_referral_zone(answer(authority="test. 5 IN NS ns.test."), NAME, "example.test") is None
    assert get_referral_zone(answer(authority=f"example.test. 5 IN {SOA}"), NAME, "") is None
