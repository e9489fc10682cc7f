"""A name that was left out of a host's certificate returns only when the name reaches that host."""

from __future__ import annotations

import pytest

from acme_manager.domain.hosts.sync import NameStatus
from tests.fakes.dns import MemoryLookup
from tests.support.agent_node import open_agent_node
from tests.unit.host_keys.world import IDENTITY, World
from tests.unit.server.api.hosts.migrating_host import SHOP
from tests.unit.server.services.harness import MovableClock
from tests.unit.server.services.renewal import tested_world
from tests.unit.server.services.renewal.leaving_names import MINUTE, Hosting, ValidatingCa
from tests.unit.server.services.renewal.tested_world import DAY, HOST, HOUR, SECOND_HOST, WORKS, WWW, answering_tests

pytestmark = pytest.mark.exhaustive


@pytest.fixture
async def shortened(tmp_path):
    """Yield a certificate that was renewed without WWW, and a function that runs its host's agent."""
    clock = MovableClock()
    ca = ValidatingCa(clock)
    dns = MemoryLookup({f"{name} A": [HOST] for name in (SHOP, WWW)}, ["example.com"])
    answers = {HOST: WORKS, SECOND_HOST: WORKS}
    with answering_tests(answers):
        async with open_agent_node(clock=clock, ca=ca, lookup=dns) as node:
            world = World(node, tmp_path)
            host = await world.install()
            await world.send_while_host_runs(host, "PUT", "", san=WWW)
            hosting = Hosting(tested_world.World(node.api, clock, dns, answers, None), ca, f"alice/{IDENTITY}")

            async def run_agent():
                host.clock.at = clock.now()
                await world.run(host)
                await world.run(host)  # which sends the CSRs for the installed version

            await hosting.step(HOUR)
            hosting.move_away(WWW)
            await hosting.run_until(hosting.expires_at - 10 * DAY, longest=10 * DAY)
            await run_agent()
            await hosting.run_until(hosting.expires_at - 3 * DAY + MINUTE)
            await run_agent()
            assert await hosting.read_names() == {SHOP}
            yield hosting, run_agent


async def test_name_returns_at_the_host_but_not_at_another_host_with_a_relay(shortened):
    hosting, run_agent = shortened
    hosting.move_here(WWW)
    hosting.world.dns.records_of[f"{WWW} A"] = [SECOND_HOST]
    await hosting.run_until(hosting.now + 72 * DAY, longest=20 * DAY)
    await run_agent()
    assert (hosting.certificate.renewal_count, await hosting.read_names()) == (2, {SHOP})

    hosting.move_here(WWW)
    await hosting.run_until(hosting.now + 30 * MINUTE, longest=10 * MINUTE)
    assert await hosting.read_names() == {SHOP, WWW}


async def test_proof_of_the_host_returns_a_name_at_an_unknown_address(shortened):
    hosting, _ = shortened
    hosting.move_here(WWW)
    hosting.world.dns.records_of[f"{WWW} A"] = [SECOND_HOST]
    hosting.services.hosts.name_verifier._remember(hosting.certificate.key_token, WWW, NameStatus.REACHES_HOST)
    await hosting.step(20 * MINUTE)
    assert await hosting.read_names() == {SHOP, WWW}
