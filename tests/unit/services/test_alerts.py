"""What people are told about: each cause once, and nothing that ends without them."""

from __future__ import annotations

from collections.abc import Mapping
from datetime import timedelta

import attrs
from msgspec.structs import replace

from acme_manager.domain.bulk_operation import BulkOperationKind, BulkOperationState
from acme_manager.domain.renewal_plan import RenewalState
from acme_manager.domain.request import OperationParams
from acme_manager.domain.times import format_go_time, to_unix_milliseconds
from acme_manager.errors import IssuerUnavailable
from tests.unit.services.world import ALICE, NOW, MovableClock, World, open_world, wish


async def failing(world: World, domain: str, **state: object) -> None:
    """A certificate whose renewal fails."""
    stored = await world.certificates.request(ALICE, wish(domain=domain))
    known = {"error": "no such zone", "cause": "unknown_zone", "cure": "person", "failures": 1, **state}
    world.state.publish_renewal_state(
        stored.certificate.id.key,
        RenewalState(leaf=stored.certificate.fingerprint, retry_at=NOW, **known),
    )


async def told(world: World, owner: str = "") -> Mapping[str, str]:
    seen = await world.services.alerts.take_snapshot()
    assert seen.is_complete
    found = world.services.alerts.compute_alerts(seen, (lambda one: one == owner) if owner else None)
    return {key: one.title for key, one in found.items()}


async def test_renewals_that_fail_are_one_problem_for_each_zone_or_issuer() -> None:
    async with open_world() as world:
        with world.services.catalogue.watch_state(), world.services.reports.subscribed():
            assert await told(world) == {}
            for name in ("a.shop.test", "b.shop.test", "c.other.test"):
                await failing(world, name)
            for name in ("d.x.test", "e.y.test"):
                await failing(world, name, error="wrong password", cause="credentials")
            await failing(world, "passes.test", error="a timeout", cause="timeout", cure="another_ca", failures=2)
            assert await told(world) == {
                "certificates renewal test shop.test": "2 certificates in shop.test: the renewal is failing",
                "certificates renewal test other.test": "c.other.test: the renewal is failing",
                "certificates credentials test": "2 certificates: the renewal is failing",
            }
            assert await told(world, "alice") == await told(world)
            assert await told(world, "bob") == {}


async def test_only_what_has_expired_is_said_to_have_expired() -> None:
    async with open_world() as world:
        with world.services.catalogue.watch_state(), world.services.reports.subscribed():
            for name in ("a.shop.test", "b.shop.test", "c.shop.test"):
                await failing(world, name)
            first = world.state.certificates.records()[0]
            world.state.publish_certificate(replace(first, expires=format_go_time(NOW - timedelta(hours=1))))
            title = f"{first.domain}: expired, and 2 more with other problems"
            assert await told(world) == {"certificates renewal test shop.test": title}


async def test_notification_about_expired_certificates_begins_with_a_noun() -> None:
    async with open_world() as world:
        with world.services.catalogue.watch_state(), world.services.reports.subscribed():
            for name, beginning in (("a.shop.test", "a.shop.test has"), ("b.shop.test", "2 certificates have")):
                stored = await world.certificates.request(ALICE, wish(domain=name))
                world.state.publish_certificate(
                    replace(stored.certificate, expires=format_go_time(NOW - timedelta(hours=1)))
                )
                (alert,) = world.services.alerts.compute_alerts(
                    await world.services.alerts.take_snapshot(), None
                ).values()
                assert alert.detail.startswith(f"{beginning} expired.")


async def test_a_message_has_the_causes_that_the_home_page_has() -> None:
    async with open_world() as world:
        with world.services.catalogue.watch_state(), world.services.reports.subscribed():
            await failing(world, "a.shop.test", error="no host a.shop.test", cause="challenge")
            await failing(world, "b.shop.test", error="no host b.shop.test", cause="challenge")
            await failing(world, "c.other.test", error="no host c.other.test", cause="challenge")
            await failing(world, "d.shop.test", error="it is forbidden", cause="rejected")
            found = world.services.alerts.compute_alerts(await world.services.alerts.take_snapshot(), None)
            shop, other = (found[f"certificates renewal test {zone}"] for zone in ("shop.test", "other.test"))
            assert "Certificates from test: a.shop.test, b.shop.test" in shop.detail
            assert "Certificates from test: d.shop.test" in shop.detail
            assert (shop.cause, other.cause) == ("", "challenge test no host …")


async def test_stalled_ca_is_notified_although_its_health_check_passes():
    stalled = {"cause": "ca_unavailable", "runbook_key": "CA stalled", "cure": "another_ca", "failures": 3}
    async with open_world() as world:
        with world.services.catalogue.watch_state(), world.services.reports.subscribed():
            await failing(world, "a.test", error="the CA is still validating the names", **stalled)
            (alert,) = world.services.alerts.compute_alerts(await world.services.alerts.take_snapshot(), None).values()
            assert "`fallback`" in alert.detail
            assert alert.runbook_key == "CA stalled"


async def test_a_ca_that_is_down_is_one_problem_whatever_fails_because_of_it() -> None:
    async with open_world() as world:
        with world.services.catalogue.watch_state(), world.services.reports.subscribed():
            await failing(world, "a.test", error="down", cause="ca_unavailable", cure="another_ca", failures=9)
            assert await told(world) == {}
            world.findings.record_check("test", IssuerUnavailable("down"))
            assert await told(world) == {"issuer test": "Issuer test is unavailable"}
            await failing(world, "b.test", error="it is not validated there", cause="account")
            assert await told(world) == {"issuer test": "Issuer test is unavailable"}
            world.state.publish_certificate(
                world.state.certificates.records()[1].with_renewal_issuer("bare")
            )  # as somebody leaves that CA
            assert (await told(world))["certificates account bare"] == "b.test: the renewal is failing"


async def test_a_token_that_runs_out_needs_nobody_once_there_is_another() -> None:
    async with open_world() as world:
        with world.services.catalogue.watch_state(), world.services.reports.subscribed():
            soon, late = (format_go_time(NOW + timedelta(days=days)) for days in (5, 50))
            world.state.tokens.put("old", attrs.evolve(ALICE, id="old", expires=soon, purpose="Kim's laptop"))
            assert await told(world) == {"token old": "A token of alice expires on 29 Nov 2026"}
            found = world.services.alerts.compute_alerts(await world.services.alerts.take_snapshot(), None)
            assert "requests with token old (Kim's laptop) are rejected" in found["token old"].detail
            world.state.tokens.put("new", attrs.evolve(ALICE, id="new", expires=late))
            assert await told(world) == {}


async def test_a_token_that_somebody_goes_on_using_was_not_replaced_by_that_of_another_host() -> None:
    clock = MovableClock()
    async with open_world(clock=clock) as world:
        services, ends = world.services, [format_go_time(NOW + timedelta(days=days)) for days in (5, 50)]
        with services.catalogue.watch_state(), services.reports.subscribed():
            for name, end, made in zip("ab", ends, (90, 40), strict=True):
                at = to_unix_milliseconds(NOW - timedelta(days=made))
                world.state.tokens.put(name, attrs.evolve(ALICE, id=name, expires=end, updated_at=at))
            for days, names, found in ((40, "a", []), (0, "ab", ["token a"])):  # maybe both come through the same proxy
                clock.at = NOW - timedelta(days=days)
                for name in names:
                    services.fetches.record_token_use(name)
                await services.fetches.flush()
                clock.at = NOW
                assert list(await told(world)) == found


async def test_a_bulk_action_that_somebody_has_paused_and_forgotten_is_told() -> None:
    clock = MovableClock()
    async with open_world(clock=clock) as world:
        with world.services.catalogue.watch_state(), world.services.reports.subscribed():
            await world.certificates.request(ALICE, wish())
            await world.operations.start_operation(BulkOperationKind.REVOKE, OperationParams(all=True), "somebody")
            await world.operations.change_state("1", BulkOperationState.PAUSED)
            assert await told(world) == {}
            clock.at += timedelta(days=60)
            [held] = world.state.certificates.records()
            assert world.services.plans.plan_renewal(held, clock.now()) is None, "it is renewed"
            assert (await told(world))["operation 1"] == "Bulk operation 1 is paused"
