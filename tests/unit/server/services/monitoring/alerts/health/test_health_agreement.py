"""After random faults and repairs, every interface shows the health that a simple model of the clients expects."""

from __future__ import annotations

import csv
import io
import re
from collections import Counter
from contextlib import asynccontextmanager
from datetime import datetime, timedelta
from itertools import count
from random import Random

import attrs
import pytest
from msgspec.structs import replace
from prometheus_client.parser import text_string_to_metric_families

from acme_manager.common.errors import IssuerUnavailable
from acme_manager.domain.access.token import Scope
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.hosts.host_report import AgentHostReport, InstalledCertificate, ServedCertificateProbe
from acme_manager.domain.hosts.report_phrases import MISSING_CHAIN_WARNING
from acme_manager.domain.limits.ca_rate_limits import CaRateLimits, TokenBucketLimit
from acme_manager.domain.renewal.plan import RenewalState
from acme_manager.domain.times import format_go_time, format_rfc3339, to_unix_milliseconds
from acme_manager.server.services.hosts.status.faults import HostFault
from acme_manager.server.services.monitoring.alerts.grouping import CertificateCase
from acme_manager.server.services.monitoring.catalogue import catalogue, health_index
from tests.support.admin_cli import run_cli
from tests.unit.domain.discovery.samples import make_certificate
from tests.unit.server.api.cluster.forecasts import issued
from tests.unit.server.api.harness import ADMIN, Api, open_api
from tests.unit.server.api.socket_server import serving
from tests.unit.server.services.features.discovery.reports import build_report
from tests.unit.server.services.harness import MovableClock
from tests.unit.server.services.monitoring.alerts.receivers import compute_notified_alerts
from tests.unit.server.services.monitoring.notifications.harness import Ring
from tests.unit.server.web.browser import Browser, administrator
from tests.unit.server.web.overview.public_read import enable_public_read

DAY = timedelta(days=1)
LABELS = {"outage": "Outage", "at_risk": "At risk", "not_verified": "Not verified", "healthy": "Healthy"}
LEVELS = {label: level for level, label in LABELS.items()} | {
    "Critical risk": "at_risk",
    "Not deployed yet": "not_verified",
}
PARTNER = "portal.partner.test"  # in a domain without managed certificates
SERIALS = count(0x100)


@attrs.define
class Site:
    """A managed certificate, and what its host serves."""

    domain: str
    owner: str
    has_host: bool = True
    serial: str = ""
    starts: datetime | None = None
    expires: datetime | None = None
    is_failing: bool = False
    is_revoked: bool = False
    is_down: bool = False
    lacks_chain: bool = False
    stale_copy_expires: datetime | None = None


@attrs.define
class Fleet:
    api: Api
    clock: MovableClock
    sites: list[Site]
    is_ca_down: bool = False
    partner_expires: datetime | None = None

    def issue(self, site: Site, lifetime: timedelta = 60 * DAY, age: timedelta = DAY) -> None:
        site.serial = f"{next(SERIALS):x}"
        site.starts = self.clock.at - age
        site.expires = site.starts + lifetime
        site.is_failing = False
        site.is_revoked = False
        self.store(site)

    def store(self, site: Site) -> None:
        record = Certificate(
            owner=site.owner,
            issuer="test",
            domain=site.domain,
            serial=site.serial,
            fingerprint=site.serial,
            issued_at=to_unix_milliseconds(site.starts),
            expires=format_go_time(site.expires),
            revoked_at=to_unix_milliseconds(site.starts) if site.is_revoked else 0,
        )
        self.api.harness.state.publish_certificate(record)
        if site.is_failing:
            failure = RenewalState(leaf=site.serial, failures=3, error="no such zone", cause="dns")
            self.api.harness.state.publish_renewal_state(record.key, failure)

    def report(self) -> None:
        for site in self.sites:
            probe = ServedCertificateProbe(ok=True, serial=site.serial, not_after=format_rfc3339(site.expires))
            if site.is_down:
                probe = ServedCertificateProbe(why="connection refused")
            elif site.stale_copy_expires:
                serial = f"{int(site.stale_copy_expires.timestamp()):x}"
                probe = ServedCertificateProbe(serial=serial, not_after=format_rfc3339(site.stale_copy_expires))
            elif site.lacks_chain:
                probe = attrs.evolve(probe, why=f"nginx {MISSING_CHAIN_WARNING}")
            installed = InstalledCertificate(
                issuer="test", domain=site.domain, serial=site.serial, fingerprint=site.serial, served=probe
            )
            if site.has_host:
                report = AgentHostReport(host=f"host.{site.domain}", certificates=(installed,))
                self.api.services.hosts.reports.accept_report(site.owner, report)

    def set_ca_down(self, is_down: bool) -> None:
        self.is_ca_down = is_down
        self.api.harness.issuer_health.record_check("test", IssuerUnavailable("no response") if is_down else None)

    async def discover(self, remaining: timedelta) -> None:
        self.partner_expires = self.clock.at + remaining
        leaf = make_certificate(PARTNER, PARTNER, serial=next(SERIALS), ends=self.partner_expires)
        await self.api.services.features.discovery.record_submission("bob", build_report("nmap", (leaf, "lb:443")))

    async def apply(self, event: str, rng: Random) -> None:
        site = rng.choice([site for site in self.sites if site.has_host or not event.startswith("host")])
        match event:
            case "renewal fails":
                self.issue(site, age=rng.choice([45, 59.5]) * DAY)
                site.is_failing = True
            case "revocation":
                site.is_revoked = True
            case "host has a stale copy":
                site.stale_copy_expires = self.clock.at + rng.choice([0.5, 20]) * DAY
            case "host is down":
                site.is_down = True
            case "host omits the chain":
                site.lacks_chain = True
            case "CA fails or recovers":
                self.set_ca_down(not self.is_ca_down)
            case "discovery":
                await self.discover(rng.choice([0.5, 3]) * DAY)
            case "two days pass":
                self.clock.at += 2 * DAY
            case "repair":
                self.repair(site)
        self.store(site)
        self.report()

    def repair(self, site: Site) -> None:
        site.is_down = False
        site.lacks_chain = False
        site.stale_copy_expires = None
        self.issue(site)

    def expect_level(self, site: Site) -> str:
        if (
            site.is_revoked
            or site.is_down
            or (site.lacks_chain and not site.stale_copy_expires)
            or min(site.expires, site.stale_copy_expires or site.expires) <= self.clock.at
        ):
            return "outage"
        if site.is_failing or site.stale_copy_expires or self.is_ca_down:
            return "at_risk"
        return "healthy" if site.has_host else "not_verified"

    def expect_levels(self, owner: str = "") -> dict[str, str]:
        levels = {site.domain: self.expect_level(site) for site in self.sites if owner in {"", site.owner}}
        if self.partner_expires and self.partner_expires < self.clock.at + 14 * DAY and owner != "alice":
            levels[PARTNER] = "outage" if self.partner_expires <= self.clock.at else "at_risk"
        return levels

    async def read(self, path: str, headers=ADMIN):
        response = await self.api.client.get(path, headers=headers)
        assert response.status_code == 200, await response.get_data(as_text=True)
        return await response.get_json() if response.is_json else await response.get_data(as_text=True)

    async def list_notified(self, owner: str = ""):
        collector = self.api.services.monitoring.alerts.collector
        alerts = await compute_notified_alerts(collector, owner.__eq__ if owner else None)
        return list(alerts.values())


@asynccontextmanager
async def open_fleet():
    clock = MovableClock()
    sites = [Site("a.example", "alice"), Site("b.example", "alice"), Site("c.example", "bob"), Site("d.example", "bob")]
    async with open_api(clock=clock) as api:
        fleet = Fleet(api, clock, [*sites, Site("no-host.example", "alice", has_host=False)])
        fleet.set_ca_down(False)
        for site in fleet.sites:
            fleet.issue(site)
        fleet.report()
        yield fleet


def select_problems(levels: dict[str, str]) -> dict[str, str]:
    return {name: level for name, level in levels.items() if level in {"outage", "at_risk"}}


def select_managed(levels: dict[str, str]) -> dict[str, str]:
    return {name: level for name, level in levels.items() if name != PARTNER}


async def check_api(fleet: Fleet, owner: str = "") -> None:
    headers = fleet.api.token(username=owner) if owner else ADMIN
    levels = fleet.expect_levels(owner)
    counts = Counter(levels.values())
    certificates = await fleet.read("/api/v1/certificates", headers)
    assert {row["domain"]: row["health"]["level"] for row in certificates} == select_managed(levels)
    problems = await fleet.read("/api/v1/health", headers)
    assert {row["title"]: row["health"]["level"] for row in problems} == select_problems(levels)
    status = await fleet.read("/api/v1/status", headers)
    worst = next(level for level in LABELS if counts[level])
    totals = {"level": worst, "label": LABELS[worst], "outage": counts["outage"], "at_risk": counts["at_risk"]}
    assert status["health"] == totals
    assert +Counter(status["certificates"]["by_health"]) == Counter(select_managed(levels).values())
    assert status["ok"] == (status["alerts"]["total"] == 0) == (status["outage"] is None) == (not problems)
    if problems:
        # The status prefers an outage that clients notice to that of a certificate which no host has.
        undeployed = {site.domain for site in fleet.sites if not site.has_host}
        confirmed = [row for row in problems if levels[row["title"]] == "outage" and row["title"] not in undeployed]
        first = (confirmed or problems)[0]
        assert status["outage"]["at"] == (first["health"]["outage_at"] or status["at"])
        assert status["outage"]["begun"] == (worst == "outage")


async def check_problem_list(fleet: Fleet) -> None:
    """The objects that the list of problems affects are the objects that the incremental totals count."""
    affected = set()
    for problem in (await fleet.api.services.monitoring.alerts.collector.list_all_problems()).problems:
        affected.update(unmanaged.title for unmanaged in problem.affects)
        if problem.blocks:
            affected.update(site.domain for site in fleet.sites)  # all have the same issuer
        elif isinstance(problem.facts, CertificateCase):
            affected.add(problem.facts.domain)
        elif isinstance(problem.facts, HostFault):
            affected.add(problem.facts.host.name.removeprefix("host."))
    assert affected == select_problems(fleet.expect_levels()).keys()


async def check_exports(fleet: Fleet) -> None:
    levels = fleet.expect_levels()
    rows = csv.DictReader(io.StringIO(await fleet.read("/api/v1/certificates?format=csv")))
    assert {row["domain"]: row["health"] for row in rows} == select_managed(levels)
    lines = re.findall(r"^acme_manager_health_status.*\n", await fleet.read("/metrics"), re.MULTILINE)
    counts = Counter()
    for family in text_string_to_metric_families("".join(lines)):
        for sample in family.samples:
            counts[sample.labels["level"]] += sample.value
    assert +counts == Counter(levels.values())


async def check_pages(fleet: Fleet, site: Site) -> None:
    levels = fleet.expect_levels()
    browser = await administrator(fleet.api)
    home = await browser.get()
    banner = "Outage expected" if select_problems(levels) else "No active alerts"
    assert home.id("status-title").text.startswith("Outage in progress" if "outage" in levels.values() else banner)
    headings = [heading.text for heading in home.root.all(id="alerts-title")] or ["Alerts"]
    assert home.id("navigation").all("a")[0].text == headings[0].replace("Alerts", "Overview")
    expected_tiles = {
        "Outage": {name for name, level in levels.items() if level == "outage"},
        "At risk": {name for name, level in levels.items() if level == "at_risk"},
        "Failed renewals": {site.domain for site in fleet.sites if site.is_failing},
    }
    for tile, (label, names) in zip(home.id("key-figures").all("a"), expected_tiles.items(), strict=False):
        assert tile.text.startswith(f"{label} {len(names)} ")
        rows = [row for body in (await browser.get(tile["href"])).root.all("tbody") for row in body.all("tr")]
        shown = {row.one("th").one("a").text: row.all("span", class_="status")[0].text for row in rows}
        assert {name: LEVELS[text] for name, text in shown.items()} == {name: levels[name] for name in names}
    page = await browser.get(f"certificate?owner={site.owner}&issuer=test&domain={site.domain}")
    (certificate,) = await fleet.read(f"/api/v1/certificates?domain={site.domain}")
    status = certificate["display_status"]
    assert LEVELS[status["label"]] == levels[site.domain]
    assert page.root.one("h1").text == f"{site.domain} {status['label']} {status['reason']}".strip()
    if site.domain in select_problems(levels):
        color = "warn" if status["label"] == "At risk" else "bad"
        assert page.root.one("h1").one(class_="status")["class"] == f"status {color}"
        assert page.id("certificate-page").one(class_="note")["class"] == f"note {color}"
    assert ("Issuer test is unavailable" in page.text) == (fleet.is_ca_down and fleet.clock.at < site.expires)


async def check_notifications(fleet: Fleet) -> None:
    notified = await fleet.list_notified()
    listed = await fleet.read("/api/v1/alerts")
    problems = select_problems(fleet.expect_levels())
    text = " ".join(f"{alert.title} {alert.detail}" for alert in notified)
    assert bool(notified) == bool(listed) == bool(problems)
    assert all(name in text for name, level in problems.items() if level == "outage" or not fleet.is_ca_down)
    first_notified = min((format_rfc3339(alert.by) for alert in notified if alert.by), default=None)
    assert first_notified == min((alert["outage_at"] for alert in listed if alert["outage_at"]), default=None)
    for alert in listed:
        if alert["page"].startswith("/ui/host") and alert["outage_at"]:
            assert alert["outage_confirmed"] == (alert["outage_at"] <= format_rfc3339(fleet.clock.at)), alert["title"]
    if listed:
        assert listed[0]["outage_at"] == (await fleet.read("/api/v1/status"))["outage"]["at"]


async def check_each_outage_has_a_critical_alert(fleet: Fleet, owner: str) -> None:
    headers = fleet.api.token(username=owner) if owner else ADMIN
    listed = [alert for alert in await fleet.read("/api/v1/alerts", headers) if alert["severity"] == "critical"]
    notified = [alert for alert in await fleet.list_notified(owner) if alert.by and alert.by <= fleet.clock.at]
    for outage in await fleet.read("/api/v1/health?level=outage", headers):
        assert outage["title"] in str(listed)
        assert any(outage["title"] in alert.title + alert.detail and alert.severity == "bad" for alert in notified)


async def check_cli(fleet: Fleet) -> None:
    levels = fleet.expect_levels()
    problems = select_problems(levels)
    async with serving(fleet.api.app) as server:
        environ = {"ACME_MANAGER_URL": server.url, "ACME_MANAGER_API_KEY": ADMIN["X-API-Key"]}
        status = await run_cli("status", environ=environ)
        health = await run_cli("health", environ=environ)
        certificates = await run_cli("certificate", "list", environ=environ)
    worst = next(label for level, label in LABELS.items() if level in levels.values())
    assert re.search(rf"^Health: +{worst}", status.stdout, re.MULTILINE), status
    assert status.exit_code == (4 if problems else 0)
    for result, expected in ((health, problems), (certificates, select_managed(levels))):
        for name, level in expected.items():
            labels = "|".join(label for label in LEVELS if LEVELS[label] == level)
            assert re.search(rf"^{name} .*  ({labels})", result.stdout, re.MULTILINE), result


async def check_server_interfaces(fleet: Fleet, rng: Random) -> None:
    await check_api(fleet)
    await check_api(fleet, rng.choice(["alice", "bob"]))
    for owner in ("", "alice", "bob"):
        await check_each_outage_has_a_critical_alert(fleet, owner)
    await check_problem_list(fleet)
    await check_exports(fleet)
    await check_pages(fleet, rng.choice(fleet.sites))
    await check_notifications(fleet)


FAULTS = ["renewal fails", "revocation", "host has a stale copy", "host is down", "host omits the chain", "discovery"]
EVENTS = [*FAULTS, "renewal fails", *2 * ["CA fails or recovers"], *3 * ["two days pass", "repair"]]


@pytest.mark.guarantee
@pytest.mark.parametrize("seed", [1, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(2, 20))])
async def test_all_interfaces_agree_after_random_faults_and_repairs(seed: int) -> None:
    rng = Random(seed)
    async with open_fleet() as fleet:
        for event in rng.sample(EVENTS, len(EVENTS)):
            await fleet.apply(event, rng)
            await check_server_interfaces(fleet, rng)
        await check_cli(fleet)
        for site in fleet.sites:
            fleet.repair(site)
        fleet.set_ca_down(False)
        fleet.report()
        await fleet.discover(90 * DAY)
        assert not select_problems(fleet.expect_levels())
        await check_server_interfaces(fleet, rng)
        await check_cli(fleet)


@pytest.mark.exhaustive
@pytest.mark.parametrize("lifetime", [90 * DAY, 6 * DAY, timedelta(hours=4)])
async def test_normal_renewal_and_reboot_stay_quiet(lifetime: timedelta) -> None:
    async with open_fleet() as fleet:
        site = fleet.sites[0]

        async def read_quiet_certificate():
            assert await fleet.read("/api/v1/health") == await fleet.read("/api/v1/alerts") == []
            assert not await fleet.list_notified()
            return (await fleet.read(f"/api/v1/certificates?domain={site.domain}"))[0]

        fleet.issue(site, lifetime, age=lifetime / 10)
        fleet.report()
        renews_at = datetime.fromisoformat((await read_quiet_certificate())["renews_at"])
        fleet.clock.at = renews_at + timedelta(minutes=1)
        for other in fleet.sites[1:]:
            fleet.issue(other)
        fleet.report()
        due = await read_quiet_certificate()
        assert (due["status"], due["health"]["level"]) == ("due", "healthy")
        fleet.issue(site, lifetime, age=timedelta())
        fleet.clock.at += timedelta(minutes=4)  # the host reboots, and misses the renewal
        assert (await read_quiet_certificate())["health"]["level"] == "not_verified"
        fleet.report()
        assert (await read_quiet_certificate())["health"]["level"] == "healthy"


async def test_all_reasons_are_listed_and_a_close_outage_is_critical() -> None:
    async with open_fleet() as fleet:
        site = fleet.sites[0]
        site.is_failing = True
        site.stale_copy_expires = fleet.clock.at + 1.5 * DAY
        fleet.store(site)
        fleet.report()
        fleet.set_ca_down(True)
        start = fleet.clock.at
        for days, severity in ((0, "warning"), (0.6, "critical"), (0, "warning")):  # the clock was ahead
            fleet.clock.at = start + days * DAY
            health = (await fleet.read("/api/v1/health?level=at_risk&kind=managed"))[0]["health"]
            assert [reason["code"] for reason in health["reasons"]] == ["old_served", "failing", "renewal_blocked"]
            assert (health["severity"], health["outage_at"]) == (severity, format_rfc3339(site.stale_copy_expires))
            assert (await fleet.read("/api/v1/status"))["severity"] == severity
        assert (await fleet.api.client.get("/api/v1/certificates?reason=typo", headers=ADMIN)).status_code == 400


async def test_notified_token_expiry_is_listed_for_those_who_may_know_the_token() -> None:
    async with open_fleet() as fleet:
        expiring = fleet.api.token(duration="90d", expires=format_go_time(fleet.clock.at + 3 * DAY))
        (notified,) = await fleet.list_notified()
        for headers in (ADMIN, expiring):
            assert [alert["title"] for alert in await fleet.read("/api/v1/alerts", headers)] == [notified.title]
        for headers in (fleet.api.token(Scope.READ), fleet.api.token(username="bob")):
            assert await fleet.read("/api/v1/alerts", headers) == []


async def test_notified_alert_of_another_node_is_listed_once_it_lasts() -> None:
    ring = Ring()
    ring.others = ("other",)
    async with open_api(cluster=ring) as api:
        fleet = Fleet(api, MovableClock(), [])
        ring.put("member/other/troubles", b'[{"key": "restart", "tone": "warn", "title": "Restart needed"}]')
        (notified,) = await fleet.list_notified()
        for now, titles in ((0, []), (30, []), (60, [notified.title])):
            api.services.monitoring.alerts.collector.node_alerts.exchange([], now)
            assert [alert["title"] for alert in await fleet.read("/api/v1/alerts")] == titles


async def test_rate_limit_puts_every_late_certificate_at_risk_and_is_notified() -> None:
    async with open_fleet() as fleet:
        settings = fleet.api.services.settings
        limits = CaRateLimits(preset="none", new_orders=TokenBucketLimit(1, 100 * DAY.total_seconds()))
        issuers = {"test": attrs.evolve(settings.config.issuers["test"], limits=limits)}
        settings.apply_config(attrs.evolve(settings.config, issuers=issuers))
        outage_times = [row["health"]["outage_at"] for row in await fleet.read("/api/v1/health?level=at_risk")]
        assert outage_times.count(format_rfc3339(fleet.sites[0].expires)) == len(fleet.sites) - 1
        (notified,) = await fleet.list_notified()
        assert [alert["title"] for alert in await fleet.read("/api/v1/alerts")] == [notified.title]


async def test_disconnected_host_and_due_manual_renewal_are_risks() -> None:
    async with open_fleet() as fleet:
        reports = fleet.api.services.hosts.reports
        host = reports.all_reports()["alice/host.a.example"]
        reports.publish_report(replace(host, disconnected_at=to_unix_milliseconds(fleet.clock.at)))
        for domain, age in (("due.example", 80), ("new.example", 1)):
            fleet.api.harness.state.publish_certificate(issued(domain, age, issuer="imported", imported=True))
        rows = await fleet.read("/api/v1/health?level=at_risk")
        codes = {row["title"]: [reason["code"] for reason in row["health"]["reasons"]] for row in rows}
        assert codes == {"a.example": ["host_not_updated"], "due.example": ["manual_renewal"]}


async def test_deleted_certificate_on_a_host_counts_as_a_problem_of_the_host() -> None:
    async with open_fleet() as fleet:
        fleet.api.harness.state.unpublish_certificate("alice/test/a.example")
        (problem,) = await fleet.read("/api/v1/health")
        assert (problem["kind"], problem["title"]) == ("host", "host.a.example")
        assert problem["health"]["outage_at"] == format_rfc3339(fleet.sites[0].expires)
        assert (await fleet.read("/api/v1/status"))["health"]["at_risk"] == 1


@pytest.mark.usefixtures("full_layout")
async def test_discovered_outage_reaches_its_reporter_but_not_other_owners_or_the_public() -> None:
    async with open_fleet() as fleet:
        await fleet.discover(-DAY)
        assert [PARTNER in alert.detail for alert in await fleet.list_notified("bob")] == [True]
        assert not await fleet.list_notified("alice")
        enable_public_read(fleet.api.services.settings)
        for address in ("", "health"):
            page = await Browser(fleet.api).get(address)
            assert "Outage 0" in page.text
            assert PARTNER not in page.text


async def test_queries_evaluate_nothing_again_and_a_ca_outage_evaluates_no_condition(monkeypatch) -> None:
    calls = Counter()

    def count_calls(module, name: str) -> None:
        function = getattr(module, name)

        def counted(*args, **kwargs):
            calls[name] += 1
            return function(*args, **kwargs)

        monkeypatch.setattr(module, name, counted)

    async with open_fleet() as fleet:
        await fleet.read("/metrics")
        count_calls(catalogue, "evaluate_deployment_state")
        count_calls(health_index, "evaluate_health")
        fleet.set_ca_down(True)
        for path in ("/metrics", "/api/v1/status", "/api/v1/health"):
            await fleet.read(path)
        assert calls == {"evaluate_health": len(fleet.sites)}


@pytest.mark.exhaustive
async def test_scrape_and_single_pages_do_not_wait_for_a_rebuild_of_all_rows(monkeypatch) -> None:
    monkeypatch.setattr(catalogue, "_MAX_AWAITED_ROWS", 2)
    async with open_fleet() as fleet:
        fleet.set_ca_down(True)
        assert "acme_manager_health_status" not in await fleet.read("/metrics")
        page = await (await administrator(fleet.api)).get("certificate?owner=alice&issuer=test&domain=a.example")
        assert "At risk" in page.root.one("h1").text
        assert fleet.api.services.monitoring.catalogue.certificates.is_rebuilding()
        await check_server_interfaces(fleet, Random(1))


@pytest.mark.exhaustive
async def test_certificate_served_without_its_intermediate_is_an_outage_until_the_chain_is_sent() -> None:
    warning = "nginx sends the certificate without its intermediate CA certificate, so many clients reject it"
    async with open_fleet() as fleet:
        site = fleet.sites[0]
        for message, outages in ((warning, [site.domain]), ("the delivery has failed", []), ("", [])):
            probe = ServedCertificateProbe(ok=True, why=message, serial=site.serial)
            installed = InstalledCertificate(
                issuer="test", domain=site.domain, serial=site.serial, fingerprint=site.serial, served=probe
            )
            report = AgentHostReport(host="web", certificates=(installed,))
            fleet.api.services.hosts.reports.accept_report(site.owner, report)
            assert [row["domain"] for row in await fleet.read("/api/v1/certificates?health=outage")] == outages
            await check_each_outage_has_a_critical_alert(fleet, site.owner)


async def test_cli_gives_no_start_for_an_outage_whose_start_is_unknown() -> None:
    async with open_fleet() as fleet, serving(fleet.api.app) as server:
        await fleet.apply("host is down", Random(1))
        environ = {"ACME_MANAGER_URL": server.url, "ACME_MANAGER_API_KEY": ADMIN["X-API-Key"]}
        assert re.search(r"Outage: +in progress: ", (await run_cli("status", environ=environ)).stdout)
