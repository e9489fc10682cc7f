"""Properties of parsing and evaluating CAA records."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from acme_manager.domain.orders.caa import CaaRecord, CaaRecordSet, CaIdentity, evaluate_caa, parse_caa_grant

labels = st.from_regex(r"[A-Za-z0-9](-*[A-Za-z0-9]){0,8}", fullmatch=True)
domains = st.lists(labels, min_size=1, max_size=4).map(".".join)
blanks = st.text(" \t", max_size=3)
values = st.text([chr(code) for code in range(0x21, 0x7F) if code != 0x3B], max_size=20)
parameters = st.lists(st.tuples(labels, values), max_size=4)
octets = st.text([chr(code) for code in range(256)], max_size=60)
records = st.builds(
    CaaRecord,
    flags=st.integers(0, 255),
    tag=st.sampled_from(["issue", "issuewild", "ISSUE", "iodef", "issuemail", "tbs"]),
    value=st.one_of(st.sampled_from(["", ";", "ca.test", "ca.test; accounturi=x", "other.test"]), octets),
)
sets = st.lists(records, max_size=5).map(
    lambda drawn_records: CaaRecordSet(at="example.com", records=tuple(drawn_records))
)
ASKER = CaIdentity(identities=("ca.test",), account="https://ca.test/1", method="dns-01")


@given(octets)
def test_any_octets_are_read_or_malformed(value: str) -> None:
    grant = parse_caa_grant(value)
    assert grant is None or grant.domain == value.partition(";")[0].strip(" \t").lower()


@given(domains, parameters, st.data())
def test_values_generated_from_grammar_round_trip(
    domain: str, given: list[tuple[str, str]], data: st.DataObject
) -> None:
    def padded(*parts: str) -> str:
        return "".join(data.draw(blanks) + part for part in parts) + data.draw(blanks)

    grant = parse_caa_grant(";".join([padded(domain), *(padded(tag, "=", value) for tag, value in given)]))
    assert grant is not None
    assert grant.domain == domain.lower()
    assert grant.parameters == tuple((tag.lower(), value) for tag, value in given)


@given(sets, st.booleans())
def test_verdict_for_unnamed_ca_never_contradicts_named_ca(record_set: CaaRecordSet, wildcard: bool) -> None:
    nameless = evaluate_caa(record_set, CaIdentity(identities=()), wildcard=wildcard).allowed
    assert nameless is None or nameless == evaluate_caa(record_set, ASKER, wildcard=wildcard).allowed


@given(sets, st.sampled_from([ASKER, CaIdentity(identities=())]), st.booleans())
def test_denial_has_reason_and_remedy(record_set: CaaRecordSet, asker: CaIdentity, wildcard: bool) -> None:
    verdict = evaluate_caa(record_set, asker, wildcard=wildcard)
    assert verdict.reason
    assert verdict.allowed or verdict.remedy


@given(sets, st.booleans())
def test_following_the_remedy_allows_issuance(record_set: CaaRecordSet, wildcard: bool) -> None:
    verdict = evaluate_caa(record_set, ASKER, wildcard=wildcard)
    _, add, line = verdict.remedy.partition("add the record: example.com. CAA ")
    if add:
        assert verdict.record == f"example.com. CAA {line}"
        flags, tag, value = line.split(" ", 2)
        more = CaaRecord(flags=int(flags), tag=tag, value=value.strip('"'))
        cured = CaaRecordSet(at=record_set.at, records=(*record_set.records, more))
        assert evaluate_caa(cured, ASKER, wildcard=wildcard).allowed is True


@given(sets, st.booleans())
def test_the_order_of_records_does_not_matter(record_set: CaaRecordSet, wildcard: bool) -> None:
    backwards = CaaRecordSet(at=record_set.at, records=record_set.records[::-1])
    assert (
        evaluate_caa(record_set, ASKER, wildcard=wildcard).allowed
        == evaluate_caa(backwards, ASKER, wildcard=wildcard).allowed
    )
