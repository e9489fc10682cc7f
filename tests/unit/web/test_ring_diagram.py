from __future__ import annotations

import math

import pytest

from acme_manager.api.views.cluster import ClusterMemberRow
from acme_manager.web.cluster import ClusterDiagram, describe_cluster_diagram


def some(number: int) -> list[ClusterMemberRow]:
    return [ClusterMemberRow(name=f"node-{index}", state="alive", leads=index == 1) for index in range(1, number + 1)]


@pytest.mark.parametrize("number", [1, 2, 3, 5, 12, 13, 50])
def test_nodes_fit_on_the_circle_without_overlap(number: int) -> None:
    picture = ClusterDiagram(some(number))
    places = [(spot.x, spot.y) for spot in picture.spots]
    assert all(math.hypot(*place) == pytest.approx(picture.radius, abs=0.2) for place in places)
    assert places[0] == (0.0, -picture.radius)  # the first is at the top
    gaps = [math.dist(one, other) for at, one in enumerate(places) for other in places[:at]]
    assert min(gaps, default=math.inf) > 2 * picture.size
    for spot in picture.spots:
        assert picture.left < spot.text_x < picture.left + picture.width
        assert picture.top < spot.text_y < picture.top + picture.height


def test_node_state_is_shown_by_shape_label_and_description() -> None:
    nodes = [
        ClusterMemberRow(name="a", state="alive", leads=True),
        ClusterMemberRow(name="b", state="suspect"),
        ClusterMemberRow(name="c", state="dead"),
        ClusterMemberRow(name="d", state="left", voter=False),
        ClusterMemberRow(name="e", state="missing"),
    ]
    drawn = {spot.name: (spot.shape, spot.words) for spot in ClusterDiagram(nodes).spots}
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
    picture = ClusterDiagram([ClusterMemberRow(name="node-with-a-very-long-name", state="alive")])
    assert picture.spots[0].name == "node-with-a-ver…"
    assert picture.sentence.startswith("A cluster of 1 node; there is no leader")
    assert "node-with-a-very-long-name is dead" in describe_cluster_diagram(
        [ClusterMemberRow(name="node-with-a-very-long-name", state="dead")]
    )
