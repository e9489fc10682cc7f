from __future__ import annotations

import json
from typing import Any

import pytest
from msgspec.structs import replace

from acme_manager.common.errors import InvalidRequest
from acme_manager.common.storage import keys
from acme_manager.domain.certificates.certificate import certificate_from_json
from acme_manager.server.ring.election.fence import (
    ElectionPeer,
    FenceRecord,
    fence_from_json,
    fence_to_json,
    rank_leader_candidates,
)
from acme_manager.server.ring.types import MemberStatus

FENCE = FenceRecord(term=7, holder="node1", voters=("node1", "node2", "node3"), since="2026-11-24T11:27:27Z")


@pytest.mark.parametrize("change", [{}, {"claimant": "node4"}, {"voters": ()}])
def test_a_record_survives_json(change: dict[str, Any]) -> None:
    fence = replace(FENCE, **change)
    assert fence_from_json(json.loads(json.dumps(fence_to_json(fence)))) == fence


def test_earlier_releases_wait_for_the_node_that_was_stopped_last() -> None:
    record = fence_to_json(replace(FENCE, voters=()))
    assert (record["vacant"], record["voters"]) == (True, ["node1"])
    assert "claimant" not in record


def test_a_record_is_readable_as_a_certificate_without_contents() -> None:
    assert certificate_from_json(fence_to_json(FENCE)).id.owner == ".acme-manager"


def test_fence_key_cannot_collide_with_certificates_or_orders() -> None:
    key = keys.FENCE.build_path("/certificates/")
    assert key == "certificates/.acme-manager/fence"
    assert keys.parse_certificate_path("certificates", key) is None
    assert keys.parse_certificate_path(keys.ORDER.build_path("certificates"), key) is None
    with pytest.raises(InvalidRequest, match="reserved"):
        keys.build_certificate_path(
            "certificates", certificate_from_json({"owner": ".acme-manager", "name": "fence"}).id
        )


def test_fields_of_later_versions_are_ignored_and_voters_are_put_in_order() -> None:
    record = {"term": 1, "holder": "b", "voters": ["b", "a", "b"], "colour": "red"}
    assert fence_from_json(record) == FenceRecord(term=1, holder="b", voters=("a", "b"))


@pytest.mark.parametrize(
    ("field", "value"),
    [
        *[("term", value) for value in (None, 0, -1, 1.5, "1", True)],
        *[("holder", value) for value in (None, "", 3)],
        *[("voters", value) for value in (None, [], "abc", [""], [1], {"a": 1})],
    ],
)
def test_a_damaged_record_is_refused_by_the_name_of_the_field(field: str, value: Any) -> None:
    with pytest.raises(ValueError, match=rf"\$\.{field}"):
        fence_from_json(fence_to_json(FENCE) | {field: value})


def test_longest_running_healthy_node_is_first_successor() -> None:
    line = [
        ElectionPeer(name="c", joined_at=1),
        ElectionPeer(name="a", joined_at=2, status=MemberStatus.SUSPECT),
        ElectionPeer(name="b", joined_at=2),
        ElectionPeer(name="d", joined_at=0, health=1),
        ElectionPeer(name="e", joined_at=0, health=2),
    ]
    absent = [ElectionPeer(name="f", status=MemberStatus.DEAD), ElectionPeer(name="g", capable=False)]
    assert rank_leader_candidates([*absent, *reversed(line)]) == ["c", "a", "b", "d", "e"]
