"""A server with a private CA and a webhook, to which the agents of the health tests report."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import ExitStack, asynccontextmanager
from itertools import count
from pathlib import Path
from typing import Any

import attrs
import httpx
import trio

from tests.integration.health.fleet import ISSUER
from tests.integration.health.interfaces import Interfaces
from tests.integration.issuance.pki_site import POLICY, READ_ROLES, create_engine
from tests.integration.storage.roles import make_role, set_policy
from tests.support import closing_check
from tests.support.fork_server import QUICK_PRESENCE
from tests.support.intermediate_ca import add_intermediate
from tests.support.node import AS_ADMINISTRATOR, Node, new_node
from tests.support.program import WAIT_TIMEOUT_SECONDS
from tests.support.servers.mailbox import mailbox
from tests.support.servers.openbao import OpenBao, openbao

TIMEOUT_SECONDS = 3 * WAIT_TIMEOUT_SECONDS


async def retry(check: Callable[[], Awaitable[Any]]) -> Any:
    """Repeat a step until its assertions hold and its requests succeed. After the timeout, raise its last error."""
    deadline = trio.current_time() + TIMEOUT_SECONDS
    pause = 0.3
    while True:
        try:
            return await check()
        except (AssertionError, httpx.HTTPError):
            if trio.current_time() > deadline:
                raise
        await trio.sleep(pause)
        pause = min(1.3 * pause, 3)


@attrs.frozen(kw_only=True)
class Server:
    bao: OpenBao
    node: Node
    interfaces: Interfaces

    async def post(self, path: str, **body: Any) -> None:
        attempts = count()

        async def send() -> None:
            is_repeated = next(attempts) > 0  # an earlier attempt may have taken effect
            response = await self.interfaces.client.post(f"/api/v1/{path}", json=body)
            assert response.is_success or (is_repeated and response.status_code == httpx.codes.CONFLICT), response.text

        await retry(send)


@asynccontextmanager
async def open_server(folder: Path, **node_options: Any) -> AsyncIterator[Server]:
    async with openbao(folder) as bao, mailbox() as box:
        _, webhook = box.receivers
        await create_engine(bao)
        await add_intermediate(bao)
        await set_policy(bao, "pki", POLICY + READ_ROLES)
        role = await make_role(bao, token_policies=["shipped", "pki"])
        node = new_node(
            folder,
            bao=bao,
            vault={"role_id": role.role_id, "secret_id": role.secret_id},
            issuers={ISSUER: {"type": "vault-pki", "role": "open"}},
            common={"notifications": [webhook]},
            flags=("--check-issuer-interval=10s",),
            **node_options,
        )
        node.program.env = {**node.program.env, QUICK_PRESENCE: "1"}
        with ExitStack() as stack:
            stack.callback(node.program.kill)
            await node.start()
            async with node.anonymous(**AS_ADMINISTRATOR) as client, closing_check.at_exit(node.read_api):
                yield Server(bao=bao, node=node, interfaces=Interfaces(client, box))
