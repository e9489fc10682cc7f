"""An installation that follows the manual keeps working for years, although no person acts."""

from __future__ import annotations

from contextlib import AsyncExitStack
from datetime import datetime, timedelta
from pathlib import Path

import pytest

from tests.integration.machines import open_machines
from tests.integration.unattended.installation import DNS_NAMES, SITES, Installation
from tests.integration.unattended.observer import find_failed_handshakes, send_request
from tests.integration.unattended.shifted_clock import ShiftedClock
from tests.integration.unattended.timeline import Timeline
from tests.support import closing_check
from tests.support.program import find_program

pytestmark = pytest.mark.starts_first

SERVER_OUTAGE = timedelta(days=6)
HOST_OUTAGE = timedelta(days=123)
CRL_REBUILD_INTERVAL = timedelta(days=7)
MARGIN = timedelta(hours=1)  # longer than any step takes to settle


@pytest.mark.parametrize(
    ("last_day", "max_step"),
    [
        pytest.param(800, timedelta.max, id="large-steps"),
        # After four weeks, each certificate is due for renewal, and has not yet expired.
        pytest.param(1830, timedelta(weeks=4), id="five-years", marks=pytest.mark.long),
    ],
)
async def test_installation_needs_no_person(tmp_path: Path, last_day: int, max_step: timedelta) -> None:
    for program in ("faketime", "nginx", "certbot", "curl"):
        find_program(program)
    async with open_machines(tmp_path, DNS_NAMES) as machines, AsyncExitStack() as stack:
        installation = Installation(machines)
        await stack.enter_async_context(closing_check.at_exit(installation.get))
        clock = ShiftedClock(machines.values(), installation.server)
        timeline = Timeline(installation=installation, clock=clock, max_step=max_step)
        installation.set_up()
        await timeline.settle()

        await timeline.run_until_day(56)  # the agents rotate their secrets
        await timeline.run_until_day(112)  # an ordinary token would have expired
        await survive_server_outage(timeline)
        await survive_host_outage(timeline, "www")
        await timeline.run_until_day(720)  # a token for two years would be about to expire
        await timeline.run_until_day(760)  # the CA creates its next intermediate, which signs in the next step
        await timeline.run_until_day(last_day)

        assert send_request(installation, f"https://{SITES['api']}/", with_client_certificate=False) == "400"


async def survive_server_outage(timeline: Timeline) -> None:
    """Stop the server just before it would rebuild the CRLs, and renew the certificate with the least time left."""
    installation = timeline.installation
    # All certificates were issued in the previous step, so the last renewal leaves the least time.
    renewal = max(
        datetime.fromisoformat(certificate["renews_at"])
        for certificate in installation.get("/certificates")
        if certificate["hosts"] and not certificate["acme_client"]
    )
    await timeline.run_until(renewal - CRL_REBUILD_INTERVAL)
    await timeline.run_until(renewal - MARGIN)

    installation.server.run("systemctl stop acme-manager")
    timeline.clock.advance(SERVER_OUTAGE)
    timeline.wake_agents()
    timeline.run_certbot()
    for host in installation.hosts.values():
        host.wait_for("systemctl show --property=StatusText acme-manager-client | grep 'last run: .*:8989'")
    assert find_failed_handshakes(installation, switched_off={"server"}) == []

    installation.server.run("systemctl start acme-manager")
    await timeline.settle()


async def survive_host_outage(timeline: Timeline, name: str) -> None:
    """Stop a host's services for so long that its certificate expires."""
    host = timeline.installation.hosts[name]
    host.run("systemctl stop acme-manager-client nginx")
    timeline.switched_off.add(name)
    await timeline.run_until(timeline.clock.now() + HOST_OUTAGE)

    host.run("systemctl start nginx")
    assert "certificate has expired" in send_request(timeline.installation, f"https://{SITES[name]}/")
    host.run("systemctl start acme-manager-client")
    timeline.switched_off.remove(name)
    await timeline.settle()
