"""A zone that looks different from inside than from outside, on two real name servers."""

from __future__ import annotations

from pathlib import Path

import attrs
import pytest
from prometheus_client import CollectorRegistry
from trio.testing import MockClock

from acme_manager.common.config.model import DnsZone
from acme_manager.common.errors import DnsFailed
from acme_manager.common.ports.challenges import Challenge
from acme_manager.domain.certificates.names import parse_identifier
from acme_manager.server.dns.challenge import TxtQueryResult, TxtRecord
from acme_manager.server.dns.metrics import DnsMetrics
from acme_manager.server.dns.query import DnsServer
from acme_manager.server.dns.solver import DnsProgressObserver
from acme_manager.server.dns.solver_factory import DnsSolverFactory
from tests.integration.dns.servers import TimeoutSkippingObserver, environ
from tests.integration.dns.servers import config as dns_config
from tests.support.servers.bind import bind

NAME = "_acme-challenge.www.corp.test"
WWW = Challenge(parse_identifier("www.corp.test"), "dns-01", "token", "token.thumbprint")


@attrs.define
class RecordingObserver(DnsProgressObserver):
    records: list[TxtRecord] = attrs.field(factory=list)
    answers: dict[DnsServer, list[TxtQueryResult]] = attrs.field(factory=dict)

    def on_record_written(self, record: TxtRecord) -> None:
        self.records.append(record)

    def on_server_queried(self, name: str, server: DnsServer, result: TxtQueryResult) -> None:
        assert name == NAME
        self.answers.setdefault(server, []).append(result)


async def test_each_zone_has_servers_of_its_own_to_be_asked(tmp_path: Path, forward_clock: MockClock) -> None:
    """From outside, the zone has another server, a CNAME of its own, and never the record."""
    records = {"corp.test": ("_acme-challenge.www CNAME elsewhere.corp.test.",)}
    async with (
        bind(tmp_path, {"corp.test": ""}, records=records) as outside,
        bind(tmp_path, {"corp.test": "zonesub TXT"}) as inside,
    ):

        def solvers(zone: DnsZone | None) -> DnsSolverFactory:
            config = attrs.evolve(
                dns_config(outside), zones={"corp.test": zone, "test": DnsZone(name="test", wait=1)} if zone else {}
            )
            return DnsSolverFactory(config, environ(inside), DnsMetrics(CollectorRegistry()))

        solver = solvers(None).create_solver("rfc2136")
        (trace,) = await solver.plan_records([WWW])
        assert trace["name"] == "elsewhere.corp.test"
        solver.observer = TimeoutSkippingObserver(forward_clock, showing=0)
        with pytest.raises(
            DnsFailed, match=rf"not visible in DNS after 60 s: ns\.corp\.test \(127\.0\.0\.1:{outside.port}\)"
        ):
            async with solver.present([trace]):
                pytest.fail("the record is not in the public view")

        for zone, recurse in (
            (DnsZone(name="corp.test", servers=(inside.at,), timeout=60.0), False),
            (DnsZone(name="corp.test", check="resolvers", resolvers=(inside.at,)), True),
        ):
            shared, notes = solvers(zone), RecordingObserver()
            assert await shared.lookup.find_zone(NAME) == "corp.test"
            solver = shared.create_solver("rfc2136")
            solver.observer = notes
            planned = await solver.plan_records([WWW])
            assert planned[0]["name"] == NAME
            async with solver.present(planned):
                assert await inside.txt(NAME) == {planned[0]["value"]}
            assert list(notes.answers) == [DnsServer(*inside.at)], recurse
            assert notes.answers[DnsServer(*inside.at)][-1].has_all_values
            assert [record.name for record in notes.records] == [NAME]
            assert await inside.txt(NAME) == set()

        unchecked = solvers(DnsZone(name="corp.test", check="none", resolvers=(inside.at,))).create_solver("rfc2136")
        unchecked.observer = notes = RecordingObserver()
        async with unchecked.present(await unchecked.plan_records([WWW])):
            assert notes.answers == {}
