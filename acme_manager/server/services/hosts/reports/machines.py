"""Tells apart the machines that report with tokens for a single host, and chooses the row of each machine.

One report can't distinguish a rename or a rebuild from a clone. The order of reports can: A and then B is a change of
one machine, A, B, A may be the rollback of that change, and only A, B, A, B takes two machines.

- Another identifier under a known name takes over that row. Once both identifiers have come back, the later machine
  gets the row `<name>:<suffix>`.
- Another name always gets a new row. If the identifier is the same, the old row is merged into the new row once the
  old name has stopped reporting.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Mapping
from itertools import combinations
from typing import NamedTuple

from msgspec.structs import replace

from acme_manager.domain.hosts.machine_id import is_same_machine
from acme_manager.server.services.hosts.reports.record import HostReport, Machine

MAX_MACHINES_PER_TOKEN = 10  # further machines are listed by name, as with a shared token
_SUFFIX_CHARACTERS = 8
_MAX_QUALIFIED_NAME_CHARACTERS = 128  # without the suffix


class Agent(NamedTuple):
    """The sender of a request. Only `owner` and `token_id` are authenticated; `machine_id` may be empty."""

    owner: str
    token_id: str
    host: str
    machine_id: str

    @property
    def qualified_name(self) -> str:
        """The name of the agent's row if another machine has the same host name."""
        suffix = hashlib.sha256(self.machine_id.encode()).hexdigest()[:_SUFFIX_CHARACTERS]
        return f"{self.host[:_MAX_QUALIFIED_NAME_CHARACTERS]}:{suffix}"


class Placement(NamedTuple):
    """The row for a report. `namesake` is the updated machine of the row that the sender has shared until now."""

    name: str
    machine: Machine | None
    namesake: Machine | None = None


class MachineIndex:
    """The machines of each token. `reports` is the registry's live mapping of all reports, by key."""

    def __init__(self, reports: Mapping[str, HostReport]) -> None:
        self._reports = reports
        self._by_token: dict[str, dict[str, Machine]] = {}  # by token ID, then by the name of the row

    def add(self, host: HostReport) -> None:
        """Index a report."""
        if host.machine is not None:
            self._by_token.setdefault(host.machine.token_id, {})[host.report.host] = host.machine

    def remove(self, host: HostReport) -> None:
        """Remove a report from the index."""
        if host.machine is not None:
            machines = self._by_token[host.machine.token_id]
            del machines[host.report.host]
            if not machines:
                del self._by_token[host.machine.token_id]

    def list_rows(self, owner: str, token_id: str) -> list[HostReport]:
        """Return the reports of a token's machines, sorted by name."""
        keys = (f"{owner}/{name}" for name in sorted(self._by_token.get(token_id, ())))
        return list(filter(None, map(self._reports.get, keys)))

    def find_row_name(self, agent: Agent) -> str:
        """Return the name under which an agent's host is listed."""
        if not agent.machine_id:
            return agent.host
        if f"{agent.owner}/{agent.qualified_name}" in self._reports:
            return agent.qualified_name
        matching_names = (  # the suffix differs if the agent has gained or lost access to the hardware's UUID
            name
            for name, machine in self._by_token.get(agent.token_id, {}).items()
            if is_same_machine(machine.id, agent.machine_id) and agent.host in {name, name.rpartition(":")[0]}
        )
        return min(matching_names, default=agent.host)

    def place_report(self, agent: Agent, now: int) -> Placement:
        """Return the row for a report that arrives at `now`, in Unix milliseconds. Changes nothing."""
        name = self.find_row_name(agent)
        row = self._reports.get(f"{agent.owner}/{name}")
        known = row.machine if row else None
        machines = self._by_token.get(agent.token_id, {})
        now = max([now, *(machine.last_seen + 1 for machine in machines.values())])  # leaders' clocks can differ
        if name in machines:
            machine = _record_turn(machines[name], self._list_other_machines(agent.token_id, name), now)
        elif self._has_room(agent):
            machine = self._build_machine(agent, now)
        else:
            return Placement(name, None)
        if row is None or known is None:
            return Placement(name, machine)
        if not is_same_machine(known.id, agent.machine_id):
            return self._place_namesake(agent, name, known, machine, now)
        if name not in machines and {known.token_id, agent.token_id} <= set(row.current_senders):
            return Placement(name, known)  # the machine has several agents
        complete_id = max(known.id, agent.machine_id, key=len)
        return Placement(name, replace(machine, id=complete_id, replaced=known.replaced, is_id_back=known.is_id_back))

    def _place_namesake(self, agent: Agent, name: str, known: Machine, machine: Machine, now: int) -> Placement:
        """Return the row for a machine whose name belongs to the `known` machine, which has another identifier."""
        replaced = tuple((id, token_id) for id, token_id in known.replaced if not is_same_machine(id, agent.machine_id))
        is_back = replaced != known.replaced
        if is_back and known.is_id_back and self._has_room(agent):
            namesake = replace(known, replaced=replaced, last_seen=now)
            return Placement(agent.qualified_name, self._build_machine(agent, now), namesake)
        replaced = (*replaced, (known.id, known.token_id))[-MAX_MACHINES_PER_TOKEN:]
        return Placement(name, replace(machine, id=agent.machine_id, replaced=replaced, is_id_back=is_back))

    def _build_machine(self, agent: Agent, now: int) -> Machine:
        has_clones = _has_clones(self._select_by_id(agent.token_id, agent.machine_id).values())
        return Machine(
            id=agent.machine_id, token_id=agent.token_id, first_seen=now, last_seen=now, is_id_shared=has_clones
        )

    def is_report_due(self, agent: Agent) -> bool:
        """Return True if another machine may have replaced this agent's machine, which a report would disprove."""
        name = self.find_row_name(agent)
        row = self._reports.get(f"{agent.owner}/{name}")
        if not agent.machine_id or row is None or row.machine is None:
            return False
        if (agent.machine_id, agent.token_id) in row.machine.replaced:
            return self._has_room(agent)
        others = self._list_other_machines(agent.token_id, name)
        return row.machine.token_id == agent.token_id and any(map(row.machine.precedes, others))

    def may_share_token(self, agent: Agent) -> bool:
        """Return True if a machine with another identifier has reported with the agent's token."""
        machines = self._by_token.get(agent.token_id, {}).values()
        ids = [machine.id for machine in machines]
        ids += [id for machine in machines for id, token_id in machine.replaced if token_id == agent.token_id]
        has_other_id = bool(agent.machine_id) and not all(is_same_machine(id, agent.machine_id) for id in ids)
        return has_other_id or len(machines) > 1

    def list_clones(self, host: HostReport) -> list[HostReport]:
        """Return the other machines that have reported with a host's token at the same time as the host."""
        if host.machine is None:
            return []
        return [
            row
            for row in self.list_rows(host.owner, host.machine.token_id)
            if row.key != host.key and row.machine and row.machine.overlaps(host.machine)
        ]

    def find_successor(self, host: HostReport) -> HostReport | None:
        """Return the row under which a host's machine has reported since; None if the host may be another machine."""
        if host.machine is None:
            return None
        machines = self._select_by_id(host.machine.token_id, host.machine.id)
        if _has_clones(machines.values()):
            return None  # it is unknown which of the clones was renamed
        later_names = [name for name, machine in machines.items() if host.machine.precedes(machine)]
        if not later_names:
            return None
        latest_name = max(later_names, key=lambda name: machines[name].first_seen)
        return self._reports.get(f"{host.owner}/{latest_name}")

    def _select_by_id(self, token_id: str, machine_id: str) -> dict[str, Machine]:
        machines = self._by_token.get(token_id, {})
        return {name: machine for name, machine in machines.items() if is_same_machine(machine.id, machine_id)}

    def _has_room(self, agent: Agent) -> bool:
        return len(self._by_token.get(agent.token_id, ())) < MAX_MACHINES_PER_TOKEN

    def _list_other_machines(self, token_id: str, own_name: str) -> list[Machine]:
        return [machine for name, machine in self._by_token.get(token_id, {}).items() if name != own_name]


def _has_clones(machines: Iterable[Machine]) -> bool:
    """Return True if the rows with one identifier are known to stand for more than one machine."""
    pairs = combinations(machines, 2)
    return any(first.overlaps(second) or first.is_id_shared or second.is_id_shared for first, second in pairs)


def _record_turn(machine: Machine, others: list[Machine], now: int) -> Machine:
    """Return a machine after a further report. Only a report that follows a newer name changes anything."""
    successors = list(filter(machine.precedes, others))
    if not successors:
        return machine
    if any(successor.is_name_back for successor in successors) or any(map(machine.overlaps, others)):
        return replace(machine, last_seen=now)
    return replace(machine, first_seen=now, last_seen=now, is_name_back=True)
