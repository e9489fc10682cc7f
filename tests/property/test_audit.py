from __future__ import annotations

import json
from typing import Any

import attrs
from hypothesis import given
from hypothesis import strategies as st

from acme_manager.domain.audit.chain import (
    AuditChainVerifier,
    build_audit_segment,
    hash_audit_segment,
    parse_segment_entries,
)
from acme_manager.domain.audit.entries import AuditRecord, audit_entry_from_json, audit_entry_to_json
from acme_manager.domain.audit.sanitize import MAX_AUDIT_TEXT_CHARACTERS, sanitize_audit_text
from acme_manager.domain.audit.search import AuditSearchCriteria
from acme_manager.domain.audit.throttle import AuditRepeatThrottle

TEXTS = st.text(max_size=300)
ENTRIES = st.builds(
    AuditRecord,
    number=st.integers(0, 10**9),
    at=st.integers(1, 10**13),
    actor=TEXTS,
    owner=TEXTS,
    action=TEXTS,
    object=TEXTS,
    status=st.integers(0, 599),
    error=TEXTS,
    count=st.integers(1, 10**6),
    source=TEXTS,
    request_id=TEXTS,
)
# Of what a chain is made: which texts it holds makes no difference to it, and drawing them takes long.
LINKS = st.builds(AuditRecord, at=st.integers(1, 10**13), actor=st.text(max_size=9))
Chain = list[dict[str, Any]]


@st.composite
def chains(draw: st.DrawFn) -> Chain:
    """Stored segments, the oldest first."""
    before, chain = "", []
    for number, entries in enumerate(draw(st.lists(st.lists(LINKS, min_size=1, max_size=3), min_size=2, max_size=5))):
        record = build_audit_segment(number + 1, before, entries)
        chain.append(json.loads(json.dumps(record)))
        before = hash_audit_segment(record)
    return chain


def breaks(chain: Chain | list[dict[str, Any] | None], last: str) -> list[int]:
    check = AuditChainVerifier("")
    for number, record in enumerate(chain):
        check.verify_segment(number + 1, record)
    check.verify_final_hash(last)
    return [chain_break.segment for chain_break in check.breaks]


@given(chains())
def test_unmodified_chain_verifies(chain: Chain) -> None:
    assert breaks(chain, hash_audit_segment(chain[-1])) == []


@given(chains(), st.data())
def test_modified_segment_is_detected_there_or_at_next_segment(chain: Chain, data: st.DataObject) -> None:
    end, at = hash_audit_segment(chain[-1]), data.draw(st.integers(0, len(chain) - 1))
    entry = data.draw(st.sampled_from(chain[at]["entries"]))
    change = data.draw(st.sampled_from(["at", "more", "fewer", "twice"]))
    if change == "at":
        entry["at"] += 1
    elif change == "more":
        entry["unheard_of"] = True
    elif change == "fewer":
        chain[at]["entries"].remove(entry)
    else:
        chain[at]["entries"].append(entry)
    chain_breaks = breaks(chain, end)
    assert chain_breaks
    assert chain_breaks[0] in {at + 1, min(at + 2, len(chain))}


@given(chains(), st.data())
def test_missing_or_truncated_segment_is_detected(chain: Chain, data: st.DataObject) -> None:
    end, at = hash_audit_segment(chain[-1]), data.draw(st.integers(0, len(chain) - 1))
    assert breaks([*chain[:at], None, *chain[at + 1 :]], end) == [at + 1]
    assert breaks([*chain[:at], *chain[at + 1 :]], end)


@given(chains(), st.data())
def test_reordered_segments_are_detected(chain: Chain, data: st.DataObject) -> None:
    end = hash_audit_segment(chain[-1])
    other = data.draw(st.permutations(chain).filter(lambda permutation: permutation != chain))
    assert breaks(other, end)


@given(chains(), st.data())
def test_rewritten_chain_is_detected_at_its_end(chain: Chain, data: st.DataObject) -> None:
    end, at = hash_audit_segment(chain[-1]), data.draw(st.integers(0, len(chain) - 1))
    chain[at]["entries"][0]["at"] += 1
    for earlier, later in zip(chain[at:], chain[at + 1 :], strict=False):
        later["before"] = hash_audit_segment(earlier)
    assert breaks(chain, end) == [len(chain)]


@given(ENTRIES)
def test_entry_round_trips(entry: AuditRecord) -> None:
    assert audit_entry_from_json(json.loads(json.dumps(audit_entry_to_json(entry)))) == entry


@given(st.dictionaries(st.sampled_from(["at", "actor", "number", "status", "new"]), st.integers() | TEXTS | st.none()))
def test_tampered_entry_is_parsed_or_skipped(record: dict[str, Any]) -> None:
    try:
        entry = audit_entry_from_json(record)
    except ValueError:
        assert parse_segment_entries({"entries": [record]}) == ()
    else:
        assert parse_segment_entries({"entries": [record]}) == (entry,)


@given(TEXTS, TEXTS)
def test_texts_are_bounded_of_one_line_and_without_keys(before: str, after: str) -> None:
    text = sanitize_audit_text(f"{before}-----BEGIN PRIVATE KEY-----\nMC4C{after}")
    assert len(text) <= MAX_AUDIT_TEXT_CHARACTERS
    assert text.isprintable()
    assert "BEGIN PRIVATE" not in text
    assert "MC4C" not in text or "MC4C" in before
    assert sanitize_audit_text(text) == text
    assert AuditRecord(at=1, detail=f"{before}-----BEGIN PRIVATE KEY-----\nMC4C{after}").detail == text


@given(ENTRIES)
def test_entry_matches_only_its_own_values(entry: AuditRecord) -> None:
    assert AuditSearchCriteria(action=entry.action).matches(entry)
    assert not AuditSearchCriteria(action=entry.action + "x").matches(entry)
    assert AuditSearchCriteria(
        q=entry.error.upper().casefold(), since=entry.at, until=entry.at, owner=entry.owner
    ).matches(attrs.evolve(entry, error=entry.error.upper()))
    assert not AuditSearchCriteria(q="longer than any text" * 100).matches(entry)
    assert not AuditSearchCriteria(since=entry.at + 1).matches(entry)
    assert not AuditSearchCriteria(until=entry.at - 1).matches(entry) or entry.at == 1
    assert not AuditSearchCriteria(owner=entry.owner + "x").matches(entry)


KINDS = st.tuples(
    st.integers(0, 200_000), st.sampled_from(["192.0.2.1", "192.0.2.2"]), st.sampled_from([200, 401, 503])
)


@given(st.lists(KINDS, max_size=200).map(sorted))
def test_every_denial_is_recorded_or_counted_with_bounded_entries(tried: list[tuple[int, str, int]]) -> None:
    refusals, noted = AuditRepeatThrottle(), []
    for at, source, status in tried:
        noted += refusals.pop_due_summaries(at)
        entry = AuditRecord(at=at, action="token.create", source=source, status=status)
        if refusals.admit_or_count(entry):
            noted.append(entry)
    noted += refusals.pop_due_summaries(10**9)
    done = [entry for entry in noted if entry.status == 200]
    assert len(done) == sum(status == 200 for _, _, status in tried), "what was done is never held back"
    assert sum(entry.count for entry in noted) == len(tried)
    assert {entry.source for entry in noted} == {source for _, source, _ in tried}
    assert len(noted) - len(done) <= 2 * (200_000 // 60_000 + 2)
