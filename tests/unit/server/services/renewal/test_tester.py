"""The daily renewal tests alert only with evidence, and their advice depends on who has answered."""

from __future__ import annotations

from datetime import timedelta
from unittest import mock

import attrs
import pytest
from msgspec.structs import replace

from acme_manager.common.config.model import CommonConfig
from acme_manager.common.errors import (
    AcmeDirectoryUnavailable,
    DnsFailed,
)
from acme_manager.common.ports.issuance import IssuanceStep
from acme_manager.domain.alerts.runbook import get_runbook_entry
from acme_manager.domain.hosts.facts import ServiceFault, ServiceFaultCode
from acme_manager.domain.hosts.host_report import AgentHostReport, ServedCertificateProbe
from acme_manager.domain.hosts.sites import SYNC_COMMAND
from acme_manager.domain.notifications.delivery import mark_notification_delivered
from acme_manager.domain.notifications.schedule import list_due_notifications
from acme_manager.domain.notifications.state import NotificationState
from acme_manager.domain.notifications.tracking import track_active_alerts
from acme_manager.domain.orders.validation_advice import Http01Fault
from acme_manager.server.dns.preflight import HostedZoneCache
from acme_manager.server.http01.ca_request import RequestEnd
from acme_manager.server.services.preflight.results import RENEWAL_TEST_RESULTS
from tests.unit.server.services.harness import ALICE, certificate_params, open_harness
from tests.unit.server.services.monitoring.alerts.receivers import compute_notified_alerts
from tests.unit.server.services.renewal.tested_world import (
    CLOSED,
    DAY,
    HOST,
    HOUR,
    INCONCLUSIVE,
    KEY,
    NO_ROUTE,
    RELAY_CUT_OFF,
    SECOND_HOST,
    STRANGER,
    WORKS,
    WWW,
    open_world,
)
from tests.unit.server.web.browser import administrator
from tests.unit.server.web.hosts.site_host import DOMAIN, SHOP, build_new_site, enroll_host

pytestmark = pytest.mark.exhaustive

PRUNE_ON_HOST = f"reload the web server, and run {SYNC_COMMAND} --prune"
LETS_ENCRYPT_URL = "https://acme-v02.api.letsencrypt.org/directory"


@pytest.fixture
async def world():
    async with open_world() as opened:
        yield opened


async def test_repeated_failure_puts_the_certificate_at_risk_until_a_manual_test_passes(world):
    assert await world.wait(HOUR) == 1
    assert "passed" in await world.host.run_cli(f"certificate show {KEY}")
    world.answers[HOST] = NO_ROUTE
    await world.wait(DAY)
    assert await world.list_alerts() == []
    await world.wait(HOUR)
    world.host.report([SHOP])

    (alert,) = await world.list_alerts()
    plan = world.api.services.renewal.plans.plan_renewal(world.host.certificate, world.clock.now())
    assert f"{plan.due:%Y-%m-%d}" in alert.detail
    assert f"on web1: `{SYNC_COMMAND}`" in alert.detail
    assert "At risk" in await world.host.run_cli(f"certificate show {KEY}")
    page = await (await administrator(world.api)).get(alert.page)
    assert "Last renewal test" in page.text
    assert "status 404" in page.text

    world.answers[HOST] = WORKS
    await world.host.run_cli(f"certificate renew {KEY} --dry-run")
    assert await world.list_alerts() == []
    assert "At risk" not in await world.host.run_cli(f"certificate show {KEY}")


@pytest.mark.parametrize(
    ("records", "answer", "runbook_key", "first_advice"),
    [
        ({}, NO_ROUTE, "host without route", SYNC_COMMAND),
        ({}, attrs.evolve(NO_ROUTE, status=502), "relay down", "on web1 sudo systemctl"),
        ({}, RELAY_CUT_OFF, "relay without server", "from web1 to"),
        ({f"{WWW} A": [STRANGER]}, WORKS, "name moved", f"--remove-domain {WWW}"),
        ({f"{WWW} A": []}, WORKS, "no address", f"--remove-domain {WWW}"),
        ({f"{WWW} A": [STRANGER], f"{DOMAIN} A": [STRANGER]}, WORKS, "name moved", PRUNE_ON_HOST),
        ({f"{WWW} AAAA": ["2001:db8::1"]}, WORKS, "stray address", "AAAA record"),
    ],
)
async def test_advice_depends_on_who_answers(world, records, answer, runbook_key, first_advice):
    await world.wait(HOUR)
    world.dns.records_of.update(records)
    world.answers[HOST] = answer
    (alert,) = await world.wait_for_alerts()
    assert get_runbook_entry(runbook_key).title in alert.detail
    assert first_advice in f"{alert.steps[0].text} {alert.steps[0].command}"
    assert (alert.by is None) == (runbook_key in {"name moved", "no address"})  # no visitor of the host is affected
    assert bool(alert.action) == ("--remove-domain" in first_advice)


@pytest.mark.parametrize(
    ("moved_names", "command"), [([WWW], f"update {KEY} --remove-domain {WWW}"), ([DOMAIN, WWW], f"delete {KEY}")]
)
async def test_removal_starts_on_the_server_if_no_host_has_the_certificate(world, moved_names, command):
    await world.wait(HOUR)
    world.dns.records_of.update({f"{name} A": [STRANGER] for name in moved_names})
    await world.wait_for_alerts()
    world.api.services.hosts.reports.collection.remove("alice/web1")
    (alert,) = await world.list_alerts()
    assert alert.steps[0].command == f"acme-manager certificate {command}"
    assert alert.action
    assert "--prune" not in alert.detail


@pytest.mark.parametrize("owner", ["alice", "bob"])
async def test_site_that_moves_to_a_host_without_the_certificate_names_only_a_host_of_the_owner(world, owner):
    await world.wait(HOUR)
    neighbor = await enroll_host(world.api, world.clock, "web3")
    world.dns.records_of.update({f"{name} A": [STRANGER] for name in (DOMAIN, WWW)})
    for duration in (DAY, HOUR):
        world.clock.at += duration
        world.host.report([SHOP])
        report = AgentHostReport(host="web3").with_sites([build_new_site(DOMAIN, WWW)])
        world.api.services.hosts.reports.accept_report(owner, report, sender=neighbor.token_id)
        await world.wait(timedelta())
    (alert,) = await world.list_alerts()
    if owner == "alice":
        assert get_runbook_entry("site moved").title in alert.detail
        assert "web3" in alert.steps[0].text
        assert alert.steps[0].command == SYNC_COMMAND
        assert "delete the certificate" not in alert.detail
        assert "probably arrive at the host web3" in await world.fail_renewal()
    else:
        assert "web3" not in alert.detail


async def test_relay_that_cannot_reach_the_server_is_listed_below_its_offline_host(world):
    world.answers[HOST] = RELAY_CUT_OFF
    assert await world.wait_for_alerts()
    await world.wait(8 * DAY)
    world.api.services.hosts.reports.mark_offline_hosts()
    assert await world.list_alerts() == []
    (alert,) = [alert for alert in await world.fetch_api_alerts() if alert["consequences"]]
    assert "web1" in alert["title"]
    assert "would fail" in alert["consequences"][0]["title"]


async def test_first_failed_renewal_and_its_prediction_are_one_alert(world):
    await world.wait(HOUR)
    world.dns.records_of[f"{WWW} A"] = [STRANGER]
    assert await world.wait_for_alerts()
    world.clock.at = world.api.services.renewal.plans.plan_renewal(world.host.certificate, world.clock.now()).due
    world.host.report([SHOP])
    world.record_failed_validation(world.host.certificate)
    (alert,) = [alert for alert in await world.fetch_api_alerts() if DOMAIN in alert["title"]]
    assert alert["title"].startswith("Renewal failed")
    assert "would fail" in alert["consequences"][0]["title"]
    assert await compute_notified_alerts(world.api.services.monitoring.alerts.collector, None)


async def test_failure_that_is_notified_for_its_prediction_hides_no_later_failure_in_the_zone(world):
    async def send_notifications(state):
        unix_now = world.clock.now().timestamp()
        alerts = await compute_notified_alerts(world.api.services.monitoring.alerts.collector, None)
        state = track_active_alerts(state, alerts, unix_now, 0.0)
        notifications = list_due_notifications(state, alerts, unix_now, 0.0)
        for notification in notifications:
            state = mark_notification_delivered(state, notification, unix_now)
        return state, " ".join(notification.title for notification in notifications)

    other_name = "cdn.example.com"
    world.dns.records_of[f"{other_name} A"] = [HOST]
    await world.api.harness.certificates.request(ALICE, certificate_params(domain=other_name))
    other = world.api.services.renewal_tester.deps.state.certificates.get(f"alice/test/{other_name}")
    await world.wait(HOUR)
    world.dns.records_of[f"{WWW} A"] = [STRANGER]
    assert await world.wait_for_alerts()
    plans = world.api.services.renewal.plans
    world.clock.at = max(plans.plan_renewal(item, world.clock.now()).due for item in (world.host.certificate, other))
    world.host.report([SHOP])
    world.record_failed_validation(world.host.certificate)
    state, titles = await send_notifications(NotificationState())
    assert f"Renewal failed: {WWW} on web1" in titles

    world.clock.at += HOUR
    for _ in range(3):
        world.record_failed_validation(other)
    state, titles = await send_notifications(state)
    assert other_name in titles

    world.clock.at += HOUR
    for _ in range(2):
        world.record_failed_validation(world.host.certificate)
    _, titles = await send_notifications(state)
    assert not titles


@pytest.mark.parametrize("diagnosis", ["", Http01Fault.HOST_LOST_ROUTE.value])
async def test_alert_of_a_failed_renewal_names_the_host_and_its_fix(world, diagnosis):
    renewal = world.api.services.renewal
    await world.wait(renewal.plans.plan_renewal(world.host.certificate, world.clock.now()).due - world.clock.now())
    world.host.report([SHOP])
    world.answers[HOST] = NO_ROUTE  # after the last daily test
    world.clock.at += timedelta(seconds=1)
    world.record_failed_validation(world.host.certificate, diagnosis)
    assert [await world.wait(timedelta(seconds=1)) for _ in range(2)] == [1, 0]
    (alert,) = [alert for alert in await world.fetch_api_alerts() if alert["title"].startswith("Renewal failed")]
    assert alert["steps"][0]["text"] == "Restore the challenge route on web1"
    assert alert["steps"][0]["command"] == SYNC_COMMAND


@pytest.mark.parametrize("is_manual", [True, False])
async def test_failed_renewal_is_retried_once_when_its_failed_test_passes(world, is_manual):
    async def is_due_after_test():
        if is_manual:
            await world.host.run_cli(f"certificate renew {KEY} --dry-run")
        else:
            assert await world.wait(HOUR) == 1
        return plan_renewal().due <= world.clock.now()

    def plan_renewal():
        return world.api.services.renewal.plans.plan_renewal(world.host.certificate, world.clock.now())

    await world.wait(plan_renewal().due - world.clock.now())
    world.host.report([SHOP])
    world.answers[HOST] = NO_ROUTE
    world.clock.at += HOUR
    for _ in range(4):
        world.record_failed_validation(world.host.certificate)
    assert not await is_due_after_test()
    world.answers[HOST] = INCONCLUSIVE
    assert not await is_due_after_test()
    world.answers[HOST] = NO_ROUTE
    assert not await is_due_after_test()
    world.answers[HOST] = WORKS
    assert await is_due_after_test()

    world.clock.at += timedelta(minutes=1)
    world.record_failed_validation(world.host.certificate)  # the CA meets a fault that the test can't see
    assert not await is_due_after_test()
    assert "failed 5 times" in plan_renewal().reason


async def test_advice_of_a_failed_renewal_names_the_certificate_after_the_test_has_passed(world):
    await world.wait(70 * DAY)
    world.host.report([SHOP])
    world.record_failed_validation(world.host.certificate, Http01Fault.NAME_MOVED.value)
    for command in ("status", f"certificate show {KEY}"):
        assert f"acme-manager certificate update {KEY}" in await world.host.run_cli(command)


async def test_failed_order_says_who_has_answered(world):
    world.dns.records_of[f"{WWW} A"] = [STRANGER]
    output = await world.fail_renewal()
    assert f"arrive at {STRANGER}" in output
    assert "--remove-domain" in output
    world.dns.records_of[f"{WWW} A"] = [HOST]
    world.answers[HOST] = NO_ROUTE
    await world.host.download_from(HOST)
    output = await world.fail_renewal()
    assert "arrive at the host web1" in output
    assert SYNC_COMMAND in output


@pytest.mark.parametrize("evidence", ["none", "own host", "CA"])
async def test_check_that_has_never_passed_needs_other_evidence(world, evidence):
    world.answers[HOST] = NO_ROUTE  # for example, the router's own page
    if evidence == "own host":
        await world.host.download_from(HOST)
    elif evidence == "CA":
        await world.fail_renewal()
    await world.wait(HOUR)
    assert len(await world.wait_for_alerts()) == (evidence != "none")
    assert world.result.outcome == "failed"


async def test_name_that_only_public_dns_has_stays_quiet_beside_a_working_name(world):
    del world.dns.records_of[f"{WWW} A"]
    await world.wait(HOUR)
    assert await world.wait_for_alerts() == []


async def test_unknown_result_raises_no_alert_and_ends_an_alert_only_in_a_manual_test(world):
    await world.wait(HOUR)
    world.answers[HOST] = INCONCLUSIVE
    assert await world.wait_for_alerts() == []
    assert world.result.outcome == "unknown"
    world.answers[HOST] = NO_ROUTE
    assert await world.wait_for_alerts()
    world.answers[HOST] = INCONCLUSIVE
    for _ in range(3):
        assert await world.wait(HOUR) == 1
        assert await world.list_alerts()
    await world.host.run_cli(f"certificate renew {KEY} --dry-run")
    assert await world.list_alerts() == []


@pytest.mark.parametrize("ending", ["test passes", "CA validates", "name leaves"])
async def test_alert_outlasts_failing_lookups_until_there_is_evidence(world, ending):
    await world.wait(HOUR)
    world.dns.records_of[f"{WWW} A"] = [STRANGER]
    assert await world.wait_for_alerts()
    world.dns.failing.update({DOMAIN, WWW})
    for _ in range(3):
        await world.wait(HOUR)
        assert await world.list_alerts()
    if ending == "test passes":
        world.dns.failing.clear()
        world.dns.records_of[f"{WWW} A"] = [HOST]
    elif ending == "CA validates":
        await world.api.harness.certificates.renew_for_administrator(world.host.certificate.id)
    else:
        await world.host.run_cli(f"certificate update {KEY} --remove-domain {WWW} --allow-in-use --skip-checks")
    await world.wait(HOUR)
    assert await world.list_alerts() == []


async def test_alert_stays_for_the_name_whose_test_is_inconclusive(world):
    await world.wait(HOUR)
    world.answers[HOST] = NO_ROUTE
    assert await world.wait_for_alerts()
    world.answers[HOST] = WORKS
    world.dns.failing.add(WWW)
    await world.wait(HOUR)
    assert [failure.names for failure in world.result.failures if failure.is_alerting] == [(WWW,)]


async def test_closed_port_at_one_of_two_reached_addresses_alerts_until_the_address_leaves_dns(world):
    world.dns.records_of[f"{WWW} A"] = [HOST, SECOND_HOST]
    world.answers[SECOND_HOST] = WORKS
    await world.host.download_from(SECOND_HOST)
    await world.wait(HOUR)
    world.answers[SECOND_HOST] = CLOSED
    for _ in range(2):
        (alert,) = await world.wait_for_alerts()
        assert f"{SECOND_HOST} no longer accepts" in alert.detail
        assert "Open port 80 on web1" in alert.steps[0].text
    assert "is closed on the host web1" in await world.fail_renewal("connection")

    world.dns.records_of[f"{WWW} A"] = [HOST]
    await world.wait(HOUR)
    assert await world.list_alerts() == []
    assert world.result.addresses[WWW] == (HOST,)


@pytest.mark.parametrize(("address", "first_answer"), [("2001:db8::1", WORKS), (SECOND_HOST, INCONCLUSIVE)])
async def test_closed_ipv6_or_never_reached_address_passes_beside_a_working_address(world, address, first_answer):
    record = f"{WWW} AAAA" if ":" in address else f"{WWW} A"
    world.dns.records_of[record] = [*world.dns.records_of.get(record, ()), address]
    world.answers[address] = first_answer
    await world.wait(HOUR)
    world.answers[address] = CLOSED
    assert await world.wait_for_alerts() == []
    assert world.result.outcome == "passed"


async def test_closed_port_alerts_with_the_host_and_a_manual_test_agrees(world):
    world.dns.records_of[f"{WWW} AAAA"] = ["2001:db8::1"]
    world.answers["2001:db8::1"] = CLOSED  # has never worked
    await world.wait(HOUR)
    world.answers[HOST] = CLOSED
    (alert,) = await world.wait_for_alerts()
    assert get_runbook_entry("host port closed").title in alert.detail
    assert "Open port 80 on web1" in alert.steps[0].text
    output = await world.host.run_cli(f"certificate renew {KEY} --dry-run")
    assert "A check failed" in output
    assert "port 80 on web1" in output
    assert await world.list_alerts()
    assert "the host web1" in await world.fail_renewal("connection")

    world.answers[HOST] = WORKS
    await world.host.run_cli(f"certificate renew {KEY} --dry-run")
    assert await world.list_alerts() == []


async def test_closed_port_alerts_without_an_enrolled_host(world):
    world.api.services.hosts.reports.collection.remove("alice/web1")
    await world.wait(HOUR)
    world.answers[HOST] = CLOSED
    await world.wait(DAY)
    await world.wait(HOUR)
    (alert,) = await world.list_alerts()
    assert get_runbook_entry(Http01Fault.UNREACHABLE).title in alert.detail


async def test_port_that_no_test_has_found_open_stays_unknown(world):
    world.answers[HOST] = CLOSED  # NAT, or a port that is open only during a validation
    await world.host.download_from(HOST)
    await world.wait(HOUR)
    assert await world.wait_for_alerts() == []
    assert world.result.outcome == "unknown"


async def test_port_that_is_closed_during_a_restart_raises_no_alert(world):
    await world.wait(HOUR)
    world.answers[HOST] = CLOSED
    await world.wait(DAY)
    await world.wait(timedelta(minutes=5))
    await world.host.run_cli(f"certificate renew {KEY} --dry-run")
    assert world.result.outcome == "failed"
    assert await world.list_alerts() == []
    world.answers[HOST] = WORKS
    await world.wait(HOUR)
    assert world.result.failures == ()


@pytest.mark.parametrize("unreachable", ["CA", "host"])
async def test_closed_port_stays_unknown_while_more_is_unreachable(world, unreachable):
    await world.wait(HOUR)
    world.answers[HOST] = CLOSED
    if unreachable == "CA":
        issuer_health = world.api.services.renewal_tester.deps.context.issuer_health
        issuer_health.record_check("test", AcmeDirectoryUnavailable("timeout", 5.0))
    else:
        world.disconnect_host()
    await world.wait(DAY)
    await world.wait(HOUR)
    assert world.result.outcome == "unknown"
    assert world.result.failures == ()


@pytest.mark.parametrize("cause", ["host", "web server"])
async def test_closed_port_is_listed_below_its_stopped_host_or_web_server(world, cause):
    await world.wait(HOUR)
    world.answers[HOST] = CLOSED
    assert await world.wait_for_alerts()
    if cause == "host":
        world.disconnect_host()
    else:
        fault = ServiceFault(code=ServiceFaultCode.OTHER, message="nginx is not running")
        world.host.report([SHOP], ServedCertificateProbe(why=fault.message, faults=(fault,)))
    assert await world.list_alerts() == []
    (alert,) = [alert for alert in await world.fetch_api_alerts() if alert["consequences"]]
    assert "web1" in alert["title"]
    assert "would fail" in alert["consequences"][0]["title"]


async def test_validation_by_the_ca_overrules_a_failure_that_only_the_server_sees(world):
    await world.wait(HOUR)
    world.answers[HOST] = NO_ROUTE
    assert await world.wait_for_alerts()
    await world.api.harness.certificates.renew_for_administrator(world.host.certificate.id)
    await world.wait(HOUR)
    assert await world.list_alerts() == []
    assert await world.wait_for_alerts() == []


def skip_challenge(world, monkeypatch, directory_url=LETS_ENCRYPT_URL):
    """Record an order for which the CA with this directory has reused an earlier validation."""
    issuers = world.api.services.settings.issuers
    monkeypatch.setitem(issuers, "test", attrs.evolve(issuers["test"], ca_dir_url=directory_url))
    certificate_id = world.host.certificate.id
    with world.api.services.activity.attempts.record_attempt(certificate_id, "renewal"):
        for step in (IssuanceStep.ORDERED, IssuanceStep.VALIDATED):
            world.api.harness.progress.publish_step(certificate_id, step)


@pytest.mark.parametrize(("directory_url", "test_count"), [(LETS_ENCRYPT_URL, 4), ("https://ca.test/directory", 1)])
async def test_skipped_challenge_is_tested_more_often_if_the_ca_will_validate_again(
    world, monkeypatch, directory_url, test_count
):
    skip_challenge(world, monkeypatch, directory_url)
    await world.wait(HOUR)
    assert sum([await world.wait(3 * HOUR) for _ in range(8)]) == test_count


@pytest.mark.parametrize("has_failed_after_validation", [False, True])
async def test_skipped_challenge_that_has_never_passed_alerts_unless_the_ca_has_validated_it(
    world, monkeypatch, has_failed_after_validation
):
    world.dns.records_of[f"{WWW} A"] = [STRANGER]
    if has_failed_after_validation:
        await world.wait(HOUR)
    skip_challenge(world, monkeypatch)
    assert bool(await world.wait_for_alerts()) != has_failed_after_validation


async def test_certificate_is_tested_daily_and_after_its_host_reports_other_sites(world):
    assert await world.wait(timedelta(minutes=1)) == 0
    assert await world.wait(HOUR) == 1
    assert sum([await world.wait(HOUR) for _ in range(48)]) == 2
    world.host.report([SHOP])
    assert await world.wait(timedelta()) == 0
    world.host.report([SHOP, build_new_site("new.example.com")])
    assert await world.wait(timedelta()) == 1
    assert await world.wait(timedelta()) == 0


async def test_unchanged_result_is_not_stored_and_an_alert_outlasts_the_leader(world):
    collection = world.api.services.renewal_tester.deps.collections.open(RENEWAL_TEST_RESULTS)
    await world.wait(HOUR)
    await collection.flush()
    stored = await collection.stored.read(KEY)
    assert await world.wait(DAY) == 1
    await collection.flush()
    assert await collection.stored.read(KEY) == stored != world.result

    world.answers[HOST] = NO_ROUTE
    (alert,) = await world.wait_for_alerts()
    await collection.flush()
    async with open_harness(world.api.harness.storage, clock=world.clock) as successor:
        assert alert.key in await compute_notified_alerts(successor.services.monitoring.alerts.collector, None)


async def test_certificates_of_one_host_share_an_alert_and_the_answer_of_the_ca(world):
    await world.api.harness.certificates.request(ALICE, certificate_params(domain=WWW))
    ca = world.api.harness.ca
    with mock.patch.object(ca, "fetch_metadata", wraps=ca.fetch_metadata) as fetch_metadata:
        assert await world.wait(HOUR) == 2
    assert fetch_metadata.call_count == 1
    report = world.api.services.hosts.reports.all_reports()["alice/web1"].report
    second = attrs.evolve(report.certificates[0], domain=WWW, fingerprint="", serial="")
    report = attrs.evolve(report, certificates=(*report.certificates, second))
    world.api.services.hosts.reports.accept_report("alice", report, sender=world.host.token_id)
    world.answers[HOST] = NO_ROUTE
    await world.wait(DAY)
    await world.wait(HOUR)
    (alert,) = await world.list_alerts()
    assert f"{DOMAIN}, {WWW}" in alert.title
    plans = world.api.services.renewal.plans
    certificates = map(world.api.harness.state.certificates.get, (KEY, f"alice/test/{WWW}"))
    first_due = min(plans.plan_renewal(certificate, world.clock.now()).due for certificate in certificates)
    assert alert.reason.startswith(f"2 renewals would fail, the first on {first_due:%Y-%m-%d}.")
    assert alert.reason.count(get_runbook_entry("host without route").title) == 1

    world.answers[HOST] = WORKS
    await world.wait(HOUR)
    assert await world.list_alerts() == []


@pytest.mark.parametrize("has_permission", [True, False])
async def test_name_that_moves_to_another_enrolled_host_alerts_until_it_is_dropped(world, has_permission):
    async def list_details():
        alerts = await compute_notified_alerts(world.api.services.monitoring.alerts.collector, None)
        return [alert.detail for alert in alerts.values() if alert.runbook_key == "name at other host"]

    async def report_and_wait():
        for _ in range(2):
            world.host.report([attrs.evolve(SHOP, names=(DOMAIN, WWW))])
            report = AgentHostReport(host="web2").with_sites([build_new_site(WWW)])
            world.api.services.hosts.reports.accept_report("alice", report, sender=neighbor.token_id)
            await world.wait(12 * HOUR)

    if has_permission:
        await world.host.run_cli("host update web1 --allow-sync --issuer test")
    neighbor = await enroll_host(world.api, world.clock, "web2")
    await report_and_wait()
    assert await list_details() == []  # a site alone shows no move
    world.dns.records_of[f"{WWW} A"] = ["192.0.2.2"]
    world.answers["192.0.2.2"] = WORKS
    for _ in range(2):
        await report_and_wait()
        assert [f"{WWW} now arrive at web2" in detail for detail in await list_details()] == [True] * has_permission
    await world.host.run_cli(f"certificate update {KEY} --remove-domain {WWW} --allow-in-use")
    assert await list_details() == []


async def test_dns_provider_is_asked_once_for_a_zone_and_again_only_after_a_failure():
    provider = mock.Mock(find_hosted_zone=mock.AsyncMock(side_effect=[DnsFailed("refused"), "example.com"]))
    binding = mock.Mock(provider="rfc2136", credentials="main")
    cache = HostedZoneCache()
    for name in (DOMAIN, WWW):
        with pytest.raises(DnsFailed):
            await cache.find_hosted_zone(provider, binding, name, "example.com")
    for name in (DOMAIN, WWW):
        cache.forget_failures()
        assert await cache.find_hosted_zone(provider, binding, name, "example.com") == "example.com"
    assert provider.find_hosted_zone.call_count == 2


async def test_caa_record_for_another_ca_alerts_with_the_record_to_add(world):
    metadata = replace(await world.api.harness.ca.fetch_metadata(), caa_identities=("ca.test",))
    with mock.patch.object(world.api.harness.ca, "fetch_metadata", return_value=metadata):
        await world.wait(HOUR)
        world.dns.records_of["example.com CAA"] = ['0 issue "other.test"']
        (alert,) = await world.wait_for_alerts()
        world.dns.records_of["example.com CAA"].append(alert.steps[0].text.partition(" CAA ")[2].removesuffix("."))
        await world.wait(HOUR)
    assert await world.list_alerts() == []


async def test_certificates_that_one_caa_record_forbids_share_an_alert(world):
    await world.api.harness.certificates.request(ALICE, certificate_params(domain=WWW))
    await world.wait(HOUR)
    world.dns.records_of["example.com CAA"] = ['128 future "x"']
    (alert,) = await world.wait_for_alerts()
    assert f"{DOMAIN}, {WWW}" in alert.title
    assert alert.detail.count("is marked critical") == 1

    world.dns.records_of[f"{WWW} CAA"] = ['128 other "x"']  # needs another fix
    world.dns.records_of[f"{DOMAIN} CAA"] = ['128 future "x"']
    assert len(await world.wait_for_alerts()) == 2


async def test_two_faults_of_a_certificate_have_titles_with_their_cause_and_host(world):
    await world.wait(HOUR)
    world.dns.records_of["example.com CAA"] = ['128 future "x"']
    world.answers[HOST] = CLOSED
    assert {alert.title for alert in await world.wait_for_alerts()} == {
        f"The next renewal of {DOMAIN}, {WWW} on web1 would fail: {get_runbook_entry('caa').title}",
        f"The next renewal of {DOMAIN}, {WWW} on web1 would fail: A host no longer accepts connections on port 80",
    }


async def test_setting_turns_the_tests_off():
    async with open_world(common=CommonConfig(renewal_tests=False)) as world:
        world.dns.asked.clear()
        assert await world.wait(DAY) == 0
        assert world.dns.asked == []


@pytest.mark.parametrize("addresses", [[STRANGER], []], ids=["maintenance page", "no address"])
async def test_name_that_has_left_the_host_stays_in_use_while_the_host_serves_the_name(addresses):
    async with open_world() as world:
        world.clock.at += HOUR
        await world.host.run_cli(f"certificate renew {KEY} --dry-run")
        world.dns.records_of[f"{WWW} A"] = addresses
        await world.host.run_cli(f"certificate renew {KEY} --dry-run")
        update = f"certificate update {KEY} --remove-domain {WWW} --yes --skip-checks"
        assert "add --allow-in-use" in await world.host.run_cli(update)
        assert "Updated" in await world.host.run_cli(f"{update} --allow-in-use")


@pytest.mark.parametrize("end", [RequestEnd.NO_ANSWER, RequestEnd.NOT_FOLLOWED])
async def test_unknown_result_alerts_only_for_a_name_that_a_test_has_reached(world, end):
    unknown = attrs.evolve(WORKS, end=end, problem="the real reason")
    world.answers[HOST] = unknown
    assert await world.wait_for_alerts() == []
    assert world.result.outcome == "unknown"
    world.answers[HOST] = WORKS
    await world.wait(DAY)
    world.answers[HOST] = unknown
    assert len(await world.wait_for_alerts()) == 1
    assert "the real reason" in world.result.failures[0].detail
