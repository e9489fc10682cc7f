from __future__ import annotations

from collections.abc import Iterator
from datetime import timedelta

import attrs
import pytest
from msgspec.structs import replace

from acme_manager.domain.access.filter import CertificateAccessFilter
from acme_manager.domain.alerts.runbook import get_runbook_entry
from acme_manager.domain.alerts.severity import Severity
from acme_manager.domain.hosts.deployment_status import HostDeploymentStatus
from acme_manager.domain.hosts.host_report import AgentHostReport, InstalledCertificate, ServedCertificateProbe
from acme_manager.domain.hosts.report_phrases import REMOVED_NAME_ERROR
from acme_manager.domain.times import to_unix_milliseconds
from acme_manager.server.services.hosts.status.summary import summarize_host
from tests.unit.server.services.monitoring.alerts.host_alerts import compute_host_alerts, list_hosts_needing_attention
from tests.unit.server.services.monitoring.catalogue.harness import DAY, CatalogueSetup, certificate, open_catalogue

CERTIFICATES = [certificate(f"{name}.example") for name in "abc"]


@pytest.fixture
def shelf() -> Iterator[CatalogueSetup]:
    with open_catalogue() as shelf:
        shelf.keep(*CERTIFICATES)
        yield shelf


def has(name: str, fingerprint: str = "", served: ServedCertificateProbe | None = None) -> InstalledCertificate:
    return InstalledCertificate(issuer="le", domain=name, fingerprint=fingerprint or f"of {name}", served=served)


async def test_outdated_certificates_are_grouped_into_one_alert(shelf: CatalogueSetup) -> None:
    old, other = ServedCertificateProbe(serial="1"), ServedCertificateProbe(why="connection refused")
    shelf.report("alice", "lb-1", *(has(f"{name}.example", served=old) for name in "abc"))
    for host in ("web-1", "web-2"):
        shelf.report("alice", host, has("a.example", "before"), has("b.example"))
    shelf.report("alice", "db-1", has("c.example", served=other))
    shelf.report("alice", "ok-1", has("c.example", served=ServedCertificateProbe(ok=True)), has("gone.example"))
    host_list = await shelf.list_hosts()
    assert [host.name for host in host_list] == ["lb-1", "db-1", "web-1", "web-2", "ok-1"]
    assert [installed.use for installed in host_list[-1].certificates] == [
        HostDeploymentStatus.GONE,
        HostDeploymentStatus.CURRENT,
    ]
    lb, db, web = await compute_host_alerts(host_list)
    assert (lb.title, lb.key) == (
        "lb-1 serves 3 old certificates for a.example, b.example, c.example",
        "host alice/lb-1",
    )
    assert lb.page == "host?owner=alice&host=lb-1"
    assert lb.steps == get_runbook_entry("old_served").steps
    assert db.title == "db-1 does not serve the certificate for c.example"
    assert (web.title, web.page) == ("web-1, web-2 serve an old certificate for a.example", "hosts?q=a.example")
    assert {alert.severity for alert in (lb, db, web)} == {Severity.WARN}


async def test_manual_action_reported_by_an_agent_alerts_until_done(shelf: CatalogueSetup) -> None:
    for undone in (("a.example: the configuration lists no certificates",), ()):
        shelf.reports.accept_report(
            "alice", AgentHostReport(host="web-1", certificates=(has("a.example"),), undone=undone)
        )
        alerts = await compute_host_alerts(await list_hosts_needing_attention(shelf.hosts))
        assert [alert.runbook_key for alert in alerts] == ["undone"] * len(undone)
        assert all("its work. Error: a.example: the configuration lists no" in alert.detail for alert in alerts)


async def test_duplicate_host_name_alerts_independently_of_other_alerts(shelf: CatalogueSetup) -> None:
    for second in (1, 2, 1, 2, 1):
        since = f"2026-01-01T00:00:0{second}Z"
        shelf.report("alice", "web-4", attrs.evolve(has("a.example", "before"), installed_at=since))
    [host] = await list_hosts_needing_attention(shelf.hosts)
    titles = {alert.title: alert.key for alert in await compute_host_alerts([host])}
    assert titles == {
        "web-4 serves an old certificate for a.example": host.alert_key,
        get_runbook_entry("twice").format_title("web-4"): f"{host.alert_key} twice",
    }


async def test_deployment_has_a_grace_period_and_expiry_on_host_raises_severity(shelf: CatalogueSetup) -> None:
    shelf.keep(certificate("a.example", age=0))
    shelf.report("alice", "web-1", has("a.example", "before"))
    (host,) = await shelf.list_hosts()
    assert (host.certificates[0].use, await compute_host_alerts([host])) == (HostDeploymentStatus.ARRIVING, [])
    shelf.clock.at += timedelta(hours=2)
    assert [alert.severity for alert in await compute_host_alerts(await shelf.list_hosts())] == [Severity.WARN]
    shelf.clock.at += 31 * DAY
    shelf.report("alice", "web-1", has("a.example", "before"))
    assert [alert.severity for alert in await compute_host_alerts(await shelf.list_hosts())] == [Severity.BAD]


async def test_failed_delivery_alerts_immediately_and_unverified_delivery_is_never_healthy(
    shelf: CatalogueSetup,
) -> None:
    shelf.keep(certificate("a.example", age=0), certificate("b.example", age=0))
    refused = has("a.example", "before", ServedCertificateProbe(why="the import was refused"))
    shelf.report("alice", "fw", refused, attrs.evolve(has("b.example"), unseen="nobody has looked"))
    with shelf.catalogue.watch_state():
        (fw,) = await list_hosts_needing_attention(shelf.hosts)
        condition = (await shelf.catalogue.get_entry(CERTIFICATES[0].id)).condition
    assert [installed.use for installed in fw.certificates] == [
        HostDeploymentStatus.REFUSED,
        HostDeploymentStatus.UNSEEN,
    ]
    failed, blind = await compute_host_alerts([fw])
    assert "Error: the import was refused. Fix the deployment error" in failed.detail
    assert (condition.severity, condition.advice in failed.detail) == (Severity.WARN, True)
    assert blind.title == get_runbook_entry("unseen").format_title("b.example", "fw")
    # Bulk operations wait a day for these.
    behind = {certificate.domain: shelf.reports.has_unconfirmed_deployment(certificate) for certificate in CERTIFICATES}
    assert behind == {"a.example": True, "b.example": True, "c.example": False}


async def test_unverified_alert_has_the_reason_of_each_host(shelf: CatalogueSetup) -> None:
    shelf.keep(certificate("a.example", age=0))
    shelf.report("alice", "web-1", attrs.evolve(has("a.example"), unseen="no site serves the certificate"))
    shelf.report("alice", "web-2", attrs.evolve(has("a.example"), unseen="verification timed out"))
    (alert,) = await compute_host_alerts(await shelf.list_hosts())
    assert "web-1: no site serves the certificate." in alert.detail
    assert "web-2: verification timed out." in alert.detail


@pytest.mark.parametrize("kind", ["certificate", "imported certificate than this host"])  # the second is from 0.2.0
async def test_version_that_an_agent_refuses_is_not_called_deploying(shelf: CatalogueSetup, kind: str) -> None:
    shelf.keep(certificate("a.example", age=0), certificate("b.example", age=0))
    installed = [has(name, "another", ServedCertificateProbe(ok=True)) for name in ("a.example", "b.example")]
    refusal = f"fetch le/a.example: the server has an older version of the {kind}, for example after a restore"
    shelf.reports.accept_report("alice", AgentHostReport(host="web", certificates=tuple(installed), undone=(refusal,)))
    with shelf.catalogue.watch_state():
        (host,) = await list_hosts_needing_attention(shelf.hosts)
        refused, pending = [(await shelf.catalogue.get_entry(record.id)).condition for record in CERTIFICATES[:2]]
    assert (refused.severity, refused.runbook_key) == (Severity.WARN, "refused")
    assert "being deployed" in pending.sentence
    assert (await compute_host_alerts([host]))[0].title == "web has not installed the certificate for a.example"


async def test_failed_first_delivery_is_not_called_an_old_certificate(shelf: CatalogueSetup) -> None:
    never_delivered = attrs.evolve(
        has("a.example", served=ServedCertificateProbe(why="the import was refused")), fingerprint=""
    )
    shelf.report("alice", "fw", never_delivered)
    with shelf.catalogue.watch_state():
        (alert,) = await compute_host_alerts(await list_hosts_needing_attention(shelf.hosts))
        condition = (await shelf.catalogue.get_entry(CERTIFICATES[0].id)).condition
    assert alert.title == "fw does not serve the certificate for a.example"
    assert get_runbook_entry("refused").advice in alert.detail
    assert condition.sentence == "The certificate is not served by fw."


async def test_grace_period_of_a_renewal_ends_when_the_served_certificate_expires(shelf: CatalogueSetup) -> None:
    shelf.keep(certificate("a.example", age=0))
    served = ServedCertificateProbe(ok=True, serial="1", not_after=(shelf.clock.now() + DAY / 96).isoformat())
    shelf.report("alice", "lb-1", has("a.example", "before", served))
    with shelf.catalogue.watch_state():
        assert await list_hosts_needing_attention(shelf.hosts) == []
        assert (await shelf.catalogue.get_entry(CERTIFICATES[0].id)).condition.severity is Severity.BUSY
        shelf.clock.at += DAY / 96
        (host,) = await list_hosts_needing_attention(shelf.hosts)
        condition = (await shelf.catalogue.get_entry(CERTIFICATES[0].id)).condition
    assert (summarize_host(host).severity, condition.severity) == (Severity.BAD, Severity.BAD)
    assert "expired on" in condition.sentence


async def test_two_hosts_with_one_acme_account_are_no_problem(shelf: CatalogueSetup) -> None:
    until = to_unix_milliseconds(shelf.clock.now() + DAY)
    shelf.keep(replace(certificate("a.example"), acme_account="certbot", others=f"a1:1:{until}"))
    shelf.report("alice", "web-1", has("a.example"))
    shelf.report("alice", "web-2", attrs.evolve(has("a.example", "its own"), serial="a1"))
    host_list = await shelf.list_hosts()
    assert [installed.certificates[0].use for installed in host_list] == [HostDeploymentStatus.INSTALLED] * 2
    assert await compute_host_alerts(host_list) == await list_hosts_needing_attention(shelf.hosts) == []
    shelf.clock.at += 2 * DAY  # it has expired, and the host still has it
    shelf.report("alice", "web-2", attrs.evolve(has("a.example", "its own"), serial="a1"))
    (late,) = await list_hosts_needing_attention(shelf.hosts)
    assert (late.name, late.certificates[0].use) == ("web-2", HostDeploymentStatus.NOT_INSTALLED)


@pytest.mark.parametrize(
    ("installed", "served", "advice"),
    [
        (
            "",
            ServedCertificateProbe(serial="1"),
            "Reload the service that uses the certificate.",
        ),
        # It may also serve an even older one.
        (
            "before",
            ServedCertificateProbe(serial="1"),
            "The agent has not installed",
        ),
        (
            "",
            ServedCertificateProbe(why="connection refused"),
            "Check that the service is running",
        ),
    ],
)
async def test_the_page_of_a_certificate_gives_the_same_advice(
    shelf: CatalogueSetup, installed: str, served: ServedCertificateProbe, advice: str
) -> None:
    shelf.report("alice", "lb-1", has("a.example", installed, served))
    (alert,) = await compute_host_alerts(await shelf.list_hosts())
    with shelf.catalogue.watch_state():
        condition = (await shelf.catalogue.get_entry(CERTIFICATES[0].id)).condition
    assert condition.advice.startswith(advice)
    assert alert.detail.startswith("Clients of a.example ")
    assert alert.detail.endswith(f"{f'Error: {served.why}. ' if served.why else ''}{condition.advice}")


async def test_all_offline_hosts_share_one_alert(shelf: CatalogueSetup) -> None:
    for host in ("web-1", "web-2"):
        shelf.report("alice", host, has("a.example", "before"))
    shelf.report("alice", "retired", has("deleted.example"))
    shelf.clock.at += 8 * DAY
    shelf.reports.mark_offline_hosts()
    (silent,) = await compute_host_alerts(await shelf.list_hosts())
    assert silent.title == get_runbook_entry("silent").format_title("web-1, web-2")


async def test_going_offline_neither_ends_a_failure_nor_verifies_a_certificate(shelf: CatalogueSetup) -> None:
    good = has("b.example", served=ServedCertificateProbe(ok=True))
    shelf.report("alice", "web-1", has("a.example", served=ServedCertificateProbe(serial="1")), good)
    (outdated,) = await compute_host_alerts(await shelf.list_hosts())
    shelf.clock.at += 8 * DAY
    shelf.report("alice", "web-2", good)
    assert [alert.key for alert in await compute_host_alerts(await shelf.list_hosts())] == [
        outdated.key,
        "silent hosts",
    ]
    assert [shelf.reports.hosts_by_deployment_state(deployed) for deployed in CERTIFICATES[:2]] == [
        {HostDeploymentStatus.OLD_SERVED: ["web-1"]},
        {HostDeploymentStatus.UNSEEN: ["web-1"], HostDeploymentStatus.CURRENT: ["web-2"]},
    ]


async def test_host_that_changed_owner_is_not_reported_for_deleted_certificates(shelf: CatalogueSetup) -> None:
    shelf.report("alice", "web-1", has("d.example", served=ServedCertificateProbe(ok=True, serial="1")))
    (deleted,) = await compute_host_alerts(await shelf.list_hosts())
    assert deleted.title == get_runbook_entry("deleted").format_title("web-1", "d.example")
    shelf.keep(certificate("d.example", owner="bob"))
    shelf.clock.at += timedelta(hours=1)
    shelf.report("bob", "web-2", has("d.example"))
    assert len(list(await compute_host_alerts(await shelf.list_hosts()))) == 1
    shelf.report("bob", "web-1", has("d.example"))
    assert not list(await compute_host_alerts(await shelf.list_hosts()))


@pytest.mark.parametrize(
    ("served", "severity"),
    [
        (ServedCertificateProbe(ok=True, serial="1"), Severity.WARN),
        (ServedCertificateProbe(why=f"nginx still has a site for m.example, but {REMOVED_NAME_ERROR}"), Severity.BAD),
    ],
)
async def test_restricted_viewers_are_alerted_only_to_their_deleted_certificates(
    shelf: CatalogueSetup, served: ServedCertificateProbe, severity: Severity
) -> None:
    shelf.report("alice", "web-1", has("d.example", served=served))
    shelf.report("alice", "web-2", has("e.example", served=served), InstalledCertificate(name="other", served=served))
    for restriction in ({"domains": ("d.*",)}, {"keys": ("alice/le/d.example",)}):
        (alert,) = await compute_host_alerts(await shelf.list_hosts(CertificateAccessFilter("alice", **restriction)))
        assert alert.title == get_runbook_entry("deleted").format_title("web-1", "d.example")
        assert alert.severity is severity
    assert not await shelf.list_hosts(CertificateAccessFilter("alice", issuers=("other",)))


async def test_viewers_see_the_hosts_of_their_visible_certificates(shelf: CatalogueSetup) -> None:
    shelf.report("alice", "web-1", has("a.example"), has("b.example"))
    shelf.report("alice", "web-2", has("c.example"))
    shelf.report("bob", "mail", has("d.example"))
    assert {host.name for host in await shelf.list_hosts(CertificateAccessFilter("alice"))} == {"web-1", "web-2"}
    (limited,) = await shelf.list_hosts(CertificateAccessFilter("alice", domains=("a.*",)))
    assert [installed.title for installed in limited.certificates] == ["a.example"]
