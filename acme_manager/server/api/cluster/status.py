"""`/api/v1/cluster`: the health of the cluster and its nodes, and the removal of a dead node."""

from __future__ import annotations

import msgspec
from quart import Blueprint, Response

from acme_manager.domain.cluster.copy_mode import TEST_COPY_NOTICE
from acme_manager.domain.refs import ObjectKind, Ref
from acme_manager.server.actions.access.permissions import require_viewer
from acme_manager.server.actions.cluster import ClusterStatusView, WorkerRunResponse, describe_worker_runs
from acme_manager.server.actions.schemas import format_optional_time
from acme_manager.server.http_server.forwarding.forward import runs_on_leader
from acme_manager.server.http_server.openapi import ANY_CALLER, Nothing, describe_route
from acme_manager.server.http_server.requests.auth import describe_admin_route
from acme_manager.server.http_server.requests.request import current_request, current_services
from acme_manager.server.http_server.responses.json import build_struct_from_attributes, json_response

routes = Blueprint("cluster_status", __name__, url_prefix="/api/v1/cluster")


class NodeStatus(msgspec.Struct, frozen=True, kw_only=True):
    """A node of the cluster. `state` is `alive`, `joining`, `suspect`, `dead`, `left` or `missing`."""

    name: str
    state: str
    voter: bool
    leader: bool
    version: str
    url: str


class ClusterHealth(msgspec.Struct, frozen=True, kw_only=True):
    """The health of the cluster, as seen by the node that answers.

    Electing a leader takes `quorum` of the `voters`. Unless the cluster is `writable`, `write_error` says why.
    """

    leader: str
    writable: bool
    write_error: str
    storage_available: bool
    voters: int
    voters_up: int
    quorum: int
    nodes: list[NodeStatus]


class NodeLogWarning(msgspec.Struct, frozen=True, kw_only=True):
    """A warning or error that a node has logged `count` times. `fields` are those of the latest log entry."""

    level: str
    message: str
    fields: str
    count: int
    last_at: str | None


class ClusterDetails(ClusterHealth, frozen=True, kw_only=True):
    """The health of the cluster in detail. `checks`, `workers` and `warnings` are empty for a token.

    - `node`: the node that answers.
    - `storage_format`: the format of the stored data. It rises once all nodes run a release with a newer format.
    - `checks`: the error of each health check of that node; empty if the check has passed.
    - `warnings`: the recent warnings in the log of each node.
    """

    node: str
    term: int
    leader_since: str | None
    storage_format: int
    configurations_differ: bool
    checks: dict[str, str]
    workers: list[WorkerRunResponse]
    warnings: dict[str, list[NodeLogWarning]]


@routes.get("")
@describe_route({200: ClusterDetails}, security=ANY_CALLER, problems=(401, 403, 503))
async def show_cluster() -> Response:
    """Show the health of the cluster.

    Any node can answer, also while the cluster has no leader.
    """
    viewer = await require_viewer()
    app_services = current_services()
    status = ClusterStatusView()
    details = build_struct_from_attributes(
        ClusterDetails,
        build_cluster_health(status),
        node=app_services.instance_id,
        term=status.term,
        leader_since=format_optional_time(status.since),
        storage_format=app_services.cluster.get_data_format(),
        configurations_differ=viewer.sees_all and status.configurations_differ,
        checks={name: error or "" for name, error in app_services.health.checker.latest.items()}
        if viewer.sees_all
        else {},
        workers=describe_worker_runs() if viewer.sees_all else [],
        warnings=_collect_log_warnings() if viewer.is_admin_or_auditor else {},
    )
    return json_response(details)


@routes.delete("/nodes/<name>")
@runs_on_leader("ring.forget")
@describe_admin_route({204: Nothing}, problems=(401, 403, 404, 409, 503, 504), preview="GET /api/v1/cluster")
async def remove_node(name: str) -> Response:
    """Remove a dead node from the cluster.

    Use this only for a node that will not come back. The node no longer counts as a voter. Returns 409 if the node is
    still running.
    """
    current_request().set_audit_subject(Ref(kind=ObjectKind.NODE, name=name))
    current_services().cluster.forget_member(name)
    return Response(b"", 204)


def build_cluster_health(status: ClusterStatusView) -> ClusterHealth:
    """Convert the state of the cluster to its API response."""
    nodes = [
        NodeStatus(
            name=member.name,
            state=member.state,
            voter=member.voter,
            leader=member.leads,
            version=member.facts.get("version") or "",
            url=member.facts.get("url") or "",
        )
        for member in status.members
    ]
    write_error = status.why_not
    if not write_error and current_services().settings.common.test_copy:
        write_error = TEST_COPY_NOTICE
    return ClusterHealth(
        leader=status.leader or "",
        writable=not write_error,
        write_error=write_error,
        storage_available=not current_services().health.checker.storage_error,
        voters=status.votes,
        voters_up=status.there,
        quorum=status.needed,
        nodes=nodes,
    )


def _collect_log_warnings() -> dict[str, list[NodeLogWarning]]:
    return {
        node: [
            NodeLogWarning(
                level=warning.level,
                message=warning.text,
                fields=warning.about,
                count=warning.times,
                last_at=format_optional_time(warning.last),
            )
            for warning in warnings
        ]
        for node, warnings in current_services().activity.node_status.log_warnings_by_node().items()
    }
