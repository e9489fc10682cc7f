"""A follower, and checks of its connection to the leader."""

from __future__ import annotations

from collections.abc import Callable

import trio

from acme_manager.server.http_server.forwarding.forward import open_leader_forwarder
from acme_manager.server.http_server.tls.contexts import ServerTlsManager
from tests.unit.server.api.socket_server import SOON, Follower


class FollowerWithLeaderCertificate(Follower):
    """A cluster whose leader publishes a certificate."""

    def __init__(self, url: str, certificate: bytes = b"") -> None:
        super().__init__(url)
        self.certificate = certificate

    def get_authenticated_node_attribute(self, member: str | None, name: str) -> bytes | None:
        return self.certificate if (member, name) == (self.leader_name, "tls") else None


async def eventually(true: Callable[[], bool]) -> None:
    with trio.fail_after(SOON):
        while not true():  # noqa: ASYNC110 files set no events
            await trio.sleep(0.01)


async def check_forwarding(cluster: Follower, tls: ServerTlsManager) -> str | None:
    async with open_leader_forwarder(cluster, tls) as api:
        return (await api.check_leader_reachable())["forwarding"]
