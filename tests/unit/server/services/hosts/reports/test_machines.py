"""Random renames, rebuilds, clones and restarts, compared with a model of the machines that really exist."""

from __future__ import annotations

import random
from contextlib import ExitStack
from datetime import timedelta
from itertools import count
from unittest.mock import AsyncMock

import attrs
import pytest

from acme_manager.common.config.model import CommonConfig
from acme_manager.domain.access.token import Token
from acme_manager.domain.hosts.host_report import AgentHostReport
from acme_manager.domain.hosts.machine_id import derive_machine_id
from acme_manager.server.services.hosts.reports.changes import HostChanges
from acme_manager.server.services.hosts.reports.machines import MAX_MACHINES_PER_TOKEN
from acme_manager.server.services.hosts.reports.registry import HostReportRegistry
from acme_manager.server.services.hosts.reports.renames import HostRenames
from tests.fakes.single_node import SingleNode
from tests.fakes.storage import MemoryStorage
from tests.support.tokens import with_inferred_provenance
from tests.unit.server.services.harness import MovableClock, make_partial_deps, settings_with
from tests.unit.server.services.hosts.reports.nodes import Nodes

pytestmark = pytest.mark.exhaustive


@attrs.define
class Computer:
    label: str  # sent as the agent's version, which shows whose report a row has
    name: str = "web"
    system_id: str = "first"
    token_id: str = "first"
    is_running: bool = True


class World:
    def __init__(self, nodes: Nodes, seed: int) -> None:
        self.nodes = nodes
        self.random = random.Random(seed)
        self.computers = [Computer("original")]
        self.tokens: dict[str, Token] = {}
        self._numbers = count()

    async def start_leader(self) -> None:
        """Start a leader that knows only what is in storage."""
        deps = make_partial_deps(self.nodes.storage, SingleNode(), self.nodes.clock, settings_with(CommonConfig()))
        reports = HostReportRegistry(deps.ring, deps.clock, deps.collections, deps.state.serials)
        self.nodes.stack.enter_context(reports.subscribed())
        self.changes = HostChanges(reports=reports, on_host_removed=AsyncMock())
        await deps.access_changes.claim()
        await self.changes.load_reports()

    def list_labels(self) -> list[str]:
        return sorted(row.report.version for row in self.changes.reports.all_reports().values())

    async def run_agents(self, hours: int) -> None:
        for _ in range(hours):
            self.nodes.clock.at += timedelta(hours=1)
            for computer in self.random.sample(self.computers, len(self.computers)):
                if computer.is_running:
                    await self._report(computer)

    async def _report(self, computer: Computer) -> None:
        token = with_inferred_provenance(
            Token(id=computer.token_id, token_hash="-", username="alice", purpose="host web")
        )
        self.tokens[token.id] = token
        machine_id = derive_machine_id(computer.system_id, "")
        report = AgentHostReport(host=computer.name, version=computer.label, machine_id=machine_id)
        await self.changes.accept_report("alice", report, sender=token.id, is_single_host=True)
        await HostRenames(reports=self.changes.reports, changes=self.changes, tokens=self.tokens).merge_former_names(
            token
        )

    async def apply_random_event(self) -> None:
        """Apply an event, except those that the manual lists as indistinguishable."""
        running = [computer for computer in self.computers if computer.is_running]
        computer = self.random.choice(running)
        others = [other for other in self.computers if other is not computer]
        new = f"n{next(self._numbers)}"
        has_own_name = all(other.name != computer.name for other in others)
        is_listed_by_name = f"alice/{computer.name}" in self.changes.reports.all_reports()
        match self.random.choice(["rename", "rebuild", "clone", "clone", "enroll", "stop", "restart"]):
            case "rename" if all(other.system_id != computer.system_id for other in others):
                computer.name = new
            case "rebuild" if has_own_name and is_listed_by_name:
                computer.system_id = new
            case "clone" if all(other.is_running for other in others if other.name == computer.name):
                fields = self.random.choice([["name"], ["system_id"], ["name", "system_id"]])
                self.computers.append(attrs.evolve(computer, label=new, **dict.fromkeys(fields, new)))
            case "enroll":
                computer.token_id = new
            case "stop" if len(running) > 1:
                computer.is_running = False
            case "restart":
                await self.start_leader()


@pytest.fixture
def nodes():
    clock = MovableClock()
    with ExitStack() as stack:
        yield Nodes(clock, MemoryStorage(clock), stack)


@pytest.mark.parametrize("seed", range(20))
async def test_every_machine_has_one_row_and_only_clones_are_marked(nodes: Nodes, seed: int) -> None:
    world = World(nodes, seed)
    await world.start_leader()
    await world.run_agents(hours=1)
    for _ in range(MAX_MACHINES_PER_TOKEN - 1):
        await world.apply_random_event()
        await world.run_agents(hours=4)
        assert world.list_labels() == sorted(computer.label for computer in world.computers)
        registry = world.changes.reports
        rows = {row.report.version: row for row in registry.all_reports().values()}
        tokens = {computer.label: computer.token_id for computer in world.computers if computer.is_running}
        for label, token_id in tokens.items():
            marked = {clone.report.version for clone in registry.machines.list_clones(rows[label])}
            assert marked & tokens.keys() == {other for other in tokens if tokens[other] == token_id} - {label}


async def test_stopped_original_is_not_mistaken_for_the_old_name_of_a_later_clone(nodes: Nodes) -> None:
    world = World(nodes, 0)
    await world.start_leader()
    (original,) = world.computers
    clone = Computer("clone", name="staging")
    world.computers.append(clone)
    await world.run_agents(hours=4)
    original.is_running = False
    world.computers.append(Computer("later", name="test"))
    await world.run_agents(hours=4)
    clone.token_id = "own"
    await world.run_agents(hours=4)
    assert world.list_labels() == ["clone", "later", "original"]


async def test_identifiers_add_a_bounded_number_of_rows(nodes: Nodes) -> None:
    world = World(nodes, 0)
    await world.start_leader()
    for number in range(MAX_MACHINES_PER_TOKEN + 3):
        world.computers.append(Computer(str(number), system_id=str(number)))
        await world.run_agents(hours=3)
    assert len(world.list_labels()) == MAX_MACHINES_PER_TOKEN
