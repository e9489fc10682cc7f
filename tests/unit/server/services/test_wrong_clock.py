"""A clock that is a year ahead for a minute destroys nothing and leaves no lasting limits."""

from __future__ import annotations

from datetime import timedelta

import pytest
import trio
from prometheus_client import CollectorRegistry
from trio.testing import MockClock

from acme_manager.common.errors import IssuerUnavailable, NoQuorum, NotAuthenticated, NotFound, RateLimited
from acme_manager.server.services.access.invitations import InvitationStore
from acme_manager.server.services.leader.differences import StorageResyncResult, StorageRollbackTracker
from acme_manager.server.services.limits.order_limits import RequestLimit, count_order
from tests.fakes.ca import MemoryCa
from tests.fakes.secrets import DAY
from tests.fakes.single_node import SingleNode
from tests.fakes.storage import MemoryStorage
from tests.unit.server.acme_server.helpers import open_audited
from tests.unit.server.services.access.tokens.cleaner import make_token_cleaner
from tests.unit.server.services.audit.sample_entries import plant_entry
from tests.unit.server.services.certificates.cleanup.harness import open_cleaning, secret
from tests.unit.server.services.certificates.cleanup.samples import build_sample_storage
from tests.unit.server.services.features.bulk_operations.harness import open_operating
from tests.unit.server.services.harness import (
    ALICE,
    NOW,
    MovableClock,
    audit_on,
    certificate_params,
    open_harness,
    token_params,
)
from tests.unit.server.services.monitoring.notifications.harness import make_dispatcher, scene
from tests.unit.server.services.orders.leftover_records import LeftoverRecordSite, leave_records
from tests.unit.server.services.revocation.samples import EXAMPLE, UNREVOKED_PATH, pending_revocations

YEAR = timedelta(days=365)


async def test_token_is_refused_during_clock_error_and_works_afterwards() -> None:
    clock = MovableClock()
    async with open_harness(clock=clock) as harness:
        registry = CollectorRegistry()
        worker = make_token_cleaner(harness, registry)
        token, bearer = await harness.tokens.create_token(token_params(duration="90d"))
        clock.ahead = YEAR
        await worker.report_and_remove_expired()
        with pytest.raises(NotAuthenticated, match="expired"):
            harness.tokens.authenticate(bearer)
        assert registry.get_sample_value("acme_manager_tokens_expired") == 1
        clock.ahead = timedelta()
        await worker.report_and_remove_expired()
        assert harness.tokens.authenticate(bearer) == token


async def test_audit_log_is_not_pruned(autojump_clock: MockClock) -> None:
    clock = MovableClock()
    audit = audit_on(clock=clock)
    with audit.subscribed():
        async with trio.open_nursery() as nursery:
            nursery.start_soon(audit, 1)
            for name in ("one", "two", "three"):
                plant_entry(audit, actor="token x", action="token.create", object=name)
                await trio.sleep(5)
            clock.ahead = 3 * YEAR
            await audit.purge_expired_entries(400 * 86400.0)
            clock.ahead = timedelta()
            assert (await audit.verify_hash_chain()).segments == 3
            nursery.cancel_scope.cancel()


async def test_acme_clients_can_finish_their_orders_and_still_wait_for_approval() -> None:
    async with open_audited(clock := MovableClock(), approval=True) as site:
        client = await site.registered()
        answer, _ = await client.order("www.example.com")
        await site.client().post("new-account", {}, kid="")
        clock.ahead = YEAR
        await site.acme.clean_up_expired_records()
        await site.harness.base.collections.clean_up()
        clock.ahead = timedelta()
        _, order = await client.post(answer.headers["Location"])
        assert (order["status"], len(site.acme.accounts.pending.list_awaiting_approval())) == ("ready", 1)


async def test_cleanup_keeps_versions_that_only_the_wrong_clock_considers_expired() -> None:
    storage = await build_sample_storage(secret(40), secret(60))
    async with open_cleaning(storage, last_version=True) as cleaning:
        cleaning.clock.ahead = YEAR
        await cleaning.cleanup.run_once()
        assert (cleaning.revoked, await cleaning.destroyed()) == ([], [])
        cleaning.clock.at, cleaning.clock.ahead = NOW + 41 * DAY, timedelta()
        await cleaning.cleanup.run_once()
        assert (cleaning.revoked, await cleaning.destroyed()) == ([], [1])


async def test_clean_up_asks_no_ca_to_revoke_what_has_expired_since() -> None:
    async with open_cleaning(await build_sample_storage(secret(5), secret(60))) as cleaning:
        cleaning.clock.ahead = 6 * DAY
        await cleaning.cleanup.run_once()
        assert (cleaning.revoked, await cleaning.destroyed(), cleaning.counted("failed")) == ([], [], 0)


async def test_leftover_txt_record_is_not_abandoned(autojump_clock: MockClock) -> None:
    site = LeftoverRecordSite()
    await leave_records(leader := site.leader(), site.provider, "a")
    site.clock.ahead = YEAR
    assert await leader.run_once() == {"removed": 0, "left": 1}
    site.clock.ahead = timedelta()
    site.provider.failing.clear()
    await trio.sleep(3600)
    assert await leader.run_once() == {"removed": 1, "left": 0}


async def test_a_certificate_that_its_ca_has_yet_to_revoke_is_not_taken_for_expired(autojump_clock: MockClock) -> None:
    down = True

    async def before(step: str) -> None:
        await trio.lowlevel.checkpoint()
        if step == "revoke" and down:
            raise IssuerUnavailable("no answer")

    clock = MovableClock()
    async with open_harness(ca=MemoryCa(before), clock=clock) as harness:
        await harness.certificates.request(ALICE, certificate_params())
        await harness.certificates.update(ALICE, certificate_params(san="shop.example.com", revoke=True))
        clock.ahead = YEAR
        await trio.sleep(3600)
        await pending_revocations(harness).run_once()
        assert len(await harness.storage.list(UNREVOKED_PATH)) == 1
        clock.ahead, down = timedelta(), False
        await trio.sleep(3600)
        assert await pending_revocations(harness).run_once() == {"revoked": 1, "left": 0}
        assert len(harness.ca.revoked) == 1


@pytest.mark.parametrize("ahead", [YEAR, timedelta(hours=2)])
def test_orders_that_were_counted_in_the_future_leave_the_whole_window(ahead: timedelta) -> None:
    limit, used = RequestLimit(window=3600.0, max_requests=2), None
    for _ in range(2):
        used = count_order(used, EXAMPLE, limit, NOW + ahead)
    with pytest.raises(RateLimited):
        count_order(used, EXAMPLE, limit, NOW + ahead)
    assert count_order(used, EXAMPLE, limit, NOW).request_count == 1


async def test_alerts_are_notified_normally_after_clock_correction() -> None:
    async with scene() as now:
        node = make_dispatcher(now.harness)
        now.clock.ahead = YEAR
        now.harness.issuer_health.record_check("test", NoQuorum("connection refused"))
        assert await now.after(node) == []
        now.clock.ahead = timedelta()
        assert await now.after(node, minutes=1) == []
        assert await now.after(node, minutes=15) == ["Issuer test is unavailable"]


async def test_notification_that_failed_during_clock_error_is_retried_soon() -> None:
    async with scene() as now:
        node = make_dispatcher(now.harness)
        now.harness.issuer_health.record_check("test", NoQuorum("connection refused"))
        await now.after(node)
        now.clock.ahead, now.box.unheard = YEAR, "Issuer"
        await now.after(node)
        assert now.harness.services.monitoring.notifier.get_last_attempt("hook").failures == 1
        now.clock.ahead, now.box.unheard = timedelta(), "-"
        now.box.posts.clear()
        assert await now.after(node, minutes=15) == ["Issuer test is unavailable"]


async def test_invitation_created_during_clock_error_expires_after_correction() -> None:
    clock, id = MovableClock(ahead=YEAR), "0" * 32
    invitations = InvitationStore(storage=MemoryStorage(clock), clock=clock, prefix="certificates")
    await invitations.create_invitation(id, "sealed")
    clock.ahead = timedelta()
    with pytest.raises(NotFound):
        await invitations.get_invitation(id)


async def test_storage_rollback_during_clock_error_is_not_shown_for_a_year() -> None:
    clock = MovableClock(ahead=YEAR)
    rollbacks = StorageRollbackTracker(SingleNode(), clock)
    await rollbacks.report_rollback({"certificate": [], "token": []}, StorageResyncResult())
    assert rollbacks.recent_rollback() is not None
    clock.ahead = timedelta()
    assert rollbacks.recent_rollback() is None


@pytest.mark.exhaustive
@pytest.mark.parametrize("ahead", [YEAR, -YEAR])
async def test_operation_replaces_all_certificates_regardless_of_clock_errors(
    ahead: timedelta, autojump_clock: MockClock
) -> None:
    async with open_operating() as operating:
        clock = operating.renewing.harness.services.clock
        operating.renewing.ca.now = clock.now  # its clock is as wrong
        if ahead > timedelta():
            clock.ahead = ahead
        await operating.make(3)
        clock.ahead = min(ahead, timedelta())
        await operating.start(all=True)
        await trio.sleep(60)
        clock.ahead = timedelta()
        await trio.sleep(600)
        assert [certificate.renewal_count for certificate in operating.certificates] == [1, 1, 1]
        assert (await operating.get_status())[0] == "done"


async def test_login_during_clock_error_does_not_last_a_year() -> None:
    clock = MovableClock(ahead=YEAR)
    async with open_harness(clock=clock) as harness:
        sessions = harness.services.access.sessions
        cookie = await sessions.encrypt_session(sessions.log_in_with_api_key("admin"))
        assert await sessions.load_session(cookie) is not None
        clock.ahead = timedelta()
        assert await sessions.load_session(cookie) is None
