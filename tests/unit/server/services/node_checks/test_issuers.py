from __future__ import annotations

from datetime import UTC, datetime, timedelta

import attrs
import httpx
import trio
import trio.testing
from msgspec.structs import replace
from prometheus_client import CollectorRegistry
from structlog.testing import capture_logs

from acme_manager.common.errors import AcmeDirectoryUnavailable, AcmeManagerError, IssuanceFailed, StorageUnavailable
from acme_manager.common.util.concurrency import WakeupEvent
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.server.services.issuers.health import IssuerHealth, IssuerHealthRegistry
from acme_manager.server.services.issuers.issuers import ConfiguredIssuer
from acme_manager.server.services.node_checks.issuers import IssuerHealthChecker
from tests.unit.server.issuance.fake_ca import FakeCa
from tests.unit.server.issuance.harness import open_test_issuer
from tests.unit.server.services.harness import ALICE, NOW, FixedClock, certificate_params, open_harness


async def test_issuers_are_checked_independently_and_concurrently(
    autojump_clock: trio.testing.MockClock,
) -> None:
    check_count = 0

    async def before(_step: str) -> None:
        nonlocal check_count
        check_count += 1
        if check_count == 1:
            raise IssuanceFailed("the account is revoked")
        if check_count == 2:
            await trio.sleep_forever()

    async with open_harness(before=before) as harness:
        findings = IssuerHealthRegistry(FixedClock(), CollectorRegistry())
        health = IssuerHealthChecker(
            harness.base.issuers, findings, harness.state, harness.services.orders.store, WakeupEvent()
        )
        await health.check_all_issuers()
        directories = {result.error: result.directory for result in findings.all().values()}
        assert directories == {
            "the account is revoked": True,
            "the CA did not respond within 60 s: check that this server can reach the CA": False,
        }
        await health.check_all_issuers()
        assert [result.ok for result in findings.all().values()] == [True, True]


async def test_changed_issuer_does_not_wait_for_an_unavailable_issuer(
    autojump_clock: trio.testing.MockClock,
) -> None:
    async def before(_step: str) -> None:
        await trio.sleep_forever()

    async with open_harness(before=before) as harness:
        findings, changed = IssuerHealthRegistry(FixedClock(), CollectorRegistry()), WakeupEvent()
        health = IssuerHealthChecker(
            harness.base.issuers, findings, harness.state, harness.services.orders.store, changed
        )
        with trio.fail_after(1):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(health.check_all_issuers)
                await trio.testing.wait_all_tasks_blocked()
                assert health.check_in_progress
                changed.notify()
            await changed.wait()  # which has the next run begin
        assert not health.check_in_progress
        assert findings.all() == {}


async def test_manual_check_fails_fast_while_a_periodic_check_retries(autojump_clock: trio.testing.MockClock) -> None:
    def refuse(_request):
        raise httpx.ConnectError("connection refused")

    ca = FakeCa()
    ca.faults = [refuse] * 100
    async with open_harness() as harness, open_test_issuer(ca) as issuer, trio.open_nursery() as nursery:
        harness.base.issuers.replace_all({"ca": ConfiguredIssuer(issuer.config, issuer)})
        checker = harness.services.health.issuers
        nursery.start_soon(checker.check_all_issuers)
        await trio.sleep(1)
        with trio.fail_after(3):
            assert not (await checker.check_issuer("ca", issuer, fail_fast=True)).ok
        assert checker.check_in_progress


async def test_result_is_discarded_if_the_issuer_was_replaced_during_the_check() -> None:
    async def before(_step: str) -> None:
        harness.base.issuers.replace_all({})
        raise AcmeDirectoryUnavailable("away")

    async with open_harness(before=before) as harness:
        findings = IssuerHealthRegistry(FixedClock(), CollectorRegistry())
        await IssuerHealthChecker(
            harness.base.issuers, findings, harness.state, harness.services.orders.store, WakeupEvent()
        ).check_all_issuers()
        assert findings.all() == {}


async def test_unavailable_storage_is_no_fault_of_the_issuer() -> None:
    error: AcmeManagerError | None = None

    async def before(_step: str) -> None:
        if error:
            raise error

    async with open_harness(before=before) as harness:
        findings = IssuerHealthRegistry(FixedClock(), CollectorRegistry())
        health = IssuerHealthChecker(
            harness.base.issuers, findings, harness.state, harness.services.orders.store, WakeupEvent()
        )
        seen = []
        for outcome in (StorageUnavailable("sealed"), IssuanceFailed("refused"), StorageUnavailable("sealed"), None):
            error = outcome
            await health.check_all_issuers()
            seen.append(({result.error for result in findings.all().values()}, health.blocked_by_storage))
        assert seen == [(set(), True), ({"refused"}, False), ({"refused"}, True), ({""}, False)]


async def test_withdrawn_profile_is_reported_before_renewals_fail() -> None:
    async with open_harness() as harness:
        registry = CollectorRegistry()
        findings = IssuerHealthRegistry(FixedClock(), registry)
        name = harness.base.issuers.names()[0]
        for domain, profile in {"a.example": "tlsclient", "b.example": "tlsclient", "c.example": "classic"}.items():
            certificate = Certificate(owner="o", issuer=name, domain=domain, profile=profile)
            harness.state.certificates.put(certificate.id.key, certificate)
        health = IssuerHealthChecker(
            harness.base.issuers, findings, harness.state, harness.services.orders.store, WakeupEvent()
        )
        harness.ca.said = replace(harness.ca.said, profiles={"classic": "", "shortlived": ""})
        with capture_logs() as logs:
            for _ in range(2):
                await health.check_all_issuers()
        (warning,) = [
            line["reason"]
            for line in logs
            if line["event"] == "renewals with this issuer will fail; fix the cause given in 'reason'"
        ]
        assert warning.startswith("the CA no longer offers the profile 'tlsclient': 2 certificates can't be renewed")
        sample = registry.get_sample_value("acme_manager_issuer_withdrawn_profile_certificates", {"issuer": name})
        assert sample == 2
        harness.state.certificates.put(certificate.id.key.replace("c.example", "a.example"), certificate)
        await health.recount_affected_certificates()
        assert findings.all()[name].withdrawn == {"tlsclient": 1}
        [left] = (
            certificate for certificate in harness.state.certificates.records() if certificate.profile == "tlsclient"
        )
        harness.state.certificates.put(
            left.key, left.with_renewal_issuer("second")
        )  # which has it without that profile
        await health.recount_affected_certificates()
        assert findings.all()[name].withdrawn == {}
        harness.ca.said = replace(harness.ca.said, profiles={})  # it may accept any
        await health.check_all_issuers()
        assert findings.all()[name].warning == ""


async def test_recorded_ca_decides_regardless_of_the_issue_time() -> None:
    async with open_harness() as harness:
        findings = IssuerHealthRegistry(FixedClock(), CollectorRegistry())
        health = IssuerHealthChecker(
            harness.base.issuers, findings, harness.state, harness.services.orders.store, WakeupEvent()
        )
        certificate = (await harness.certificates.request(ALICE, certificate_params())).certificate
        for ca, switched_at, count in ((certificate.ca, certificate.issued_at + 1, 0), ("old.test#1234", 0, 1)):
            harness.state.certificates.put(certificate.id.key, replace(certificate, ca=ca))
            harness.ca.said = replace(harness.ca.said, new_ca_since=switched_at)
            await health.check_all_issuers()
            assert findings.all()["test"].from_before == count


async def test_certificates_from_the_ca_that_an_issuer_used_before_are_counted_until_they_are_replaced() -> None:
    async with open_harness() as harness:
        findings = IssuerHealthRegistry(FixedClock(), CollectorRegistry())
        name = harness.base.issuers.names()[0]
        old, new = (Certificate(owner="o", issuer=name, domain=f"{at}.example", issued_at=at) for at in (1000, 3000))
        for certificate in (old, new):
            harness.state.certificates.put(certificate.id.key, certificate)
        health = IssuerHealthChecker(
            harness.base.issuers, findings, harness.state, harness.services.orders.store, WakeupEvent()
        )
        for since, number in ((0, 0), (2000, 1)):
            harness.ca.said = replace(harness.ca.said, new_ca_since=since)
            await health.check_all_issuers()
            assert findings.all()[name].from_before == number
        checked = findings.all()[name]
        await health.recount_affected_certificates()
        assert findings.all()[name] == checked
        harness.state.certificates.put(old.id.key, replace(old, issued_at=4000))
        await health.recount_affected_certificates()  # no check of the CA
        assert findings.all()[name] == replace(checked, from_before=0)
        harness.ca.said = replace(harness.ca.said, other_ca_periods=((3500, 4500),))
        await health.check_all_issuers()
        assert findings.all()[name].from_before == 1


async def test_alert_is_raised_when_ca_expiry_limits_all_certificates() -> None:
    async with open_harness() as harness:
        findings, name = IssuerHealthRegistry(FixedClock(), CollectorRegistry()), "test"
        health = IssuerHealthChecker(
            harness.base.issuers, findings, harness.state, harness.services.orders.store, WakeupEvent()
        )
        for own_end, warning in ((NOW + timedelta(days=91), ""), (NOW + timedelta(days=90), "expires on 22 Feb 2027")):
            harness.ca.own_end = own_end
            await harness.certificates.request(ALICE, certificate_params(domain=f"{own_end.day}.example"))
            await health.check_all_issuers()
            assert warning in findings.all()[name].warning
            assert bool(warning) is bool(findings.all()[name].warning)


NOON = datetime(2026, 11, 24, 12, tzinfo=UTC)
AWAY = AcmeDirectoryUnavailable("the CA is away")


@attrs.define
class Hand:
    """A clock that the test advances."""

    at: datetime = NOON

    def now(self) -> datetime:
        return self.at

    def turn(self, minutes: int) -> datetime:
        self.at += timedelta(minutes=minutes)
        return self.at


def test_health_result_records_since_when_and_last_success() -> None:
    clock = Hand()
    findings = IssuerHealthRegistry(clock, CollectorRegistry())
    assert findings.record_check("ca", None) == IssuerHealth(
        directory=True, since=NOON, checked_at=NOON, last_success=NOON
    )
    last_success = clock.turn(10)
    findings.record_check("ca", None)
    broken_at = clock.turn(10)
    findings.record_check("ca", IssuanceFailed("the account is revoked"))
    checked_at = clock.turn(10)
    assert findings.record_check("ca", AWAY) == IssuerHealth(
        error="the CA is away", directory=False, since=broken_at, checked_at=checked_at, last_success=last_success
    )
    mended_at = clock.turn(10)
    assert findings.record_check("ca", None).since == mended_at


def test_health_metric_follows_the_result_and_is_removed_with_the_issuer() -> None:
    registry = CollectorRegistry()
    findings = IssuerHealthRegistry(Hand(), registry)

    def read_metric(issuer: str) -> float | None:
        return registry.get_sample_value("acme_manager_issuer_config_error", {"issuer": issuer})

    findings.record_check("a", AWAY)
    findings.record_check("b", None)
    assert (read_metric("a"), read_metric("b"), read_metric("c")) == (1, 0, None)
    findings.record_check("a", None)
    findings.forget("b")
    findings.forget("c")
    assert (read_metric("a"), read_metric("b")) == (0, None)
    assert findings.get("b") is None
