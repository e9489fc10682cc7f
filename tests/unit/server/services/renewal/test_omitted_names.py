"""One name never makes the other names of its certificate expire, and no name is left out for another reason."""

from __future__ import annotations

import random
from itertools import pairwise

import pytest

from acme_manager.common.config.model import CommonConfig
from acme_manager.common.errors import (
    AcmeProblemDocument,
    DnsFailed,
    DomainValidationFailed,
    IssuerRateLimited,
    IssuerUnavailable,
)
from acme_manager.domain.alerts.severity import Severity
from acme_manager.domain.times import format_utc_time
from tests.fakes.storage import MemoryStorage
from tests.support.seeds import split_seeds
from tests.unit.server.api.hosts.migrating_host import propose
from tests.unit.server.api.hosts.syncing_host import SyncingHost
from tests.unit.server.services.harness import ALICE, MovableClock
from tests.unit.server.services.renewal.leaving_names import (
    CERTIFICATE_KEY,
    MINUTE,
    NAMES,
    ValidatingCa,
    open_empty_hosting,
    open_hosting,
)
from tests.unit.server.services.renewal.tested_world import DAY, HOUR, STRANGER

pytestmark = pytest.mark.exhaustive

PRIMARY, SECOND, THIRD = NAMES
ADDED = "d-club.example.com"


@pytest.fixture
async def hosting():
    async with open_hosting() as opened:
        yield opened


async def run_past_deadline(hosting):
    await hosting.run_until(hosting.expires_at - 32 * DAY, longest=10 * DAY)
    await hosting.run_until(hosting.expires_at - 3 * DAY + MINUTE)


@pytest.mark.parametrize("name", [PRIMARY, SECOND])
async def test_name_is_announced_left_out_and_returns_with_one_alert_at_each_stage(hosting, name):
    before = hosting.certificate
    deadline = hosting.expires_at - 3 * DAY
    announcement = f"until {format_utc_time(deadline)}, and then renews without {name}."
    hosting.move_away(name)
    for time in (hosting.now + 2 * DAY, deadline - 20 * DAY, deadline - MINUTE):
        await hosting.run_until(time, longest=max(DAY, (time - hosting.now) / 4))
        (alert,) = await hosting.list_alerts()
        assert announcement in alert.detail
        assert alert.severity is Severity.WARN
    assert hosting.certificate.serial == before.serial

    await hosting.step(MINUTE)
    assert await hosting.read_names() == set(NAMES) - {name}
    after = hosting.certificate
    assert (after.key, after.uid, after.identifiers) == (before.key, before.uid, before.identifiers)
    assert after.missing_names == name
    assert hosting.ca.requests[-1].replaces
    order_count = len(hosting.ca.requests)
    await hosting.run_until(hosting.now + 3 * DAY)
    assert len(hosting.ca.requests) == order_count
    (alert,) = await hosting.list_alerts()
    assert alert.title == f"A certificate was renewed without {name}"
    assert f"--remove-domain {name}" in alert.steps[0].command
    assert "Failed" not in await hosting.world.host.run_cli(f"certificate renew {CERTIFICATE_KEY} --dry-run")

    hosting.move_here(name)
    await hosting.run_until(hosting.now + 30 * MINUTE, longest=10 * MINUTE)
    assert await hosting.read_names() == set(NAMES)
    assert await hosting.list_alerts() == []
    assert not hosting.services.orders.omitted_names.table.keys()


async def test_notified_command_ends_the_alert_of_a_missing_name(hosting):
    hosting.move_away(SECOND)
    await run_past_deadline(hosting)
    (alert,) = await hosting.list_alerts()
    output = await hosting.world.host.run_cli(f"{alert.steps[0].command.removeprefix('acme-manager ')} --yes")
    assert await hosting.list_alerts() == [], output
    assert hosting.certificate.missing_names == ""


async def test_attempts_for_a_name_that_only_the_ca_rejects_back_off_to_one_a_day(hosting):
    hosting.ca.dislikes.add(SECOND)
    await run_past_deadline(hosting)
    serial = hosting.certificate.serial
    hosting.ca.rejections.clear()
    await hosting.run_until(hosting.now + 4 * DAY, longest=2 * HOUR)
    times = [time for time, _ in hosting.ca.rejections]
    assert [later - earlier for earlier, later in pairwise(times)][-3:] == [DAY] * 3
    assert len(times) < 9
    assert hosting.certificate.serial == serial
    (alert,) = [alert for alert in await hosting.world.fetch_api_alerts() if "-club" in alert["title"]]
    assert alert["title"] == f"A certificate was renewed without {SECOND}"
    assert (await hosting.list_alerts())[0].severity is Severity.BAD

    hosting.ca.dislikes.clear()
    await hosting.world.host.run_cli(f"certificate renew {CERTIFICATE_KEY}")
    assert await hosting.read_names() == set(NAMES)


@pytest.mark.parametrize(
    "outage", [lambda: IssuerUnavailable("down"), lambda: DnsFailed("wrong key", cause="credentials")]
)
async def test_failure_of_the_ca_or_the_credentials_leaves_nothing_out(hosting, outage):
    hosting.move_away(SECOND)
    await hosting.run_until(hosting.expires_at - 4 * DAY, longest=10 * DAY)
    hosting.ca.outage = outage
    await hosting.run_until(hosting.expires_at - 2 * DAY)
    hosting.ca.outage = None
    hosting.move_here(SECOND)
    await hosting.run_until(hosting.now + 12 * HOUR)
    assert hosting.certificate.renewal_count == 1
    assert await hosting.read_names() == set(NAMES)


async def test_name_whose_zone_has_moved_is_announced_and_left_out(hosting, monkeypatch):
    async def answer_challenges(order, challenges, deadline, answer=hosting.ca.answer_challenges):
        if any(str(challenge.identifier) == SECOND for challenge in challenges):
            raise DnsFailed(f"the zone of {SECOND} has other name servers", cause="zone", moved_names=(SECOND,))
        return await answer(order, challenges, deadline)

    monkeypatch.setattr(hosting.ca, "answer_challenges", answer_challenges)
    await hosting.run_until(hosting.expires_at - 32 * DAY, longest=10 * DAY)
    await hosting.run_until(hosting.expires_at - 4 * DAY)
    (alert,) = await hosting.list_alerts()
    assert f"and then renews without {SECOND}." in alert.detail
    await hosting.run_until(hosting.now + DAY + MINUTE)
    assert await hosting.read_names() == {PRIMARY, THIRD}
    (alert,) = await hosting.list_alerts()
    assert "The zone has moved to other name servers" in alert.detail


@pytest.mark.parametrize("reports_only_first", [False, True])
async def test_failure_of_all_names_leaves_nothing_out(hosting, reports_only_first):
    hosting.ca.reports_only_first = reports_only_first
    hosting.ca.dislikes.update(NAMES)
    await hosting.run_until(hosting.expires_at - 2 * DAY, longest=10 * DAY)
    hosting.ca.dislikes.clear()
    await hosting.run_until(hosting.now + 12 * HOUR)
    assert hosting.certificate.renewal_count == 1
    assert await hosting.read_names() == set(NAMES)


async def test_certificate_whose_names_have_all_left_has_one_alert_until_a_name_returns(hosting):
    hosting.move_away(SECOND)
    await run_past_deadline(hosting)
    hosting.move_away(PRIMARY, THIRD)
    expires_at = hosting.expires_at
    for time in (hosting.now + 2 * DAY, expires_at - 2 * DAY, expires_at + 5 * DAY):
        await hosting.run_until(time, longest=max(DAY, (time - hosting.now) / 4))
        (alert,) = await hosting.list_alerts()
        assert alert.steps[0].command == f"acme-manager certificate delete {CERTIFICATE_KEY}"
    assert hosting.expires_at == expires_at

    hosting.move_here(THIRD)
    await hosting.run_until(hosting.now + 30 * MINUTE, longest=10 * MINUTE)
    assert await hosting.read_names() == {THIRD}


async def test_name_that_has_been_gone_for_two_days_does_not_hold_back_an_added_name(hosting):
    hosting.move_here(ADDED)
    hosting.move_away(SECOND)
    await hosting.run_until(hosting.now + 2 * DAY)
    with pytest.raises(DomainValidationFailed):
        await hosting.update(SECOND, THIRD, ADDED)
    await hosting.run_until(hosting.now + 2 * DAY)
    with pytest.raises(DomainValidationFailed):
        await hosting.update(SECOND, THIRD, key_type="ec384")

    await hosting.update(SECOND, THIRD, ADDED)
    assert await hosting.read_names() == {PRIMARY, THIRD, ADDED}
    assert hosting.certificate.missing_names == SECOND


@pytest.mark.parametrize("addresses", [[STRANGER], []], ids=["moved", "no address"])
async def test_sync_adds_names_beside_a_departed_name_with_a_single_failed_order(addresses):
    async with open_empty_hosting() as hosting:
        host = await SyncingHost.enroll(hosting.world.api, "web", *NAMES)
        uid = host.uid(PRIMARY)
        later_name = "e-club.example.com"
        hosting.move_here(ADDED, later_name)
        await hosting.step(HOUR)
        hosting.move_away(SECOND)
        hosting.world.dns.records_of[f"{SECOND} A"] = addresses
        host.answered_names = {PRIMARY, THIRD, ADDED, later_name}
        await hosting.run_until(hosting.now + 2 * DAY)
        _, result = await host.sync(*NAMES, ADDED, changed_uid=uid)
        assert (result["order"], hosting.ca.rejections) == ("failed", [])

        await hosting.run_until(hosting.now + DAY)
        (examined,) = (await host.examine(propose(*NAMES, ADDED, changed_uid=uid)))["certificates"].values()
        assert examined["departed_names"] == [SECOND]
        for names in ((*NAMES, ADDED), (*NAMES, ADDED, later_name)):
            _, result = await host.sync(*names, changed_uid=uid)
            assert result["order"] == "issued", result["error"]
            assert await hosting.read_names() == set(names) - {SECOND}
        assert len(hosting.ca.rejections) == 1


async def test_restarted_server_remembers_the_rejections_and_the_missing_name():
    clock = MovableClock()
    storage = MemoryStorage(clock)
    async with open_hosting(clock=clock, storage=storage) as hosting:
        hosting.move_away(SECOND)
        await hosting.run_until(hosting.expires_at - 10 * DAY, longest=10 * DAY)
        await hosting.world.api.harness.base.collections.flush()
        clock.at = hosting.expires_at - 3 * DAY
    async with open_empty_hosting(clock, storage=storage) as hosting:
        hosting.move_away(SECOND)
        await hosting.step(MINUTE)
        assert await hosting.read_names() == {PRIMARY, THIRD}
    async with open_empty_hosting(clock, storage=storage) as hosting:
        await hosting.run_until(hosting.now + 30 * MINUTE, longest=10 * MINUTE)
        assert await hosting.read_names() == set(NAMES)


async def test_added_name_is_never_left_out(hosting):
    hosting.move_away(SECOND)
    await run_past_deadline(hosting)
    hosting.move_away(ADDED)
    with pytest.raises(DomainValidationFailed):
        await hosting.update(SECOND, THIRD, ADDED)


async def test_revoked_version_is_replaced_without_waiting_for_the_deadline(hosting):
    hosting.move_away(SECOND)
    serial = hosting.certificate.serial
    output = await hosting.world.host.run_cli(f"certificate replace-key {CERTIFICATE_KEY} --yes --no-wait")
    await hosting.run_until(hosting.now + HOUR, longest=10 * MINUTE)
    assert hosting.certificate.serial != serial, output
    assert await hosting.read_names() == {PRIMARY, THIRD}


async def test_name_that_the_ca_has_paused_does_not_block_the_other_names(hosting, monkeypatch):
    hosting.move_away(SECOND)
    await hosting.run_until(hosting.expires_at - 3 * DAY - 12 * HOUR, longest=10 * DAY)
    place_order = hosting.ca.place_order

    async def refuse_paused_name(request, deadline):
        if SECOND in map(str, request.identifiers):
            detail = f"too many failed authorizations for {SECOND}"
            raise IssuerRateLimited(detail, AcmeProblemDocument("urn:ietf:params:acme:error:rateLimited", detail), 6e5)
        return await place_order(request, deadline)

    monkeypatch.setattr(hosting.ca, "place_order", refuse_paused_name)
    await hosting.run_until(hosting.expires_at - 3 * DAY + MINUTE)
    assert await hosting.read_names() == {PRIMARY, THIRD}


async def test_rejections_of_a_fallback_ca_count_while_the_own_ca_is_down():
    clock = MovableClock()
    fallback = ValidatingCa(clock)
    async with open_hosting(clock=clock, fallback={"second": fallback}) as hosting:
        fallback.gone = hosting.ca.gone
        hosting.ca.outage = lambda: IssuerUnavailable("down")
        hosting.move_away(SECOND)
        await run_past_deadline(hosting)
        assert await hosting.read_names() == {PRIMARY, THIRD}
        assert hosting.certificate.issued_by == "second"


async def test_without_renewal_tests_a_name_returns_with_the_next_renewal():
    async with open_hosting(common=CommonConfig(renewal_tests=False)) as hosting:
        hosting.move_away(SECOND)
        await run_past_deadline(hosting)
        await hosting.run_until(hosting.now + 72 * DAY, longest=30 * DAY)
        assert (hosting.certificate.renewal_count, hosting.certificate.missing_names) == (2, SECOND)
        hosting.move_here(SECOND)
        await hosting.run_until(hosting.now + 72 * DAY, longest=30 * DAY)
        assert await hosting.read_names() == set(NAMES)


async def test_paused_certificate_gets_no_order_for_a_returning_name(hosting):
    hosting.move_away(SECOND)
    await run_past_deadline(hosting)
    await hosting.world.api.harness.certificates.set_renewal_paused(ALICE, hosting.certificate.id, paused=True)
    hosting.move_here(SECOND)
    await hosting.world.wait(DAY)
    await hosting.world.host.run_cli(f"certificate renew {CERTIFICATE_KEY} --dry-run")
    assert (await hosting.services.name_returns.order_returning_names())["ordered"] == 0


def assert_within_failure_limit(times):
    """Apply the limit of Let's Encrypt: five failed validations of a name, and one more every twelve minutes."""
    refill_time = 12 * MINUTE
    full_at = None
    for time in times:
        full_at = max(full_at or time, time) + refill_time
        assert full_at - time <= 5 * refill_time


class Observer:
    """Judges the stored leaves only by what the test has done, and by the CA's own log."""

    def __init__(self, hosting, lifetime):
        self.hosting = hosting
        self.lead_time = min(3 * DAY, lifetime / 10)
        self.changed_at = dict.fromkeys(NAMES, hosting.now)
        self.disturbed_at = hosting.now - DAY
        self.names = set(NAMES)
        self.expires_at = hosting.expires_at
        self.issued_at = hosting.now
        self.omission_count = 0

    async def check(self):
        now = self.hosting.now
        gone = self.hosting.ca.gone
        names = await self.hosting.read_names()
        expires_at = (await self.hosting.read_leaf()).not_valid_after_utc
        for name in self.names - names:
            self.omission_count += 1
            rejections = [time for time, rejected in self.hosting.ca.rejections if rejected == name]
            is_overdue = now >= self.expires_at - self.lead_time - MINUTE and len(rejections) >= 3
            makes_room = names - self.names and now - self.changed_at[name] >= 2 * DAY and rejections
            assert name in gone, f"{name} was left out although it works"
            assert is_overdue or makes_room, f"{name} was left out too early"
        assert now < expires_at, "the names that work have expired"
        is_held_back = any(now - self.changed_at[name] < 3 * DAY + 7 * HOUR for name in gone & names)
        if not is_held_back and now - self.disturbed_at >= HOUR:
            late_names = {name for name in set(NAMES) - gone - names if now - self.changed_at[name] >= HOUR}
            assert not late_names, "a name has not returned within an hour"
        self.names = names
        self.expires_at = expires_at


@pytest.mark.parametrize("lifetime", [90 * DAY, 6 * DAY], ids=["90 days", "6 days"])
@pytest.mark.parametrize("seed", split_seeds(range(1, 21), in_ci=1))
async def test_no_working_name_expires_or_is_left_out_while_names_leave_and_return(seed, lifetime):
    chance = random.Random(seed)
    async with open_hosting(lifetime) as hosting:
        hosting.ca.reports_only_first = chance.random() < 0.5
        observer = Observer(hosting, lifetime)

        async def run_for(duration, longest):
            end = hosting.now + duration
            while hosting.now < end:
                await hosting.step(min(longest, end - hosting.now))
                await observer.check()

        for _ in range(10):
            name = chance.choice(NAMES)
            if name in hosting.ca.gone:
                hosting.move_here(name)
            elif len(hosting.ca.gone) < len(NAMES) - 1:
                hosting.move_away(name)
            else:
                continue
            observer.changed_at[name] = hosting.now
            if chance.random() < 0.3:
                hosting.ca.outage = lambda: IssuerUnavailable("down")
                observer.disturbed_at = hosting.now + HOUR
                await run_for(HOUR, 20 * MINUTE)
                hosting.ca.outage = None
            await run_for(HOUR, 10 * MINUTE)
            await run_for(lifetime * chance.uniform(0, 1.2), lifetime / 20)

        assert observer.omission_count
        for name in NAMES:
            assert_within_failure_limit([time for time, rejected in hosting.ca.rejections if rejected == name])
