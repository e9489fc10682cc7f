"""The forecast, alerts, pages and metrics about CRLs that expire on hosts."""

from __future__ import annotations

import re
from datetime import timedelta

import pytest

from acme_manager.common.errors import IssuerUnavailable
from acme_manager.domain.alerts.runbook import get_runbook_entry
from acme_manager.domain.alerts.severity import Severity
from acme_manager.domain.hosts.host_report import AgentHostReport, InstalledCertificate
from acme_manager.domain.hosts.installed_crl import InstalledCrl
from acme_manager.domain.times import format_rfc3339
from acme_manager.server.services.hosts.reports.record import decode_host_report, encode_host_report
from acme_manager.server.services.monitoring.alerts.notified_alerts import select_notified_alerts
from tests.support.expected_errors import raises_invalid_field
from tests.unit.server.api.cluster.forecasts import api, clock, forecast, read_days_until_outage
from tests.unit.server.api.harness import ADMIN
from tests.unit.server.services.harness import NOW
from tests.unit.server.web.browser import administrator

__all__ = ["api", "clock"]

DAY = timedelta(days=1)
HOUR = timedelta(hours=1)


def crl(lifetime=14 * DAY, *, since=NOW, issuer="test", **fields):
    return InstalledCrl(
        issuer=issuer, this_update=format_rfc3339(since), next_update=format_rfc3339(since + lifetime), **fields
    )


def report(api, *crls, host="gate", **options):
    api.services.hosts.reports.accept_report("alice", AgentHostReport(host=host, crls=crls), **options)


async def crl_alerts(api, owner=None):
    """Return the alerts about CRLs as if they had been sent, which keeps them apart from an offline agent's alert."""
    found = await api.services.monitoring.alerts.collector.list_all_problems()
    sent_keys = {problem.notification_key for problem in found.problems}
    notified = await select_notified_alerts(found, owner and owner.__eq__, sent_keys)
    return [alert for alert in notified.alerts.values() if " CRL " in alert.key]


@pytest.mark.exhaustive
async def test_stopped_agent_is_in_the_forecast_after_a_day_and_alerts_four_days_before_expiry(api, clock):
    report(api, crl())
    assert "until" not in await forecast(api)
    clock.at += 2 * DAY
    api.harness.issuer_health.record_check("test", None)
    predicted = await forecast(api)
    assert (predicted["until"], predicted["host"], predicted["crl_issuer"]) == (14, "gate", "test")
    assert "certificate" not in predicted
    assert await read_days_until_outage(api) == 14
    assert await crl_alerts(api) == []

    clock.at = NOW + 10 * DAY
    [alert] = await crl_alerts(api)
    assert (alert.severity, alert.by) == (Severity.WARN, NOW + 14 * DAY)
    assert alert.detail.endswith(get_runbook_entry("host CRL").advice)
    assert alert.page == "host?owner=alice&host=gate"
    assert await crl_alerts(api, "alice") == [alert]
    assert await crl_alerts(api, "bob") == []
    admin = await administrator(api)
    assert "the CRL of test on gate will expire" in (await admin.get("")).text
    assert "CRL expires soon" in (await admin.get("hosts")).text
    redacted = await (await api.client.get("/metrics")).get_data(as_text=True)
    assert re.search(r'host_crl_expiry_timestamp_seconds\{owner="hidden-\w+",host="hidden-\w+",issuer="test"', redacted)
    metrics = await (await api.client.get("/metrics", headers=ADMIN)).get_data(as_text=True)
    labels = '{owner="alice",host="gate",issuer="test"}'
    assert f"host_crl_expiry_timestamp_seconds{labels} {(NOW + 14 * DAY).timestamp()}\n" in metrics
    assert f"host_crl_warning_timestamp_seconds{labels} {(NOW + 10 * DAY).timestamp()}\n" in metrics

    clock.at = NOW + 15 * DAY
    [expired] = await crl_alerts(api)
    assert (expired.key, expired.severity, expired.worse) == (alert.key, Severity.BAD, NOW + 14 * DAY)
    report(api, crl(since=clock.at))
    assert await crl_alerts(api) == []
    assert "until" not in await forecast(api)


@pytest.mark.exhaustive
@pytest.mark.parametrize("lifetime", [HOUR, 3 * DAY, 14 * DAY])
async def test_healthy_host_causes_no_alert_whatever_the_crl_lifetime(api, lifetime):
    report(api, crl(lifetime, since=NOW - lifetime * 2 / 3))
    assert await crl_alerts(api) == []
    assert "until" not in await forecast(api)


async def test_short_lived_crl_alerts_as_soon_as_the_agent_counts_as_stopped(api, clock):
    report(api, crl(3 * DAY))
    clock.at += DAY + HOUR
    assert len(await crl_alerts(api)) == 1


async def test_forecast_counts_a_failed_update_an_unavailable_issuer_and_an_offline_root(api):
    report(api, crl(update_failed=True))
    assert (await forecast(api))["until"] == 14
    report(api, crl(), crl(1000 * DAY, since=NOW - 970 * DAY))
    assert (await forecast(api))["until"] == 30
    api.harness.issuer_health.record_check("test", IssuerUnavailable("sealed"))
    assert (await forecast(api))["until"] == 14


async def test_agents_with_limited_tokens_on_one_host_keep_each_others_crls(api):
    def sees_nothing(_installed):
        return False

    def reported_issuers():
        [host] = api.services.hosts.reports.reports_of_host("alice", "gate")
        return [crl.issuer for crl in decode_host_report(host.key, encode_host_report(host)).report.crls]

    with_certificate = AgentHostReport(host="gate", certificates=(InstalledCertificate(name="web"),))
    api.services.hosts.reports.accept_report("alice", with_certificate, can_see=lambda _: True, sender="web")
    report(api, crl(), can_see=sees_nothing, sender="proxy")
    api.services.hosts.reports.accept_report("alice", with_certificate, can_see=lambda _: True, sender="web")
    assert reported_issuers() == ["test"]
    report(api, can_see=sees_nothing, sender="proxy")
    assert reported_issuers() == []


async def test_report_stored_by_an_earlier_release_has_no_crls():
    host = decode_host_report("alice/gate", '{"at":1,"report":{"host":"gate"},"senders":["t"]}')
    assert (host.report.crls, host.crl_senders) == ((), {})


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "time", ["", "soon", "2027-01-01T00:00:00", "0001-01-01T00:00:00Z", "9999-12-31T23:00:00-05:00"]
)
async def test_report_with_an_unusable_expiry_time_is_refused(api, time):
    with raises_invalid_field("crls/0/next_update"):
        report(api, InstalledCrl(issuer="test", this_update=format_rfc3339(NOW), next_update=time))


async def test_refused_host_without_certificates_gets_the_install_command_for_a_trust_target(api, clock):
    report(api, crl(), sender="revoked-token")
    clock.at += 2 * DAY
    for path in ("alerts", "hosts"):
        text = await (await api.client.get(f"/api/v1/{path}", headers=ADMIN)).get_data(as_text=True)
        assert "host add --target TARGET --issuer ISSUER" in text
        assert "host add CERTIFICATE" not in text
