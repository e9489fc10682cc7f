from __future__ import annotations

import json

import pytest

from acme_manager.common.errors import InvalidRequest
from acme_manager.server.setup.other_node import UnauthenticatedNodeClient


@pytest.mark.parametrize(
    ("where", "url"),
    [
        ("10.0.0.1", "https://10.0.0.1:8989"),
        ("node1:80", "https://node1:80"),
        ("2001:db8::1", "https://[2001:db8::1]:8989"),
        ("[2001:db8::1]:9000", "https://[2001:db8::1]:9000"),
        ("https://acme.example.com/", "https://acme.example.com"),
    ],
)
def test_a_node_is_a_host_with_or_without_a_port_or_a_url(where: str, url: str) -> None:
    assert UnauthenticatedNodeClient(where).url.rstrip("/") == url


def test_invalid_node_address_is_rejected() -> None:
    with pytest.raises(InvalidRequest, match="is not a host"):
        UnauthenticatedNodeClient("node 1:x")


def test_a_dead_node_can_be_replaced_under_its_name(monkeypatch: pytest.MonkeyPatch) -> None:
    shards = [{"id": "a", "state": "ACTIVE"}, {"id": "b", "state": "Unhealthy"}, {"id": "c", "state": "LEAVING"}]
    ring = json.dumps({"shards": shards}).encode()
    monkeypatch.setattr(UnauthenticatedNodeClient, "_fetch_response_body", lambda *_: ring)
    assert [member.id for member in UnauthenticatedNodeClient("10.0.0.1").fetch_live_members()] == ["a"]
