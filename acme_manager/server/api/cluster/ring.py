"""`/ring` and `/memberlist`: list and remove nodes, show the leader, and resync the cluster with storage."""

from __future__ import annotations

from typing import Any
from urllib.parse import parse_qs

import msgspec
import trio
from quart import Blueprint, Response

from acme_manager.common.errors import InvalidRequest
from acme_manager.domain.refs import ObjectKind, Ref
from acme_manager.domain.text.sanitize import refuse_private_keys
from acme_manager.server.actions.cluster import RESYNC_TIMEOUT_SECONDS, build_cluster_nodes_json, resync_with_storage
from acme_manager.server.http_server.forwarding.forward import runs_on_leader
from acme_manager.server.http_server.middleware import with_audit_action
from acme_manager.server.http_server.openapi import WRITE_PROBLEMS, Nothing, describe_route
from acme_manager.server.http_server.requests.auth import describe_admin_route
from acme_manager.server.http_server.requests.request import (
    current_request,
    current_services,
    is_browser_request,
    redirect_to_page,
)
from acme_manager.server.http_server.responses.json import build_struct_from_attributes, json_response
from acme_manager.server.services.leader.differences import StorageResyncResult

routes = Blueprint("cluster", __name__)
resync_routes = Blueprint("resync", __name__, url_prefix="/api/v1/operations")

_ELECTION_TIMEOUT_SECONDS = 30.0  # a node that has just started needs a few seconds before it can lead
_MAX_LISTED_KEYS = 1000  # in each list of the resync response; the counts are exact


class ResyncChangedKeys(msgspec.Struct, frozen=True, kw_only=True):
    """The number of certificates or tokens that a resync found changed or gone, and the first 1,000 of their keys.

    The key of a certificate is `owner/issuer/domain` or `owner/name`. The key of a token is its ID.
    """

    count: int
    keys: list[str]


class ResyncResponse(msgspec.Struct, frozen=True, kw_only=True):
    """The result of a resync: the totals in storage, and the differences found. New entries count as changed."""

    certificates: int
    tokens: int
    certificates_changed: ResyncChangedKeys
    certificates_gone: ResyncChangedKeys
    tokens_changed: ResyncChangedKeys
    tokens_gone: ResyncChangedKeys
    seconds: float


class LeaderResponse(msgspec.Struct, frozen=True, kw_only=True):
    """The instance ID of the leader."""

    name: str


class ClusterNodeResponse(msgspec.Struct, frozen=True, kw_only=True):
    """A node of the cluster. Fields whose value is unknown are omitted.

    `timestamp` is the node's latest heartbeat. `trouble` is set if the node uses different storage than the cluster,
    and therefore can't become the leader or accept writes.
    """

    id: str
    state: str
    leader: bool
    address: str = ""
    timestamp: str = ""
    tokens: list[int] = []
    url: str = ""
    version: str = ""
    voter: bool = False
    trouble: str = ""


class ClusterNodeListResponse(msgspec.Struct, frozen=True, kw_only=True):
    """All nodes of the cluster, as seen by the node that answers."""

    shards: list[ClusterNodeResponse]
    now: str


class MemberlistResponse(msgspec.Struct, frozen=True, kw_only=True):
    """Details of all cluster nodes, and the gossip statistics of the node that answers."""

    members: list[dict[str, Any]]
    statistics: dict[str, Any]


class RemoveNodeForm(msgspec.Struct, frozen=True, kw_only=True):
    """The form of POST `/ring`: `forget` is the ID of the node to remove from the cluster."""

    forget: str


@routes.get("/ring")
@describe_route({200: ClusterNodeListResponse, 303: Nothing}, security=())
async def show_ring() -> Response:
    """List the cluster nodes.

    Returns all nodes as seen by the node that answers. Browsers are redirected to the Cluster page.
    """
    return redirect_to_page("ui/cluster") if is_browser_request() else json_response(build_cluster_nodes_json())


@routes.post("/ring")
@runs_on_leader("ring.forget")
@describe_admin_route({302: Nothing}, form=RemoveNodeForm, problems=(*WRITE_PROBLEMS, 404, 409))
async def remove_ring_member() -> Response:
    """Remove a dead node from the cluster.

    Use this only for a node that will not come back. The node no longer counts as a voter, so the remaining nodes need
    fewer votes for a majority. Returns 409 if the node is still running.
    """
    body = await current_request().read_body_bytes()
    name = parse_qs(body.decode(errors="replace")).get("forget", [""])[0]
    if not name:
        raise InvalidRequest(
            "the form field 'forget' must be the ID of the node to remove, as in forget=node-3. GET /ring lists the "
            "nodes",
            "forget",
        )
    refuse_private_keys(name, "forget")
    current_request().set_audit_subject(Ref(kind=ObjectKind.NODE, name=name))
    current_services().cluster.forget_member(name)
    return Response(b"", 302, headers={"Location": "#"})


@routes.get("/ring/leader")
@describe_route({200: LeaderResponse}, security=(), problems=(503,))
async def show_leader() -> Response:
    """Show the cluster's leader.

    Returns 503 while the cluster has no leader.
    """
    return _build_leader_response()


@routes.get("/memberlist")
@describe_route({200: MemberlistResponse}, security=())
async def show_memberlist() -> Response:
    """Show details of the cluster nodes.

    Returns the details of all nodes, and the gossip statistics of the node that answers.
    """
    cluster = current_services().cluster
    return json_response(
        build_struct_from_attributes(
            MemberlistResponse, members=list(cluster.describe_members()), statistics=cluster.get_statistics()
        )
    )


@resync_routes.post("/resync")
@runs_on_leader("storage.resync")
@describe_admin_route({200: ResyncResponse}, problems=WRITE_PROBLEMS)
async def resync_cluster() -> Response:
    """Resync the cluster with storage now.

    Reads all certificates and tokens from storage, updates the in-memory state of all nodes, and returns the
    differences. Use this after a manual change in storage. The leader also resyncs automatically every
    `--check-renewal-interval`. A request that arrives during a resync waits for the next resync. Returns 504 after 240
    s.
    """
    return _build_resync_response(await resync_with_storage())


def _build_resync_response(result: StorageResyncResult) -> Response:
    changed = {
        name: ResyncChangedKeys(count=len(keys), keys=sorted(keys)[:_MAX_LISTED_KEYS])
        for name, keys in msgspec.structs.asdict(result).items()
        if isinstance(keys, list)
    }
    return json_response(build_struct_from_attributes(ResyncResponse, result, **changed))


@resync_routes.get("/accept-storage")
@describe_admin_route({200: ResyncResponse}, problems=(401, 503, 504))
async def preview_accept_storage() -> Response:
    """Preview a switch to a different storage.

    Compares the storage of the responding node with the certificates and tokens that this node has received from the
    cluster, and changes nothing. The entries that are listed as gone would be lost. Returns 504 after 240 s.
    """
    with trio.fail_after(RESYNC_TIMEOUT_SECONDS):
        result = await current_services().storage_switch_preview.compare()
    return _build_resync_response(result)


@resync_routes.post("/accept-storage")
@with_audit_action("storage.accept")
@describe_admin_route({200: LeaderResponse}, problems=(401, 409, 503), preview="GET /api/v1/operations/accept-storage")
async def accept_storage() -> Response:
    """Switch the cluster to a different storage.

    Send this request to a node that reports that its configured storage is not the cluster's storage. From then on, the
    cluster uses the certificates and tokens in that node's storage. Returns the new leader, or 409 while a leader that
    uses the old storage is still running.
    """
    cluster = current_services().cluster
    await cluster.storage.adopt_storage()
    with trio.move_on_after(_ELECTION_TIMEOUT_SECONDS):
        while cluster.get_leader_name() is None:
            await cluster.wait_for_leader_change()
    return _build_leader_response()


def _build_leader_response() -> Response:
    name = current_services().cluster.get_leader_name()
    if name is None:
        raise current_services().cluster.explain_why_not_writable()
    return json_response(LeaderResponse(name=name))
