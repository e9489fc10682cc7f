"""A host's token keeps being renewed despite lost responses, disk errors, node failures and cloned hosts.

Time is simulated for the token only, by backdating its record in storage.
"""

from __future__ import annotations

import shutil
import signal
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import timedelta
from pathlib import Path
from typing import Any

import attrs

from acme_manager.agent.files.layout import TOKENS_FILE_NAME
from acme_manager.agent.run.runner import INCOMPLETE
from acme_manager.domain.times import format_go_time, parse_go_time
from tests.integration.site import case, eventually
from tests.support.agent import Agent, agent_of
from tests.support.faults import FaultProxy, HangUp, fault_proxy
from tests.support.node import AS_ADMINISTRATOR, Node, node
from tests.support.program import free_port
from tests.support.servers.openbao import OpenBao, openbao

RENEW = "POST .*/token/self/renew"


@attrs.frozen(kw_only=True)
class Scene:
    """A node, an agent that reaches it through a proxy, and its token, which an administrator has put into a file."""

    bao: OpenBao
    node: Node
    proxy: FaultProxy
    agent: Agent
    id: str

    @property
    def token_file(self) -> Path:
        return self.agent.folder / "token"

    async def run(self, agent: Agent | None = None) -> int:
        """Run the agent once, as a process."""
        ran = await (agent or self.agent).run("--client.once", f"--client.token-file={self.token_file}")
        return int(ran.returncode)

    async def pass_days(self, days: int) -> None:
        key, past = f"tokens/web/{self.id}", timedelta(days=days)
        record: dict[str, Any] = await self.bao.read(key) or {}
        renewal = record["renewal"]
        record["updated_at"] -= int(past.total_seconds() * 1000)
        for times, name in ((record, "expires"), (renewal, "until"), (renewal, "earlier_expires")):
            if name in times:
                times[name] = format_go_time(parse_go_time(times[name]) - past)
        await self.bao.write(key, record)
        async with self.node.anonymous(**AS_ADMINISTRATOR) as admin:
            (await admin.post("/api/v1/operations/resync")).raise_for_status()

    async def is_valid(self, token: str) -> bool:
        async with self.node.client(token) as client:
            return (await client.get("/api/v1/token/self")).status_code == 200


@asynccontextmanager
async def scene(folder: Path) -> AsyncIterator[Scene]:
    issuers = {"none": {"ca_dir_url": f"http://127.0.0.1:{free_port()}/dir", "http_challenge": "kvring"}}
    request = {"username": "web", "scope": ["read"], "duration": "90d", "renewable_for": "9y"}
    async with (
        openbao(folder) as bao,
        node(folder, bao=bao, issuers=issuers) as running,
        fault_proxy(running.url) as proxy,
        running.anonymous(**AS_ADMINISTRATOR) as admin,
    ):
        made = (await admin.post("/api/v1/token", json=request)).raise_for_status().json()
        agent = agent_of(folder, proxy.url, "")
        agent.configure(http_client_retry_max=0)
        now = Scene(bao=bao, node=running, proxy=proxy, agent=agent, id=made["id"])
        now.token_file.write_text(made["token"])
        now.token_file.chmod(0o400)
        yield now


async def test_host_keeps_renewing_its_initial_token_for_years(tmp_path: Path) -> None:
    async with scene(tmp_path) as now:
        first = now.token_file.read_text()
        with case("early"):
            assert await now.run() == 0
            assert not (now.agent.certificates / TOKENS_FILE_NAME).exists()
        with case("due"):
            await now.pass_days(50)
            assert await now.run() == 0
            assert (now.agent.certificates / TOKENS_FILE_NAME).exists()
        with case("the answer is lost, and the node is restarted before the agent asks again"):
            await now.pass_days(50)
            assert not await now.is_valid(first)
            now.proxy.plan(HangUp(after=True), on=RENEW)
            assert await now.run() == 0
            await now.node.program.stop()
            await now.node.start()
            assert await now.run() == 0
        with case("the disk is full when it is renewed, and the host starts again weeks later"):
            await now.pass_days(50)
            obstacle = now.agent.certificates / f"{TOKENS_FILE_NAME}.new"
            obstacle.mkdir()
            assert await now.run() == INCOMPLETE
            obstacle.rmdir()
            await now.pass_days(39)
            assert await now.run() == 0
        with case("a copy of the host, which is turned on when the host itself has gone on"):
            copy = agent_of(tmp_path, now.proxy.url, "")
            copy.configure(http_client_retry_max=0)
            shutil.copytree(now.agent.certificates, copy.certificates)
            for _ in range(4):
                await now.pass_days(44)
                assert [await now.run(), await now.run(copy)] == [0, 0]
        with case("an administrator withdraws it"):
            async with now.node.anonymous(**AS_ADMINISTRATOR) as admin:
                (await admin.delete(f"/api/v1/token/{now.id}")).raise_for_status()
            ran = await now.agent.run("--client.once", f"--client.token-file={now.token_file}")
            assert f"the token is read from {now.token_file}: write a valid token to that file" in ran.stdout.decode()
        with case("a new one"):
            now.token_file.unlink()
            now.token_file.write_text(now.node.token)
            assert await now.run() == 0


async def test_a_service_that_can_not_write_its_renewed_token_goes_on_and_writes_it_later(tmp_path: Path) -> None:
    async with scene(tmp_path) as now:
        obstacle = now.agent.certificates / f"{TOKENS_FILE_NAME}.new"
        obstacle.mkdir(parents=True)
        flags = (
            f"--client.token-file={now.token_file}",
            "--server.listen-address=",
            "--client.check-config-interval=1h",
        )
        with now.agent.serving(*flags) as service:

            async def has_run() -> bool:
                return "path=/api/v1/certificate/metadata" in now.node.program.log()

            await eventually(has_run)
            for _ in range(3):  # the third time, the administrator's token has ended
                await now.pass_days(50)
                before = service.log().count("lost when the agent stops")
                service.send(signal.SIGUSR1)

                async def has_warned(before: int = before) -> bool:
                    return service.log().count("lost when the agent stops") > before

                await eventually(has_warned)
            assert not await now.is_valid(now.token_file.read_text())
            obstacle.rmdir()
            service.send(signal.SIGUSR1)

            async def has_written() -> bool:
                return (now.agent.certificates / TOKENS_FILE_NAME).exists()

            await eventually(has_written)
            await service.stop()
        assert await now.run() == 0
