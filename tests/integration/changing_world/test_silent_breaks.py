"""A change that would fail a renewal is announced within two days, and following the printed advice ends the alert."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from datetime import timedelta
from pathlib import Path

import pytest
import trio

from tests.integration.changing_world.inbox import Inbox, Notification, open_inbox
from tests.integration.changing_world.public_sites import (
    CAA_NAME,
    CERTIFICATES_BY_HOST,
    CLOSED_NAME,
    IPV6_NAME,
    MOVED_NAME,
    OTHER_HTTP_PORT,
    RELAY_NAME,
    ROUTE_NAME,
    ROUTER_NAME,
    SHOP_NAME,
    SILENT_NAME,
    UNCOVERED_NAME,
    PublicSites,
    open_public_sites,
)
from tests.integration.changing_world.steps import (
    NAME,
    Step,
    find_unclear_steps,
    is_caused_by_test_setup,
    list_sentences,
    read_steps,
)
from tests.integration.changing_world.timeline import require_none
from tests.integration.changing_world.visitor import ROOT_FILE, Visit, visit
from tests.integration.migration.lab import ZONE, run_on
from tests.integration.unattended.shifted_clock import ShiftedClock
from tests.support import closing_check
from tests.support.namespace_hosts import why_no_hosts
from tests.support.program import find_program

pytestmark = pytest.mark.starts_first

BROKEN_NAMES = (ROUTE_NAME, SHOP_NAME, CAA_NAME, IPV6_NAME, RELAY_NAME, CLOSED_NAME)
VISITOR = "web2"
MAX_DELAY = timedelta(days=2)
HOUR = timedelta(hours=1)
MAX_HOURS_UNTIL_PASS = 3
STEPS_UNTIL_ALERT = (24 * HOUR, HOUR)  # the daily test, and its repetition
FAILING_NAMES = {*BROKEN_NAMES, MOVED_NAME} - {SHOP_NAME}  # that the CA would refuse
# No person here can repair another provider's site. This alert appears in slow runs, and ends with the name's removal.
MOVED_SITE_ALERT = f"No TLS connection to {MOVED_NAME}"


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
            await sites.add_uncovered_name()
            deadline = clock.now() + MAX_DELAY
            for step in STEPS_UNTIL_ALERT:
                await advance(sites, clock, step)
            await require_none(lambda: find_unannounced_names(inbox))
            assert clock.now() < deadline
            assert visit_site(sites, UNCOVERED_NAME).error == "hostname mismatch"
            own_notifications = [item for item in inbox.notifications if MOVED_SITE_ALERT not in item.title]
            assert [*find_unaffected_names(sites, inbox), *find_unclear_steps(own_notifications)] == []

            steps = [
                step
                for item in list_open(inbox, clock)
                if MOVED_SITE_ALERT not in item.title
                for step in read_steps(item)
            ]
            assert len(steps) == len(FAILING_NAMES) + 1
            await take_steps(sites, steps)
            await wait_for_hourly_tests(sites, clock)
            await require_none(lambda: (f"no resolution: {item.title}" for item in list_open(inbox, clock)))
            titles = [alert["title"] for alert in server.get("/alerts")]
            assert all(map(is_caused_by_test_setup, titles)), titles

            names = " ".join((*BROKEN_NAMES, SILENT_NAME, ROUTER_NAME))
            await run_on(server.machine, f"acme-manager certificate renew {names}")
            wake_agents(sites)
            await require_none(lambda: find_visitor_errors(sites))


async def set_up(sites: PublicSites, inbox: Inbox) -> None:
    sites.hide_nat_host()
    sites.hosts[VISITOR].file(ROOT_FILE).write_bytes(await sites.ca.root())
    ca_options = f"--ca={sites.ca.directory} --issuer=public --challenge=http-01 --contact=ops@{ZONE}"
    sites.server.set_up(inbox.url, ca_options)
    await require_none(sites.server.find_startup_problems)
    sites.server.log_in()
    async with trio.open_nursery() as nursery:
        for name in CERTIFICATES_BY_HOST:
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


async def wait_for_hourly_tests(sites: PublicSites, clock: ShiftedClock) -> None:
    """Let hours pass until the repaired names pass. On a busy machine, a relay may start too late for one test."""
    for _ in range(MAX_HOURS_UNTIL_PASS):
        await advance(sites, clock, HOUR)
        outcomes = read_outcomes(sites)
        if not any(outcomes[name] in {"failed", "unknown"} for name in BROKEN_NAMES):
            return
    pytest.fail(f"The renewal tests still fail after the steps: {outcomes}")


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


def visit_site(sites: PublicSites, name: str) -> Visit:
    return visit(sites.hosts[VISITOR], name)


def list_open(inbox: Inbox, clock: ShiftedClock) -> list[Notification]:
    unresolved = inbox.list_latest_unresolved(clock.now())
    return [item for item in unresolved if not is_caused_by_test_setup(item.title)]


def find_unannounced_names(inbox: Inbox) -> Iterator[str]:
    titles = [f"The next renewal of {name} on " for name in FAILING_NAMES]
    for title in (*titles, f"Hostname mismatch for {UNCOVERED_NAME} on "):
        if not any(title in notification.title for notification in inbox.notifications):
            yield f"no notification has the title '{title}…'"


def find_unaffected_names(sites: PublicSites, inbox: Inbox) -> Iterator[str]:
    """Only a failing name may be in a title. The text may add the other names of its certificate."""
    for notification in inbox.notifications:
        if is_caused_by_test_setup(notification.title):
            continue
        subjects = set(re.findall(NAME, notification.title))
        for name in subjects - FAILING_NAMES - {UNCOVERED_NAME}:
            yield f"{name} is healthy, but in the title '{notification.title}'"
        for sentence in list_sentences(notification):
            for name in set(re.findall(NAME, sentence)) - subjects:
                shares_certificate = visit_site(sites, name).certificate_names & subjects & FAILING_NAMES
                if not (shares_certificate and "The same certificate serves" in sentence):
                    yield f"{name} is not at risk in the way that '{notification.title}' says: {sentence}"


def find_visitor_errors(sites: PublicSites) -> Iterator[str]:
    names = {name for certificates in CERTIFICATES_BY_HOST.values() for names in certificates for name in names}
    for name in (names | {UNCOVERED_NAME}) - {MOVED_NAME}:
        error = visit_site(sites, name).error
        if error:
            yield f"the visitor of {name} gets '{error}'"


async def take_steps(sites: PublicSites, steps: Sequence[Step]) -> None:
    """Take the steps on different hosts in parallel. The removal is last, so that no other `sync` does its work."""

    async def take_in_order(steps_of_host: Sequence[Step]) -> None:
        for step in sorted(steps_of_host, key=lambda step: "remove the site" in step.sentence):
            await take_step(sites, step)

    async with trio.open_nursery() as nursery:
        for name in sites.hosts:
            nursery.start_soon(take_in_order, [step for step in steps if step.find_host_name(sites.hosts) == name])


async def take_step(sites: PublicSites, step: Step) -> None:
    """Do what the step's sentence says, and run its command on the host that it names."""
    host_name = step.find_host_name(sites.hosts)
    host = sites.hosts[host_name]
    if "remove the site" in step.sentence:
        (name,) = step.search(rf"remove the site ({NAME}), reload the web server, and run")
        await run_on(host, f"rm /etc/nginx/sites-*/{name}; systemctl reload nginx")
        await trio.to_thread.run_sync(step.run_command, host, "y")
    elif step.command:
        await trio.to_thread.run_sync(step.run_command, host)
    elif step.sentence.startswith("Open port"):
        (port,) = step.search(r"Open port (\d+) on \w+: make the web server listen on that port")
        await trio.to_thread.run_sync(sites.move_http_listeners, host_name, OTHER_HTTP_PORT, int(port))
    elif "AAAA record" in step.sentence:
        name, address = step.search(r"result for (\S+): .*; (\S+) does not forward the request")
        await sites.dns.remove(ZONE, name, "AAAA", address)
    else:
        name, value = step.search(r"Remove the record: (\S+)\. CAA (.*?)\. The alert")
        await sites.dns.remove(ZONE, name, "CAA", value)
