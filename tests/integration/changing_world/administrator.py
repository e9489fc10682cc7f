"""The person who gets the notifications about a world, and takes each step as printed."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence

import trio

from tests.integration.changing_world.inbox import Inbox, Notification
from tests.integration.changing_world.steps import Step, is_caused_by_test_setup, read_steps
from tests.integration.changing_world.timeline import CHECK_INTERVAL, Timeline, poll
from tests.integration.changing_world.visitor import visit
from tests.integration.changing_world.world import Host, World

_CREATE_INSTALL_COMMAND = "acme-manager host add "
_MAX_ROUNDS = 3  # a repaired machine can reveal another problem, such as its clone


def _cannot_be_ended(world: World, title: str) -> bool:
    """Return True for the alerts that no person in this world can end.

    A host's former name has no machine on which to take a step. The server drops that name after some real minutes,
    unless the machine was also rebuilt, which looks like a host that is switched off.
    """
    former_names = [name for site in world.sites for name in site.renamed_at]
    return is_caused_by_test_setup(title) or any(name in title for name in former_names)


async def follow_notifications(timeline: Timeline, inbox: Inbox) -> list[str]:
    """Take the steps of the open notifications, wait for the hour that they state, and return what is still wrong."""
    followed_incidents = set[str]()

    def list_new() -> list[Notification]:
        return [item for item in _list_open(timeline, inbox) if item.incident not in followed_incidents]

    timeline.world.server.log_in()
    for _ in range(_MAX_ROUNDS):
        notifications = list_new()
        followed_incidents.update(notification.incident for notification in notifications)
        await _take_steps(timeline, notifications)
        await timeline.run_until(timeline.clock.now() + CHECK_INTERVAL)
        await poll(lambda: () if list_new() else _find_remaining_problems(timeline, inbox))
        if not list_new():
            break
    return list(_find_remaining_problems(timeline, inbox))


def _list_open(timeline: Timeline, inbox: Inbox) -> list[Notification]:
    unresolved = inbox.list_latest_unresolved(timeline.clock.now())
    return [notification for notification in unresolved if not _cannot_be_ended(timeline.world, notification.title)]


def _find_remaining_problems(timeline: Timeline, inbox: Inbox) -> Iterator[str]:
    world = timeline.world
    for notification in _list_open(timeline, inbox):
        yield f"no resolution: {notification.title}"
    for alert in world.server.get("/alerts"):
        if not _cannot_be_ended(world, alert["title"]):
            yield f"still active: {alert['title']}: {alert['detail']}"
    for site in world.sites:
        error = visit(world.visitor, site.domain).error
        if error:
            yield f"after all steps, the visitor of {site.domain} gets '{error}'"


async def _take_steps(timeline: Timeline, notifications: Iterable[Notification]) -> None:
    """Work on all machines in parallel. An install command is run only once on a machine."""
    world = timeline.world
    steps_by_host = defaultdict[Host, list[Step]](list)
    for notification in notifications:
        for step in read_steps(notification):
            for host in _find_hosts(world, step):
                steps_by_host[host].append(step)

    def work_on(host: Host, steps: Sequence[Step]) -> None:
        installations = [step for step in steps if step.command.startswith(_CREATE_INSTALL_COMMAND)]
        installations.sort(key=lambda step: "NAMES" in step.command)
        for step in (*installations[:1], *(step for step in steps if step not in installations)):
            timeline.log(f"on {host.name} at {host.machine.address}: {step.sentence}")
            _take_step(world, host, step)

    async with trio.open_nursery() as nursery:
        for host, steps in steps_by_host.items():
            nursery.start_soon(trio.to_thread.run_sync, work_on, host, steps)


def _take_step(world: World, host: Host, step: Step) -> None:
    if step.command.startswith(_CREATE_INSTALL_COMMAND):
        step.search("Run the printed command on")
        (site,) = (site for site in world.sites if host in site.hosts)
        install_command = world.server.machine.run(f"{step.command.replace('NAMES', site.domain)} 2>/dev/null")
        host.install_agent(install_command.strip().replace("sudo ", ""))
    elif step.command:
        step.run_command(host.machine)
        host.is_agent_running |= "systemctl start acme-manager-client" in step.command
        host.has_tls_settings |= step.command.endswith(" sync")
    else:
        (file,) = step.search(r"stop the agent, set a unique host name, delete (\S+) in the agent's `certificate_dir`")
        host.separate_from_original(file)


def _find_hosts(world: World, step: Step) -> list[Host]:
    """Return the machines on which a step is to be taken: by their addresses in the text, or else by a host's name."""
    hosts = [host for site in world.sites for host in site.hosts]
    addresses = re.findall(r"\d+\.\d+\.\d+\.\d+", step.paragraph)
    addressed = [host for host in hosts if host.machine.address in addresses]
    if addressed:
        return addressed
    name = step.find_host_name(host.name for host in hosts)
    original, *clones = (host for host in hosts if host.name == name)
    if "n the clone" in step.paragraph:
        return clones
    return [host for host in (original, *clones) if not host.is_maintained()] or [original]
