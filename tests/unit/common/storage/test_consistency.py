from __future__ import annotations

import base64
import json
from collections.abc import Mapping
from typing import Any

import attrs
import pytest
import trio
from trio.testing import MockClock

from acme_manager.common.storage.errors import VaultResponseError
from acme_manager.common.storage.transport import ActiveNodeResolver, ConsistencyIndexTracker, select_newer_index


def openbao(value: str, cluster: str = "c1") -> str:
    return base64.b64encode(json.dumps({"cluster": cluster, "value": value}).encode()).decode()


def vault(local: int, replicated: int = 0) -> str:
    return base64.b64encode(f"v1:c0:{local}:{replicated}:mac".encode()).decode()


@pytest.mark.parametrize(
    ("older", "newer"),
    [
        ("", openbao("1")),
        (openbao("9"), openbao("10")),
        (openbao("16/B374D848"), openbao("17/0")),
        (vault(99), vault(100)),
        (vault(7, 1), vault(7, 2)),
    ],
)
def test_the_newest_index_counts_in_whatever_order_responses_arrive(older: str, newer: str) -> None:
    assert select_newer_index(older, newer) == select_newer_index(newer, older) == newer


@pytest.mark.parametrize("later", [openbao("1", "c2"), vault(1), "opaque", "{}", base64.b64encode(b"\xff").decode()])
def test_last_index_wins_if_indexes_are_incomparable(later: str) -> None:
    assert select_newer_index(openbao("50"), later) == later


def test_no_index_header_is_sent_if_server_sends_none() -> None:
    tracker = ConsistencyIndexTracker()
    tracker.note("POST", {})
    assert tracker.headers("GET") == {}


def test_unreliable_index_is_replaced_by_next_write() -> None:
    tracker = ConsistencyIndexTracker()
    tracker.note("POST", {"X-Vault-Index": openbao("50")})
    tracker.mark_index_unreliable()
    assert (tracker.headers("GET")["X-Vault-Index"], tracker.headers("POST")) == (openbao("50"), {})
    tracker.note("GET", {"X-Vault-Index": openbao("7")})
    assert tracker.index == openbao("50")
    tracker.note("POST", {"X-Vault-Index": openbao("8")})
    assert tracker.headers("POST")["X-Vault-Index"] == tracker.index == openbao("8")


def test_forwarding_is_asked_for_until_a_server_refuses_it() -> None:
    tracker = ConsistencyIndexTracker()
    tracker.note("POST", {"X-Vault-Index": vault(1)})
    assert tracker.headers("GET")["X-Vault-Inconsistent"] == "forward-active-node"
    assert not tracker.disable_forwarding_if_rejected(VaultResponseError(400, ["no"], {}))
    refusal = VaultResponseError(400, ["forwarding via header X-Vault-Inconsistent disabled"], {})
    assert tracker.disable_forwarding_if_rejected(refusal)
    assert tracker.headers("GET") == {"X-Vault-Index": vault(1)}
    assert not tracker.disable_forwarding_if_rejected(refusal)


URL = "http://standby:8200"


@attrs.define
class Server:
    """A fake standby that responds to health and leader requests."""

    health: Mapping[str, Any] = attrs.field(factory=lambda: {"version": "2.6.2"})
    leader: str = "http://one:8200/"
    request_count: int = 0

    async def ask(self, path: str) -> Mapping[str, Any]:
        await trio.lowlevel.checkpoint()
        self.request_count += 1
        return self.health if path.startswith("sys/health") else {"leader_address": self.leader}


async def test_requests_follow_the_active_node_of_a_cluster_whose_standbys_answer_late(
    autojump_clock: MockClock,
) -> None:
    server = Server()
    node = ActiveNodeResolver(URL, server.ask)
    assert await node.resolve_url() == "http://one:8200"
    node.record_reachability(responded=True)
    server.leader = "http://two:8200"
    node.record_reachability(responded=False)
    assert await node.resolve_url() == "http://one:8200"
    await trio.sleep(1)
    assert await node.resolve_url() == "http://two:8200"


@pytest.mark.parametrize(
    "server",
    [
        Server({"version": "2.7.2"}),
        Server({"version": "2.6.0", "performance_standby": False}),  # HashiCorp's
        Server({"errors": ["not Vault at all"]}),
        Server(leader=""),
    ],
)
async def test_other_servers_are_used_at_their_url(server: Server, autojump_clock: MockClock) -> None:
    node = ActiveNodeResolver(URL, server.ask)
    for _ in range(3):
        assert await node.resolve_url() == URL
        await trio.sleep(10)
    assert server.request_count <= 2


async def test_an_active_node_that_can_not_be_reached_or_has_no_tls_is_not_used(autojump_clock: MockClock) -> None:
    node = ActiveNodeResolver(URL, Server().ask)
    assert await node.resolve_url() != URL
    node.record_reachability(responded=False)
    assert await node.resolve_url() == URL
    assert await ActiveNodeResolver("https://standby", Server().ask).resolve_url() == "https://standby"
