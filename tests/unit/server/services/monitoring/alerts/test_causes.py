"""A cause takes the problems for which there is evidence, and no others."""

from __future__ import annotations

from contextlib import suppress
from datetime import timedelta

import pytest
import trio

from acme_manager.agent.run.plan.deletions import NO_LONGER_ON_SERVER_REASON
from acme_manager.common.errors import HookFailed, IssuerUnavailable, StorageUnavailable
from acme_manager.common.util.concurrency import WakeupEvent, run_in_background
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.hosts.facts import ManualStep, ManualStepCode
from acme_manager.domain.hosts.host_report import AgentHostReport, InstalledCertificate, ServedCertificateProbe
from acme_manager.domain.hosts.report_phrases import OLDER_VERSION_ERROR
from acme_manager.domain.hosts.sites import ReportedSite
from acme_manager.domain.orders.causes import classify_issuance_error
from acme_manager.domain.renewal.plan import RenewalState
from acme_manager.domain.times import format_go_time, to_unix_milliseconds
from acme_manager.server.actions.dns import DnsTestResult
from tests.fakes.hierarchy import to_pem
from tests.unit.server.api.harness import ADMIN, Api, open_api
from tests.unit.server.api.issuers.issuer_settings import CA, DNS, send
from tests.unit.server.services.features.endpoints.monitoring import (
    INTERMEDIATE,
    SHOP,
    UPPER_INTERMEDIATE,
    open_monitor,
)
from tests.unit.server.services.harness import ALICE, NOW, MovableClock, certificate_params
from tests.unit.server.services.limits.nodes import pause_new_orders
from tests.unit.server.services.monitoring.alerts.viewers import compute_active_alerts
from tests.unit.server.services.monitoring.notifications.harness import Ring

DAY = timedelta(days=1)


def publish(
    api: Api,
    domain: str,
    cause: str = "",
    *,
    days_left: float = 20,
    serial: str = "",
    error: str = "refused",
    runbook_key: str = "",
    **fields,
) -> None:
    serial = serial or domain.encode().hex()
    certificate = Certificate(
        owner="alice",
        issuer="test",
        domain=domain,
        serial=serial,
        fingerprint=serial,
        issued_at=to_unix_milliseconds(NOW + (days_left - 90) * DAY),
        expires=format_go_time(NOW + days_left * DAY),
        **fields,
    )
    api.harness.state.publish_certificate(certificate)
    if cause:
        failure = RenewalState(
            leaf=serial, noted_at=NOW, retry_at=NOW + DAY, failures=3, error=error, cause=cause, runbook_key=runbook_key
        )
        api.harness.state.publish_renewal_state(certificate.key, failure)


def report(api: Api, host: str, probe: ServedCertificateProbe, *undone: str, fingerprint: str = "a1", **fields) -> None:
    installed = InstalledCertificate(issuer="test", domain=SHOP, fingerprint=fingerprint, served=probe)
    api.services.hosts.reports.accept_report(
        "alice", AgentHostReport(host=host, certificates=(installed,), undone=undone, **fields)
    )


def run_worker(api: Api, name: str, error: Exception | None = None) -> None:
    with suppress(StorageUnavailable, ValueError), api.services.activity.worker_runs.record_run(name, 60):
        if error:
            raise error


async def list_subjects(api: Api, owner: str | None = None) -> list[list[str]]:
    """Return the subjects of each alert, the roots first."""
    return sorted(
        [problem.subject.ref.name.split("/")[-1] if problem.subject.ref else problem.key for problem in alert.problems]
        for alert in await compute_active_alerts(api.services, owner)
    )


async def list_awaiting_retry(api: Api) -> set[str]:
    problems = (await api.services.monitoring.alerts.collector.list_all_problems()).problems
    return {problem.facts.domain for problem in problems if problem.awaits_retry}


async def test_dns_credentials_explain_only_failed_writes_in_the_failed_zone() -> None:
    async with open_api() as api:
        await send(api, "PUT /dns/credentials/corp", 201, DNS | {"zones": ["bad.test", "good.test"]})
        credentials = api.services.settings.config.dns_credentials["corp"]
        api.services.issuer_settings.dns_status.record_test(credentials, "bad.test", "BADSIG")
        for domain, cause in (("a.bad.test", "credentials"), ("caa.bad.test", "caa"), ("good.test", "dns")):
            publish(api, domain, cause, dns_challenge="corp")
        assert await list_subjects(api) == [["caa.bad.test"], ["corp", "a.bad.test"], ["good.test"]]
        assert await list_subjects(api, "alice") == [["a.bad.test"], ["caa.bad.test"], ["good.test"]]
        assert not await list_awaiting_retry(api)
        api.services.issuer_settings.dns_status.record_test(credentials, "bad.test", "")
        assert await list_awaiting_retry(api) == {"a.bad.test"}


async def test_issuer_explains_neither_a_revocation_nor_another_failure() -> None:
    async with open_api(clock=MovableClock()) as api:
        api.harness.issuer_health.record_check("test", IssuerUnavailable("no response"))
        publish(api, "a.test", "ca_unavailable")
        publish(api, "caa.test", "caa")
        publish(api, "revoked.test", "ca_unavailable", revoked_at=to_unix_milliseconds(NOW))
        assert await list_subjects(api) == [["caa.test"], ["revoked.test"], ["test", "a.test"]]
        api.services.clock.at += timedelta(minutes=1)
        api.harness.issuer_health.record_check("test", None)
        assert await list_awaiting_retry(api) == {"a.test"}


async def test_storage_explains_only_storage_errors() -> None:
    async with open_api() as api:
        run_worker(api, "a", StorageUnavailable("sealed"))
        run_worker(api, "b", StorageUnavailable("no response"))
        run_worker(api, "bug", ValueError())
        assert await list_subjects(api) == [["worker a", "worker b"], ["worker bug"]]
        api.services.health.checker.latest = {"storage": "sealed"}
        assert await list_subjects(api) == [["storage", "worker a", "worker b"], ["worker bug"]]


async def test_health_check_wakes_interrupted_workers_when_storage_is_back() -> None:
    async with open_api() as api:
        wakeup = WakeupEvent()
        api.services.activity.worker_runs.mark_as_interrupted("hourly", wakeup)
        api.services.health.checker.latest = {"storage": "sealed"}
        async with run_in_background(*api.harness.base.tasks.on_every_node.loops):
            with trio.fail_after(60):
                await wakeup.wait()
        assert not api.services.health.checker.latest["storage"]


async def test_paused_account_explains_only_rate_limit_errors() -> None:
    async with open_api() as api:
        pause_new_orders(api.harness.budgets, "test", 60)
        publish(api, "a.test", "rate_limit")
        publish(api, "caa.test", "caa")
        assert await list_subjects(api) == [["caa.test"], ["test", "a.test"]]


async def test_unusable_plugins_explain_only_the_orders_that_need_them() -> None:
    async def check_plugins() -> dict[str, str]:
        return {"plugin policy": "not executable", "dns rfc2136": "not usable"}

    async with open_api() as api:
        await send(api, "PUT /dns/credentials/corp", 201, DNS | {"zones": ["dns.test"]})
        await api.services.health.dependencies.run_probe(check_plugins)
        publish(api, "dns.test", "dns", dns_challenge="corp")
        publish(api, "hook.test", "hook", runbook_key=classify_issuance_error(HookFailed("any text")).runbook_key)
        publish(api, "rejected.test", "hook", error="the pre-issuance hook 'policy' rejected the order")
        expected = [["dns rfc2136", "dns.test"], ["plugin policy", "hook.test"], ["rejected.test"]]
        assert await list_subjects(api) == expected


async def test_lost_quorum_lists_the_missing_nodes() -> None:
    ring = Ring()
    async with open_api(cluster=ring) as api:
        ring.others = ("b", "c")
        ring.state = "Unhealthy"
        ring.leading = False
        assert await list_subjects(api) == [["leader", "node b", "node c"]]


@pytest.mark.parametrize("is_own_clock_wrong", [True, False])
async def test_wrong_clock_explains_only_what_the_right_time_would_not_show(is_own_clock_wrong: bool) -> None:
    async def check_clock() -> dict[str, str]:
        return {"clock": "this node's clock is ahead"}

    async with open_api(clock=MovableClock()) as api:
        run_worker(api, "a")
        run_worker(api, "bug", ValueError())
        publish(api, "fine.test", days_left=80)
        publish(api, "expired.test", days_left=-1)
        api.services.clock.at += 70 * DAY
        skew = (70 * DAY).total_seconds()
        dependencies = api.services.health.dependencies
        dependencies.clock_offsets = {"storage": 0.0, "b": skew, "c": skew if is_own_clock_wrong else 0.0}
        await dependencies.run_probe(check_clock)
        clock_alert, *_ = await list_subjects(api)
        assert clock_alert == (["clock", "fine.test", "worker a"] if is_own_clock_wrong else ["clock"])


async def test_clock_jump_makes_no_worker_overdue() -> None:
    async with open_api(clock=MovableClock()) as api:
        run_worker(api, "before")
        api.services.clock.at += DAY
        run_worker(api, "after")
        api.services.activity.worker_runs.follow_clock_jump(DAY.total_seconds())
        assert await list_subjects(api) == []
        api.services.clock.at += timedelta(minutes=5)
        assert await list_subjects(api) == [["worker after", "worker before"]]


async def test_deletion_is_one_alert_unless_the_agent_reports_something_else() -> None:
    step = f"test/{SHOP}: {NO_LONGER_ON_SERVER_REASON}"
    async with open_api(clock=MovableClock()) as api:
        report(api, "web1", ServedCertificateProbe(ok=True), step)
        report(api, "web2", ServedCertificateProbe(ok=True), step, "the disk is full")
        api.services.clock.at += timedelta(minutes=70)
        assert await list_subjects(api) == [["web1", "web2"], ["web2"]]


async def test_expired_certificate_explains_only_hosts_that_serve_it_or_report_its_failed_order() -> None:
    async with open_api() as api:
        publish(api, SHOP, "caa", days_left=-1, serial="a1")
        step = ManualStep(code=ManualStepCode.ORDER_FAILED, certificate=f"test/{SHOP}", action="renew", message="502")
        probe = ServedCertificateProbe(serial="a1", why="expired")
        report(api, "web1", probe, step.message, manual_steps=(step,))
        report(api, "down", ServedCertificateProbe(why="connection refused"))
        assert await list_subjects(api) == [["down"], [SHOP, "web1", "web1"]]


async def test_refusal_of_an_older_version_explains_the_outdated_host() -> None:
    async with open_api() as api:
        publish(api, SHOP, days_left=80, serial="a1")
        step = f"fetch test/{SHOP}: {OLDER_VERSION_ERROR}"
        report(api, "web1", ServedCertificateProbe(ok=True, serial="b2"), step, fingerprint="b2")
        (alert,) = await compute_active_alerts(api.services)
        assert [problem.code for problem in alert.problems] == ["undone", "refused"]


@pytest.mark.exhaustive
@pytest.mark.parametrize(("is_managed", "problem_counts"), [(True, [2]), (False, [1, 1])])
async def test_failing_renewal_explains_an_expiring_endpoint(is_managed: bool, problem_counts: list[int]) -> None:
    async with open_monitor() as monitor:
        leaf = INTERMEDIATE.issue(SHOP, start=NOW - 89 * DAY, end=NOW + DAY)
        publish(monitor.api, SHOP, "caa", days_left=1, serial=f"{leaf.serial_number:x}" if is_managed else "")
        monitor.network.servers["127.0.0.1"] = to_pem(leaf, INTERMEDIATE.certificate, UPPER_INTERMEDIATE.certificate)
        await monitor.add()
        await monitor.run_checks()
        assert list(map(len, await list_subjects(monitor.api))) == problem_counts


async def test_uncovered_name_explains_the_mismatch_at_its_endpoint() -> None:
    async with open_monitor() as monitor:
        leaf = INTERMEDIATE.issue("other.example.com", start=NOW - DAY, end=NOW + 89 * DAY)
        serial = f"{leaf.serial_number:x}"
        publish(monitor.api, "other.example.com", days_left=89, serial=serial)
        monitor.network.servers["127.0.0.1"] = to_pem(leaf, INTERMEDIATE.certificate, UPPER_INTERMEDIATE.certificate)
        installed = InstalledCertificate(issuer="test", domain="other.example.com", fingerprint=serial)
        site = ReportedSite(names=(SHOP,), certificate=installed.id_without_owner, uncovered_names=(SHOP,))
        sent = AgentHostReport(host="web1", certificates=(installed,), sites=(site,))
        monitor.api.services.hosts.reports.accept_report("alice", sent)
        await monitor.add()
        await monitor.run_checks()
        assert list(map(len, await list_subjects(monitor.api))) == [2]


async def test_expired_certificate_with_a_fixed_cause_waits_only_for_a_near_retry() -> None:
    async with open_api(clock=MovableClock()) as api:
        await send(api, "PUT /dns/credentials/corp", 201, DNS)
        credentials = api.services.settings.config.dns_credentials["corp"]
        publish(api, "a.example.com", "credentials", days_left=-1, dns_challenge="corp")
        api.services.issuer_settings.dns_status.record_test(credentials, "example.com", "BADSIG")
        (alert,) = await send(api, "GET /alerts", 200)
        assert alert["actions"] == []
        assert "dns update corp`" in alert["remedy"]
        (of_owner,) = await compute_active_alerts(api.services, "alice")
        assert of_owner.who_can_fix == "An administrator must correct the server's DNS credentials."
        api.services.issuer_settings.dns_status.record_test(credentials, "example.com", "")
        (alert,) = await send(api, "GET /alerts", 200)
        assert alert["actions"]
        assert "no longer detected" in alert["remedy"]
        assert not await list_awaiting_retry(api)
        api.services.clock.at += DAY - timedelta(minutes=1)
        assert await list_awaiting_retry(api) == {"a.example.com"}


@pytest.mark.exhaustive
@pytest.mark.parametrize("challenges", [("auto", "auto"), ("auto", "auto", "")])
async def test_deleted_dns_credentials_give_one_alert(challenges: tuple[str, ...]) -> None:
    async with open_api() as api:
        await send(api, "PUT /dns/credentials/corp", 201, DNS)
        for number, challenge in enumerate(challenges):
            await send(api, f"PUT /issuers/ca{number}", 201, CA)
            params = certificate_params(
                issuer=f"ca{number}", domain=f"www{number}.example.com", dns_challenge=challenge
            )
            await api.harness.certificates.request(ALICE, params)
        await send(api, "DELETE /dns/credentials/corp?force=true", 204)
        for owner in (None, "alice"):
            (subjects,) = await list_subjects(api, owner)
            assert {"www0.example.com", "www1.example.com"} <= set(subjects)


async def test_corrected_dns_credentials_retry_the_replacement_of_an_exposed_key(monkeypatch) -> None:
    async def pass_test(provider: str, domain: str, *_args: object, **_options: object) -> DnsTestResult:
        return DnsTestResult(provider=provider, domain=domain, ok=True, error="", steps=[])

    monkeypatch.setattr("acme_manager.server.actions.dns_credentials.write_test_record", pass_test)
    async with open_api() as api:
        monkeypatch.setattr(type(api.harness.state), "is_key_disclosed", lambda *_: True)
        await send(api, "PUT /dns/credentials/corp", 201, DNS)
        credentials = api.services.settings.config.dns_credentials["corp"]
        publish(api, "a.example.com", "credentials", dns_challenge="corp")
        api.services.issuer_settings.dns_status.record_test(credentials, "example.com", "BADSIG")
        assert await list_subjects(api, "alice") == [["a.example.com"]]
        await api.services.issuer_settings.dns_status.forget("corp")
        (alert,) = await send(api, "GET /alerts", 200)
        assert "no longer detected" in alert["remedy"]
        assert not await list_awaiting_retry(api)
        publish(api, "caa.example.com", "caa", dns_challenge="corp")
        await send(api, "POST /dns/credentials/corp/test", 200)
        waiting = [key for key, renewal in api.harness.state.renewals.items() if renewal.retry_at]
        assert waiting == ["alice/test/caa.example.com"]


async def test_broken_web_server_is_one_alert_that_predicts_the_failed_restart() -> None:
    async with open_api() as api:
        publish(api, SHOP, days_left=80, serial="a1")
        step = ManualStep(code=ManualStepCode.WEB_SERVER_BROKEN, topic="nginx", message="options.conf can't be read")
        installed = InstalledCertificate(issuer="test", domain=SHOP, fingerprint="a1", unseen="the sites are unknown")
        host_report = AgentHostReport(
            host="web", certificates=(installed,), undone=(step.message,), manual_steps=(step,)
        )
        api.services.hosts.reports.accept_report("alice", host_report)
        assert await list_subjects(api) == [["web", "web"]]
        (alert,) = await (await api.client.get("/api/v1/alerts", headers=ADMIN)).get_json()
        assert alert["title"] == "A web server on web won't survive a restart"
        assert step.message in alert["detail"]
