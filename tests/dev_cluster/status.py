"""Collects the status of each node in a cluster, and formats it as a table."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import attrs
import httpx
import trio

from tests.bench.figures import table
from tests.support.node import Node

_REQUEST_TIMEOUT_SECONDS = 2.0
_HEAD = ("name", "url", "pid", "state", "leader", "voter", "health", "term", "certificates")
_NOTHING = "-"

Answer = Mapping[str, Any]


@attrs.frozen(kw_only=True)
class NodeStatus:
    """A snapshot of one node. `answer` is its `/memberlist` response, or None if the node did not respond."""

    name: str
    url: str
    pid: int | None  # None: the process has exited
    answer: Answer | None


async def fetch_node_status(node: Node) -> NodeStatus:
    """Ask a node for its `/memberlist`."""
    answer: Answer | None = None
    if node.program.alive:
        try:
            async with node.anonymous() as client:
                answer = (await client.get("/memberlist", timeout=_REQUEST_TIMEOUT_SECONDS)).raise_for_status().json()
        except httpx.HTTPError:
            answer = None
    return NodeStatus(name=node.name, url=node.url, pid=node.program.pid if node.program.alive else None, answer=answer)


async def fetch_all_statuses(nodes: Sequence[Node]) -> list[NodeStatus]:
    """Query all nodes concurrently, and return their statuses in the order of `nodes`."""
    statuses: dict[str, NodeStatus] = {}

    async def fetch(node: Node) -> None:
        statuses[node.name] = await fetch_node_status(node)

    async with trio.open_nursery() as nursery:
        for node in nodes:
            nursery.start_soon(fetch, node)
    return [statuses[node.name] for node in nodes]


def find_leader(statuses: Sequence[NodeStatus]) -> NodeStatus | None:
    """Return the status of the node that holds a term. At most one does; a process that has just died holds none."""
    return next(
        (status for status in statuses if status.answer and status.answer["statistics"]["term"] is not None), None
    )


def describe(statuses: Sequence[NodeStatus]) -> str:
    """Return a table with a row for each node.

    Member states and voters come from the leader or, without a leader, from the first node that responds. Health, term
    and the number of certificates come from each node itself.
    """
    reporter = find_leader(statuses) or next((status for status in statuses if status.answer), None)
    members = {member["name"]: member for member in reporter.answer["members"]} if reporter and reporter.answer else {}
    voters = reporter.answer["statistics"]["voters"] if reporter and reporter.answer else []
    return table([_HEAD, *(_row(status, members.get(status.name), status.name in voters) for status in statuses)])


def _row(node_status: NodeStatus, member: Answer | None, voter: bool) -> tuple[str, ...]:
    pid = "ended" if node_status.pid is None else str(node_status.pid)
    state = _NOTHING if member is None else f"{member['state']} ({member['status']})"
    if node_status.answer is None:
        return (node_status.name, node_status.url, pid, state, "", _yes(voter), _NOTHING, _NOTHING, _NOTHING)
    own = node_status.answer["statistics"]
    return (
        node_status.name,
        node_status.url,
        pid,
        state,
        _yes(own["term"] is not None),
        _yes(voter),
        str(own["health_score"]),
        _NOTHING if own["term"] is None else str(own["term"]),
        str(own["map"]["keys"].get("certificate", 0)),
    )


def _yes(value: bool) -> str:
    return "yes" if value else ""
