"""`/ui/cluster`: the members, the leader or why there is none, this node's state, and removal of dead members."""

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

_RESYNC_PATIENCE = 240.0  # as in the API
_SHAPES = {"suspect": "triangle", "dead": "square", "missing": "square", "left": "dashed"}  # the others are circles
_TONES = {"alive": Tone.GOOD, "joining": Tone.BUSY, "suspect": Tone.WARN, "left": Tone.WARN}
_WORKER_OF_CONFIG = "config watcher"
_FEW = 12  # with more, names are rotated to point outwards
_LONGEST = 16  # the list next to the diagram has the full names
# Sizes in the diagram, in SVG units.
_RADIUS = 92.0
_GAP = 10.0
_ROOM = 20.0
_LARGE = 15.0
_SMALL = 7.0


class MemberRow(msgspec.Struct, frozen=True, kw_only=True):
    """A member, or a voter whose address is unknown (`missing`). `facts` is the member's entry in `/ring`."""

    name: str
    state: str  # alive, joining, suspect, dead, left, missing
    voter: bool = True
    leads: bool = False
    configuration: str = ""
    facts: Mapping[str, Any] = {}

    @property
    def tone(self) -> Tone:
        """The severity of the member's state."""
        return _TONES.get(self.state, Tone.BAD)

    @property
    def gone(self) -> bool:
        """Whether the member is down, and so can be removed from the cluster."""
        return self.state in {"dead", "left", "missing"}


class ClusterState:
    """The cluster as this node sees it now.

    Of `votes` voters, `needed` are a majority, and `there` are alive. The attribute names are keys of the Overview
    page's JSON.
    """

    def __init__(self) -> None:
        cluster = services().cluster
        watch = services().node_watch
        members = cluster.members()
        statistics = cluster.statistics()
        write_error = trouble_of(cluster)
        self.leader = cluster.leader()
        self.why_not = "" if write_error is None else str(write_error)  # why nothing can be written
        self.term = statistics.get("leader_term") or 0
        self.since = (statistics.get("leader_since") or "") if self.leader else ""
        voters = set(statistics.get("voters") or (member["name"] for member in members))
        rows = [
            MemberRow(
                name=member["name"],
                state=_state(member),
                voter=member["name"] in voters,
                leads=member["name"] == self.leader,
                configuration=watch.configuration_of(member["name"]),
                facts=member,
            )
            for member in members
        ]
        missing_voters = voters - {row.name for row in rows}
        rows += [MemberRow(name=name, state="missing") for name in sorted(missing_voters)]
        self.votes = len(voters)
        self.there = sum(row.voter and row.state == "alive" for row in rows)
        self.needed = len(voters) // 2 + 1
        self.members = rows


@routes.get("/cluster")
async def cluster() -> Response:
    """Show the page, or return the data of `/ring` and this node's statistics as JSON."""
    viewer = await find_viewer()
    app_services = services()
    status = ClusterState()
    statistics = app_services.cluster.statistics()
    worker_runs = app_services.worker_runs.all()
    now = app_services.clock.now()
    configurations = {member.configuration for member in status.members if member.configuration and not member.gone}
    data = ring_record() | {"statistics": statistics}
    if viewer.sees_all:
        data |= {
            "rates": app_services.node_watch.rates(),
            "workers": [filled(WorkerAnswer, run, late=run.late(now)) for run in worker_runs],
            "parts": app_services.health.latest,
            "configurations": {member.name: member.configuration for member in status.members},
        }
    if viewer.oversees:
        data["warned"] = app_services.node_watch.warned()
    return await page_or_json(
        "cluster.html",
        viewer,
        data,
        ring=status,
        picture=RingPicture(status.members),
        statistics=statistics,
        rates=app_services.node_watch.rates(),
        worker_runs=worker_runs,
        troubled={run.worker for run in worker_runs if run.error or run.late(now)},
        parts=app_services.health.latest,
        settings=app_services.settings,
        configuration=app_services.node_watch.configuration,
        differ=len(configurations) > 1,
        warned=data.get("warned"),
        read_at=next((run.ended for run in worker_runs if run.worker == _WORKER_OF_CONFIG), None),
    )


@form_page(routes, "cluster-forget", admin=True)
async def forget_page(viewer: Viewer, form: Form, error: BaseException | None) -> Response:
    """Explain the effect of removing a member, and ask for confirmation."""
    status = ClusterState()
    member = next((candidate for candidate in status.members if candidate.name == form["name"]), None)
    if member is None:
        raise NotFound(f"the cluster has no node '{form['name']}'; the Cluster page lists all nodes")
    if not member.gone and error is None:
        raise Conflict(f"the node '{member.name}' is {member.state}; to remove it, stop it and wait until it is down")
    return await page(
        "cluster_forget.html",
        viewer,
        ring=status,
        member=member,
        votes=status.votes - 1 if member.voter else status.votes,
        failure=error,
    )


@forget_page.submitted("ring.forget")
async def forget(_viewer: Viewer, form: Form) -> Response:
    """Remove a dead member from the cluster. Runs on the leader."""
    current_request().audited = form["name"]
    form.require_typed(form["name"])
    services().cluster.forget(form["name"])
    return go_to("cluster", said="forgotten")


@submitted(routes, "cluster-resync", "storage.resync", admin=True)
async def resync(viewer: Viewer, _form: Form) -> Response:
    """Compare the shared map with everything in storage, on the leader, and show the corrections."""
    with trio.fail_after(_RESYNC_PATIENCE):
        result = await services().resync()
    keys_by_change = {
        "Certificates updated": result.certificates_changed,
        "Certificates removed": result.certificates_gone,
        "Tokens updated": result.tokens_changed,
        "Tokens removed": result.tokens_gone,
    }
    changes = {title: sorted(keys) for title, keys in keys_by_change.items() if keys}
    return await page("cluster_resync.html", viewer, done=result, changes=changes)


def _state(member: Mapping[str, Any]) -> str:
    """Return a member's state in one word: its status, or `joining` if it is alive but not ready."""
    ring_state = member.get("state")
    fallback = {"ACTIVE": "alive", "JOINING": "alive", "LEAVING": "left"}.get(str(ring_state), "dead")
    status = member.get("status") or fallback
    return "joining" if status == "alive" and ring_state == "JOINING" else str(status)


class RingPicture:
    """The SVG layout of the nodes on a circle around (0, 0), clockwise from the top. `size` is a node's size."""

    def __init__(self, nodes: Sequence[MemberRow]) -> None:
        self.many = len(nodes) > _FEW
        if self.many:
            radius = max(_RADIUS, len(nodes) * _ROOM / math.tau)
            self.size = _SMALL
        else:
            radius = _RADIUS
            self.size = _LARGE
        self.radius = round(radius, 1)
        edge = radius + self.size
        self.spots = [Spot(node, index / len(nodes), radius, self.size, self.many) for index, node in enumerate(nodes)]
        # Estimate the width of each label. It has one line if there are many nodes, else two.
        text_lengths = [(len(spot.name), len(spot.words)) for spot in self.spots]
        label_widths = (
            7.8 * (name + 1 + words) if self.many else 10.0 * max(name, words) for name, words in text_lengths
        )
        half_width = top = bottom = edge + _GAP + max(label_widths, default=0)
        if not self.many:
            top = edge + _GAP + 32
            bottom = max([edge, *(spot.text_y + 24 for spot in self.spots)])
        self.left = round(-half_width)
        self.top = round(-top)
        self.width = round(2 * half_width)
        self.height = round(top + bottom)
        self.sentence = describe(nodes)


def describe(nodes: Sequence[MemberRow]) -> str:
    """Return the diagram's text alternative, for screen readers."""
    leaders = [node.name for node in nodes if node.leads]
    voters = [node for node in nodes if node.voter]
    alive_count = sum(node.state == "alive" for node in voters)
    parts = [
        f"A cluster of {len(nodes)} node{'' if len(nodes) == 1 else 's'}",
        f"{leaders[0]} is the leader" if leaders else "there is no leader",
        f"{alive_count} of {len(voters)} voters are up and {len(voters) // 2 + 1} are needed",
    ]
    parts += [f"{node.name} is {node.state}" for node in nodes if node.state != "alive"]
    parts += [f"{node.name} is not a voter" for node in nodes if not node.voter]
    return "; ".join(parts) + "."


class Spot:
    """A node in the diagram, whose shape, colour and label show its state. `fraction` is its place on the circle."""

    def __init__(self, node: MemberRow, part: float, radius: float, size: float, many: bool) -> None:
        angle = part * math.tau  # from the top, clockwise
        right = math.sin(angle)
        up = math.cos(angle)
        label_radius = radius + size + _GAP
        left_half = right < -0.01
        self.node = node
        self.shape = _SHAPES.get(node.state, "circle")
        self.name = shortened(node.name, _LONGEST)
        # SVG attributes of the label
        self.anchor = "end" if left_half else "start"
        self.turned = ""
        y_offset = 0.0
        text_x = right * label_radius
        if many:
            degrees = math.degrees(angle) - 90 + (180 if left_half else 0)
            self.turned = f"rotate({degrees:.1f} {right * label_radius:.1f} {-up * label_radius:.1f})"
        elif abs(right) < 0.2:
            self.anchor = "middle"
            y_offset = -18.0 if up > 0 else 12.0
        else:  # right next to the node: text of any length must not cover it
            text_x = right * radius + math.copysign(size + _GAP + 4, right)
        self.x = round(right * radius, 1)
        self.y = round(-up * radius, 1)
        self.text_x = round(text_x, 1)
        self.text_y = round(-up * label_radius + y_offset, 1)
        status_words = {"leader": node.leads, node.state: node.state != "alive", "not a voter": not node.voter}
        self.words = ", ".join(word for word, applies in status_words.items() if applies)
