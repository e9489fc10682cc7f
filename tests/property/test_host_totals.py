"""The incrementally maintained totals, pages and alerts of hosts equal those computed from scratch."""

from __future__ import annotations

import random
from collections import Counter
from datetime import timedelta
from functools import partial

import attrs
import pytest
from msgspec.structs import replace

from acme_manager.common.config.model import CommonConfig
from acme_manager.domain.access.filter import ALL_CERTIFICATES, CertificateAccessFilter
from acme_manager.domain.access.token import Token
from acme_manager.domain.alerts.forecast import FORECAST_HORIZON_SECONDS, OutageForecast
from acme_manager.domain.hosts.deployment_status import HostDeploymentStatus
from acme_manager.domain.hosts.host_report import AgentHostReport, InstalledCertificate, ServedCertificateProbe
from acme_manager.domain.hosts.installed_crl import InstalledCrl
from acme_manager.domain.times import format_go_time, format_rfc3339, to_unix_milliseconds
from acme_manager.server.services.hosts.status.crl_samples import HostCrlSamples
from acme_manager.server.services.hosts.status.crls import list_most_urgent_crls
from acme_manager.server.services.hosts.status.evaluator import HostState
from acme_manager.server.services.hosts.status.faults import HostFaultKind, list_host_faults
from acme_manager.server.services.hosts.status.outages import HostOutagePredictor
from acme_manager.server.services.hosts.status.queries import HostQuery
from acme_manager.server.services.hosts.status.refusal import find_refusal
from acme_manager.server.services.hosts.status.summary import summarize_host
from tests.fakes.single_node import SingleNode
from tests.unit.server.services.harness import NOW, make_host_registry, settings_with
from tests.unit.server.services.monitoring.alerts.host_alerts import compute_host_alerts, list_hosts_needing_attention
from tests.unit.server.services.monitoring.catalogue.harness import (
    DAY,
    LE,
    OTHER,
    CatalogueSetup,
    certificate,
    open_catalogue,
)

OWNERS = ("alice", "alice", "alice", "bob")
DOMAINS = ("a.example", "b.example")
HOSTS = tuple(f"host-{number}" for number in range(6))
VIEWERS = (ALL_CERTIFICATES, CertificateAccessFilter("bob"), CertificateAccessFilter("alice", domains=("a.*",)))
CLOCK_STEPS_HOURS = (0.4, 0.7, 1, 13, 24, 25, 24 * 3, 24 * 7, 24 * 12, 24 * 30)


class Fleet:
    """Changes the inputs of host statuses at random."""

    def __init__(self, setup: CatalogueSetup, seed: int) -> None:
        self.setup = setup
        self.random = random.Random(seed)
        self.unavailable_issuers: tuple[str, ...] = ()

    def choose_certificate(self):
        return self.random.choice(self.setup.state.certificates.records() or [certificate()])

    def choose_time(self) -> str:
        hours = self.random.choice(CLOCK_STEPS_HOURS) * self.random.choice((-1, 1, 1, 1))
        return format_rfc3339(self.setup.clock.at + timedelta(hours=hours))

    def issue(self, owner: str = "", domain: str = "") -> None:
        now = self.setup.clock.at
        new = certificate(
            domain or self.random.choice(DOMAINS),
            owner or self.random.choice(OWNERS),
            age=(NOW - now) / DAY,
            acme_account=self.random.choice(("", "", "account")),
        )
        old = self.setup.state.certificates.get(new.key)
        serial = f"{self.random.getrandbits(32) + 1:x}"
        expires_at = to_unix_milliseconds(now + self.random.choice((2, 20)) * DAY)
        self.setup.keep(
            replace(new, serial=serial, fingerprint=serial, others=f"{old.serial}:1:{expires_at}" if old else "")
        )

    def delete(self) -> None:
        self.setup.state.certificates.entries.remove(self.choose_certificate().key)

    def revoke_predecessor(self) -> None:
        serial, _, expires_at = self.choose_certificate().others.partition(":1:")
        if serial:
            self.setup.shared.put(f"revoked/{serial}/le", expires_at.encode())

    def build_installed(self, domain: str) -> InstalledCertificate:
        current = self.setup.state.certificates.get(f"{self.random.choice(OWNERS)}/le/{domain}")
        serials = (current.serial, current.serial, current.others.partition(":")[0]) if current else ("f",)
        serial = self.random.choice(serials)
        probes = (
            None,
            ServedCertificateProbe(why="connection refused"),
            ServedCertificateProbe(serial=self.random.choice(serials)),
            ServedCertificateProbe(serial=self.random.choice(serials), not_after=self.choose_time()),
            *[ServedCertificateProbe(ok=True, serial=serial, not_after=self.choose_time())] * 4,
        )
        return InstalledCertificate(
            issuer="le",
            domain=domain,
            fingerprint=serial,
            serial=serial,
            installed_at=self.choose_time(),
            check=self.random.choice(("", "localhost:443")),
            served=self.random.choice(probes),
            unseen=self.random.choice(("", "", "", "no probe")),
            listed=self.random.random() < 0.5,
        )

    def report(self) -> None:
        domains = self.random.sample(DOMAINS, self.random.randint(1, 2))
        crl = InstalledCrl(issuer="le", this_update=format_rfc3339(self.setup.clock.at), next_update=self.choose_time())
        report = AgentHostReport(
            host=self.random.choice(HOSTS),
            certificates=tuple(map(self.build_installed, domains)),
            undone=("reload nginx",) if self.random.random() < 0.1 else (),
            crls=(crl,) if self.random.random() < 0.3 else (),
        )
        can_see = self.random.choice((None, lambda installed: installed.domain in domains))
        self.setup.reports.accept_report(self.random.choice(OWNERS), report, can_see=can_see, sender="token")

    def remove_host(self) -> None:
        self.setup.reports.remove_host(f"{self.random.choice(OWNERS)}/{self.random.choice(HOSTS)}")

    def create_or_revoke_token(self) -> None:
        tokens = self.setup.state.tokens
        if tokens.get("token"):
            tokens.remove("token")
        else:
            expires = format_go_time(self.setup.clock.at + timedelta(days=2))
            tokens.put("token", Token(id="token", username="alice", token_hash="", expires=expires))

    def change_renewal_window(self) -> None:
        days = self.random.choice((1, 3, 30))
        common = CommonConfig(cert_days_renewal=f"{days}-{days + 1}")
        self.setup.settings.apply_config(settings_with(common, LE, OTHER).config)

    def change_issuer_availability(self) -> None:
        self.unavailable_issuers = () if self.unavailable_issuers else ("le",)

    def move_clock(self) -> None:
        hours = self.random.choice(CLOCK_STEPS_HOURS) * self.random.choice((-1, 1, 1))
        self.setup.clock.at += timedelta(hours=hours)

    def change_something(self) -> None:
        weights = {
            self.report: 8,
            self.move_clock: 8,
            self.issue: 4,
            self.revoke_predecessor: 2,
            self.delete: 1,
            self.remove_host: 1,
            self.create_or_revoke_token: 1,
            self.change_renewal_window: 1,
            self.change_issuer_availability: 1,
        }
        self.random.choices(list(weights), list(weights.values()))[0]()


async def check_viewer(fleet: Fleet, access: CertificateAccessFilter) -> None:
    setup = fleet.setup
    reports = [report for report in setup.reports.all_reports().values() if access.owner in {None, report.owner}]
    evaluator = attrs.evolve(setup.evaluator)  # with empty caches
    expected = [host for report in reports if (host := evaluator.evaluate_host(report, access))]
    hosts = await setup.list_hosts(access)
    assert {host.alert_key: host for host in hosts} == {host.alert_key: host for host in expected}
    assert [summarize_host(host).severity.rank for host in hosts] == sorted(
        summarize_host(host).severity.rank for host in expected
    )

    totals = await setup.hosts.count_hosts(access)
    assert +Counter(totals.by_state) == Counter(summarize_host(host).state for host in expected)
    assert totals.by_owner == Counter(host.owner for host in expected)
    assert totals.removable_by_owner == Counter(
        host.owner for host in expected if summarize_host(host).state is HostState.OFFLINE and host.can_dismiss
    )
    query = HostQuery(q="b.example", status=HostState.ATTENTION, owner="alice", certificate="alice/le/a.example")
    assert (await setup.hosts.query_hosts(access, query)).hosts == [
        host
        for host in hosts
        if summarize_host(host).state is HostState.ATTENTION
        and host.owner == "alice"
        and len(host.certificates) == len(DOMAINS)
    ]

    now = setup.clock.at.timestamp()
    predictor = partial(
        HostOutagePredictor,
        evaluator=evaluator,
        state=setup.state,
        reports=setup.reports,
        access=access,
        unavailable_issuers=fleet.unavailable_issuers,
        now=setup.clock.at,
    )
    outages = [
        outage.prediction
        for report in reports
        for outage in predictor(host=report, refusal=evaluator.find_refusal(report)).predict_outages()
    ]
    forecast = OutageForecast.from_outages(
        now, [outage for outage in outages if outage.at < now + FORECAST_HORIZON_SECONDS], 0
    )
    index = await setup.hosts.get_index_for_forecast(access, fleet.unavailable_issuers)
    earliest = [outage.at for outage in index.list_earliest_outages(now)]
    assert min(earliest, default=None) == min(forecast.obstacles.values(), default=None)
    assert [at for at in earliest if at > now] == sorted(at for at in forecast.obstacles.values() if at > now)[:1]
    assert {key: index.find_outage_time(key, now) for key in forecast.obstacles} == forecast.obstacles
    problems = sorted(
        (facts for host in hosts for facts in list_host_faults(host) if facts.raises_alert),
        key=lambda facts: facts.rank,
    )
    expected_groups = {}
    for facts in problems:
        expected_groups.setdefault((facts.kind, facts.details), {})[facts.host.alert_key] = facts.host
    groups = {key: [row.status for row in rows] for key, rows in index.list_problem_groups(None)}
    assert groups == {key: list(members.values()) for key, members in expected_groups.items()}
    rows = index.by_state.get(None)
    ranked = sorted((facts.rank, row.urgency, facts.details, facts.kind) for row in rows for facts in row.problems)
    keys = dict.fromkeys((kind, details) for _, _, details, kind in ranked)
    most_urgent = [key for kind in HostFaultKind for key in [key for key in keys if key[0] is kind][:2]]
    assert [key for key, _ in index.list_problem_groups(2)] == most_urgent


async def check_certificates(setup: CatalogueSetup) -> None:
    copy = SingleNode()
    copy.put_all(dict(setup.shared.items("")))
    fresh = make_host_registry(copy, setup.clock)
    with fresh.serials.subscribed(), fresh.subscribed():
        assert setup.reports.online_host_counts() == fresh.online_host_counts()
        assert {host.key for host in setup.reports.offline_hosts()} == {host.key for host in fresh.offline_hosts()}
        assert setup.reports.sender_ids == fresh.sender_ids
        for current in setup.state.certificates.records():
            totals, expected = setup.reports.get_deployment_totals(current), fresh.get_deployment_totals(current)
            for name in ("places", "counts"):
                assert getattr(totals, name) == getattr(expected, name)
            assert set(setup.reports.get_tlsa_ports(current.id)) == set(fresh.get_tlsa_ports(current.id))
            page = await setup.hosts.query_deployments(current.id, offset=1, limit=3)
            deployments = setup.hosts.list_deployments(current.id)
            statuses = list(HostDeploymentStatus)
            assert page.deployments == sorted(deployments, key=lambda pair: statuses.index(pair[1].use))[1:4]
            assert page.by_status == Counter(deployment.use for _, deployment in deployments)


async def check_crl_samples(setup: CatalogueSetup, samples: HostCrlSamples) -> None:
    crls = [
        crl
        for host in setup.reports.all_reports().values()
        for crl in list_most_urgent_crls(host, setup.clock.at, find_refusal(host, setup.state.tokens, setup.clock.at))
    ]
    for expiring_only in (False, True):
        lines = b"".join(await samples.render(expiring_only=expiring_only)).decode().splitlines()
        assert sorted(lines) == sorted(repr(crl) for crl in crls if crl.expiring or not expiring_only)


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(1, 40))])
async def test_incremental_host_totals_equal_a_full_recomputation(seed: int) -> None:
    with open_catalogue() as setup:
        fleet = Fleet(setup, seed)
        samples = HostCrlSamples(setup.reports, setup.state.tokens, setup.clock, lambda _labels, crl: f"{crl!r}\n")
        for domain in DOMAINS:
            fleet.issue("alice", domain)
        for _ in range(12):
            fleet.report()
        for _ in range(50):
            fleet.change_something()
            for access in VIEWERS:
                await check_viewer(fleet, access)
            await check_certificates(setup)
            await check_crl_samples(setup, samples)


@pytest.mark.parametrize("direction", [1, -1])
async def test_cached_status_stays_correct_when_a_revoked_serial_of_another_record_expires(direction: int) -> None:
    with open_catalogue(certificate(age=10)) as setup:
        fleet = Fleet(setup, 0)
        expires_at = setup.clock.at + direction * timedelta(minutes=1)
        setup.shared.put("revoked/abc/le", str(to_unix_milliseconds(expires_at)).encode())
        setup.report(
            "alice", "web", InstalledCertificate(issuer="le", domain="a.example", fingerprint="f", serial="abc")
        )
        await check_viewer(fleet, ALL_CERTIFICATES)
        setup.clock.at += direction * timedelta(minutes=2)
        await check_viewer(fleet, ALL_CERTIFICATES)
        setup.shared.remove("revoked/abc/le")
        await check_viewer(fleet, ALL_CERTIFICATES)


async def test_overview_lists_ten_alerts_of_a_kind_and_counts_all_hosts() -> None:
    with open_catalogue(certificate()) as setup:
        outdated = InstalledCertificate(issuer="le", domain="a.example", fingerprint="old")
        deleted = attrs.evolve(outdated, domain="deleted.example", served=ServedCertificateProbe(ok=True))
        for number in range(25):
            setup.report("alice", f"web-{number:02}", outdated, attrs.evolve(deleted, domain=f"d{number}.example"))
        alerts = await compute_host_alerts(await list_hosts_needing_attention(setup.hosts))
    assert "web-08, web-09 and 15 more serve an old certificate for " in alerts[0].title
    assert [bool(alert.deleted) for alert in alerts[1:-1]] == [True] * 10
    assert (alerts[-1].title, alerts[-1].page) == ("15 more alerts about hosts", "hosts?status=attention")


def test_cached_facts_and_deadlines_follow_the_certificate_and_the_configuration() -> None:
    original = certificate()
    with open_catalogue(original) as setup:
        evaluator = setup.evaluator
        facts = evaluator.get_facts(original.key)
        rollout = evaluator.get_schedule(facts)
        assert evaluator.get_schedule(evaluator.get_facts(original.key)) is rollout

        setup.settings.apply_config(settings_with(CommonConfig(cert_days_renewal="1-2"), LE, OTHER).config)
        assert evaluator.get_schedule(facts).transition_times != rollout.transition_times

        setup.keep(certificate(age=0.5))
        renewed = evaluator.get_facts(original.key)
        assert renewed.validity != facts.validity
        assert evaluator.get_schedule(renewed).rollout.validity == renewed.validity

        setup.state.certificates.entries.remove(original.key)
        assert evaluator.get_facts(original.key) is None
