"""Seeded sequences of everything that happens to hosts that hold their keys. observer.py has the promises."""

from __future__ import annotations

import itertools
import random
import re
import shutil
from contextlib import suppress
from datetime import timedelta
from pathlib import Path

import attrs
import pytest
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from acme_manager.common.errors import AcmeManagerError
from tests.support.seeds import split_seeds
from tests.unit.host_keys.cluster import SITES, Cluster, open_cluster
from tests.unit.host_keys.machine import Machine
from tests.unit.host_keys.observer import Observer, read_served, read_served_key

_MAX_MACHINES = 3
_KNOWN_PERIOD = timedelta(days=6)  # a machine that has not reported for a week may no longer exist
_ADVICE_ROUNDS = 6
_DECK = (
    *("run", "run", "run_all", "run_all", "run_with_lost_response", "run_with_lost_response"),
    *("renew", "renew", "pass_weeks", "edit", "sync", "undo", "compromise", "compromise"),
    *("install", "clone", "rebuild", "snapshot", "restore_host", "back_up", "restore_server", "change_leader"),
)


@attrs.define(eq=False)
class Trial:
    """Each step takes a machine. A machine is offline until a step runs its agent."""

    cluster: Cluster
    folder: Path
    random: random.Random
    observer: Observer
    machines: list[Machine] = attrs.field(factory=list)
    clones: set[Machine] = attrs.field(factory=set)  # that still have the original's token
    known_at: dict = attrs.field(factory=dict)  # by machine: when the server could last tell it from all others
    snapshots: dict = attrs.field(factory=dict)  # by machine
    syncs: dict = attrs.field(factory=dict)  # by machine
    backup: tuple = ()
    _numbers: itertools.count = attrs.field(factory=itertools.count)

    @property
    def now(self):
        return self.cluster.deployment.clock.now()

    def check(self) -> None:
        known = [machine for machine, at in self.known_at.items() if self.now - at < _KNOWN_PERIOD]
        self.observer.check(self.machines, known)

    async def take_step(self, step: str, machine: Machine) -> None:
        print(f"{self.now:%F} {step} {machine.folder.name}")  # noqa: T201 a failure shows the steps
        await getattr(self, step)(machine)
        await self.cluster.settle()
        self.check()

    def _create_folder_path(self) -> Path:
        return self.folder / f"machine-{next(self._numbers)}"

    async def add_machine(self, site: str, *, is_pinned: bool, name: str = "") -> Machine:
        folder = self._create_folder_path()
        machine = Machine(self.cluster, folder, name or folder.name, site, is_pinned)
        await machine.install()
        self.machines.append(machine)
        await self.snapshot(machine)
        return machine

    async def install(self, _machine) -> None:
        """Add another site, or a second host for a site."""
        if len(self.machines) < _MAX_MACHINES:
            site = self.random.choice(SITES)
            await self.add_machine(site, is_pinned=self.random.random() < 0.3)

    async def clone(self, machine) -> None:
        if len(self.machines) < _MAX_MACHINES:
            folder = self._create_folder_path()
            clone = machine.copy_to(folder, name=self.random.choice([machine.name, folder.name]))
            self.machines.append(clone)
            self.clones.add(clone)
            self.observer.served_keys[clone] = list(self.observer.served_keys[machine])
            await self.snapshot(clone)
            if self.random.random() < 0.7:
                await self.run_all(clone)

    async def rebuild(self, machine) -> None:
        """Replace a machine with an empty one. Unless a clone has its token, that keeps the certificate's UID."""
        if machine.certificate is None or any(other.uid == machine.uid for other in set(self.machines) - {machine}):
            return
        await self.cluster.call("DELETE", f"/token/{machine.certificate.key_token}")
        has_same_names = not machine.certificate.san
        former_uids = set(self.observer.read_current_versions())  # an earlier rebuild may have left identical names
        self.machines.remove(machine)
        rebuilt = await self.add_machine(machine.site, is_pinned=machine.is_pinned, name=machine.name)
        assert rebuilt.uid in former_uids or not has_same_names

    async def run(self, machine) -> None:
        await machine.run()
        print(*machine.problems, sep="\n")  # noqa: T201

    async def run_all(self, _machine) -> None:
        """Run all agents. Machines with the same name have to report in turn twice."""
        has_namesakes = len({machine.name for machine in self.machines}) < len(self.machines)
        for machine in self.machines * (2 if has_namesakes else 1):
            await self.run(machine)
            self.check()
        self.known_at = dict.fromkeys(self.machines, self.now)

    async def run_with_lost_response(self, machine) -> None:
        self.cluster.lost_path = "/host-csr"
        await self.run(machine)
        self.cluster.lost_path = ""

    async def renew(self, machine) -> None:
        if machine.certificate:
            await machine.send("POST", "/renew")

    async def pass_weeks(self, _machine) -> None:
        await self.cluster.pass_time(timedelta(weeks=self.random.choice([1, 3, 9])))

    async def edit(self, machine) -> None:
        if machine.certificate:
            other_key_type = "ec256" if machine.certificate.key_type.lower() == "ec384" else "ec384"
            other_names = ",".join(_toggle_names(machine)[1:])
            await machine.edit(**self.random.choice([{"san": other_names}, {"key_type": other_key_type}]))

    async def sync(self, machine) -> None:
        if machine.certificate:
            with suppress(AcmeManagerError):  # for example while another order waits
                self.syncs[machine] = await machine.sync(_toggle_names(machine))
            await self.run(machine)

    async def undo(self, machine) -> None:
        if machine not in self.syncs:
            await self.take_step("sync", machine)
        if machine in self.syncs:
            with suppress(AcmeManagerError):
                await machine.undo(self.syncs.pop(machine))
            await self.run(machine)

    async def compromise(self, machine) -> None:
        if machine.certificate and not self.cluster.api.harness.state.directives.open:
            self.observer.record_compromise(machine)
            assert (await machine.send("POST", "/replace-key")).status_code == 202

    async def snapshot(self, machine) -> None:
        snapshot = machine.copy_to(self._create_folder_path())
        self.snapshots[machine] = snapshot, list(self.observer.served_keys[machine]), machine in self.clones

    async def restore_host(self, machine) -> None:
        snapshot, served_keys, is_clone = self.snapshots[machine]
        machine.restore(snapshot)
        self.observer.served_keys[machine] = list(served_keys)
        if is_clone:
            self.clones.add(machine)

    async def back_up(self, _machine) -> None:
        self.backup = await self.cluster.back_up(), dict(self.observer.stolen_keys)

    async def restore_server(self, _machine) -> None:
        backup, stolen_keys = self.backup
        self.observer.record_server_restore(stolen_keys)
        self.known_at.clear()
        await self.cluster.restore(backup)
        for operation in self.cluster.api.harness.state.directives.open:  # the restore has paused them
            await self.cluster.call("POST", f"/operations/{operation.id}/resume")

    async def change_leader(self, _machine) -> None:
        await self.cluster.change_leader(crashes=self.random.random() < 0.5)

    async def follow_advice(self, machine) -> None:
        """Run the agent, and do what its problem says."""
        await self.run(machine)
        problem = " ".join(machine.problems)
        confirmation = re.search(r"--confirm-key (\w+)", problem)
        if confirmation:
            await machine.send("POST", "/move-key", to="host", confirm_key=confirmation[1])
        elif "on each clone" in problem:
            for clone in [other for other in self.machines if other in self.clones and other.uid == machine.uid]:
                await self._reinstall(clone)
        elif "replace the token" in problem:
            shutil.rmtree(machine.folder / "etc")
            await self._reinstall(machine)
        elif "install command" in problem or "acme-manager-client sync" in problem:
            await self._reinstall(machine)
        elif "systemctl reload" in problem:
            await machine.run(forced=True)
        elif "certificate update" in problem:
            await machine.edit(san=",".join(sorted(_list_names(read_served(machine)) - {machine.site})))

    async def _reinstall(self, machine) -> None:
        await machine.install()
        self.clones.discard(machine)

    async def converge(self) -> None:
        """Bring all machines online, and follow the advice until each serves the server's current version."""
        for _ in range(_ADVICE_ROUNDS):
            for machine in self.machines:
                await self.take_step("follow_advice", machine)
            versions = self.observer.read_current_versions()
            is_current = all(read_served(machine) == versions.get(machine.uid) for machine in self.machines)
            if is_current and not any(machine.problems for machine in self.machines):
                return
        pytest.fail(f"the advice does not help: {[machine.problems for machine in self.machines]}")

    async def finish(self) -> None:
        await self.converge()
        for clone in [machine for machine in self.machines if machine in self.clones]:  # as the alert for clones says
            await self.run_all(clone)
            await self._reinstall(clone)
        await self.converge()
        for machine in self.machines:  # before old reports have aged, which would hide a clone that is still listed
            user_count = sum(other.uid == machine.uid for other in self.machines)
            assert len(machine.list_reporting_hosts()) <= user_count, "a former clone is still listed"
        await self.cluster.pass_time(timedelta(days=8))
        await self.converge()
        keys = {machine: read_served_key(machine) for machine in self.machines}
        for machine in self.machines:
            await self.take_step("run", machine)
            former = read_served(machine)
            await self.take_step("renew", machine)
            await self.take_step("run", machine)
            served = read_served(machine)
            assert not machine.problems
            assert served != former
            assert served.not_valid_before_utc <= self.now < served.not_valid_after_utc
            assert not self.cluster.deployment.ca.has_revoked(served.public_bytes(Encoding.PEM).decode())
            assert read_served_key(machine) not in self.observer.stolen_keys[machine.uid]
            assert (read_served_key(machine) == keys[machine]) == machine.certificate.reuse_key


def _list_names(certificate: x509.Certificate) -> set[str]:
    names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    return set(names.get_values_for_type(x509.DNSName))


def _toggle_names(machine: Machine) -> list[str]:
    return [machine.site] if machine.certificate.san else [machine.site, f"www.{machine.site}"]


@pytest.mark.parametrize("seed", split_seeds(range(2, 20), in_ci=2))
async def test_keys_stay_on_their_hosts_and_still_rotate(seed, tmp_path, autojump_clock):
    async with open_cluster() as cluster:
        trial = Trial(cluster, tmp_path, random.Random(seed), Observer(cluster))
        first = await trial.add_machine(SITES[0], is_pinned=seed % 3 == 2)
        await trial.take_step("back_up", first)
        for step in trial.random.sample(_DECK, len(_DECK)):
            await trial.take_step(step, trial.random.choice([trial.machines[0], *trial.machines]))
        await trial.finish()
