from __future__ import annotations

import itertools
from collections.abc import Awaitable, Callable
from datetime import datetime, timedelta

import attrs
import pytest
import trio
from msgspec.structs import replace
from structlog.testing import capture_logs

from acme_manager.common.config.model import CommonConfig
from acme_manager.common.errors import (
    AcmeProblemDocument,
    BudgetSpent,
    IssuanceFailed,
    IssuerRateLimited,
    IssuerUnavailable,
)
from acme_manager.common.ports.issuance import IssuerMetadata, RenewalInfo
from acme_manager.common.ports.storage import VersionedValue
from acme_manager.common.util.concurrency import run_in_background
from acme_manager.domain.certificates.certificate import CertificateId
from acme_manager.domain.certificates.keys import split_chain
from acme_manager.domain.renewal.plan import AriRenewalWindow, RenewalState
from acme_manager.domain.times import parse_go_time
from acme_manager.server.services.renewal.renewals import RenewalScheduler
from acme_manager.server.services.runtime.background_tasks import WorkerStats
from tests.fakes.ca import MemoryCa
from tests.fakes.storage import MemoryStorage
from tests.unit.server.services.certificates.helpers import csr_for
from tests.unit.server.services.harness import ALICE, NOW, FixedClock, certificate_params
from tests.unit.server.services.renewal.harness import DAY, HOUR, Renewing, open_renewing
from tests.unit.server.services.renewal.sample_certificate import ID, current_certificate

pytestmark = pytest.mark.exhaustive


def refusing(code: str, *, until: Callable[[], bool], detail: str = "no") -> Callable[[str], Awaitable[None]]:
    """Return a hook that refuses every order with an ACME problem until a condition holds."""

    async def before(step: str) -> None:
        await trio.lowlevel.checkpoint()
        if step == "validate" and not until():
            problem = AcmeProblemDocument(type=f"urn:ietf:params:acme:error:{code}", detail=detail)
            raise IssuanceFailed(f"refused: {code}", problem)

    return before


async def test_stored_renewal_date_matches_the_plan_for_backdated_certificates() -> None:
    async with open_renewing() as renewing:
        renewing.ca.lifetime, renewing.ca.backdated = timedelta(days=30), timedelta(hours=1)
        stored = await renewing.harness.certificates.request(ALICE, certificate_params())
        planned = renewing.plans.plan_renewal(stored.certificate, NOW)
        assert planned is not None
        # Counted from its notBefore, the window of 20 to 30 days would just fit, and have it renewed at once.
        assert planned.code == "share"
        assert parse_go_time(stored.certificate.renewal_date) == planned.due > NOW + timedelta(days=20)
        changed = await renewing.harness.certificates.update(ALICE, certificate_params(labels="a=b"))
        assert changed.certificate.renewal_date == stored.certificate.renewal_date


async def test_a_certificate_is_renewed_at_its_renewal_date_with_a_new_key(autojump_clock: trio.abc.Clock) -> None:
    async with open_renewing() as renewing, trio.open_nursery() as nursery:
        first = await renewing.harness.certificates.request(ALICE, certificate_params())
        nursery.start_soon(renewing.run)
        due = (parse_go_time(first.certificate.renewal_date) - NOW).total_seconds()
        await trio.sleep(due - 5)
        assert current_certificate(renewing) == first.certificate
        await trio.sleep(10)
        second = await renewing.harness.certificates.get(ID)
        assert second.certificate.renewal_count == 1
        assert second.certificate.serial != first.certificate.serial
        assert second.private_key not in ("", first.private_key)
        assert parse_go_time(second.certificate.expires) - parse_go_time(first.certificate.expires) > timedelta(days=60)
        assert renewing.ca.requests[-1].replaces.startswith("-----BEGIN CERTIFICATE")
        assert renewing.counted("acme_manager_renewals_total", issuer="test") == 1
        assert renewing.failed_rounds == 0
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("where", ["one renewal", "a whole run"])
async def test_unexpected_exception_does_not_stop_later_renewals(
    where: str, monkeypatch: pytest.MonkeyPatch, autojump_clock: trio.abc.Clock
) -> None:
    bugs, run_once = list[Exception](), RenewalScheduler.run_once

    async def before(step: str) -> None:
        await trio.lowlevel.checkpoint()
        if where == "one renewal" and step == "validate" and bugs:
            raise bugs.pop()

    async def run(renewals: RenewalScheduler) -> WorkerStats | None:
        if where == "a whole run" and bugs:
            raise bugs.pop()
        return await run_once(renewals)

    monkeypatch.setattr(RenewalScheduler, "run_once", run)
    async with open_renewing(before=before) as renewing, trio.open_nursery() as nursery:
        first = await renewing.harness.certificates.request(ALICE, certificate_params())
        nursery.start_soon(renewing.run)
        due = (parse_go_time(first.certificate.renewal_date) - NOW).total_seconds()
        await trio.sleep(due - 5)
        bugs.append(RuntimeError("a bug"))
        await trio.sleep(DAY)
        assert (bugs, current_certificate(renewing).renewal_count) == ([], 1)
        nursery.cancel_scope.cancel()


async def test_certificates_of_six_days_are_renewed_again_and_again(autojump_clock: trio.abc.Clock) -> None:
    async with open_renewing() as renewing, trio.open_nursery() as nursery:
        renewing.ca.lifetime = timedelta(hours=160)
        await renewing.harness.certificates.request(ALICE, certificate_params())
        nursery.start_soon(renewing.run)
        for _ in range(100):
            await trio.sleep(DAY)
            assert parse_go_time(current_certificate(renewing).expires) > renewing.ca.now() + timedelta(hours=10)
        assert 100 * 24 / 160 < current_certificate(renewing).renewal_count < 100 * 24 / 79
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("minutes", [30, 60])
async def test_certificates_of_an_hour_outlive_a_ca_that_is_away_for_two_minutes(
    autojump_clock: trio.abc.Clock, minutes: int
) -> None:
    first_try = dict[str, datetime]()

    async def before(step: str) -> None:
        name, now = str(renewing.ca.requests[-1].identifiers), renewing.ca.now()
        await trio.lowlevel.checkpoint()
        if step == "order" and now > NOW and now < first_try.setdefault(name, now) + timedelta(minutes=2):
            raise IssuerUnavailable("502")

    async with open_renewing(ca=MemoryCa(before)) as renewing, trio.open_nursery() as nursery:
        renewing.ca.lifetime = timedelta(minutes=minutes)
        all_params = [certificate_params(domain=f"{number}.example.com") for number in range(12)]
        ids = [(await renewing.harness.certificates.request(ALICE, params)).certificate.id for params in all_params]
        await trio.sleep(1)
        nursery.start_soon(renewing.run)
        await trio.sleep(60 * minutes - 2)
        assert len(first_try) == len(ids)
        assert [id for id in ids if current_certificate(renewing, id).renewal_count == 0] == []
        nursery.cancel_scope.cancel()


async def test_a_certificate_is_renewed_before_that_of_its_ca_expires(autojump_clock: trio.abc.Clock) -> None:
    async with open_renewing() as renewing, trio.open_nursery() as nursery:
        renewing.ca.own_end = NOW + timedelta(days=30)
        with capture_logs() as logs:
            first = await renewing.harness.certificates.request(ALICE, certificate_params())
        assert parse_go_time(first.certificate.expires) == renewing.ca.own_end
        issued, warned = logs[-2:]
        assert (issued["event"], issued["seconds"]) == ("certificate issued", 0)
        assert ("CA's own certificate expires" in warned["event"], warned["expires"]) == (
            True,
            first.certificate.expires,
        )
        nursery.start_soon(renewing.run)
        await trio.sleep(29 * DAY)
        assert 1 <= current_certificate(renewing).renewal_count <= 4  # each has brought the same issuer
        await trio.sleep(5 * DAY)
        count = current_certificate(renewing).renewal_count
        assert count < 25
        await trio.sleep(30 * DAY)
        # Clients reject each version of an expired CA, so the server orders again every two days.
        assert current_certificate(renewing).renewal_count == count + 15
        assert "expired" in renewing.harness.state.get_renewal_state(current_certificate(renewing)).defect
        nursery.cancel_scope.cancel()


async def test_old_certificate_is_served_and_stays_due_during_renewal(
    autojump_clock: trio.abc.Clock,
) -> None:
    go = trio.Event()

    async def before(step: str) -> None:
        await trio.lowlevel.checkpoint()
        if step == "validate" and renewing.ca.now() > NOW + timedelta(days=1):
            await go.wait()

    async with open_renewing(ca=MemoryCa(before)) as renewing, trio.open_nursery() as nursery:
        first = await renewing.harness.certificates.request(ALICE, certificate_params())
        nursery.start_soon(renewing.run)
        await trio.sleep((parse_go_time(first.certificate.renewal_date) - NOW).total_seconds() + 60)
        assert await renewing.harness.certificates.get(ID) == first
        assert renewing.counted("acme_manager_renewals_due") == 1
        go.set()
        await trio.sleep(1)
        assert current_certificate(renewing).renewal_count == 1
        assert renewing.counted("acme_manager_renewals_due") == 0
        nursery.cancel_scope.cancel()


async def test_failures_back_off_and_need_for_manual_action_is_logged_once(autojump_clock: trio.abc.Clock) -> None:
    def cured() -> bool:
        return not NOW + timedelta(days=1) < renewing.ca.now() < NOW + timedelta(days=72)

    async with open_renewing(ca=MemoryCa(refusing("caa", until=cured))) as renewing, trio.open_nursery() as nursery:
        await renewing.harness.certificates.request(ALICE, certificate_params(renewal_days="20"))
        with capture_logs() as logs:
            nursery.start_soon(renewing.run)
            await trio.sleep(70 * DAY + 3 * HOUR)
            state = renewing.harness.state.get_renewal_state(current_certificate(renewing))
            assert (state.cause, state.cure, state.failures) == ("caa", "person", 4)
            assert state.error == "refused: caa"
            planned = renewing.plans.plan_renewal(current_certificate(renewing), renewing.ca.now())
            assert planned is not None
            assert planned.code == "retry"
            assert planned.reason.startswith("failed 4 times, next attempt at 2027-02-0")
            await trio.sleep(3 * DAY)
        assert [entry["log_level"] for entry in logs if entry["event"].startswith("renewal fail")].count("error") == 1
        assert len(renewing.ca.placed) <= 7
        assert current_certificate(renewing).renewal_count == 1  # the cause is fixed, and the failure state is cleared
        assert renewing.harness.state.renewals.get(ID.key) is None
        assert renewing.counted("acme_manager_renewal_failures_total", issuer="test", cause="caa") == state.failures + 1
        assert any(entry["event"] == "renewal summary" and entry.get("failed_caa") for entry in logs)
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("by_hand", [False, True])
async def test_a_host_replaces_a_key_that_the_ca_accepts_no_more(autojump_clock: trio.abc.Clock, by_hand: bool) -> None:
    accepts = [True]
    ca = MemoryCa(refusing("badCSR", until=lambda: accepts[0], detail="PUBLIC_KEY_REUSE_NOT_ALLOWED"))
    async with open_renewing(ca=ca) as renewing, trio.open_nursery() as nursery:
        await renewing.harness.certificates.request(ALICE, certificate_params(csr=csr_for("example.com")))
        accepts[0] = False
        if by_hand:
            with pytest.raises(IssuanceFailed):
                await renewing.harness.certificates.renew(ID, "requested by somebody")
        else:
            nursery.start_soon(renewing.run)
            await trio.sleep(80 * DAY)
        assert renewing.plans.describe_renewal(current_certificate(renewing))["new_key_wanted"]
        accepts[0] = True
        await renewing.harness.certificates.update(ALICE, certificate_params(csr=csr_for("example.com")))
        assert "new_key_wanted" not in renewing.plans.describe_renewal(current_certificate(renewing))
        nursery.cancel_scope.cancel()


async def test_the_retry_after_of_a_ca_is_waited_for(autojump_clock: trio.abc.Clock) -> None:
    tries: list[float] = []

    async def before(step: str) -> None:
        await trio.lowlevel.checkpoint()
        if step == "order" and renewing.ca.now() > NOW + timedelta(days=1):
            tries.append(trio.current_time())
            if len(tries) == 1:
                raise IssuerRateLimited("slow down", None, 5 * HOUR)

    async with open_renewing(ca=MemoryCa(before)) as renewing, trio.open_nursery() as nursery:
        await renewing.harness.certificates.request(ALICE, certificate_params())
        nursery.start_soon(renewing.run)
        await trio.sleep(75 * DAY)
        assert len(tries) == 2
        assert 5 * HOUR <= tries[1] - tries[0] < 6 * HOUR
        nursery.cancel_scope.cancel()


async def test_retry_after_beyond_certificate_expiry_is_shortened(
    autojump_clock: trio.abc.Clock,
) -> None:
    async def before(step: str) -> None:
        await trio.lowlevel.checkpoint()
        if step == "order" and NOW + timedelta(days=1) < renewing.ca.now() < NOW + timedelta(days=72):
            raise IssuerUnavailable("503", retry_after=30 * DAY)

    async with open_renewing(ca=MemoryCa(before)) as renewing, trio.open_nursery() as nursery:
        await renewing.harness.certificates.request(ALICE, certificate_params(renewal_days="25"))
        nursery.start_soon(renewing.run)
        await trio.sleep(80 * DAY)
        assert current_certificate(renewing).renewal_count == 1
        nursery.cancel_scope.cancel()


async def test_exhausted_budget_defers_renewals_and_names_the_limit(
    autojump_clock: trio.abc.Clock,
) -> None:
    async with open_renewing() as renewing, trio.open_nursery() as nursery:
        for number in range(3):
            await renewing.harness.certificates.request(
                ALICE, certificate_params(domain=f"{number}.example", renewal_days="30")
            )
        renewing.budget.full = (HOUR, "300 new orders per 3h for this account")
        nursery.start_soon(renewing.run)
        await trio.sleep(60 * DAY + 1800)
        assert renewing.counted("acme_manager_renewals_deferred", issuer="test") == 3
        for key, certificate in renewing.harness.state.certificates.items():
            state = renewing.harness.state.get_renewal_state(certificate)
            assert (state.waits_for, state.failures) == ("300 new orders per 3h for this account", 0), key
        budget_checks = renewing.budget.query_count
        await trio.sleep(HOUR)
        assert renewing.budget.query_count == budget_checks + 1  # one for all renewals that wait for the same limit
        renewing.budget.full = (0.0, "")
        await trio.sleep(HOUR)
        assert {certificate.renewal_count for _, certificate in renewing.harness.state.certificates.items()} == {1}
        assert renewing.counted("acme_manager_renewals_deferred", issuer="test") == 0
        nursery.cancel_scope.cancel()


async def test_slow_ca_blocks_no_other_and_most_urgent_renewal_goes_first(autojump_clock: trio.abc.Clock) -> None:
    order: list[str] = []
    async with open_renewing() as renewing, trio.open_nursery() as nursery:
        harness, renewing.ca.max_concurrent_orders = renewing.harness, 1
        for number, days in enumerate((90, 89, 88)):
            renewing.ca.lifetime = timedelta(days=days)
            await harness.certificates.request(ALICE, certificate_params(domain=f"{days}.example", renewal_days="30"))
            if not number:
                bare = certificate_params(
                    issuer="bare", http_challenge="kvring", renewal_days="30", domain="other.example"
                )
                await harness.certificates.request(ALICE, bare)

        async def before(step: str) -> None:
            if step == "order":
                name = renewing.ca.requests[-1].identifiers[0].value
                order.append(name)
                await trio.sleep(200 if name != "other.example" else 1)

        renewing.ca._before = before
        await trio.sleep(61 * DAY)  # there was no leader for a while
        nursery.start_soon(renewing.run)
        await trio.sleep(100)
        assert sorted(order) == ["88.example", "other.example"]
        assert current_certificate(renewing, CertificateId("alice", "bare", "other.example")).renewal_count == 1
        await trio.sleep(HOUR)
        assert [name for name in order if name != "other.example"] == ["88.example", "89.example", "90.example"]
        nursery.cancel_scope.cancel()


async def test_ari_is_polled_immediately_then_on_the_ca_schedule_and_its_window_applies(
    autojump_clock: trio.abc.Clock,
) -> None:
    request_times: list[float] = []

    async def before(step: str) -> None:
        await trio.lowlevel.checkpoint()
        if step == "renewal info":
            request_times.append(trio.current_time())

    async with open_renewing(ari=True, ca=MemoryCa(before)) as renewing, trio.open_nursery() as nursery:
        nursery.start_soon(renewing.run)
        await trio.sleep(1)
        began = trio.current_time()
        first = await renewing.harness.certificates.request(ALICE, certificate_params())
        window = RenewalInfo(
            start=NOW + timedelta(days=40),
            end=NOW + timedelta(days=42),
            explanation="https://ca.test/why",
            ask_again=6 * HOUR,
        )
        renewing.ca.windows[first.certificate.serial] = window
        await trio.sleep(2 * DAY)
        assert request_times[0] - began < 5
        intervals = [later - earlier for earlier, later in itertools.pairwise(request_times)]
        assert intervals
        assert all(6 * HOUR <= pause <= 6.7 * HOUR for pause in intervals)
        view = renewing.plans.describe_renewal(current_certificate(renewing))
        assert (view["code"], view["ari"]["explanation"]) == ("ari", "https://ca.test/why")
        await trio.sleep(41 * DAY)
        assert current_certificate(renewing).renewal_count == 1
        assert current_certificate(renewing).issued_at / 1000 < (NOW + timedelta(days=42)).timestamp()
        # That window belonged to the previous certificate.
        assert renewing.harness.state.get_renewal_state(current_certificate(renewing)).ari is None
        nursery.cancel_scope.cancel()


async def test_ari_id_is_read_from_storage_once_even_while_the_ca_is_down(
    autojump_clock: trio.abc.Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    poll_count, read = [0], list[str]()

    async def before(step: str) -> None:
        await trio.lowlevel.checkpoint()
        poll_count[0] += step == "renewal info"
        if step == "renewal info" and poll_count[0] < 5:
            raise IssuerUnavailable("down", 1)

    async with open_renewing(ari=True, ca=MemoryCa(before)) as renewing:
        stored = (await renewing.harness.certificates.request(ALICE, certificate_params())).certificate
        renewing.ca.windows[stored.serial] = RenewalInfo(
            start=NOW + timedelta(days=40), end=NOW + timedelta(days=42), ask_again=6 * HOUR
        )
        get = renewing.harness.storage.get

        async def counted(key: str, version: int | None = None) -> VersionedValue:
            read.append(key)
            return await get(key, version)

        monkeypatch.setattr(renewing.harness.storage, "get", counted)
        for _ in range(2):  # the second is that of another leader
            async with run_in_background(renewing.run):
                await trio.sleep(3 * DAY)
        assert poll_count[0] > 4 + 2 * 10
        assert read == [f"certificates/{ID.key}"]


async def test_window_in_the_past_renews_immediately_but_not_repeatedly(
    autojump_clock: trio.abc.Clock,
) -> None:
    async with open_renewing(ari=True) as renewing, trio.open_nursery() as nursery:
        first = await renewing.harness.certificates.request(ALICE, certificate_params())
        nursery.start_soon(renewing.run)
        past = RenewalInfo(start=NOW - timedelta(days=2), end=NOW - timedelta(days=1), ask_again=HOUR)
        await trio.sleep(5 * DAY)
        renewing.ca.windows[first.certificate.serial] = past
        await trio.sleep(2 * DAY)
        assert current_certificate(renewing).renewal_count == 1
        renewing.ca.windows[current_certificate(renewing).serial] = past
        await trio.sleep(2 * DAY)
        assert current_certificate(renewing).renewal_count == 2
        assert len(renewing.ca.placed) == 3
        nursery.cancel_scope.cancel()


async def test_ari_polling_backs_off_for_an_unresponsive_ca(autojump_clock: trio.abc.Clock) -> None:
    steps: list[str] = []

    async def before(step: str) -> None:
        await trio.lowlevel.checkpoint()
        steps.append(step)
        if step == "renewal info":
            raise IssuanceFailed("what?")

    async with open_renewing(ca=MemoryCa(before)) as renewing, trio.open_nursery() as nursery:
        for number in range(5):
            await renewing.harness.certificates.request(ALICE, certificate_params(domain=f"{number}.example"))
        nursery.start_soon(renewing.run)
        await trio.sleep(DAY)
        assert steps.count("facts") <= 5 + 4  # none has RFC 9773, which may change
        assert "renewal info" not in steps
        assert len(renewing.harness.state.renewals) == 0
        renewing.ca.said = replace(renewing.ca.said, renewal_info=True)
        await trio.sleep(2 * DAY)
        assert 5 * 8 < steps.count("renewal info") < 5 * 24  # 1 min, 2 min, … and then each 6 hours
        nursery.cancel_scope.cancel()


async def test_manual_renewal_starts_immediately_and_forced_renewal_waits_for_budget(
    autojump_clock: trio.abc.Clock,
) -> None:
    frozen = CommonConfig(renewal_freezes=("nov-jan",))
    async with open_renewing(common=frozen) as renewing, trio.open_nursery() as nursery:
        await renewing.harness.certificates.request(ALICE, certificate_params())
        nursery.start_soon(renewing.run)
        renewed = await renewing.harness.certificates.renew(ID, "asked for by alice")
        assert renewed.certificate.renewal_count == 1
        leaf = renewed.certificate.fingerprint
        renewing.harness.state.publish_renewal_state(ID.key, RenewalState(leaf=leaf, forced="operation 7"))
        await trio.sleep(1)
        assert current_certificate(renewing).renewal_count == 2
        assert renewing.harness.state.renewals.get(ID.key) is None
        nursery.cancel_scope.cancel()


async def test_a_freeze_moves_a_renewal_and_lets_nothing_expire(autojump_clock: trio.abc.Clock) -> None:
    months: dict[str, list[int]] = {}

    async def before(step: str) -> None:
        await trio.lowlevel.checkpoint()
        if step == "order":
            months.setdefault(renewing.ca.requests[-1].identifiers[0].value, []).append(renewing.ca.now().month)

    frozen = CommonConfig(renewal_freezes=("jan",))
    async with open_renewing(common=frozen, ca=MemoryCa(before)) as renewing, trio.open_nursery() as nursery:
        await renewing.harness.certificates.request(ALICE, certificate_params(domain="late.example", renewal_days="30"))
        renewing.ca.lifetime = timedelta(days=64)
        await renewing.harness.certificates.request(
            ALICE, certificate_params(domain="early.example", renewal_days="5-20")
        )
        renewing.ca.lifetime = timedelta(days=10)
        await renewing.harness.certificates.request(ALICE, certificate_params(domain="often.example"))
        nursery.start_soon(renewing.run)
        for _ in range(80):
            await trio.sleep(DAY)
            for key, certificate in renewing.harness.state.certificates.items():
                assert parse_go_time(certificate.expires) > renewing.ca.now() + timedelta(hours=6), key
        assert months["late.example"][:2] == [11, 2]  # put off
        assert months["early.example"][:2] == [11, 12]  # it could not wait so long
        assert 1 in months["often.example"]  # nor be done long before
        nursery.cancel_scope.cancel()


async def test_removed_issuer_causes_no_error_and_renewals_resume_when_it_returns(
    autojump_clock: trio.abc.Clock,
) -> None:
    async with open_renewing() as renewing, trio.open_nursery() as nursery:
        await renewing.harness.certificates.request(ALICE, certificate_params())
        settings = renewing.harness.base.context.settings
        both = settings.config
        settings.apply_config(attrs.evolve(both, issuers={}))
        nursery.start_soon(renewing.run)
        await trio.sleep(80 * DAY)
        assert len(renewing.ca.placed) == 1
        assert renewing.failed_rounds == 0
        view = renewing.plans.describe_renewal(current_certificate(renewing))
        assert "issuer 'test' is not configured" in view["reason"]
        settings.apply_config(both)
        await trio.sleep(6 * HOUR)
        assert current_certificate(renewing).renewal_count == 1
        nursery.cancel_scope.cancel()


async def test_a_record_of_the_go_program_is_renewed_at_its_own_date_or_a_new_one(
    autojump_clock: trio.abc.Clock,
) -> None:
    async with open_renewing() as renewing, trio.open_nursery() as nursery:
        dates = {"good": "2027-01-20 10:00:00 +0000 UTC", "bad": "2026-12-01 10:00:00.123 +0000 UTC m=+1.5 x"}
        for name, date in dates.items():
            stored = await renewing.harness.certificates.request(ALICE, certificate_params(domain=f"{name}.example"))
            old = replace(stored.certificate, issued_at=0, renewal_date=date)
            renewing.harness.state.publish_certificate(old)
        nursery.start_soon(renewing.run)
        good, bad = (CertificateId("alice", "test", f"{name}.example") for name in dates)
        assert renewing.plans.plan_renewal(current_certificate(renewing, good), NOW).due == parse_go_time(dates["good"])  # type: ignore[union-attr]
        planned = renewing.plans.plan_renewal(current_certificate(renewing, bad), NOW)
        assert planned is not None
        assert planned.reason.startswith("20-30 days before expiry; the stored renewal_date can't be read")
        await trio.sleep(72 * DAY)
        assert (
            current_certificate(renewing, good).renewal_count == current_certificate(renewing, bad).renewal_count == 1
        )
        nursery.cancel_scope.cancel()


async def test_a_renewal_that_one_leader_has_begun_is_finished_by_the_next_with_the_same_order(
    autojump_clock: trio.abc.Clock,
) -> None:
    storage = MemoryStorage(FixedClock())
    dying = False

    async def before(step: str) -> None:
        await trio.lowlevel.checkpoint()
        if dying and step == "validate":
            scope.cancel()
            await trio.sleep_forever()

    ca = MemoryCa(before)
    with trio.CancelScope() as scope:
        async with open_renewing(storage=storage, ca=ca) as renewing, trio.open_nursery() as nursery:
            first = await renewing.harness.certificates.request(ALICE, certificate_params())
            dying = True
            nursery.start_soon(renewing.run)
            await trio.sleep(80 * DAY)
    assert len(ca.placed) == 2
    dying = False
    async with (
        open_renewing(storage=storage, ca=ca, clock=renewing.harness.base.clock) as renewing,
        trio.open_nursery() as nursery,
    ):
        nursery.start_soon(renewing.run)
        await trio.sleep(5)
        assert current_certificate(renewing).renewal_count == 1
        assert (ca.resumed, len(ca.placed)) == ([ca.placed[1]], 2)
        assert ca.requests[-1].replaces == split_chain(first.cert)[0]
        nursery.cancel_scope.cancel()


async def test_next_leader_keeps_failures_and_renewal_windows(
    autojump_clock: trio.abc.Clock,
) -> None:
    steps: list[str] = []

    async def before(step: str) -> None:
        await trio.lowlevel.checkpoint()
        steps.append(step)

    async with open_renewing(ari=True, ca=MemoryCa(before)) as renewing, trio.open_nursery() as nursery:
        stored = await renewing.harness.certificates.request(ALICE, certificate_params())
        steps.clear()
        renewal_state = RenewalState(
            leaf=stored.certificate.fingerprint,
            ari=AriRenewalWindow(start=NOW + timedelta(days=50), end=NOW + timedelta(days=51)),
            ask_at=NOW + timedelta(hours=5),
            failures=2,
            retry_at=NOW + timedelta(days=55),
        )
        renewing.harness.state.publish_renewal_state(ID.key, renewal_state)
        nursery.start_soon(renewing.run)
        await trio.sleep(4 * HOUR)
        assert steps == []
        renewing.ca.said = IssuerMetadata()  # the CA no longer responds, and its last window still applies
        await trio.sleep(54 * DAY)
        assert current_certificate(renewing).renewal_count == 0
        await trio.sleep(DAY)
        assert current_certificate(renewing).renewal_count == 1
        nursery.cancel_scope.cancel()


def stand_in(renewing: Renewing) -> None:
    """Configure `bare` as the fallback of `test`."""
    settings = renewing.harness.base.context.settings
    issuers = {**settings.issuers, "test": attrs.evolve(settings.issuers["test"], fallback=("bare",))}
    settings.apply_config(attrs.evolve(settings.config, issuers=issuers))


async def test_urgent_renewal_is_tried_without_budget_if_a_fallback_exists(autojump_clock: trio.abc.Clock) -> None:
    async with open_renewing() as renewing, trio.open_nursery() as nursery:
        stand_in(renewing)
        await renewing.harness.certificates.request(ALICE, certificate_params())
        renewing.budget.full = (HOUR, "a limit")
        nursery.start_soon(renewing.run)
        await trio.sleep(80 * DAY)
        assert current_certificate(renewing).renewal_count == 0
        await trio.sleep(2 * DAY)
        assert current_certificate(renewing).renewal_count == 1
        nursery.cancel_scope.cancel()


async def test_long_wait_for_budget_ends_when_the_renewal_becomes_urgent(autojump_clock: trio.abc.Clock) -> None:
    async with open_renewing() as renewing, trio.open_nursery() as nursery:
        stand_in(renewing)
        renewing.ca.lifetime = timedelta(hours=160)
        stored = await renewing.harness.certificates.request(ALICE, certificate_params())
        renewing.budget.full = (7 * DAY, "a limit")
        nursery.start_soon(renewing.run)
        await trio.sleep(143 * HOUR)
        assert current_certificate(renewing) == stored.certificate
        assert renewing.harness.state.get_renewal_state(stored.certificate).waits_for == "a limit"
        await trio.sleep(2 * HOUR)
        assert current_certificate(renewing).renewal_count == 1
        nursery.cancel_scope.cancel()


async def test_each_renewal_stops_waiting_for_budget_at_its_own_urgency(autojump_clock: trio.abc.Clock) -> None:
    async with open_renewing() as renewing, trio.open_nursery() as nursery:
        stand_in(renewing)
        renewing.ca.lifetime = timedelta(hours=160)
        await renewing.harness.certificates.request(ALICE, certificate_params())
        renewing.budget.full = (3 * DAY, "a limit")
        nursery.start_soon(renewing.run)
        await trio.sleep(20 * HOUR)
        await renewing.harness.certificates.request(ALICE, certificate_params(domain="later.example"))
        await trio.sleep(125 * HOUR)
        assert [certificate.renewal_count for _, certificate in renewing.harness.state.certificates.items()] == [1, 0]
        nursery.cancel_scope.cancel()


async def test_urgent_renewal_that_did_not_run_is_retried_soon(autojump_clock: trio.abc.Clock) -> None:
    tries: list[float] = []

    async def before(step: str) -> None:
        await trio.lowlevel.checkpoint()
        if step == "order" and renewing.ca.placed:  # which holds the first one
            tries.append(trio.current_time())
            if len(tries) < 4:
                raise BudgetSpent("no room", retry_after=7 * DAY)

    async with open_renewing(ca=MemoryCa(before)) as renewing, trio.open_nursery() as nursery:
        stand_in(renewing)
        renewing.ca.lifetime = timedelta(hours=160)
        await renewing.harness.certificates.request(ALICE, certificate_params())
        nursery.start_soon(renewing.run)
        await trio.sleep(159 * HOUR)
        assert len(tries) == 4
        assert current_certificate(renewing).renewal_count == 1
        nursery.cancel_scope.cancel()


async def test_unorderable_record_fails_without_affecting_others(
    autojump_clock: trio.abc.Clock,
) -> None:
    async with open_renewing() as renewing, trio.open_nursery() as nursery:
        stored = await renewing.harness.certificates.request(ALICE, certificate_params())
        odd = replace(stored.certificate, domain="not a name")
        renewing.harness.state.publish_certificate(odd)
        nursery.start_soon(renewing.run)
        await trio.sleep(72 * DAY)
        assert current_certificate(renewing).renewal_count == 1
        assert renewing.harness.state.get_renewal_state(odd).cause == "configuration"
        assert renewing.failed_rounds == 0
        nursery.cancel_scope.cancel()


async def test_certificate_just_renewed_by_an_earlier_leader_is_not_ordered_again(
    autojump_clock: trio.abc.Clock,
) -> None:
    async with open_renewing() as renewing:
        certificates = renewing.harness.certificates
        planned = (await certificates.request(ALICE, certificate_params())).certificate
        await certificates.renew(planned.id, "resumed from an earlier process")
        await renewing.renewals._renew_and_release_slot("test", planned, "planned before that")
        assert len(renewing.ca.placed) == 2


@pytest.mark.parametrize(
    "flaw",
    [
        {"defect": "the chain is incomplete", "forced": "defective"},
        {"ari": AriRenewalWindow(start=NOW, end=NOW, revoked=True)},
    ],
)
async def test_repeated_replacement_of_unusable_versions_backs_off(
    autojump_clock: trio.abc.Clock, flaw: dict[str, object]
) -> None:
    async with open_renewing() as renewing, trio.open_nursery() as nursery:
        state = renewing.harness.state
        await renewing.harness.certificates.request(ALICE, certificate_params())
        nursery.start_soon(renewing.run)

        async def measure_minutes_until_replaced() -> int:
            flawed = current_certificate(renewing)
            state.publish_renewal_state(flawed.key, replace(state.get_renewal_state(flawed), **flaw))
            for step in range(60):
                await trio.sleep(10)
                if current_certificate(renewing).fingerprint != flawed.fingerprint:
                    return round(step / 6)
            pytest.fail("the version was not replaced")

        assert [await measure_minutes_until_replaced() for _ in range(4)] == [0, 1, 2, 4]
        await trio.sleep(2 * DAY)
        assert [await measure_minutes_until_replaced() for _ in range(2)] == [0, 1]
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("retry_after", [None, 7 * DAY])
async def test_ca_is_asked_again_before_a_pause_outlasts_the_certificate(
    autojump_clock: trio.abc.Clock, retry_after: float | None
) -> None:
    async with open_renewing(limits="none") as renewing, trio.open_nursery() as nursery:
        harness = renewing.harness
        first = (await harness.certificates.request(ALICE, certificate_params())).certificate
        await trio.sleep((parse_go_time(first.expires) - NOW).total_seconds() - 600)
        harness.budgets.record_failure("test", first.identifiers, IssuerRateLimited("busy", retry_after=retry_after))
        nursery.start_soon(renewing.run)
        await trio.sleep(290)
        assert current_certificate(renewing).renewal_count == (0 if retry_after else 1)
        await trio.sleep(20)
        assert current_certificate(renewing).renewal_count == 1
        nursery.cancel_scope.cancel()
