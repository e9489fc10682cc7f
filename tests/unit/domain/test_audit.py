from __future__ import annotations

import hashlib

import attrs
import pytest

from acme_manager.domain.audit import (
    KEY_READ_ACTION,
    MAX_REPORTED_CHAIN_BREAKS,
    AuditChainHead,
    AuditChainVerifier,
    AuditRecord,
    AuditRepeatThrottle,
    audit_head_from_json,
    build_audit_segment,
    describe_field_changes,
    hash_audit_segment,
    parse_segment_entries,
    take_entries_fitting_segment,
)


def test_refusals_that_are_counted_together_tell_no_owner_about_another() -> None:
    def refused(owner: str) -> AuditRecord:
        return AuditRecord(
            at=1, action="token.revoke", source="192.0.2.1", status=401, owner=owner, object=f"t-{owner}"
        )

    for owners, expected in (("abb", "b"), ("aab", ""), ("aba", "")):
        refusals = AuditRepeatThrottle()
        assert [refusals.admit_or_count(refused(owner)) for owner in owners] == [True, False, False]
        (found,) = refusals.pop_due_summaries(60_001)
        assert (found.count, found.owner, found.object) == (2, expected, f"t-{expected}" if expected else "")


def test_refusals_of_a_caller_are_told_by_action_and_those_of_unknown_ones_together() -> None:
    for actor, told in (("token 1", [True, True, False]), ("", [True, False, False])):
        refusals, tried = AuditRepeatThrottle(), ("login", "token.create", "login")
        assert [
            refusals.admit_or_count(AuditRecord(at=0, status=401, actor=actor, action=one)) for one in tried
        ] == told


def test_reads_of_a_key_are_told_once_a_day_and_what_anybody_may_ask_once_a_minute() -> None:
    repeats, read = (
        AuditRepeatThrottle(),
        AuditRecord(at=0, action=KEY_READ_ACTION, source="192.0.2.1", object="alice/web"),
    )
    opened = AuditRecord(at=0, action="host.join", source="192.0.2.1")
    assert [repeats.admit_or_count(read) for _ in range(3)] == [True, False, False]
    opened_by = [attrs.evolve(opened, actor=f"account {number}") for number in range(3)]
    assert [repeats.admit_or_count(one, is_public_action=True) for one in opened_by] == [True, False, False]
    assert [(one.action, one.count) for one in repeats.pop_due_summaries(59_999)] == []
    assert [(one.action, one.count) for one in repeats.pop_due_summaries(60_000)] == [("host.join", 2)]
    assert [(one.action, one.count) for one in repeats.pop_due_summaries(86_399_999)] == []
    assert [(one.action, one.count) for one in repeats.pop_due_summaries(86_400_000)] == [(KEY_READ_ACTION, 2)]


def test_refusals_from_very_many_sources_are_counted_together() -> None:
    refusals = AuditRepeatThrottle()
    tried = [AuditRecord(at=0, status=401, source=str(number), forwarded_for="x") for number in range(1000)]
    told = sum(refusals.admit_or_count(one) for one in tried)
    (rest,) = refusals.pop_due_summaries(60_000)
    assert told + rest.count == 1000
    assert (rest.source, rest.forwarded_for) == ("many others", "")


def test_a_segment_that_is_not_as_it_was_written_is_described() -> None:
    check, entry = AuditChainVerifier(""), AuditRecord(at=1)
    check.verify_segment(1, build_audit_segment(2, "", [entry]))
    check.verify_segment(2, None)
    check.verify_segment(3, build_audit_segment(3, "", [entry]) | {"entries": [{"at": "soon"}]})
    check.verify_segment(4, build_audit_segment(4, "", [entry]))
    check.verify_final_hash("")
    assert (check.last, check.segments, check.entries) == (4, 3, 2)
    assert parse_segment_entries(None) == ()
    assert [(one.segment, one.words.partition(",")[0]) for one in check.breaks] == [
        (1, "the segment was replaced by segment 2"),
        (2, "the segment is missing"),
        (3, "the segment has unreadable entries"),
        (4, "the previous segment"),
        (4, "the segment does not match the latest recorded hash"),
    ]


def test_of_a_chain_with_many_breaks_the_one_at_its_end_is_reported_too() -> None:
    check = AuditChainVerifier("")
    for number in range(2 * MAX_REPORTED_CHAIN_BREAKS):
        check.verify_segment(number, build_audit_segment(0, "", []))
    known = len(check.breaks)
    check.verify_final_hash("")
    assert (known, len(check.breaks), check.breaks[-1].segment) == (
        MAX_REPORTED_CHAIN_BREAKS,
        MAX_REPORTED_CHAIN_BREAKS,
        check.last,
    )


def test_a_digest_is_that_of_the_record_as_every_version_writes_it() -> None:
    written = rb'{"actor":"J\u00fcrgen","entries":[1,2]}'
    assert hash_audit_segment({"entries": [1, 2], "actor": "Jürgen"}) == hashlib.sha256(written).hexdigest()


def test_a_status_from_400_on_is_a_refusal() -> None:
    assert [AuditRecord(at=1, status=status).refused for status in (0, 399, 400, 503)] == [False, False, True, True]


def test_where_the_chain_starts_and_ends_is_read_as_it_was_stored() -> None:
    record = {"first": 2, "before": "a", "last": 3, "digest": "b", "entry": 7}
    assert audit_head_from_json(record) == AuditChainHead(**record)
    with pytest.raises(ValueError, match="invalid head"):
        audit_head_from_json({"first": 2})


def test_a_segment_takes_as_many_entries_as_storage_takes_texts() -> None:
    long, short = ([AuditRecord(at=1, **dict.fromkeys(texts, "x"))] * 2000 for texts in (("actor", "action"), ()))
    packed = take_entries_fitting_segment(long, packed=True)
    assert (
        1
        < len(take_entries_fitting_segment(long, packed=False))
        < len(packed)
        < len(take_entries_fitting_segment(short, packed=False))
        < 2000
    )


def test_a_change_is_told_by_what_differs() -> None:
    before = {"issuer": "a", "labels": ["x=1", "y=2"], "note": None, "days": "9", "same": "s", "teams": []}
    now = {"issuer": "b", "labels": ["z=3", "x=1"], "note": "new", "days": "", "same": "s", "teams": ["t"]}
    assert (
        describe_field_changes(before, now)
        == "issuer: a → b; labels: +z=3 -y=2; note: none → new; days: 9 → none; teams: +t"
    )
    assert describe_field_changes(None, now) == "issuer: b; labels: x=1 z=3; note: new; same: s; teams: t"
