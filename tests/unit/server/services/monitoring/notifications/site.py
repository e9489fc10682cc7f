"""An in-memory node whose notifications are recorded."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import timedelta
from typing import Any

import attrs
import pytest
from msgspec.structs import replace

from acme_manager.common.config.model import CommonConfig, NotificationReceiver
from acme_manager.domain.access.token import Scope
from acme_manager.domain.notifications.delivery import NotificationSendResult
from acme_manager.domain.notifications.messages import Notification
from acme_manager.domain.renewal.plan import RenewalState
from acme_manager.domain.times import format_go_time
from acme_manager.server.services.monitoring.notifications.notifier import Notifier
from tests.unit.server.api.audit.helpers import audited
from tests.unit.server.api.harness import ADMIN, Api, open_api
from tests.unit.server.services.harness import ALICE, NOW, MovableClock, certificate_params
from tests.unit.server.services.monitoring.notifications.harness import make_dispatcher

OWNERS = ("alice", "bob")
ADMINISTRATORS = "administrators"
HEALTHY = 0
FAILING = 1
CRITICAL = 2
EXPIRED = 3
DAYS_LEFT = {HEALTHY: 80, FAILING: 80, CRITICAL: 0.95, EXPIRED: -1}


class Site:
    """A node with one receiver for each owner, and one for the administrators."""

    def __init__(self, api: Api, clock: MovableClock) -> None:
        self.api = api
        self.clock = clock
        self.dispatcher = make_dispatcher(api.harness)
        self.headers = {ADMINISTRATORS: ADMIN} | {owner: api.token(*Scope, username=owner) for owner in OWNERS}
        self.sent: list[tuple[str, Notification]] = []

    async def call(
        self, method: str, path: str, caller: str = ADMINISTRATORS, status: int = 200, **body: object
    ) -> Any:
        response = await self.api.client.open(
            f"/api/v1/{path}", method=method, headers=self.headers[caller], json=body or None
        )
        assert response.status_code == status, await response.get_data()
        return await response.get_json()

    async def silence(self, search: str, caller: str = ADMINISTRATORS, status: int = 201, **changes: str) -> Any:
        (alert,) = await self.call("GET", f"alerts?q={search}", caller)
        body = {"duration": "1h", "reason": "known"} | changes
        return await self.call("POST", f"alerts/{alert['id']}/silence", caller, status, **body)

    async def set_level(self, owner: str, domain: str, level: int) -> None:
        harness = self.api.harness
        key = f"{owner}/test/{domain}"
        if harness.state.certificates.get(key) is None:
            await harness.certificates.request(attrs.evolve(ALICE, username=owner), certificate_params(domain=domain))
        certificate = harness.state.certificates.get(key)
        expires = format_go_time(NOW + timedelta(days=DAYS_LEFT[level]))
        harness.state.publish_certificate(replace(certificate, expires=expires))
        renewal = RenewalState(leaf=certificate.fingerprint)
        if level != HEALTHY:
            renewal = replace(renewal, retry_at=NOW, error="no zone", cause="unknown_zone", cure="person", failures=1)
        harness.state.publish_renewal_state(key, renewal)

    async def dispatch(self, minutes: int = 0) -> set[tuple[str, str]]:
        """Return the receiver and the last word of the alert's key, for each notification of an active alert."""
        self.clock.at += timedelta(minutes=minutes)
        self.sent.clear()
        await self.dispatcher.send_due_notifications()
        return {(name, key.split()[-1]) for name, message in self.sent if not message.over for key in message.about}

    async def restart(self) -> None:
        """Continue as a leader that has only storage."""
        harness = self.api.harness
        for key, _ in list(harness.cluster.items("silence/")):
            harness.cluster.remove(key)
        self.dispatcher = make_dispatcher(harness)
        await harness.base.collections.reconcile(after_rollback=False)


@asynccontextmanager
async def open_site(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Site]:
    async def send(_notifier: Notifier, receiver: NotificationReceiver, message: Notification, **_: object) -> object:
        site.sent.append((receiver.name, message))
        return NotificationSendResult(reached=True)

    monkeypatch.setattr(Notifier, "send", send)
    receivers = tuple(
        NotificationReceiver(
            name=name, to=f"json://127.0.0.1:1/{name}", after=0, owners=(name,) if name in OWNERS else ()
        )
        for name in (ADMINISTRATORS, *OWNERS)
    )
    clock = MovableClock()
    async with open_api(clock=clock, common=CommonConfig(notifications=receivers)) as api, audited(api):
        site = Site(api, clock)
        await site.dispatch()
        yield site
