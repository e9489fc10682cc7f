"""Checks that no page reports a healthy deployment while clients see an error that an agent could detect."""

from __future__ import annotations

from datetime import datetime, timedelta

import attrs
import trio
from hypothesis import given
from hypothesis import strategies as st

from acme_manager.domain.access.filter import ALL_CERTIFICATES
from acme_manager.domain.alerts.severity import Severity
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.health.condition import ConditionCode
from acme_manager.domain.hosts.host_report import InstalledCertificate, ServedCertificateProbe
from acme_manager.domain.renewal.plan import get_validity_period
from acme_manager.domain.times import format_rfc3339
from acme_manager.server.services.hosts.status.summary import summarize_host
from tests.unit.server.services.monitoring.alerts.host_alerts import compute_host_alerts, list_hosts_needing_attention
from tests.unit.server.services.monitoring.catalogue.harness import (
    DAY,
    NOW,
    CatalogueSetup,
    certificate,
    open_catalogue,
)

_HOSTS = ("web-1", "web-2", "mail-1")
_steps = st.tuples(
    st.sampled_from(("renew", "renew", "delete", "reload", "reload", "stop", "silence", "revive", "wait", "wait")),
    st.sampled_from(_HOSTS),
    st.sampled_from((0.5, 2, 30, 24 * 8, 24 * 40)),  # hours
)


@attrs.define
class Machine:
    """A host with an agent, which installs what the server has, and a service, which reads that when it is reloaded."""

    domain: str
    installed: Certificate
    presented: Certificate | None  # None: the service does not answer
    ahead: timedelta  # its clock
    silent: bool = False
    reported: datetime = NOW

    def fails(self, now: datetime) -> bool:
        """Return True if a visitor sees an error."""
        return self.presented is None or _end(self.presented) <= now

    def report(self, now: datetime) -> InstalledCertificate:
        """Return the agent's report."""
        served = ServedCertificateProbe(why="no answer", at=format_rfc3339(now + self.ahead))
        if (presented := self.presented) is not None:
            served = attrs.evolve(served, ok=presented == self.installed, why="", serial=presented.serial)
            served = attrs.evolve(served, not_after=format_rfc3339(_end(presented)))
        has = self.installed
        return InstalledCertificate(
            issuer="le", domain=self.domain, fingerprint=has.fingerprint, serial=has.serial, check="x:1", served=served
        )


def _end(certificate: Certificate) -> datetime:
    life = get_validity_period(certificate)
    assert life is not None
    return life.end


def _issued(shelf: CatalogueSetup, domain: str, number: int) -> Certificate:
    age = (NOW - shelf.clock.now()) / DAY
    return certificate(domain, age=age, fingerprint=f"{domain} {number}", serial=f"{number + 1:x}")


def _agents_run(shelf: CatalogueSetup, machines: dict[str, Machine]) -> None:
    for name, machine in machines.items():
        if not machine.silent:
            machine.installed = shelf.state.certificates.get(machine.installed.key) or machine.installed
            shelf.report("alice", name, machine.report(shelf.clock.now()))
            machine.reported = shelf.clock.now()
    shelf.reports.mark_offline_hosts()


async def _check(shelf: CatalogueSetup, machines: dict[str, Machine]) -> None:
    now = shelf.clock.now()
    overview = await shelf.catalogue.build_overview(ALL_CERTIFICATES)
    served = overview.seen == overview.total and not await compute_host_alerts(
        await list_hosts_needing_attention(shelf.hosts)
    )
    hosts_by_name = {host.name: host for host in await shelf.list_hosts()}
    for name, machine in machines.items():
        stored = shelf.state.certificates.get(machine.installed.key)
        retired = stored is None and machine.presented is None
        if machine.fails(now) and not retired and (not machine.silent or now - machine.reported > DAY):
            assert not (served and not overview.problem_count), "the home page says that all are served"
            assert summarize_host(hosts_by_name[name]).severity is not Severity.GOOD
            if stored is not None:
                assert (await shelf.catalogue.get_entry(stored.id)).condition.code is not ConditionCode.FINE


@given(st.lists(_steps, max_size=25), st.integers(-3000, 3000))
def test_certificate_is_never_shown_as_deployed_during_detectable_error(
    steps: list[tuple[str, str, float]], ahead: int
) -> None:
    async def live() -> None:
        with open_catalogue() as shelf:
            machines = dict[str, Machine]()
            for number, name in enumerate(_HOSTS):
                first = _issued(shelf, f"{name}.example", number)
                shelf.keep(first)
                machines[name] = Machine(first.domain, first, first, timedelta(hours=ahead))
            _agents_run(shelf, machines)  # the server can't know a host that has never reported
            for number, (action, name, hours) in enumerate(steps, len(_HOSTS)):
                machine = machines[name]
                match action:
                    case "renew":
                        shelf.keep(_issued(shelf, machine.domain, number))
                    case "delete":
                        shelf.state.unpublish_certificate(machine.installed.key)
                    case "reload":
                        machine.presented = machine.installed
                    case "stop":
                        machine.presented = None
                    case "silence" | "revive":
                        machine.silent = action == "silence"
                    case _:
                        shelf.clock.at += timedelta(hours=hours)
                _agents_run(shelf, machines)
                await _check(shelf, machines)

    trio.run(live)
