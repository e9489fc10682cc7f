"""Connects agents in the test process to an in-memory node, without a socket."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager, nullcontext
from pathlib import Path
from typing import Any

import attrs
import httpx
import pytest

from acme_manager.agent.config.model import CommonSection
from acme_manager.agent.server import client as client_module
from acme_manager.agent.server.client import ServerClient, open_server_client
from acme_manager.agent.server.connection import ServerConnectionSettings
from acme_manager.common.storage import vault
from tests.unit.agent.harness import Hands, Host, Vault
from tests.unit.server.api.harness import Api, open_api

_API_URL = "https://node.test/api/v1"


@attrs.frozen(kw_only=True)
class AgentNode:
    """An in-memory node with the issuer `test`. Agents have alice's token with all scopes, unless given another."""

    api: Api
    key_backups: Vault  # the storage in which the agents back up their keys

    def add_host(self, folder: Path, token: str = "") -> Host:
        """Return a host in a folder, with its own clock that starts at the node's time. `Host.server` is unused."""
        folder.mkdir(exist_ok=True)
        flags = {"manager_url": _API_URL, "manager_token": token or self.create_token()}
        host = Host(folder=folder, clock=Hands(self.api.harness.base.clock.now()), flags=flags)
        host.vault = self.key_backups
        return host

    def open_client(self, token: str = "") -> AbstractAsyncContextManager[ServerClient]:
        """Open the agent's client for the node's API."""
        settings = ServerConnectionSettings(urls=(_API_URL,), token=token or self.create_token())
        return open_server_client(settings, CommonSection())

    def create_token(self, *scopes: Any, **fields: Any) -> str:
        """Return a bearer token. Accepts the arguments of `Api.token`."""
        return self.api.token(*scopes, **fields)["Authorization"].removeprefix("Bearer ")


@asynccontextmanager
async def open_agent_node(**options: Any) -> AsyncIterator[AgentNode]:
    """Run a node with the options of `open_api`, and send the requests of every agent in this process to the node.

    A response arrives only when it is complete, so agents can't use event streams. Don't combine the node with the
    fixture `host`, which connects all agents to the fake server.
    """
    async with open_api(**options) as api:
        node = AgentNode(api=api, key_backups=Vault(api.harness.base.clock))
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(client_module, "ProxyAwareHttpTransport", lambda *_, **__: httpx.ASGITransport(api.app))
            patch.setattr(vault, "open_vault", lambda *_, **__: nullcontext(node.key_backups))
            yield node
