from __future__ import annotations

import dns.flags
import dns.message
import dns.rcode
import dns.rrset
import pytest
from dns.flags import AA

from acme_manager.server.dns.responses import (
    evaluate_txt_response,
    get_cname_target,
    get_referral_zone,
    get_zone_from_soa,
    is_usable_response,
)

NAME = "_acme-challenge.www.example.test"


def make_response(
    answer: str = "", authority: str = "", rcode: dns.rcode.Rcode = dns.rcode.NOERROR, flags: dns.flags.Flag = AA
) -> dns.message.Message:
    message = dns.message.make_response(dns.message.make_query(NAME, "TXT"))
    message.flags |= flags
    message.set_rcode(rcode)
    message.answer = rrsets(answer)
    message.authority = rrsets(authority)
    return message


def rrsets(text: str) -> list[dns.rrset.RRset]:
    """Parse records in zone file format, one per line, into RRsets by name and type."""
    sets: dict[tuple[str, str], list[str]] = {}
    for name, _, _, kind, data in (line.split(maxsplit=4) for line in text.splitlines()):
        sets.setdefault((name, kind), []).append(data)
    return [dns.rrset.from_text(name, 5, "IN", kind, *data) for (name, kind), data in sets.items()]


SOA = "SOA ns1.example.test. host.example.test. 1 60 60 600 1"


def test_a_record_in_two_strings_is_one_value() -> None:
    assert evaluate_txt_response(make_response(f'{NAME}. 5 IN TXT "ab" "cd"'), {"abcd"}).has_all_values


def test_all_expected_values_must_be_present_and_others_are_allowed() -> None:
    response = make_response(f'{NAME}. 5 IN TXT "a"\n{NAME}. 5 IN TXT "b"')
    assert evaluate_txt_response(response, {"a"}).has_all_values
    assert evaluate_txt_response(response, {"a", "b"}).has_all_values
    partly = evaluate_txt_response(response, {"a", "c"})
    assert not partly.has_all_values
    assert partly.description == "returns 1 of 2 values"


@pytest.mark.parametrize(
    ("message", "description"),
    [
        (make_response(rcode=dns.rcode.NXDOMAIN), "reports that the name does not exist (NXDOMAIN)"),
        (make_response(rcode=dns.rcode.REFUSED), "refuses the query (REFUSED)"),
        (make_response(rcode=dns.rcode.SERVFAIL), "fails to answer the query (SERVFAIL)"),
        (make_response(rcode=dns.rcode.NOTIMP), "returns NOTIMP"),
        (make_response(), "returns no TXT record"),
        (make_response(f"{NAME}. 5 IN CNAME elsewhere.test."), "returns a CNAME to elsewhere.test"),
        (make_response(f'{NAME}. 5 IN TXT "old"'), "returns other values: 'old'"),
        (
            make_response("\n".join(f'{NAME}. 5 IN TXT "v{number}"' for number in range(5))),
            "returns other values: 'v0', 'v1', 'v2' and 2 more",
        ),
    ],
)
def test_unexpected_response_is_described(message: dns.message.Message, description: str) -> None:
    result = evaluate_txt_response(message, {"wanted"})
    assert (result.has_all_values, result.description) == (False, description)


NOBODY = dns.flags.Flag(0)


@pytest.mark.parametrize(
    ("message", "kind"),
    [
        (make_response(rcode=dns.rcode.NXDOMAIN), "is_record_missing"),
        (make_response(f'{NAME}. 5 IN TXT "old"'), "is_record_missing"),
        (make_response(rcode=dns.rcode.REFUSED), "is_inconclusive"),
        (make_response(rcode=dns.rcode.SERVFAIL), "is_inconclusive"),
        (make_response(authority=". 5 IN NS a.root-servers.test.", flags=NOBODY), "is_inconclusive"),
        (make_response(rcode=dns.rcode.NXDOMAIN, flags=NOBODY), "is_cached"),
        (make_response(authority=f"example.test. 5 IN {SOA}", flags=NOBODY), "is_cached"),
        (make_response(f'{NAME}. 5 IN TXT "old"', flags=NOBODY), "is_cached"),
        (make_response(f'{NAME}. 5 IN TXT "wanted"', flags=NOBODY), "has_all_values"),
    ],
)
def test_only_authoritative_response_proves_record_is_missing(message: dns.message.Message, kind: str) -> None:
    result = evaluate_txt_response(message, {"wanted"})
    assert [
        flag
        for flag in ("has_all_values", "is_record_missing", "is_inconclusive", "is_cached")
        if getattr(result, flag)
    ] == [kind]


def test_only_noerror_and_nxdomain_are_usable() -> None:
    assert is_usable_response(make_response())
    assert is_usable_response(make_response(rcode=dns.rcode.NXDOMAIN))
    assert not is_usable_response(make_response(rcode=dns.rcode.SERVFAIL))


def test_zone_is_read_from_soa_in_answer_or_authority() -> None:
    assert get_zone_from_soa(make_response(f"example.test. 5 IN {SOA}"), "example.test") == "example.test"
    assert (
        get_zone_from_soa(make_response(authority=f"EXAMPLE.test. 5 IN {SOA}", rcode=dns.rcode.NXDOMAIN), NAME)
        == "example.test"
    )
    assert get_zone_from_soa(make_response(authority=f". 5 IN {SOA}"), NAME) == ""


def test_soa_of_cname_target_is_ignored() -> None:
    assert get_zone_from_soa(make_response(f"{NAME}. 5 IN CNAME web.test.", f"test. 5 IN {SOA}"), NAME) is None


def test_soa_of_unrelated_zone_is_ignored() -> None:
    assert get_zone_from_soa(make_response(authority=f"other.test. 5 IN {SOA}"), NAME) is None


def test_cname_target_is_resolved_one_step() -> None:
    chain = make_response(f"{NAME}. 5 IN CNAME B.test.\nb.test. 5 IN CNAME c.test.")
    assert (get_cname_target(chain, NAME), get_cname_target(chain, "b.test"), get_cname_target(chain, "c.test")) == (
        "b.test",
        "c.test",
        None,
    )


def test_a_referral_points_below_the_zone_and_towards_the_name() -> None:
    assert (
        get_referral_zone(make_response(authority="www.example.test. 5 IN NS ns.test."), NAME, "example.test")
        == "www.example.test"
    )
    assert get_referral_zone(make_response(authority="example.test. 5 IN NS ns.test."), NAME, "example.test") is None
    assert (
        get_referral_zone(make_response(authority="other.example.test. 5 IN NS ns.test."), NAME, "example.test") is None
    )
    assert get_referral_zone(make_response(authority="test. 5 IN NS ns.test."), NAME, "example.test") is None
    assert get_referral_zone(make_response(authority=f"example.test. 5 IN {SOA}"), NAME, "") is None
