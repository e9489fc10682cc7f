"""Who is told the addresses of all nodes, and of which."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import attrs
import pytest

from acme_manager.config.ui import UiConfig
from tests.fakes.single_node import SingleNode
from tests.unit.api.world import open_api

LIST, NODES = "/api/v1/certificate/metadata", "Cluster-Nodes"


class Three(SingleNode):
    """The third one has come without the ring's key, or has no TLS."""

    def describe_members(self) -> Sequence[Mapping[str, Any]]:
        return [{"name": f"n{number}", "url": f"https://10.0.0.{number}:8989"} for number in (1, 2, 3)]

    def get_authenticated_node_attribute(self, member: str | None, name: str) -> bytes | None:
        return b"certificate" if (member, name) in {("n1", "tls"), ("n2", "tls")} else None


@pytest.mark.parametrize(
    ("scheme", "headers", "outside", "told"),
    [
        ("https", {}, "", "https://10.0.0.1:8989,https://10.0.0.2:8989"),
        ("http", {}, "", ""),
        ("https", {"X-Forwarded-For": "10.0.0.9"}, "", ""),
        ("https", {}, "https://acme.example.com", ""),
    ],
)
async def test_agents_hear_of_the_nodes_that_are_surely_ours_unless_a_proxy_stands_for_them(
    scheme: str, headers: dict[str, str], outside: str, told: str
) -> None:
    async with open_api(replaced={"cluster": Three()}) as api:
        settings = api.services.settings
        settings.apply_config(attrs.evolve(settings.config, ui=UiConfig(external_url=outside)))
        answer = await api.client.get(LIST, headers=api.token() | headers, scheme=scheme)
        assert (answer.status_code, answer.headers[NODES]) == (200, told)
