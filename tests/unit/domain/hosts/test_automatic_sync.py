"""The status of automatic sync in a host's report: its encoding and its limits."""

from __future__ import annotations

import json

import attrs
import pytest

from acme_manager.common.errors import InvalidRequest
from acme_manager.domain.hosts.automatic_sync import (
    MAX_PENDING_NAMES,
    MAX_REPORTED_CHANGES,
    AutomaticChange,
    AutomaticSyncReport,
    PendingName,
    PendingNameState,
    PendingReload,
)
from acme_manager.domain.hosts.host_report import AgentHostReport, host_report_to_json
from acme_manager.domain.hosts.report_validation import validate_host_report
from acme_manager.server.http_server.requests.bodies import decode_json_body

TIME = "2027-01-08T12:00:00Z"
REPORT = AgentHostReport(host="web1")
WAITING = PendingName(name="a.example", state=PendingNameState.WAITS_FOR_DNS, since=TIME)
CHANGE = AutomaticChange(id="1", at=TIME, kind="order", names=("a.example",))


@pytest.mark.parametrize(
    "status", [None, AutomaticSyncReport(), AutomaticSyncReport(names=(WAITING,), changes=(CHANGE,))]
)
def test_status_survives_encoding_and_is_a_change_of_the_report(status):
    report = attrs.evolve(REPORT, automatic_sync=status)
    assert decode_json_body(json.dumps(host_report_to_json(report)).encode(), AgentHostReport) == report
    assert (report.comparison_key == REPORT.comparison_key) == (status is None)


def test_oversized_status_keeps_failures_and_the_newest_changes():
    failed = PendingName(name="z.example", state=PendingNameState.FAILED, detail="line\n" * 500, since=TIME)
    changes = tuple(attrs.evolve(CHANGE, id=str(number), names=("x" * 300,) * 101) for number in range(60))
    status = AutomaticSyncReport(
        names=(*[WAITING] * MAX_PENDING_NAMES, failed), changes=changes, error="\n" * 900, error_since=TIME
    )
    report = REPORT.with_automatic_sync(status)
    for fitted in (report, report.without_sites()):
        validate_host_report(fitted)
        reported = fitted.automatic_sync
        assert reported.names[0].name == "z.example"
        assert len(reported.names) + reported.omitted_names == MAX_PENDING_NAMES + 1
        assert [change.id for change in reported.changes] == [str(number) for number in range(10, 60)]


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"error": "nginx rejects its configuration"}, "automatic_sync/error_since' is missing"),
        ({"omitted_names": -1}, "must not be negative"),
        ({"pending_reloads": (PendingReload(web_server="nginx", since="yesterday"),)}, "RFC 3339"),
        ({"names": (attrs.evolve(WAITING, retry_at="9999-12-31T23:59:59-23:00"),)}, "RFC 3339"),
        ({"names": (attrs.evolve(WAITING, detail="x" * 501),)}, "at most 500 printable characters"),
        ({"names": (WAITING,) * (MAX_PENDING_NAMES + 1)}, "at most 500 are allowed"),
        ({"changes": (CHANGE,) * (MAX_REPORTED_CHANGES + 1)}, "at most 50 are allowed"),
        ({"changes": (attrs.evolve(CHANGE, id=""),)}, "changes/0/id' is missing"),
        ({"changes": (attrs.evolve(CHANGE, names=("a\n",)),)}, "changes/0/names"),
    ],
)
def test_invalid_status_is_refused(fields, message):
    with pytest.raises(InvalidRequest, match=message):
        validate_host_report(attrs.evolve(REPORT, automatic_sync=AutomaticSyncReport(**fields)))
