"""Node URLs announced by the server: when the agent trusts them, and for how long."""

from __future__ import annotations

from pathlib import Path

import httpx
import pytest

from acme_manager.agent.config.model import CommonSection
from acme_manager.agent.server.client import ServerClient
from acme_manager.agent.server.connection import PreferredServerSelector, ServerConnectionSettings
from acme_manager.agent.server.credentials import add_saved_node_urls, save_node_urls

ONCE = CommonSection(http_client_retry_max=0)
A, B, C = (f"https://{name}.test:8989/api/v1" for name in "abc")


async def visit(folder: Path, url: str = A, announced: str | None = "", *, verified: bool = True) -> tuple[str, ...]:
    """Return the URLs that an agent knows after a run in which the server announced the given nodes."""
    headers = {} if announced is None else {"Cluster-Nodes": announced}
    server = httpx.MockTransport(lambda _: httpx.Response(200, json=[], headers=headers))
    async with httpx.AsyncClient(transport=server) as client:
        manager = ServerClient(
            ServerConnectionSettings(urls=add_saved_node_urls(folder, (url,)), token="", verifies_tls=verified),
            ONCE,
            client,
        )
        await manager.list_certificates()
    save_node_urls(folder, manager.configured_url, manager.node_urls)
    return add_saved_node_urls(folder, (url,))


async def test_agent_learns_all_nodes_in_the_first_run_and_forgets_removed_nodes(tmp_path: Path) -> None:
    folder = tmp_path / "certificates"
    assert await visit(folder, announced="https://a.test:8989,https://b.test:8989") == (A, B)
    assert await visit(folder, announced=None) == (A, B), "an older server says nothing"
    assert await visit(folder, announced="https://c.test:8989") == (A, C)
    assert await visit(folder, announced="https://a.test:8989,https://c.test:8989") == (A, C)
    assert add_saved_node_urls(folder, (C,)) == (C, A), "somebody has configured another node"
    assert add_saved_node_urls(folder, (B,)) == (B,), "somebody has configured another server"
    assert await visit(folder, announced="") == (A,), "there is a load balancer now"


@pytest.mark.parametrize(
    ("url", "announced", "verified"),
    [
        (A, "https://b.test:8989", False),
        ("http://a.test:8989/api/v1", "https://b.test:8989", True),
        (A, "http://b.test:8989", True),
    ],
)
async def test_announcements_without_verified_tls_are_ignored(
    url: str, announced: str, verified: bool, tmp_path: Path
) -> None:
    assert await visit(tmp_path, url, announced, verified=verified) == (url,)


async def test_every_server_is_asked_even_if_there_are_more_than_attempts(tmp_path: Path) -> None:
    def answer(request: httpx.Request) -> httpx.Response:
        if request.url.host != "c.test":
            raise httpx.ConnectError("it is off")
        return httpx.Response(200, json=[])

    async with httpx.AsyncClient(transport=httpx.MockTransport(answer)) as client:
        assert (
            await ServerClient(ServerConnectionSettings(urls=(A, B, C), token=""), ONCE, client).list_certificates()
            == []
        )


@pytest.mark.parametrize("text", ["", "{}", "[]", '{"of": 1, "nodes": [1]}', f'{{"of": "{A}", "nodes": ["x"]}}'])
def test_unreadable_node_list_is_ignored(text: str, tmp_path: Path) -> None:
    (tmp_path / ".acme-manager-client.nodes").write_text(text)
    assert add_saved_node_urls(tmp_path, (A,)) == (A,)


def test_agents_of_a_failed_node_spread_over_the_other_nodes_and_try_the_failed_node_last() -> None:
    next_urls = []
    for _ in range(1000):
        selector = PreferredServerSelector()
        first, second, third = selector.order_urls((A, B, C))
        assert first == A
        selector.url = second
        assert selector.order_urls((A, B, C)) == [second, third, A]
        next_urls.append(second)
    assert min(next_urls.count(B), next_urls.count(C)) > 400
