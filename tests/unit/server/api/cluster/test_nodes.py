"""Tests which node addresses are advertised, and to which clients."""

from __future__ import annotations

import attrs
import pytest

from acme_manager.common.config.ui import UiConfig
from acme_manager.server.http_server.requests.request import HOP_HEADER
from tests.unit.server.api.harness import open_api
from tests.unit.server.api.hosts.event_streams import set_members
from tests.unit.server.api.hosts.migrating_host import MigratingHost

LIST, NODES = "/api/v1/certificate/metadata", "Cluster-Nodes"
NODE_URLS = "https://10.0.0.1:8989,https://10.0.0.2:8989"


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("scheme", "headers", "outside", "expected_nodes"),
    [
        ("https", {}, "", NODE_URLS),
        ("http", {}, "", ""),
        ("https", {"X-Forwarded-For": "10.0.0.9"}, "", ""),
        ("https", {"Host": "acme.example.com"}, "https://ACME.example.com:443/certificates", ""),
        ("https", {"Host": "acme.example.com:8989"}, "https://acme.example.com", NODE_URLS),
        ("https", {"Host": "10.0.0.1:8989"}, "https://10.0.0.1:8989", NODE_URLS),
    ],
)
async def test_agents_get_authenticated_node_urls_unless_behind_proxy(
    scheme: str, headers: dict[str, str], outside: str, expected_nodes: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with open_api() as api:
        set_members(api, monkeypatch, 1, 2, 3)
        api.harness.cluster.remove("member/n3/tls")  # the node joined without the gossip key, or has no TLS
        settings = api.services.settings
        settings.apply_config(attrs.evolve(settings.config, ui=UiConfig(external_url=outside)))
        response = await api.client.get(LIST, headers=api.token() | headers, scheme=scheme)
        assert (response.status_code, response.headers[NODES]) == (200, expected_nodes)


async def test_setup_gets_node_urls_with_a_valid_enrollment_token(monkeypatch: pytest.MonkeyPatch) -> None:
    async with open_api() as api:
        host = await MigratingHost.create(api.client)
        set_members(api, monkeypatch, 1, 2)

        async def preview(code: str, headers: dict[str, str]) -> str | None:
            path = "/api/v1/invitation/migration"
            response = await api.client.post(path, json={"code": code}, headers=headers, scheme="https")
            return response.headers.get(NODES)

        assert await preview(host.code, {}) == NODE_URLS
        assert await preview(host.code, {"X-Forwarded-For": "10.0.0.9"}) == ""
        assert await preview(host.code, {HOP_HEADER: "n2"}) is None, "the forwarding node decides"
        assert await preview("gwu7-a3ub-vcgi-tric-gj2g-yvjm", {}) is None
