"""`/ui/cluster`: members, the leader or why there is none, and this node's state. Dead members can be forgotten."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Any

import msgspec
import trio
from quart import Blueprint, Response

from acme_manager.api.cluster import ring_record
from acme_manager.api.request import current_request, services
from acme_manager.api.responses import filled
from acme_manager.api.system import WorkerAnswer
from acme_manager.domain.condition import Tone
from acme_manager.domain.sizes import shortened
from acme_manager.errors import Conflict, NotFound
from acme_manager.services.runtime.readiness import trouble_of
from acme_manager.web.forms import Form, form_page, submitted
from acme_manager.web.page import go_to, page, page_or_json
from acme_manager.web.viewer import Viewer, find_viewer

routes = Blueprint("ui_cluster", __name__, url_prefix="/ui")

_RESYNC_PATIENCE = 240.0  # seconds, as in the API
_SHAPES = {"suspect": "triangle", "dead": "square", "missing": "square", "left": "dashed"}  # the others are circles
_TONES = {"alive": Tone.GOOD, "joining": Tone.BUSY, "suspect": Tone.WARN, "left": Tone.WARN}
_WORKER_OF_CONFIG = "config watcher"
_FEW = 12  # with more, names are rotated to point outwards
_LONGEST = 16  # characters of a name; the list next to the picture has full names
# of the circle; from a node to its name; arc per node if there are many
_RADIUS = 92.0
_GAP = 10.0
_ROOM = 20.0
# of a node; the latter if there are many
_LARGE = 15.0
_SMALL = 7.0


class MemberRow(msgspec.Struct, frozen=True, kw_only=True):
    """A member, or a voter whose address is unknown (`missing`). `facts` are those in `/ring`."""

    name: str
    state: str  # alive, joining, suspect, dead, left, missing
    voter: bool = True
    leads: bool = False
    configuration: str = ""
    facts: Mapping[str, Any] = {}

    @property
    def tone(self) -> Tone:
        """The tone in which to show its state."""
        return _TONES.get(self.state, Tone.BAD)

    @property
    def gone(self) -> bool:
        """Whether it can be forgotten."""
        return self.state in {"dead", "left", "missing"}


class ClusterState:
    """The cluster as this node sees it now. `needed` of `votes` voters are a majority, and `there` are alive."""

    def __init__(self) -> None:
        cluster = services().cluster
        watch = services().node_watch
        known = cluster.members()
        statistics = cluster.statistics()
        trouble = trouble_of(cluster)
        self.leader = cluster.leader()
        self.why_not = "" if trouble is None else str(trouble)  # why nothing can be written
        self.term = statistics.get("leader_term") or 0
        self.since = (statistics.get("leader_since") or "") if self.leader else ""
        voters = set(statistics.get("voters") or (one["name"] for one in known))
        shown = [
            MemberRow(
                name=one["name"],
                state=_state(one),
                voter=one["name"] in voters,
                leads=one["name"] == self.leader,
                configuration=watch.configuration_of(one["name"]),
                facts=one,
            )
            for one in known
        ]
        unknown = voters - {one.name for one in shown}
        shown += [MemberRow(name=name, state="missing") for name in sorted(unknown)]
        self.votes = len(voters)
        self.there = sum(one.voter and one.state == "alive" for one in shown)
        self.needed = len(voters) // 2 + 1
        self.members = shown


@routes.get("/cluster")
async def cluster() -> Response:
    """Show the page, or return to programs what `/ring` does, with this node's statistics."""
    viewer = await find_viewer()
    known = services()
    seen = ClusterState()
    statistics = known.cluster.statistics()
    worker_runs = known.worker_runs.all()
    now = known.clock.now()
    configurations = {one.configuration for one in seen.members if one.configuration and not one.gone}
    data = ring_record() | {"statistics": statistics}
    if viewer.sees_all:
        data |= {
            "rates": known.node_watch.rates(),
            "workers": [filled(WorkerAnswer, one, late=one.late(now)) for one in worker_runs],
            "parts": known.health.latest,
            "configurations": {one.name: one.configuration for one in seen.members},
        }
    if viewer.oversees:
        data["warned"] = known.node_watch.warned()
    return await page_or_json(
        "cluster.html",
        viewer,
        data,
        ring=seen,
        picture=RingPicture(seen.members),
        statistics=statistics,
        rates=known.node_watch.rates(),
        worker_runs=worker_runs,
        troubled={one.worker for one in worker_runs if one.error or one.late(now)},
        parts=known.health.latest,
        settings=known.settings,
        configuration=known.node_watch.configuration,
        differ=len(configurations) > 1,
        warned=data.get("warned"),
        read_at=next((one.ended for one in worker_runs if one.worker == _WORKER_OF_CONFIG), None),
    )


@form_page(routes, "cluster-forget", admin=True)
async def forget_page(viewer: Viewer, form: Form, error: BaseException | None) -> Response:
    """Explain what forgetting a member means, and ask for confirmation."""
    seen = ClusterState()
    member = next((one for one in seen.members if one.name == form["name"]), None)
    if member is None:
        raise NotFound(f"the cluster has no node '{form['name']}'; the Cluster page lists all nodes")
    if not member.gone and error is None:
        raise Conflict(f"the node '{member.name}' is {member.state}; to remove it, stop it and wait until it is down")
    return await page(
        "cluster_forget.html",
        viewer,
        ring=seen,
        member=member,
        votes=seen.votes - member.voter,
        failure=error,
    )


@forget_page.submitted("ring.forget")
async def forget(_viewer: Viewer, form: Form) -> Response:
    """Forget a dead member, on the leader."""
    current_request().audited = form["name"]
    form.require_typed(form["name"])
    services().cluster.forget(form["name"])
    return go_to("cluster", said="forgotten")


@submitted(routes, "cluster-resync", "storage.resync", admin=True)
async def resync(viewer: Viewer, _form: Form) -> Response:
    """Compare the shared map with everything in storage, on the leader, and show the corrections."""
    with trio.fail_after(_RESYNC_PATIENCE):
        done = await services().resync()
    found = {
        "Certificates updated": done.certificates_changed,
        "Certificates removed": done.certificates_gone,
        "Tokens updated": done.tokens_changed,
        "Tokens removed": done.tokens_gone,
    }
    changes = {title: sorted(keys) for title, keys in found.items() if keys}
    return await page("cluster_resync.html", viewer, done=done, changes=changes)


def _state(member: Mapping[str, Any]) -> str:
    """Return a member's state in one word: its status, or `joining` if it is alive but not ready."""
    shown = member.get("state")
    status = member.get("status") or {"ACTIVE": "alive", "JOINING": "alive", "LEAVING": "left"}.get(str(shown), "dead")
    return "joining" if status == "alive" and shown == "JOINING" else str(status)


class RingPicture:
    """Any number of nodes on a circle around (0, 0), clockwise from the top. `size` is that of a node."""

    def __init__(self, nodes: Sequence[MemberRow]) -> None:
        self.many = len(nodes) > _FEW
        radius, self.size = (max(_RADIUS, len(nodes) * _ROOM / math.tau), _SMALL) if self.many else (_RADIUS, _LARGE)
        self.radius = round(radius, 1)
        edge = radius + self.size
        self.spots = [Spot(node, at / len(nodes), radius, self.size, self.many) for at, node in enumerate(nodes)]
        # The length of a node's text, about: it is on one line if there are many nodes, else on two.
        texts = [(len(spot.name), len(spot.words)) for spot in self.spots]
        lengths = (7.8 * (name + 1 + words) if self.many else 10.0 * max(name, words) for name, words in texts)
        across = top = bottom = edge + _GAP + max(lengths, default=0)
        if not self.many:
            top = edge + _GAP + 32
            bottom = max([edge, *(spot.text_y + 24 for spot in self.spots)])
        self.left, self.top, self.width, self.height = map(round, (-across, -top, 2 * across, top + bottom))
        self.sentence = describe(nodes)


def describe(nodes: Sequence[MemberRow]) -> str:
    """Describe the picture in words, for people who can't see it."""
    leaders = [node.name for node in nodes if node.leads]
    voters = [node for node in nodes if node.voter]
    there = sum(node.state == "alive" for node in voters)
    parts = [
        f"A cluster of {len(nodes)} node{'' if len(nodes) == 1 else 's'}",
        f"{leaders[0]} is the leader" if leaders else "there is no leader",
        f"{there} of {len(voters)} voters are up and {len(voters) // 2 + 1} are needed",
    ]
    parts += [f"{node.name} is {node.state}" for node in nodes if node.state != "alive"]
    parts += [f"{node.name} is not a voter" for node in nodes if not node.voter]
    return "; ".join(parts) + "."


class Spot:
    """A node in the picture: shape, colour and text show its state. Its place is a `part` of the circle."""

    def __init__(self, node: MemberRow, part: float, radius: float, size: float, many: bool) -> None:
        angle = part * math.tau  # from the top, clockwise
        right = math.sin(angle)
        up = math.cos(angle)
        far = radius + size + _GAP
        left_half = right < -0.01
        self.node = node
        self.shape = _SHAPES.get(node.state, "circle")
        self.name = shortened(node.name, _LONGEST)
        # of the text, as SVG has them
        self.anchor = "end" if left_half else "start"
        self.turned = ""
        lift = 0.0
        text_x = right * far
        if many:
            degrees = math.degrees(angle) - 90 + (180 if left_half else 0)
            self.turned = f"rotate({degrees:.1f} {right * far:.1f} {-up * far:.1f})"
        elif abs(right) < 0.2:
            self.anchor = "middle"
            lift = -18.0 if up > 0 else 12.0
        else:  # right next to the node: text of any length must not cover it
            text_x = right * radius + math.copysign(size + _GAP + 4, right)
        self.x = round(right * radius, 1)
        self.y = round(-up * radius, 1)
        self.text_x = round(text_x, 1)
        self.text_y = round(-up * far + lift, 1)
        said = {"leader": node.leads, node.state: node.state != "alive", "not a voter": not node.voter}
        self.words = ", ".join(word for word, applies in said.items() if applies)
