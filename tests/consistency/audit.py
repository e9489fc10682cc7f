"""Compares the audit log with two independent records: the responses that clients got, and the state of the CA."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any

from tests.consistency.api import NoResponse, RecordingApi, Request

Entry = Mapping[str, Any]
ISSUE_ACTIONS = frozenset({"certificate.issue", "certificate.request", "certificate.update", "certificate.renew"})
REVOKE_ACTIONS = frozenset({"certificate.revoke"})


async def export_audit_log(api: RecordingApi, node: str) -> Sequence[Entry]:
    """Return all entries that a node shows; none if the node does not answer."""
    try:
        response = await api.send(node, Request("GET", "/audit/export"))
    except NoResponse:
        return ()
    return [json.loads(line) for line in response.text.splitlines()] if response.is_success else ()


def check_requests(entries: Sequence[Entry], acknowledged: Mapping[str, str]) -> Iterator[str]:
    """Yield a violation for each copy of an entry, and for each acknowledged change without exactly one entry.

    `acknowledged` describes the changes, by request ID. A request can cause further entries about serial numbers.
    """
    for entry_id, count in Counter(entry["id"] for entry in entries if "id" in entry).items():
        if count > 1:
            yield f"the audit log has the entry {entry_id} {count} times"
    recorded = {entry.get("request_id") for entry in entries if entry["action"] != "key.read"}
    successes = Counter(
        entry.get("request_id")
        for entry in entries
        if entry["action"] != "key.read" and 0 < entry.get("status", 0) < 400
    )
    for request_id, description in acknowledged.items():
        if request_id not in recorded or successes[request_id] > 1:
            yield f"the audit log has {successes[request_id]} entries for the acknowledged {description} ({request_id})"


def check_serials(
    entries: Sequence[Entry], actions: Collection[str], *, required: Collection[str], at_ca: Collection[str]
) -> Iterator[str]:
    """Yield a violation unless each `required` serial number has one entry, and all entries agree with the CA."""
    counts = Counter(
        entry["serial"]
        for entry in entries
        if entry["action"] in actions and "serial" in entry and "error" not in entry
    )
    for serial in sorted({*required, *counts}):
        expected = int(serial in at_ca)
        if counts[serial] != expected:
            yield f"the audit log has {counts[serial]} entries {min(actions)} for serial {serial}, not {expected}"
