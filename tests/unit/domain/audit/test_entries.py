from __future__ import annotations

import hashlib

import attrs
import pytest

from acme_manager.domain.audit.actions import KEY_READ_ACTION
from acme_manager.domain.audit.chain import (
    MAX_REPORTED_CHAIN_BREAKS,
    AuditChainHead,
    AuditChainVerifier,
    audit_head_from_json,
    build_audit_segment,
    hash_audit_segment,
    parse_segment_entries,
)
from acme_manager.domain.audit.changes import describe_field_changes
from acme_manager.domain.audit.entries import AuditRecord
from acme_manager.domain.audit.throttle import AuditRepeatThrottle


def test_refusal_summary_names_owner_only_if_all_refusals_share_it() -> None:
    def refused(owner: str) -> AuditRecord:
        return AuditRecord(
            at=1, action="token.revoke", source="192.0.2.1", status=401, owner=owner, object=f"t-{owner}"
        )

    for owners, expected in (("abb", "b"), ("aab", ""), ("aba", "")):
        refusals = AuditRepeatThrottle()
        assert [refusals.admit_or_count(refused(owner)) for owner in owners] == [True, False, False]
        (summary,) = refusals.pop_due_summaries(60_001)
        assert (summary.count, summary.owner, summary.object) == (2, expected, f"t-{expected}" if expected else "")


def test_refusals_are_throttled_per_action_for_known_actors_and_together_for_anonymous() -> None:
    for actor, expected in (("token 1", [True, True, False]), ("", [True, False, False])):
        refusals = AuditRepeatThrottle()
        attempts = ("login", "token.create", "login")
        assert [
            refusals.admit_or_count(AuditRecord(at=0, status=401, actor=actor, action=action)) for action in attempts
        ] == expected


def test_key_reads_are_summarized_daily_and_public_actions_every_minute() -> None:
    repeats = AuditRepeatThrottle()
    read = AuditRecord(at=0, action=KEY_READ_ACTION, source="192.0.2.1", object="alice/web")
    opened = AuditRecord(at=0, action="host.join", source="192.0.2.1")
    assert [repeats.admit_or_count(read) for _ in range(3)] == [True, False, False]
    opened_by = [attrs.evolve(opened, actor=f"account {number}") for number in range(3)]
    assert [repeats.admit_or_count(record, is_public_action=True) for record in opened_by] == [True, False, False]
    assert [(record.action, record.count) for record in repeats.pop_due_summaries(59_999)] == []
    assert [(record.action, record.count) for record in repeats.pop_due_summaries(60_000)] == [("host.join", 2)]
    assert [(record.action, record.count) for record in repeats.pop_due_summaries(86_399_999)] == []
    assert [(record.action, record.count) for record in repeats.pop_due_summaries(86_400_000)] == [(KEY_READ_ACTION, 2)]


def test_refusals_from_very_many_sources_are_counted_together() -> None:
    refusals = AuditRepeatThrottle()
    attempts = [AuditRecord(at=0, status=401, source=str(number), forwarded_for="x") for number in range(1000)]
    admitted = sum(refusals.admit_or_count(record) for record in attempts)
    (rest,) = refusals.pop_due_summaries(60_000)
    assert admitted + rest.count == 1000
    assert (rest.source, rest.forwarded_for) == ("many others", "")


def test_verifier_describes_each_tampered_segment() -> None:
    verifier = AuditChainVerifier("")
    entry = AuditRecord(at=1)
    verifier.verify_segment(1, build_audit_segment(2, "", [entry]))
    verifier.verify_segment(2, None)
    verifier.verify_segment(3, build_audit_segment(3, "", [entry]) | {"entries": [{"at": "soon"}]})
    verifier.verify_segment(4, build_audit_segment(4, "", [entry]))
    verifier.verify_final_hash("")
    assert (verifier.last, verifier.segments, verifier.entries) == (4, 3, 2)
    assert parse_segment_entries(None) == ()
    assert [(chain_break.segment, chain_break.words.partition(",")[0]) for chain_break in verifier.breaks] == [
        (1, "the segment was replaced by segment 2"),
        (2, "the segment is missing"),
        (3, "the segment has unreadable entries"),
        (4, "the previous segment"),
        (4, "the segment does not match the latest recorded hash"),
    ]


def test_final_chain_break_is_reported_even_beyond_the_limit() -> None:
    verifier = AuditChainVerifier("")
    for number in range(2 * MAX_REPORTED_CHAIN_BREAKS):
        verifier.verify_segment(number, build_audit_segment(0, "", []))
    break_count = len(verifier.breaks)
    verifier.verify_final_hash("")
    assert (break_count, len(verifier.breaks), verifier.breaks[-1].segment) == (
        MAX_REPORTED_CHAIN_BREAKS,
        MAX_REPORTED_CHAIN_BREAKS,
        verifier.last,
    )


def test_segment_hash_uses_stable_json_encoding() -> None:
    written = rb'{"actor":"J\u00fcrgen","entries":[1,2]}'
    assert hash_audit_segment({"entries": [1, 2], "actor": "Jürgen"}) == hashlib.sha256(written).hexdigest()


def test_a_status_from_400_on_is_a_refusal() -> None:
    assert [AuditRecord(at=1, status=status).refused for status in (0, 399, 400, 503)] == [False, False, True, True]


def test_chain_head_is_parsed_from_stored_record() -> None:
    record = {"first": 2, "before": "a", "last": 3, "digest": "b", "entry": 7}
    assert audit_head_from_json(record) == AuditChainHead(**record)
    with pytest.raises(ValueError, match="invalid head"):
        audit_head_from_json({"first": 2})


def test_field_changes_list_only_differences() -> None:
    before = {"issuer": "a", "labels": ["x=1", "y=2"], "note": None, "days": "9", "same": "s", "teams": []}
    now = {"issuer": "b", "labels": ["z=3", "x=1"], "note": "new", "days": "", "same": "s", "teams": ["t"]}
    assert (
        describe_field_changes(before, now)
        == "issuer: a → b; labels: +z=3 -y=2; note: none → new; days: 9 → none; teams: +t"
    )
    assert describe_field_changes(None, now) == "issuer: b; labels: x=1 z=3; note: new; same: s; teams: t"
