"""Whatever happens to the machines of a site, each failure is notified in time, with a step that ends the failure."""

from __future__ import annotations

import os
import random
import shutil
from collections.abc import Iterable, Iterator, Sequence
from datetime import datetime, timedelta
from pathlib import Path

import pytest
import trio

from acme_manager.domain.hosts.deployment_status import HostDeploymentStatus
from tests.integration.changing_world import expectations
from tests.integration.changing_world.administrator import follow_notifications
from tests.integration.changing_world.inbox import Inbox, open_inbox
from tests.integration.changing_world.steps import find_unclear_steps
from tests.integration.changing_world.timeline import CHECK_INTERVAL, Timeline, poll, require_none
from tests.integration.changing_world.visitor import ROOT_FILE, Visit, visit
from tests.integration.changing_world.world import EVENTS, EVENTS_WITH_NEW_MACHINE, Event, Site, World
from tests.integration.machines import SETTLE_TIMEOUT_SECONDS, Machine, open_machines
from tests.integration.unattended.shifted_clock import ShiftedClock
from tests.support import closing_check
from tests.support.program import WAIT_TIMEOUT_SECONDS, find_program
from tests.support.source_tree import extract_commit

pytestmark = pytest.mark.starts_first

PRODUCT_COMMIT = os.environ.get("TESTS_PRODUCT_COMMIT", "")
SITE_COUNT = 5
# With this seed, one site stays healthy, and no event hides the effect of another event.
CI_SEED = 1819
SECRET_ROTATION_INTERVAL = timedelta(days=46)
RETRY_INTERVAL = timedelta(minutes=2)
MARGIN = timedelta(hours=1)  # longer than any step takes to settle

Round = Sequence[Sequence[Event]]
"""A sequence of events for each site."""


@pytest.mark.parametrize(
    ("seed", "round_count"), [(CI_SEED, 1), *(pytest.param(seed, 2, marks=pytest.mark.long) for seed in (1, 2, 3))]
)
async def test_every_failure_is_notified_in_time(tmp_path: Path, seed: int, round_count: int) -> None:
    for program in ("faketime", "nginx", "curl", "openssl"):
        find_program(program)
    generator = random.Random(seed)
    rounds = [draw_round(generator) for _ in range(round_count)]
    host_count = SITE_COUNT + round_count * len(EVENTS_WITH_NEW_MACHINE)
    names = ["server", "visitor", *(f"machine{number}" for number in range(host_count))]
    async with open_machines(tmp_path, dict.fromkeys(names, "")) as machines:
        if PRODUCT_COMMIT:
            install_commit(tmp_path, machines.values())
        world = World(machines, SITE_COUNT)
        timeline = Timeline(world, ShiftedClock(machines.values(), world.server.machine))
        with open_inbox(timeline.clock) as inbox, closing_check.at_exit_sync(world.server.get):
            await set_up(timeline, inbox)
            for events in rounds:
                fail_on(await run_round(timeline, inbox, events, checks_steps=seed == CI_SEED))
            if round_count > 1:  # CI has no time to wait until the former host names are gone
                timeout_seconds = expectations.RENAME_SECONDS + SETTLE_TIMEOUT_SECONDS
                await require_none(lambda: expectations.find_false_alarms(world, rename_seconds=0), timeout_seconds)
            if seed == CI_SEED:
                fail_on(await follow_notifications(timeline, inbox))
            allow_caused_problems(world)


def fail_on(violations: Sequence[str]) -> None:
    if violations:
        pytest.fail("\n".join(violations), pytrace=False)


def draw_round(generator: random.Random) -> Round:
    """Shuffle the events, and deal them to the sites in turn."""
    events = generator.sample(EVENTS, len(EVENTS))
    return generator.sample([events[first::SITE_COUNT] for first in range(SITE_COUNT)], SITE_COUNT)


def install_commit(folder: Path, machines: Iterable[Machine]) -> None:
    """Make the server and the agents run the code of an earlier commit."""
    source = extract_commit(PRODUCT_COMMIT, folder / "source")
    source.compile()
    for machine in machines:
        for name in ("acme_manager", "plugins", "config"):
            shutil.copytree(source.folder / name, machine.file(f"/usr/src/product/{name}"))
        machine.set_environment({"PYTHONPATH": "/usr/src/product"})


async def set_up(timeline: Timeline, inbox: Inbox) -> None:
    """Create healthy sites, and run until their snapshots have an expired certificate and a superseded secret."""
    world = timeline.world
    world.server.set_up(inbox.url)
    await require_none(world.server.find_startup_problems)
    world.visitor.file(ROOT_FILE).write_text(world.server.read_root_certificate())
    async with trio.open_nursery() as nursery:
        for site in world.sites:
            nursery.start_soon(trio.to_thread.run_sync, world.set_up_site, site)
    for _ in range(2):
        await timeline.run_until(timeline.clock.now() + SECRET_ROTATION_INTERVAL)
    await require_none(lambda: find_failures_of_healthy_sites(world))
    # The certificates have expired during these steps, which a check may have seen before the agent's run.
    await timeline.run_until(timeline.clock.now() + CHECK_INTERVAL)
    await require_none(lambda: expectations.find_false_alarms(world))


async def run_round(timeline: Timeline, inbox: Inbox, events: Round, *, checks_steps: bool) -> list[str]:
    """Apply the events, run past the next expiry, and return the violations."""
    earlier_count = len(inbox.notifications)
    violations = await apply_events(timeline, inbox, events)
    sudden = [notification for notification in inbox.notifications[earlier_count:] if not notification.is_resolution]
    violations += await run_past_expiry(timeline, inbox)
    await timeline.wait_for_notifications()

    def find_misleading_notifications() -> Iterator[str]:
        # After a step of weeks, even a healthy host looks offline until its next report. That alert gets resolved.
        notifications = dict.fromkeys([*sudden, *inbox.list_unresolved(timeline.clock.now())])
        yield from expectations.find_unaffected_names(timeline.world, notifications)
        if checks_steps:
            yield from find_unclear_steps(notifications)

    return violations + await poll(find_misleading_notifications)


async def apply_events(timeline: Timeline, inbox: Inbox, events: Round) -> list[str]:
    """Apply the events right after the hourly checks, and return the violations of the following 70 minutes."""
    world = timeline.world
    failures: dict[Site, tuple[Visit, datetime]] = {}
    next_check = timeline.clock.now() + CHECK_INTERVAL

    async def change_site(site: Site, sequence: Sequence[Event]) -> None:
        result = visit(world.visitor, site.domain)
        last_valid_at = None
        for event in sequence:
            if not result.error:
                last_valid_at = timeline.clock.now()
            await trio.to_thread.run_sync(event, world, site)
            await timeline.settle_agents([site])
            result = visit(world.visitor, site.domain)
            site.has_failed |= bool(result.error)
            timeline.log(f"{event.__name__} at {site.domain}: {result.error or 'valid'}")
        if result.error and last_valid_at:
            failures[site] = (result, last_valid_at)

    async with trio.open_nursery() as nursery:
        for site, sequence in zip(world.sites, events, strict=True):
            nursery.start_soon(change_site, site, sequence)
    await timeline.run_until(next_check)
    for _ in range(2):  # a refused connection counts at the third attempt
        timeline.clock.advance(RETRY_INTERVAL)
        await timeline.run_endpoint_checks()

    def find_violations() -> Iterator[str]:
        for site, (failure, since) in failures.items():
            yield from expectations.find_missed_failure(inbox, site, failure, since)
        yield from expectations.find_false_alarms(world)

    await timeline.wait_for_notifications()
    return await poll(find_violations)


async def run_past_expiry(timeline: Timeline, inbox: Inbox) -> list[str]:
    """Run until every certificate that the visitor now accepts has expired, and return the violations."""
    world = timeline.world
    renewals = [datetime.fromisoformat(certificate["renews_at"]) for certificate in world.server.get("/certificates")]
    visits = {site: visit(world.visitor, site.domain) for site in world.sites}
    expiries = {site: result.expires_at for site, result in visits.items() if not result.error}
    assert expiries, "The events have left no working site. Choose another seed."
    await timeline.run_until(max(renewals) + MARGIN)

    await timeline.run_until(min(expiries.values()) - expectations.MIN_WARNING_TIME - MARGIN)
    await timeline.wait_for_notifications()
    outdated = {site: at for site, at in expiries.items() if visit(world.visitor, site.domain).expires_at == at}
    await poll(lambda: expectations.find_missed_expiries(inbox, outdated), WAIT_TIMEOUT_SECONDS)
    violations = await poll(lambda: expectations.find_false_alarms(world))

    await timeline.run_until(max(expiries.values()) + MARGIN)
    for site, expires_at in expiries.items():
        result = visit(world.visitor, site.domain)
        timeline.log(f"visit of {site.domain}: {result.error or 'valid'}")
        if result.error:
            assert result == Visit("certificate has expired", expires_at)
            violations += expectations.find_missed_expiries(inbox, {site: expires_at})
    for site in world.sites:
        site.has_failed |= any(visit(world.visitor, site.domain, host.machine.address).error for host in site.hosts)
    violations += find_failures_of_healthy_sites(world)
    return violations + await poll(lambda: expectations.find_false_alarms(world))


def find_failures_of_healthy_sites(world: World) -> Iterator[str]:
    for site in filter(Site.is_healthy, world.sites):
        error = visit(world.visitor, site.domain).error
        if error:
            yield f"no event has broken {site.domain}, but the visitor gets '{error}'"


def allow_caused_problems(world: World) -> None:
    """Limit the closing check to the hosts of the healthy sites."""
    codes = ("alert", "wrong_serial", *HostDeploymentStatus)
    for site in world.sites:
        if not site.is_healthy() or len(site.hosts) > 1:
            closing_check.allow(*codes, about=site.label, reason="an event has broken or cloned the site")
        for name in site.renamed_at:
            closing_check.allow(*codes, about=name, reason="a former host name stays listed for some minutes")
