"""The table that scripts/dev-cluster shows."""

from __future__ import annotations

from typing import Any

import pytest

from tests.dev_cluster.status import NodeStatus, describe, find_leader


def node_status(
    name: str, *, members: dict[str, str] | None = None, term: int | None = None, **statistics: Any
) -> NodeStatus:
    """Return the status of a node. Without `members`, the node has exited."""
    url, pid = f"http://{name}", 7
    if members is None:
        return NodeStatus(name=name, url=url, pid=None, answer=None)
    member_list = [{"name": member, "state": state, "status": "alive"} for member, state in members.items()]
    own = {"term": term, "voters": list(members), "health_score": 0, "map": {"keys": {}}, **statistics}
    return NodeStatus(name=name, url=url, pid=pid, answer={"members": member_list, "statistics": own})


def cells(statuses: list[NodeStatus], name: str) -> list[str]:
    (row,) = (line for line in describe(statuses).splitlines() if line.startswith(name))
    return row.split()


def test_member_status_comes_from_the_leader() -> None:
    follower = node_status("n1", members={"n1": "ACTIVE", "n2": "ACTIVE"})
    leader = node_status("n2", members={"n1": "Unhealthy", "n2": "ACTIVE"}, term=4)
    assert find_leader([follower, leader]) is leader
    assert cells([follower, leader], "n1") == ["n1", "http://n1", "7", "Unhealthy", "(alive)", "yes", "0", "-", "0"]
    assert cells([follower, leader], "n2") == ["n2", "http://n2", "7", "ACTIVE", "(alive)", "yes", "yes", "0", "4", "0"]


def test_exited_node_has_no_metrics_and_is_still_a_voter() -> None:
    statuses = [node_status("n1", members={"n1": "ACTIVE", "n2": "Unhealthy"}), node_status("n2")]
    assert cells(statuses, "n2") == ["n2", "http://n2", "ended", "Unhealthy", "(alive)", "yes", "-", "-", "-"]


@pytest.mark.parametrize("ended", [True, False])
def test_nothing_is_shown_when_no_node_responds(ended: bool) -> None:
    statuses = [NodeStatus(name="n1", url="http://n1", pid=None if ended else 7, answer=None)]
    assert find_leader(statuses) is None
    assert cells(statuses, "n1") == ["n1", "http://n1", "ended" if ended else "7", "-", "-", "-", "-"]


def test_certificates_are_counted_in_each_nodes_own_copy() -> None:
    behind = node_status("n1", members={"n1": "ACTIVE"}, map={"keys": {"certificate": 2, "token": 9}})
    assert cells([behind], "n1")[-1] == "2"
