"""`/ring` and `/memberlist`: list and remove nodes, show the leader, and resync the cluster with storage."""

from __future__ import annotations

from typing import Any
from urllib.parse import parse_qs

import msgspec
import trio
from quart import Blueprint, Response

from acme_manager.api.auth import for_administrators
from acme_manager.api.forward import on_leader
from acme_manager.api.middleware import recorded_as
from acme_manager.api.openapi import WRITE, Nothing, describe
from acme_manager.api.request import current_request, is_browser, lead_to, services
from acme_manager.api.responses import answer, filled
from acme_manager.domain.sanitize import refuse_private_keys
from acme_manager.errors import InvalidRequest

routes = Blueprint("cluster", __name__)
resync_routes = Blueprint("resync", __name__, url_prefix="/api/v1/operations")

_PATIENCE = 240.0  # 100,000 secrets take a minute or two
_ELECTION = 30.0  # a node that has just started needs a few seconds before it can lead
_MOST = 1000  # in each list of the resync response; the counts are exact


class ChangedKeys(msgspec.Struct, frozen=True, kw_only=True):
    """The number of certificates or tokens that a resync found changed or gone, and the first 1,000 of their keys.

    The key of a certificate is `owner/issuer/domain` or `owner/name`. The key of a token is its ID.
    """

    count: int
    keys: list[str]


class ResyncAnswer(msgspec.Struct, frozen=True, kw_only=True):
    """The result of a resync: the totals in storage, and the differences found. New entries count as changed."""

    certificates: int
    tokens: int
    certificates_changed: ChangedKeys
    certificates_gone: ChangedKeys
    tokens_changed: ChangedKeys
    tokens_gone: ChangedKeys
    seconds: float


class LeaderAnswer(msgspec.Struct, frozen=True, kw_only=True):
    """The instance ID of the leader."""

    name: str


class Shard(msgspec.Struct, frozen=True, kw_only=True):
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


class RingAnswer(msgspec.Struct, frozen=True, kw_only=True):
    """All nodes of the cluster, as seen by the node that answers."""

    shards: list[Shard]
    now: str


class MemberlistAnswer(msgspec.Struct, frozen=True, kw_only=True):
    """Details of all cluster nodes, and the gossip statistics of the node that answers."""

    members: list[dict[str, Any]]
    statistics: dict[str, Any]


class ForgetForm(msgspec.Struct, frozen=True, kw_only=True):
    """The form of POST `/ring`: `forget` is the ID of the node to remove from the cluster."""

    forget: str


@routes.get("/ring")
@describe({200: RingAnswer, 303: Nothing}, security=())
async def ring() -> Response:
    """List the cluster nodes.

    Returns all nodes as seen by the node that answers. Browsers are redirected to the Cluster page.
    """
    return lead_to("ui/cluster") if is_browser() else answer(ring_record())


@routes.post("/ring")
@on_leader("ring.forget")
@for_administrators({302: Nothing}, form=ForgetForm, problems=(*WRITE, 404, 409))
async def forget() -> Response:
    """Remove a dead node from the cluster.

    Use this only for a node that will not come back. The node no longer counts as a voter, so the remaining nodes need
    fewer votes for a majority. Returns 409 if the node is still running.
    """
    body = await current_request().content()
    name = parse_qs(body.decode(errors="replace")).get("forget", [""])[0]
    if not name:
        raise InvalidRequest(
            "the form field 'forget' must be the ID of the node to remove, as in forget=node-3. GET /ring lists the "
            "nodes",
            "forget",
        )
    refuse_private_keys(name, "forget")
    current_request().audited = name
    services().cluster.forget(name)
    return Response(b"", 302, headers={"Location": "#"})


@routes.get("/ring/leader")
@describe({200: LeaderAnswer}, security=(), problems=(503,))
async def leader() -> Response:
    """Show the cluster's leader.

    Returns 503 while the cluster has no leader.
    """
    return _leader()


@routes.get("/memberlist")
@describe({200: MemberlistAnswer}, security=())
async def memberlist() -> Response:
    """Show details of the cluster nodes.

    Returns the details of all nodes, and the gossip statistics of the node that answers.
    """
    cluster = services().cluster
    return answer(filled(MemberlistAnswer, members=list(cluster.members()), statistics=cluster.statistics()))


def ring_record() -> dict[str, Any]:
    """Return the cluster's nodes and the current time. Fields that the Go program also has keep their Go names."""
    cluster = services().cluster
    shards = list[dict[str, Any]]()
    for member in cluster.members():
        fields = {"id": member["name"], "timestamp": member.get("heartbeat"), **member, "name": None, "heartbeat": None}
        present_fields = {name: value for name, value in fields.items() if value is not None}
        shards.append({**present_fields, "leader": member["name"] == cluster.leader()})
    return {"shards": shards, "now": services().clock.now()}


@resync_routes.post("/resync")
@on_leader("storage.resync")
@for_administrators({200: ResyncAnswer}, problems=WRITE)
async def resync() -> Response:
    """Resync the cluster with storage now.

    Reads all certificates and tokens from storage, updates the in-memory state of all nodes, and returns the
    differences. Use this after a manual change in storage. The leader also resyncs automatically every
    `-check-renewal-interval`. A request that arrives during a resync waits for the next resync. Returns 504 after 240
    s.
    """
    with trio.fail_after(_PATIENCE):
        result = await services().resync()
    changed = {
        name: ChangedKeys(count=len(keys), keys=sorted(keys)[:_MOST])
        for name, keys in msgspec.structs.asdict(result).items()
        if isinstance(keys, list)
    }
    return answer(filled(ResyncAnswer, result, **changed))


@resync_routes.post("/accept-storage")
@recorded_as("storage.accept")
@for_administrators({200: LeaderAnswer}, problems=(401, 409, 503))
async def accept_storage() -> Response:
    """Switch the cluster to a different storage.

    Send this request to a node that reports that its configured storage is not the cluster's storage. From then on, the
    cluster uses the certificates and tokens in that node's storage. Returns the new leader, or 409 while a leader that
    uses the old storage is still running.
    """
    cluster = services().cluster
    await cluster.storage.accept()
    with trio.move_on_after(_ELECTION):
        while cluster.leader() is None:
            await cluster.leader_changed()
    return _leader()


def _leader() -> Response:
    name = services().cluster.leader()
    if name is None:
        raise services().cluster.why_not()
    return answer(LeaderAnswer(name=name))
