"""Tests which node addresses are advertised, and to which clients."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import attrs
import pytest

from acme_manager.config.ui import UiConfig
from tests.fakes.single_node import SingleNode
from tests.unit.api.world import open_api

LIST, NODES = "/api/v1/certificate/metadata", "Cluster-Nodes"


class ThreeNodeCluster(SingleNode):
    """A cluster whose third node joined without the gossip key, or has no TLS."""

    def describe_members(self) -> Sequence[Mapping[str, Any]]:
        return [{"name": f"n{number}", "url": f"https://10.0.0.{number}:8989"} for number in (1, 2, 3)]

    def get_authenticated_node_attribute(self, member: str | None, name: str) -> bytes | None:
        return b"certificate" if (member, name) in {("n1", "tls"), ("n2", "tls")} else None


@pytest.mark.parametrize(
    ("scheme", "headers", "outside", "expected_nodes"),
    [
        ("https", {}, "", "https://10.0.0.1:8989,https://10.0.0.2:8989"),
        ("http", {}, "", ""),
        ("https", {"X-Forwarded-For": "10.0.0.9"}, "", ""),
        ("https", {}, "https://acme.example.com", ""),
    ],
)
async def test_agents_get_authenticated_node_urls_unless_behind_proxy(
    scheme: str, headers: dict[str, str], outside: str, expected_nodes: str
) -> None:
    async with open_api(replaced={"cluster": ThreeNodeCluster()}) as api:
        settings = api.services.settings
        settings.apply_config(attrs.evolve(settings.config, ui=UiConfig(external_url=outside)))
        response = await api.client.get(LIST, headers=api.token() | headers, scheme=scheme)
        assert (response.status_code, response.headers[NODES]) == (200, expected_nodes)
