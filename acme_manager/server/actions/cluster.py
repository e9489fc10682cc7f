"""Describes the cluster as this node sees it, and resynchronizes with storage."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import msgspec
import trio

from acme_manager.domain.alerts.severity import Severity
from acme_manager.server.http_server.requests.request import (
    current_services,
)
from acme_manager.server.http_server.responses.json import build_struct_from_attributes
from acme_manager.server.services.leader.differences import StorageResyncResult
from acme_manager.server.services.runtime.readiness import get_write_unavailable_error

RESYNC_TIMEOUT_SECONDS = 240.0  # 100,000 secrets take a minute or two
_SEVERITIES_BY_STATE = {
    "alive": Severity.GOOD,
    "joining": Severity.BUSY,
    "suspect": Severity.WARN,
    "left": Severity.WARN,
}


class ClusterMemberRow(msgspec.Struct, frozen=True, kw_only=True):
    """A member, or a voter whose address is unknown (`missing`). `facts` is the member's entry in `/ring`."""

    name: str
    state: str  # alive, joining, suspect, dead, left, missing
    voter: bool = True
    leads: bool = False
    configuration: str = ""
    facts: Mapping[str, Any] = {}

    @property
    def severity(self) -> Severity:
        """The severity of the member's state."""
        return _SEVERITIES_BY_STATE.get(self.state, Severity.BAD)

    @property
    def gone(self) -> bool:
        """Whether the member is down, and so can be removed from the cluster."""
        return self.state in {"dead", "left", "missing"}


class WorkerRunResponse(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The latest run of a background worker on a node. Empty fields are omitted, and times are in RFC 3339.

    - `leader_only`: true if the worker runs only on the leader; all nodes then show the same run.
    - `interval`: the seconds between runs.
    - `late`: true if the next run is overdue.
    - `failures`: the number of consecutive failed runs; `error` is the latest error.
    - `figures`: counters that the worker reports.
    - `under_way`: true if the run is still in progress; `ended` is then the time of the node's last update.
    """

    worker: str
    node: str
    leader_only: bool
    interval: float
    began: str
    ended: str
    next: str
    late: bool
    succeeded: str = ""
    error: str = ""
    failures: int = 0
    figures: dict[str, int] = {}
    under_way: bool = False


class ClusterStatusView:
    """The cluster as this node sees it now.

    Of `votes` voters, `needed` are a majority, and `there` are alive. The attribute names are keys of the Overview
    page's JSON.
    """

    def __init__(self) -> None:
        cluster = current_services().cluster
        watch = current_services().activity.node_status
        members = cluster.describe_members()
        statistics = cluster.get_statistics()
        isolation = current_services().health.isolation
        write_error = get_write_unavailable_error(cluster) or isolation.explain_failed_forwarding()
        self.leader = cluster.get_leader_name()
        self.why_not = "" if write_error is None else str(write_error)  # why nothing can be written
        self.term = statistics.get("leader_term") or 0
        self.since = (statistics.get("leader_since") or "") if self.leader else ""
        voters = set(statistics.get("voters") or (member["name"] for member in members))
        rows = [
            ClusterMemberRow(
                name=member["name"],
                state=_derive_member_state(member),
                voter=member["name"] in voters,
                leads=member["name"] == self.leader,
                configuration=watch.config_digest_of_member(member["name"]),
                facts=member,
            )
            for member in members
        ]
        missing_voters = voters - {row.name for row in rows}
        rows += [ClusterMemberRow(name=name, state="missing") for name in sorted(missing_voters)]
        self.votes = len(voters)
        self.there = sum(row.voter and row.state == "alive" for row in rows)
        self.needed = len(voters) // 2 + 1
        self.members = rows

    @property
    def configurations_differ(self) -> bool:
        """Whether the running members use different configurations."""
        return len({member.configuration for member in self.members if member.configuration and not member.gone}) > 1


def _derive_member_state(member: Mapping[str, Any]) -> str:
    """Return a member's state in one word: its status, or `joining` if it is alive but not ready."""
    ring_state = member.get("state")
    fallback = {"ACTIVE": "alive", "JOINING": "alive", "LEAVING": "left"}.get(str(ring_state), "dead")
    status = member.get("status") or fallback
    return "joining" if status == "alive" and ring_state == "JOINING" else str(status)


def build_cluster_nodes_json() -> dict[str, Any]:
    """Return the cluster's nodes and the current time. Fields that the Go program also has keep their Go names."""
    cluster = current_services().cluster
    shards = list[dict[str, Any]]()
    for member in cluster.describe_members():
        fields = {"id": member["name"], "timestamp": member.get("heartbeat"), **member, "name": None, "heartbeat": None}
        present_fields = {name: value for name, value in fields.items() if value is not None}
        shards.append({**present_fields, "leader": member["name"] == cluster.get_leader_name()})
    return {"shards": shards, "now": current_services().clock.now()}


def describe_worker_runs() -> list[WorkerRunResponse]:
    """Return the latest run of each background worker."""
    now = current_services().clock.now()
    return [
        build_struct_from_attributes(WorkerRunResponse, run, began=run.started_at, late=run.is_overdue(now))
        for run in current_services().activity.worker_runs.latest_runs()
    ]


async def resync_with_storage() -> StorageResyncResult:
    """Update the shared map from storage, and return the differences. Runs on the leader. Raises TooSlowError."""
    with trio.fail_after(RESYNC_TIMEOUT_SECONDS):
        return await current_services().resync()
