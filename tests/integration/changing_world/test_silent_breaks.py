"""A change that would fail a renewal is announced within two days, and following the printed advice ends the alert."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
import trio

from tests.integration.changing_world.inbox import Inbox, open_inbox
from tests.integration.changing_world.public_sites import (
    CAA_NAME,
    CLOSED_NAME,
    IPV6_NAME,
    MOVED_NAME,
    OTHER_HTTP_PORT,
    RELAY_NAME,
    ROUTE_NAME,
    ROUTER_NAME,
    SHOP_NAME,
    SILENT_NAME,
    SITES_BY_HOST,
    PublicSites,
    open_public_sites,
)
from tests.integration.changing_world.timeline import require_none
from tests.integration.machines import SETTLE_TIMEOUT_SECONDS
from tests.integration.migration.lab import ZONE, run_on
from tests.integration.unattended.shifted_clock import ShiftedClock
from tests.support import closing_check
from tests.support.namespace_hosts import why_no_hosts
from tests.support.program import find_program

pytestmark = pytest.mark.starts_first

BROKEN_NAMES = (ROUTE_NAME, SHOP_NAME, CAA_NAME, IPV6_NAME, RELAY_NAME, CLOSED_NAME)
MAX_DELAY = timedelta(days=2)
HOUR = timedelta(hours=1)
STEPS_UNTIL_ALERT = (24 * HOUR, HOUR)  # the daily test, and its repetition
TITLE_PART = "would fail"


async def test_silently_broken_renewals_are_announced_with_advice_that_works(tmp_path: Path) -> None:
    for program in ("faketime", "nginx", "curl"):
        find_program(program)
    if reason := why_no_hosts():
        pytest.skip(reason)
    async with open_public_sites(tmp_path) as sites:
        server = sites.server
        clock = ShiftedClock([server.machine, *sites.hosts.values()], server.machine)
        with open_inbox(clock) as inbox, closing_check.at_exit_sync(server.get):
            await set_up(sites, inbox)
            await advance(sites, clock, HOUR)
            outcomes = read_outcomes(sites)
            assert outcomes == dict.fromkeys(BROKEN_NAMES, "passed") | {SILENT_NAME: "unknown", ROUTER_NAME: "failed"}

            await sites.break_renewals()
            deadline = clock.now() + MAX_DELAY
            for step in STEPS_UNTIL_ALERT:
                await advance(sites, clock, step)
            await require_none(lambda: find_unannounced_names(inbox))
            assert clock.now() < deadline

            alerts = list_alerts(sites)
            assert len(alerts) == len(BROKEN_NAMES)
            (about_move,) = (alert for alert in alerts if MOVED_NAME in alert["cause"])
            async with trio.open_nursery() as nursery:
                for alert in alerts:
                    if alert is not about_move:  # two fixes run `sync` on web1
                        nursery.start_soon(follow_advice, sites, alert)
            await follow_advice(sites, about_move)
            await remove_name_of_default_site(sites)
            await run_on(server.machine, f"acme-manager certificate renew {' '.join(BROKEN_NAMES)} --dry-run")
            assert list_alerts(sites) == []
            texts = [notification.title + notification.text for notification in inbox.notifications]
            assert not [text for text in texts if SILENT_NAME in text or ROUTER_NAME in text]
            async with trio.open_nursery() as nursery:
                for name in (*BROKEN_NAMES, SILENT_NAME, ROUTER_NAME):
                    nursery.start_soon(run_on, server.machine, f"acme-manager certificate renew {name}")
            wake_agents(sites)


async def set_up(sites: PublicSites, inbox: Inbox) -> None:
    sites.hide_nat_host()
    ca_options = f"--ca={sites.ca.directory} --issuer=public --challenge=http-01 --contact=ops@{ZONE}"
    sites.server.set_up(inbox.url, ca_options)
    await require_none(sites.server.find_startup_problems)
    sites.server.log_in()
    async with trio.open_nursery() as nursery:
        for name in SITES_BY_HOST:
            nursery.start_soon(sites.set_up_host, name)


async def advance(sites: PublicSites, clock: ShiftedClock, step: timedelta) -> None:
    """Step the clock, and wait for the hosts' reports and for the tests that are due by the server's own schedule."""
    clock.advance(step)
    since = clock.now()
    wake_agents(sites)

    def start_tests() -> Iterator[str]:
        if not sites.server.has_worker_run("renewal tests", since):
            sites.server.wake_renewals()
            yield "the renewal tests have not run"

    await require_none(start_tests)


def wake_agents(sites: PublicSites) -> None:
    for host in sites.hosts.values():
        host.run("systemctl kill --kill-who=main --signal=USR1 acme-manager-client")


def read_outcomes(sites: PublicSites) -> dict[str, str]:
    """Return the outcome of each certificate's last test, by the certificate's first name."""
    outcomes = {}
    for name in (*BROKEN_NAMES, SILENT_NAME, ROUTER_NAME):
        result = sites.server.get(f"/certificates/details?owner=web&issuer=public&domain={name}")["renewal_test"]
        outcomes[name] = result and result["outcome"]
    return outcomes


def list_alerts(sites: PublicSites) -> list[Mapping[str, Any]]:
    return [alert for alert in sites.server.get("/alerts") if TITLE_PART in alert["title"]]


def find_unannounced_names(inbox: Inbox) -> Iterator[str]:
    for name in (MOVED_NAME if name == SHOP_NAME else name for name in BROKEN_NAMES):
        if not any(notification.mentions(f"The next renewal of {name} on ") for notification in inbox.notifications):
            yield f"no notification says that the renewal of {name} would fail"


async def follow_advice(sites: PublicSites, alert: Mapping[str, Any]) -> None:
    """Take the alert's step."""
    fix = alert["steps"][0]
    if fix.get("command", "").startswith("sudo "):
        (host_name,) = (name for name in sites.hosts if re.search(rf"\b{name}\b", fix["text"]))
        host = sites.hosts[host_name]
        is_removal = f"remove {MOVED_NAME} from its site" in fix["text"]
        if is_removal:
            site_file = f"/etc/nginx/sites-available/{SHOP_NAME}"
            await run_on(host, f"sed -i 's/ {MOVED_NAME}//' {site_file}; systemctl reload nginx")
        command = f"timeout --foreground {SETTLE_TIMEOUT_SECONDS} {fix['command'].removeprefix('sudo ')}"
        await trio.to_thread.run_sync(host.run_on_terminal, command, "y" if is_removal else "")
    elif fix["text"].startswith("Open port"):
        port, host_name = search(r"Open port (\d+) on (\w+): make the web server listen on that port", fix["text"])
        await trio.to_thread.run_sync(sites.move_http_listeners, host_name, OTHER_HTTP_PORT, int(port))
    elif "AAAA record" in fix["text"]:
        name, address = search(r"result for (\S+): .*; (\S+) does not forward the request", alert["cause"])
        await sites.dns.remove(ZONE, name, "AAAA", address)
    else:
        name, value = search(r"Remove the record: (\S+)\. CAA (.*)\.$", fix["text"])
        await sites.dns.remove(ZONE, name, "CAA", value)


async def remove_name_of_default_site(sites: PublicSites) -> None:
    """Take the alert's next step: `sync` keeps a name for which a default site may still answer."""

    def read_command() -> str:
        (alert,) = (alert for alert in list_alerts(sites) if MOVED_NAME in alert["title"])
        return alert["steps"][0]["command"]

    def find_outdated_step() -> Iterator[str]:
        if "--remove-domain" not in read_command():
            yield "the alert still says to remove the name from its site"

    wake_agents(sites)
    await require_none(find_outdated_step)
    await trio.to_thread.run_sync(sites.server.machine.run_on_terminal, read_command(), "y")


def search(pattern: str, text: str) -> tuple[str, ...]:
    match = re.search(pattern, text)
    assert match, text
    return match.groups()
