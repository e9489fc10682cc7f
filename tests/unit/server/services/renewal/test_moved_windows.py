"""A CA that moves many renewal windows at once raises an alert. Ordinary renewals do not."""

from __future__ import annotations

from datetime import timedelta
from functools import partial
from random import Random

import pytest
import trio
from msgspec.structs import replace

from acme_manager.common.ports.issuance import RenewalInfo
from acme_manager.common.util.concurrency import run_in_background
from acme_manager.domain.certificates.keys import encode_der_integer
from acme_manager.domain.notifications.messages import Notification
from acme_manager.domain.notifications.schedule import list_due_notifications
from acme_manager.domain.notifications.state import NotificationState
from acme_manager.domain.notifications.tracking import track_active_alerts
from acme_manager.domain.renewal.plan import AriRenewalWindow, RenewalState
from acme_manager.domain.text.encoding import encode_base64url
from acme_manager.server.services.monitoring.notifications.dispatcher import NotificationDispatcher
from acme_manager.server.services.renewal.ari import moved_window_entries
from tests.unit.server.services.harness import ALICE, certificate_params
from tests.unit.server.services.monitoring.alerts.receivers import compute_notified_alerts
from tests.unit.server.services.renewal.harness import DAY, HOUR, Renewing, open_renewing

MOVED = 500


async def run_dispatcher(renewing: Renewing, notifications: list[Notification]) -> None:
    """Run the dispatcher every 30 s, as a node does."""
    services = renewing.harness.services
    dispatcher = NotificationDispatcher(
        alerts=services.monitoring.alerts.collector,
        context=services.monitoring.alerts.context,
        plans=services.renewal.plans,
        silencer=services.monitoring.silencer,
        notifier=services.monitoring.notifier,
        deps=renewing.harness.base,
        record_in_audit_log=notifications.append,
    )
    while True:
        await dispatcher.send_due_notifications()
        await trio.sleep(30)


@pytest.mark.exhaustive
async def test_moving_500_windows_causes_one_notification_within_15_minutes(
    autojump_clock: trio.abc.Clock,
) -> None:
    notifications, random = list[Notification](), Random(1)
    async with open_renewing(ari=True) as renewing:
        harness, ca = renewing.harness, renewing.ca
        made = (await harness.certificates.request(ALICE, certificate_params())).certificate
        now = harness.base.clock.now()
        before = AriRenewalWindow(start=now + timedelta(days=59), end=now + timedelta(days=61))
        for number in range(1, MOVED + 1):  # each certificate is polled every six hours
            certificate = replace(made, domain=f"{number}.example", serial=f"{number:x}", fingerprint=str(number))
            ask_at, id = (
                now + timedelta(seconds=random.uniform(0, 6 * HOUR)),
                f"{encode_base64url(b'ca')}.{encode_base64url(encode_der_integer(number))}",
            )
            harness.state.publish_certificate(certificate)
            renewal_state = RenewalState(leaf=str(number), ari_id=id, ari=before, ask_at=ask_at, noted_at=now)
            harness.state.publish_renewal_state(certificate.key, renewal_state)
            ca.windows[certificate.serial] = RenewalInfo(
                start=now + timedelta(days=1), end=now + timedelta(days=2), ask_again=6 * HOUR
            )
        async with run_in_background(renewing.run, partial(run_dispatcher, renewing, notifications)):
            await trio.sleep(15 * 60)
            assert [notification.title for notification in notifications] == [
                "Issuer test asks for early renewal of many certificates"
            ]
            alert = (await compute_notified_alerts(harness.services.monitoring.alerts.collector, None))[
                "windows of test"
            ]
            assert (alert.link, alert.page) == (
                "Replace now",
                "operation-new?kind=replace&ari=on&issuers=test",
            )
            seen = track_active_alerts(NotificationState(), {alert.key: alert}, now.timestamp(), 900.0)
            # All concurrent waiters get it.
            assert list_due_notifications(seen, {alert.key: alert}, now.timestamp(), 900.0)
            await trio.sleep(HOUR / 2)
            assert len(notifications) == 1


@pytest.mark.exhaustive
async def test_half_a_year_of_ordinary_renewals_causes_no_notification(autojump_clock: trio.abc.Clock) -> None:
    async with open_renewing(ari=True) as renewing, trio.open_nursery() as nursery:
        harness, ca = renewing.harness, renewing.ca
        for number in range(3):
            await harness.certificates.request(ALICE, certificate_params(domain=f"{number}.example"))
        nursery.start_soon(renewing.run)
        for _ in range(183):
            for certificate in harness.state.certificates.records():
                start = harness.base.clock.now() + timedelta(days=59)
                info = RenewalInfo(start=start, end=start + timedelta(days=2), ask_again=DAY)
                ca.windows.setdefault(certificate.serial, info)
            await trio.sleep(DAY)
        assert min(certificate.renewal_count for _, certificate in harness.state.certificates.items()) >= 2
        assert renewing.counted("acme_manager_renewal_windows_moved_total", issuer="test") == 0
        assert dict(moved_window_entries(harness.cluster).items()) == {}
        nursery.cancel_scope.cancel()
