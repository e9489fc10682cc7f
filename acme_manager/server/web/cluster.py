"""`/ui/cluster`: the members, the leader or why there is none, this node's state, and removal of dead members."""

from __future__ import annotations

import math
from collections.abc import Sequence

from quart import Blueprint, Response

from acme_manager.common.errors import Conflict, NotFound
from acme_manager.domain.limits.sizes import truncate_text
from acme_manager.domain.refs import ObjectKind, Ref
from acme_manager.server.actions.access.permissions import Viewer
from acme_manager.server.actions.cluster import (
    ClusterMemberRow,
    ClusterStatusView,
    build_cluster_nodes_json,
    describe_worker_runs,
    resync_with_storage,
)
from acme_manager.server.http_server.requests.request import current_request, current_services
from acme_manager.server.web.access.viewer import get_current_viewer
from acme_manager.server.web.rendering.forms import Form, form_handler, form_page
from acme_manager.server.web.rendering.page import redirect_to, render_page, render_page_or_json

routes = Blueprint("ui_cluster", __name__, url_prefix="/ui")

# All other states are circles.
_SHAPES_BY_STATE = {
    "suspect": "triangle",
    "dead": "square",
    "missing": "square",
    "left": "dashed",
}
_CONFIG_WORKER_NAME = "config watcher"
_MAX_HORIZONTAL_LABELS = 12  # with more, names are rotated to point outwards
_MAX_LABEL_LENGTH = 16  # the list next to the diagram has the full names
# Sizes in the diagram, in SVG units.
_MIN_CIRCLE_RADIUS = 92.0
_LABEL_GAP = 10.0
_MIN_ARC_PER_NODE = 20.0
_NODE_SIZE = 15.0
_CROWDED_NODE_SIZE = 7.0


@routes.get("/cluster")
async def show_cluster_page() -> Response:
    """Show the page, or return the data of `/ring` and this node's statistics as JSON."""
    viewer = await get_current_viewer()
    app_services = current_services()
    status = ClusterStatusView()
    statistics = app_services.cluster.get_statistics()
    worker_runs = app_services.activity.worker_runs.latest_runs()
    now = app_services.clock.now()
    data = build_cluster_nodes_json() | {"statistics": statistics}
    if viewer.sees_all:
        data |= {
            "rates": app_services.activity.node_status.traffic_rates(),
            "workers": describe_worker_runs(),
            "parts": app_services.health.checker.latest,
            "configurations": {member.name: member.configuration for member in status.members},
        }
    if viewer.is_admin_or_auditor:
        data["warned"] = app_services.activity.node_status.log_warnings_by_node()
    return await render_page_or_json(
        "cluster/status.html",
        viewer,
        data,
        cluster=status,
        diagram=ClusterDiagram(status.members),
        statistics=statistics,
        rates=app_services.activity.node_status.traffic_rates(),
        worker_runs=worker_runs,
        failing_workers={run.worker for run in worker_runs if run.error or run.is_overdue(now)},
        health=app_services.health.checker.latest,
        settings=app_services.settings,
        config_digest=app_services.activity.node_status.config_digest,
        warnings_by_node=data.get("warned"),
        config_read_at=next((run.ended for run in worker_runs if run.worker == _CONFIG_WORKER_NAME), None),
    )


@form_page(routes, "cluster-forget", admin=True)
async def show_remove_node_form(viewer: Viewer, form: Form, error: BaseException | None) -> Response:
    """Explain the effect of removing a member, and ask for confirmation."""
    status = ClusterStatusView()
    member = next((candidate for candidate in status.members if candidate.name == form["name"]), None)
    if member is None:
        raise NotFound(f"the cluster has no node '{form['name']}'; the Cluster page lists all nodes")
    if not member.gone and error is None:
        raise Conflict(f"the node '{member.name}' is {member.state}; to remove it, stop it and wait until it is down")
    return await render_page(
        "cluster/remove_node.html",
        viewer,
        cluster=status,
        member=member,
        failure=error,
    )


@show_remove_node_form.on_submit("ring.forget")
async def submit_remove_node(_viewer: Viewer, form: Form) -> Response:
    """Remove a dead member from the cluster. Runs on the leader."""
    current_request().set_audit_subject(Ref(kind=ObjectKind.NODE, name=form["name"]))
    form.require_typed_confirmation(form["name"])
    current_services().cluster.forget_member(form["name"])
    return redirect_to("cluster", flash="forgotten")


@form_handler(routes, "cluster-resync", "storage.resync", admin=True)
async def submit_storage_resync(viewer: Viewer, _form: Form) -> Response:
    """Compare the shared map with everything in storage, on the leader, and show the corrections."""
    result = await resync_with_storage()
    keys_by_change = {
        "Certificates updated": result.certificates_changed,
        "Certificates removed": result.certificates_gone,
        "Tokens updated": result.tokens_changed,
        "Tokens removed": result.tokens_gone,
    }
    changes = {title: sorted(keys) for title, keys in keys_by_change.items() if keys}
    return await render_page("cluster/resync_result.html", viewer, result=result, changes=changes)


class ClusterDiagram:
    """The SVG layout of the nodes on a circle around (0, 0), clockwise from the top. `size` is a node's size."""

    def __init__(self, nodes: Sequence[ClusterMemberRow]) -> None:
        self.is_crowded = len(nodes) > _MAX_HORIZONTAL_LABELS
        if self.is_crowded:
            radius = max(_MIN_CIRCLE_RADIUS, len(nodes) * _MIN_ARC_PER_NODE / math.tau)
            self.size = _CROWDED_NODE_SIZE
        else:
            radius = _MIN_CIRCLE_RADIUS
            self.size = _NODE_SIZE
        self.radius = round(radius, 1)
        edge = radius + self.size
        self.symbols = [
            ClusterDiagramNode(node, index / len(nodes), radius, self.size, self.is_crowded)
            for index, node in enumerate(nodes)
        ]
        # Estimate the width of each label. It has one line if there are many nodes, else two.
        text_lengths = [(len(symbol.name), len(symbol.status_text)) for symbol in self.symbols]
        label_widths = (
            7.8 * (name + 1 + status) if self.is_crowded else 10.0 * max(name, status) for name, status in text_lengths
        )
        half_width = top = bottom = edge + _LABEL_GAP + max(label_widths, default=0)
        if not self.is_crowded:
            top = edge + _LABEL_GAP + 32
            bottom = max([edge, *(symbol.text_y + 24 for symbol in self.symbols)])
        self.left = round(-half_width)
        self.top = round(-top)
        self.width = round(2 * half_width)
        self.height = round(top + bottom)
        self.description = describe_cluster_diagram(nodes)


def describe_cluster_diagram(nodes: Sequence[ClusterMemberRow]) -> str:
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


class ClusterDiagramNode:
    """A node in the diagram, whose shape, colour and label show its state. `fraction` is its place on the circle."""

    def __init__(self, node: ClusterMemberRow, fraction: float, radius: float, size: float, is_crowded: bool) -> None:
        angle = fraction * math.tau  # from the top, clockwise
        right = math.sin(angle)
        up = math.cos(angle)
        label_radius = radius + size + _LABEL_GAP
        left_half = right < -0.01
        self.node = node
        self.shape = _SHAPES_BY_STATE.get(node.state, "circle")
        self.name = truncate_text(node.name, _MAX_LABEL_LENGTH)
        # SVG attributes of the label
        self.anchor = "end" if left_half else "start"
        self.transform = ""
        y_offset = 0.0
        text_x = right * label_radius
        if is_crowded:
            degrees = math.degrees(angle) - 90 + (180 if left_half else 0)
            self.transform = f"rotate({degrees:.1f} {right * label_radius:.1f} {-up * label_radius:.1f})"
        elif abs(right) < 0.2:
            self.anchor = "middle"
            y_offset = -18.0 if up > 0 else 12.0
        else:  # right next to the node: text of any length must not cover it
            text_x = right * radius + math.copysign(size + _LABEL_GAP + 4, right)
        self.x = round(right * radius, 1)
        self.y = round(-up * radius, 1)
        self.text_x = round(text_x, 1)
        self.text_y = round(-up * label_radius + y_offset, 1)
        status_words = {"leader": node.leads, node.state: node.state != "alive", "not a voter": not node.voter}
        self.status_text = ", ".join(word for word, applies in status_words.items() if applies)
