"""Properties of the pure functions of the dns-01 challenge."""

from __future__ import annotations

import base64
import hashlib
import re
from itertools import pairwise

import dns.message
import dns.rrset
from hypothesis import given
from hypothesis import strategies as st

from acme_manager.common.ports.challenges import Challenge
from acme_manager.domain.certificates.names import Identifier, IdentifierType
from acme_manager.server.dns.challenge import (
    TxtRecord,
    compute_challenge_txt_value,
    get_challenge_record_name,
    is_within_zone,
    list_name_and_parent_domains,
    parse_txt_challenge_record,
)
from acme_manager.server.dns.responses import evaluate_txt_response

labels = st.from_regex(r"[a-z0-9_]([a-z0-9-]{0,10}[a-z0-9])?", fullmatch=True)
names = st.lists(labels, min_size=1, max_size=6).map(".".join)
keys = st.from_regex(r"[A-Za-z0-9_-]{1,60}\.[A-Za-z0-9_-]{43}", fullmatch=True)
texts = st.text(min_size=1, max_size=40)
values = st.sets(st.from_regex(r"[A-Za-z0-9_-]{1,43}", fullmatch=True), max_size=6)


def challenge(name: str, key: str) -> Challenge:
    return Challenge(Identifier(IdentifierType.DNS, name), "dns-01", key.split(".", maxsplit=1)[0], key)


@given(keys)
def test_a_value_is_43_characters_that_decode_to_the_digest(key: str) -> None:
    value = compute_challenge_txt_value(challenge("example.test", key))
    assert re.fullmatch(r"[A-Za-z0-9_-]{43}", value)
    assert base64.urlsafe_b64decode(value + "=") == hashlib.sha256(key.encode()).digest()


@given(names, keys)
def test_a_wildcard_and_its_base_have_one_name(name: str, key: str) -> None:
    assert (
        get_challenge_record_name(challenge(f"*.{name}", key))
        == get_challenge_record_name(challenge(name, key))
        == f"_acme-challenge.{name}"
    )


@given(texts, texts, texts)
def test_a_trace_is_text_that_leads_back_to_the_record(provider: str, name: str, value: str) -> None:
    record = TxtRecord(provider, name, value)
    trace = record.to_challenge_record()
    assert all(isinstance(part, str) for part in trace.values())
    assert parse_txt_challenge_record(dict(trace)) == record


@given(names)
def test_every_enclosing_name_encloses_and_they_get_shorter(name: str) -> None:
    enclosing_names = list_name_and_parent_domains(name)
    assert enclosing_names[0] == name
    assert len(enclosing_names) == name.count(".") + 1
    assert all(is_within_zone(name, zone) for zone in enclosing_names)
    assert all(len(parent) < len(child) for child, parent in pairwise(enclosing_names))


@given(names, names)
def test_within_goes_by_whole_labels(name: str, zone: str) -> None:
    assert is_within_zone(name, zone) == (zone in list_name_and_parent_domains(name))


@given(values, values)
def test_observation_is_complete_exactly_when_no_expected_value_is_missing(
    published: set[str], expected: set[str]
) -> None:
    message = dns.message.make_response(dns.message.make_query("a.test", "TXT"))
    if published:
        message.answer.append(
            dns.rrset.from_text("a.test.", 5, "IN", "TXT", *(f'"{value}"' for value in sorted(published)))
        )
    assert evaluate_txt_response(message, expected).has_all_values == (expected <= published)
