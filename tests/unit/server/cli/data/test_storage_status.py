"""The output of `storage status`."""

import json

from acme_manager.server.cli.data.storage_status import format_status_as_json, format_status_as_text
from acme_manager.server.embedded_storage.administration import StorageClusterStatus
from acme_manager.server.embedded_storage.decisions import RaftServer

LEADER = RaftServer(id="a", address="10.0.0.1:8201", status="leader", healthy=True, version="2.4.1")
LOST = RaftServer(id="b", address="10.0.0.20:8201", status="voter", healthy=False, version="2.4.1", last_contact="9s")
STATUS = StorageClusterStatus(healthy=False, summary="one node is down", servers=[LEADER, LOST])


def test_a_terminal_gets_a_table_with_a_heading():
    assert format_status_as_text(STATUS, on_terminal=True).splitlines() == [
        "NODE       ROLE    VERSION        HEALTH",
        "10.0.0.1   leader  OpenBao 2.4.1  healthy",
        "10.0.0.20  voter   OpenBao 2.4.1  down or lagging, last contact 9s ago",
        "one node is down",
    ]


def test_a_pipe_gets_tab_separated_fields_without_a_heading():
    assert (
        format_status_as_text(STATUS, on_terminal=False).splitlines()[0] == "10.0.0.1\tleader\tOpenBao 2.4.1\thealthy"
    )


def test_a_cluster_without_a_leader_has_only_a_summary():
    status = StorageClusterStatus(healthy=False, summary="no leader")
    assert format_status_as_text(status, on_terminal=True) == "no leader"
    assert json.loads(format_status_as_json(status)) == {
        "healthy": False,
        "failure_tolerance": 0,
        "summary": "no leader",
        "nodes": [],
    }


def test_json_lists_each_node():
    assert json.loads(format_status_as_json(STATUS))["nodes"] == [
        {"address": "10.0.0.1", "role": "leader", "version": "2.4.1", "healthy": True},
        {"address": "10.0.0.20", "role": "voter", "version": "2.4.1", "healthy": False},
    ]
