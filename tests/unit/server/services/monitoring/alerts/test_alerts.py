"""Alerts: one for each cause, and none for conditions that resolve automatically."""

from __future__ import annotations

from collections.abc import Mapping
from datetime import timedelta

import attrs
import pytest
from msgspec.structs import replace

from acme_manager.common.errors import IssuerUnavailable
from acme_manager.domain.bulk_operations.operation import BulkOperationKind, BulkOperationState
from acme_manager.domain.renewal.plan import AriRenewalWindow, RenewalState
from acme_manager.domain.request_bodies import OperationParams
from acme_manager.domain.times import format_go_time, to_unix_milliseconds
from tests.unit.server.services.harness import ALICE, NOW, Harness, MovableClock, certificate_params, open_harness
from tests.unit.server.services.monitoring.alerts.receivers import compute_notified_alerts


async def failing(harness: Harness, domain: str, **state: object) -> None:
    """A certificate whose renewal fails."""
    stored = await harness.certificates.request(ALICE, certificate_params(domain=domain))
    renewal_state = {"error": "no such zone", "cause": "unknown_zone", "cure": "person", "failures": 1, **state}
    harness.state.publish_renewal_state(
        stored.certificate.id.key,
        RenewalState(leaf=stored.certificate.fingerprint, retry_at=NOW, **renewal_state),
    )


async def alert_titles(harness: Harness, owner: str = "") -> Mapping[str, str]:
    alerts = await compute_notified_alerts(
        harness.services.monitoring.alerts.collector,
        (lambda candidate_owner: candidate_owner == owner) if owner else None,
    )
    return {key: alert.title for key, alert in alerts.items()}


@pytest.mark.exhaustive
async def test_failed_renewals_are_grouped_by_zone_or_issuer() -> None:
    async with open_harness() as harness:
        assert await alert_titles(harness) == {}
        for name in ("a.shop.test", "b.shop.test", "c.other.test"):
            await failing(harness, name)
        for name in ("d.x.test", "e.y.test"):
            await failing(harness, name, error="wrong password", cause="credentials")
        await failing(harness, "passes.test", error="a timeout", cause="timeout", cure="another_ca", failures=2)
        assert await alert_titles(harness) == {
            "certificates renewal test shop.test": "Renewal failed: a.shop.test, b.shop.test",
            "certificates renewal test other.test": "Renewal failed: c.other.test",
            "certificates credentials test": "Renewal failed: d.x.test, e.y.test",
        }
        assert await alert_titles(harness, "alice") == await alert_titles(harness)
        assert await alert_titles(harness, "bob") == {}


async def test_revoked_certificate_is_reported_as_revoked_while_its_renewal_fails() -> None:
    revocation = AriRenewalWindow(start=NOW, end=NOW, revoked=True)
    async with open_harness() as harness:
        await failing(harness, "a.shop.test", ari=revocation, cause="credentials")
        await failing(harness, "b.shop.test", cause="credentials")
        await failing(harness, "c.other.test", ari=revocation, cause="ca_unavailable", cure="another_ca")
        assert await alert_titles(harness) == {
            "certificates revoked test shop.test": "Revoked: a.shop.test",
            "certificates credentials test": "Renewal failed: b.shop.test",
            "certificates revoked test other.test": "Revoked: c.other.test",
        }


async def test_only_expired_certificates_are_reported_as_expired() -> None:
    async with open_harness() as harness:
        for name in ("a.shop.test", "b.shop.test", "c.shop.test"):
            await failing(harness, name)
        first = harness.state.certificates.records()[0]
        harness.state.publish_certificate(replace(first, expires=format_go_time(NOW - timedelta(hours=1))))
        title = f"Expired: {first.domain} (2 more affected)"
        assert await alert_titles(harness) == {"certificates renewal test shop.test": title}


async def test_notification_about_expired_certificates_begins_with_a_noun() -> None:
    async with open_harness() as harness:
        for name, beginning in (("a.shop.test", "a.shop.test has"), ("b.shop.test", "2 certificates have")):
            stored = await harness.certificates.request(ALICE, certificate_params(domain=name))
            harness.state.publish_certificate(
                replace(stored.certificate, expires=format_go_time(NOW - timedelta(hours=1)))
            )
            (alert,) = (await compute_notified_alerts(harness.services.monitoring.alerts.collector, None)).values()
            assert alert.detail.startswith(f"{beginning} expired.")


async def test_notification_lists_the_same_causes_as_the_home_page() -> None:
    async with open_harness() as harness:
        await failing(harness, "a.shop.test", error="no host a.shop.test", cause="challenge")
        await failing(harness, "b.shop.test", error="no host b.shop.test", cause="challenge")
        await failing(harness, "c.other.test", error="no host c.other.test", cause="challenge")
        await failing(harness, "d.shop.test", error="it is forbidden", cause="rejected")
        alerts = await compute_notified_alerts(harness.services.monitoring.alerts.collector, None)
        shop, other = (alerts[f"certificates renewal test {zone}"] for zone in ("shop.test", "other.test"))
        assert "Certificates from test: a.shop.test, b.shop.test" in shop.detail
        assert "Renewal failed: d.shop.test" in shop.detail
        assert shop.cause != other.cause, "a merged notification would lose the second cause"


async def test_stalled_ca_is_notified_although_its_health_check_passes():
    stalled = {"cause": "ca_unavailable", "runbook_key": "CA stalled", "cure": "another_ca", "failures": 3}
    async with open_harness() as harness:
        await failing(harness, "a.test", error="the CA is still validating the names", **stalled)
        (alert,) = (await compute_notified_alerts(harness.services.monitoring.alerts.collector, None)).values()
        assert "`fallback`" in alert.detail
        assert alert.runbook_key == "CA stalled"


async def test_ca_outage_is_one_alert_for_all_resulting_failures() -> None:
    async with open_harness() as harness:
        await failing(harness, "a.test", error="down", cause="ca_unavailable", cure="another_ca", failures=9)
        assert await alert_titles(harness) == {}
        harness.issuer_health.record_check("test", IssuerUnavailable("down"))
        assert await alert_titles(harness) == {"issuer test": "Issuer test is unavailable"}
        await failing(harness, "b.test", error="it is not validated there", cause="account")
        assert await alert_titles(harness) == {"issuer test": "Issuer test is unavailable"}
        # As during a migration away from that CA.
        harness.state.publish_certificate(harness.state.certificates.records()[1].with_renewal_issuer("bare"))
        assert (await alert_titles(harness))["certificates account bare"] == "Renewal failed: b.test"


async def test_expiring_token_raises_no_alert_once_replaced() -> None:
    async with open_harness() as harness:
        await harness.services.activity.fetches.flush()  # a new installation, which has lost no token uses
        soon, late = (format_go_time(NOW + timedelta(days=days)) for days in (5, 50))
        harness.state.tokens.put("old", attrs.evolve(ALICE, id="old", expires=soon, purpose="Kim's laptop"))
        assert await alert_titles(harness) == {"token old": "A token of alice expires on 29 Nov 2026"}
        alerts = await compute_notified_alerts(harness.services.monitoring.alerts.collector, None)
        assert "requests with token old (Kim's laptop) are rejected" in alerts["token old"].detail
        harness.state.tokens.put("new", attrs.evolve(ALICE, id="new", expires=late))
        assert await alert_titles(harness) == {}


async def test_token_still_in_use_is_not_replaced_by_another_hosts_token() -> None:
    clock = MovableClock()
    async with open_harness(clock=clock) as harness:
        await harness.services.activity.fetches.flush()  # a new installation, which has lost no token uses
        services, ends = harness.services, [format_go_time(NOW + timedelta(days=days)) for days in (5, 50)]
        for name, end, made in zip("ab", ends, (90, 40), strict=True):
            at = to_unix_milliseconds(NOW - timedelta(days=made))
            harness.state.tokens.put(name, attrs.evolve(ALICE, id=name, expires=end, updated_at=at))
        # Maybe both come through the same proxy.
        for days, names, expected in (
            (40, "a", []),
            (0, "ab", ["token a"]),
        ):
            clock.at = NOW - timedelta(days=days)
            for name in names:
                services.activity.fetches.record_token_use(name)
            await services.activity.fetches.flush()
            clock.at = NOW
            assert list(await alert_titles(harness)) == expected


async def test_forgotten_paused_bulk_operation_raises_an_alert() -> None:
    clock = MovableClock()
    async with open_harness(clock=clock) as harness:
        await harness.certificates.request(ALICE, certificate_params())
        await harness.operations.start_operation(BulkOperationKind.REVOKE, OperationParams(all=True), "somebody")
        await harness.operations.change_state("1", BulkOperationState.PAUSED)
        assert await alert_titles(harness) == {}
        clock.at += timedelta(days=60)
        [held] = harness.state.certificates.records()
        assert harness.services.renewal.plans.plan_renewal(held, clock.now()) is None, "it is renewed"
        assert (await alert_titles(harness))["operation 1"] == "Bulk operation 1 is paused"
