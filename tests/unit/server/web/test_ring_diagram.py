from __future__ import annotations

import math

import pytest

from acme_manager.server.actions.cluster import ClusterMemberRow
from acme_manager.server.web.cluster import ClusterDiagram, describe_cluster_diagram


def make_nodes(number: int) -> list[ClusterMemberRow]:
    return [ClusterMemberRow(name=f"node-{index}", state="alive", leads=index == 1) for index in range(1, number + 1)]


@pytest.mark.parametrize("number", [1, 2, 3, 5, 12, 13, 50])
def test_nodes_fit_on_the_circle_without_overlap(number: int) -> None:
    diagram = ClusterDiagram(make_nodes(number))
    positions = [(symbol.x, symbol.y) for symbol in diagram.symbols]
    assert all(math.hypot(*position) == pytest.approx(diagram.radius, abs=0.2) for position in positions)
    assert positions[0] == (0.0, -diagram.radius)  # the first is at the top
    gaps = [math.dist(position, other) for index, position in enumerate(positions) for other in positions[:index]]
    assert min(gaps, default=math.inf) > 2 * diagram.size
    for symbol in diagram.symbols:
        assert diagram.left < symbol.text_x < diagram.left + diagram.width
        assert diagram.top < symbol.text_y < diagram.top + diagram.height


def test_node_state_is_shown_by_shape_label_and_description() -> None:
    nodes = [
        ClusterMemberRow(name="a", state="alive", leads=True),
        ClusterMemberRow(name="b", state="suspect"),
        ClusterMemberRow(name="c", state="dead"),
        ClusterMemberRow(name="d", state="left", voter=False),
        ClusterMemberRow(name="e", state="missing"),
    ]
    drawn = {symbol.name: (symbol.shape, symbol.status_text) for symbol in ClusterDiagram(nodes).symbols}
    assert drawn == {
        "a": ("circle", "leader"),
        "b": ("triangle", "suspect"),
        "c": ("square", "dead"),
        "d": ("dashed", "left, not a voter"),
        "e": ("square", "missing"),
    }
    assert describe_cluster_diagram(nodes) == (
        "A cluster of 5 nodes; a is the leader; 1 of 4 voters are up and 3 are needed; b is suspect; c is dead;"
        " d is left; e is missing; d is not a voter."
    )


def test_long_name_is_truncated_in_diagram_but_not_in_description() -> None:
    diagram = ClusterDiagram([ClusterMemberRow(name="node-with-a-very-long-name", state="alive")])
    assert diagram.symbols[0].name == "node-with-a-ver…"
    assert diagram.description.startswith("A cluster of 1 node; there is no leader")
    assert "node-with-a-very-long-name is dead" in describe_cluster_diagram(
        [ClusterMemberRow(name="node-with-a-very-long-name", state="dead")]
    )
