"""Random incidents on real hosts: the server's health status has to match what an independent TLS client gets.

The seed selects the order of the faults, the host and the service of each fault, and the restarts in between. The
agent's interval and the time until a host is disconnected are shortened to seconds. Unit tests cover the real delays.
"""

from __future__ import annotations

import random
from collections.abc import AsyncIterator
from contextlib import ExitStack, asynccontextmanager
from functools import partial
from pathlib import Path

import attrs
import pytest
import trio

from acme_manager.agent.run.runner import INCOMPLETE, OK
from tests.integration.health.fleet import ISSUER, PORTS, Host, read_run_time
from tests.integration.health.observer import Answer, observe
from tests.integration.health.server import Server, open_server, retry
from tests.integration.issuance.pki_site import OPEN_ROLE, ROOT
from tests.integration.site import case
from tests.support import closing_check
from tests.support.agent import agent_of
from tests.support.intermediate_ca import add_intermediate
from tests.support.namespace_hosts import why_no_hosts
from tests.support.request_defaults import with_cli_defaults

pytestmark = [
    pytest.mark.skipif(bool(why_no_hosts()), reason="agents search for services only in an isolated network"),
    pytest.mark.starts_first,
]


@attrs.frozen(kw_only=True)
class Site(Server):
    hosts: list[Host]

    async def renew(self, host: Host) -> None:
        await self.post(f"certificate/renew?owner={host.name}", name=host.name)

    async def read_serial(self, host: Host) -> str:
        (certificate,) = await retry(partial(self.interfaces.get, "certificates", owner=host.name))
        return certificate["serial"]

    async def revoke(self, host: Host) -> None:
        await self.post(f"issuers/{ISSUER}/revocations", serial=await self.read_serial(host))

    async def observe(self, host: Host) -> set[Answer]:
        return await observe(self.bao, host, await self.read_serial(host))

    async def reload_until(self, host: Host, expected: set[Answer]) -> None:
        """Reload until clients get these answers. HAProxy ignores the signal during another reload."""

        async def check() -> None:
            answers = await self.observe(host)
            if answers != expected:
                host.reload_services()
                await trio.sleep(1)
            assert answers == expected

        await retry(check)

    async def assert_healthy(self) -> None:
        for host in self.hosts:
            assert (await self.interfaces.read_host(host))["status"] == "ok"
        levels = await self.interfaces.read_levels()
        assert levels == {host.name: "healthy" for host in self.hosts}
        assert await self.interfaces.read_alerts() == []
        assert not self.interfaces.list_open_notifications(), self.interfaces.mailbox.posts
        await self.interfaces.assert_all_agree(levels)
        for host in self.hosts:
            assert await self.observe(host) == {Answer.CURRENT}

    async def assert_fault_is_shown(self, host: Host, symptom: Symptom) -> None:
        assert symptom.answer in await self.observe(host)
        shown = await self.interfaces.read_host(host)
        assert shown["status"] != "ok"
        if symptom.agent_notices:
            status = shown["deployments"][0]["status"]
            assert status == "old_served", f"clients get {symptom.answer}, but the host is {shown['status']}: {status}"
        if not host.agent_process.alive:
            assert shown["disconnected_at"]
        levels = await self.interfaces.read_levels()
        assert levels.get(host.name) in symptom.levels
        assert await self.interfaces.read_alerts()
        assert self.interfaces.list_open_notifications(), self.interfaces.mailbox.posts
        await self.interfaces.assert_all_agree(levels)

    async def fail_if_healthy(self, host: Host) -> None:
        """Fail without a retry: once a fault has been shown, not even a moment of health is allowed."""
        if (await retry(self.interfaces.read_levels)).get(host.name) == "healthy":
            pytest.fail(f"{host.name} is healthy again, but clients get {await self.observe(host)}")


@attrs.frozen
class Symptom:
    """What some clients get during a fault, and what the product has to show."""

    answer: Answer
    levels: set[str]
    agent_notices: bool = True


async def reload_without_effect(site: Site, host: Host, service: str) -> Symptom:
    host.write_hook(skipped_service=service)
    await site.renew(host)
    return Symptom(Answer.OUTDATED, {"at_risk"})


async def switch_to_stale_copy(site: Site, host: Host, service: str) -> Symptom:
    copy = host.copy_certificate()
    await site.renew(host)
    await site.reload_until(host, {Answer.CURRENT})
    await retry(site.assert_healthy)
    host.configure_service(service, copy)
    await site.reload_until(host, {Answer.CURRENT, Answer.OUTDATED})
    return Symptom(Answer.OUTDATED, {"at_risk"})


async def leave_second_haproxy(site: Site, host: Host, _service: str) -> Symptom:
    await host.start_leftover_haproxy()
    await site.renew(host)
    return Symptom(Answer.OUTDATED, {"at_risk"})


async def revoke_served_certificate(site: Site, host: Host, service: str) -> Symptom:
    host.write_hook(skipped_service=service)
    await site.revoke(host)
    return Symptom(Answer.REJECTED, {"outage"})


async def revoke_during_ca_outage(site: Site, host: Host, _service: str) -> Symptom:
    await site.bao.api("DELETE", "pki/roles/open")
    await site.revoke(host)
    return Symptom(Answer.REJECTED, {"outage"}, agent_notices=False)


async def change_root(site: Site, host: Host, service: str) -> Symptom:
    host.write_hook(skipped_service=service)
    (old_root,) = await retry(partial(site.interfaces.get, f"issuers/{ISSUER}/roots"))
    new_root = await site.bao.api("POST", "pki/root/generate/internal", {**ROOT, "common_name": "Second Root"})
    await add_intermediate(site.bao, "Second Intermediate", root=new_root["data"]["issuer_id"])
    await site.post(f"issuers/{ISSUER}/roots/retire", fingerprint=old_root["fingerprint"], force=True)
    for renewed_host in site.hosts:
        await site.renew(renewed_host)
    return Symptom(Answer.REJECTED, {"outage"})


async def stop_agent(site: Site, host: Host, _service: str) -> Symptom:
    async def assert_stays_connected() -> None:  # for long enough that the leader knows the agent as a service
        for _ in range(3):
            (report,) = await site.interfaces.get("certificate/reports", owner=host.name, name=host.name)
            assert report.get("connected")
            await trio.sleep(0.5)

    await retry(assert_stays_connected)
    host.agent_process.kill()
    await site.renew(host)
    return Symptom(Answer.OUTDATED, {"at_risk"}, agent_notices=False)


FAULTS = (
    reload_without_effect,
    switch_to_stale_copy,
    leave_second_haproxy,
    revoke_served_certificate,
    revoke_during_ca_outage,
    change_root,
    stop_agent,
)


async def restart_agent(site: Site, host: Host) -> None:
    """Restart the agent, and watch the health status until the new process has finished a run."""

    async def assert_second_run_has_started() -> None:
        run_times.add(read_run_time(host.agent))
        await site.fail_if_healthy(host)
        assert len(run_times) > 2

    await host.agent_process.stop()
    run_times = {read_run_time(host.agent)}
    host.agent_process.start()
    await retry(assert_second_run_has_started)


async def assert_agent_status(host: Host, exit_code: int) -> None:
    status = await host.agent.run("status", "--client.pull-only", host.name)
    assert status.returncode == exit_code, status


@asynccontextmanager
async def open_incident_site(folder: Path, host_count: int) -> AsyncIterator[Site]:
    async with open_server(folder) as server:
        with ExitStack() as stack:
            node = server.node
            site = Site(bao=server.bao, node=node, interfaces=server.interfaces, hosts=[])
            for number, name in enumerate(("shop", "blog")[:host_count], 1):
                agent = agent_of(
                    folder,
                    node.url,
                    await retry(partial(node.new_token, name, issuers=[ISSUER], domains=[f"{name}.example.test"])),
                )
                host = Host(name=name, address=f"127.0.7.{number}", agent=agent, stack=stack)
                request = with_cli_defaults(name=name, domain=host.domain, issuer=ISSUER)
                await site.post(f"certificate?owner={name}", **request)
                await host.start()
                site.hosts.append(host)
            yield site
            await closing_check.run_now()


@pytest.mark.parametrize(
    ("seed", "host_count"), [(0, 1), *(pytest.param(seed, 2, marks=pytest.mark.long) for seed in range(4))]
)
async def test_health_status_matches_what_clients_get(tmp_path: Path, seed: int, host_count: int) -> None:
    rng = random.Random(seed)
    with_server_crash = rng.sample(FAULTS, 2)
    async with open_incident_site(tmp_path, host_count) as site:
        await retry(site.assert_healthy)
        for inject_fault in rng.sample(FAULTS, len(FAULTS)):
            host = rng.choice(site.hosts)
            service = rng.choice(list(PORTS))
            with case(f"{inject_fault.__name__} on {host.name}, {service}"):
                symptom = await inject_fault(site, host, service)
                assert_fault_is_shown = partial(site.assert_fault_is_shown, host, symptom)
                await retry(assert_fault_is_shown)
                if symptom.agent_notices:
                    await restart_agent(site, host)
                    await retry(partial(assert_agent_status, host, INCOMPLETE))
                if inject_fault in with_server_crash:
                    site.node.program.kill()
                    await site.node.start(ready=False)
                    await site.fail_if_healthy(host)
                await retry(assert_fault_is_shown)

                host.remove_faults()
                if inject_fault is revoke_during_ca_outage:
                    await site.bao.api("POST", "pki/roles/open", OPEN_ROLE)
                    await site.renew(host)
                for repaired_host in site.hosts:
                    await site.reload_until(repaired_host, {Answer.CURRENT})
                await retry(site.assert_healthy)
        for host in site.hosts:
            await retry(partial(assert_agent_status, host, OK))
