"""A node with a notification dispatcher and a mailbox."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from datetime import timedelta
from typing import Any

import attrs

from acme_manager.common.config.model import CommonConfig, NotificationReceiver
from acme_manager.common.errors import NoQuorum
from acme_manager.domain.notifications.messages import Notification
from acme_manager.server.services.monitoring.notifications.dispatcher import NotificationDispatcher
from tests.fakes.single_node import SingleNode
from tests.support.servers.mailbox import SECRET, Mailbox, mailbox
from tests.unit.server.services.harness import NOW, Harness, MovableClock, open_harness


def make_dispatcher(harness: Harness, log: Callable[[Notification], None] = lambda _: None) -> NotificationDispatcher:
    """Create the dispatcher of a node that has just started or become leader."""
    services = harness.services
    return NotificationDispatcher(
        alerts=services.monitoring.alerts.collector,
        context=services.monitoring.alerts.context,
        plans=services.renewal.plans,
        silencer=harness.services.monitoring.silencer,
        notifier=services.monitoring.notifier,
        deps=harness.base,
        record_in_audit_log=log,
    )


@attrs.frozen(kw_only=True)
class Scene:
    harness: Harness
    box: Mailbox
    clock: MovableClock

    def titles(self) -> list[str]:
        return [title for title, _ in self.box.posts]

    async def after(self, node: NotificationDispatcher, **time: float) -> list[str]:
        """Advance time, run the dispatcher, and return the titles of the delivered notifications."""
        before = len(self.box.posts)
        self.clock.at += timedelta(**time)
        await node.send_due_notifications()
        return self.titles()[before:]


@asynccontextmanager
async def scene(**receiver: Any) -> AsyncIterator[Scene]:
    clock = MovableClock()
    async with mailbox() as box:
        receiver_config = NotificationReceiver(**{"name": "hook", "to": box.hook, "signing_secret": SECRET, **receiver})
        async with open_harness(
            common=CommonConfig(notifications=(receiver_config,)), clock=clock, cluster=Ring()
        ) as harness:
            yield Scene(harness=harness, box=box, clock=clock)


class Ring(SingleNode):
    """A cluster that has lost its majority when it does not lead."""

    others: Sequence[str] = ()
    state = "ACTIVE"  # of the others
    elsewhere: str | None = None

    def describe_members(self) -> Sequence[Mapping[str, Any]]:
        return [
            {"name": self.name, "state": "ACTIVE"},
            *({"name": member, "state": self.state} for member in self.others),
        ]

    def explain_why_not_writable(self) -> NoQuorum:
        return NoQuorum("1 of 3 voters is reachable")

    def get_leader_url(self) -> str | None:
        return "http://127.0.0.1" if self.leading else None

    def get_statistics(self) -> dict[str, Any]:
        return {**super().get_statistics(), "leader_since": NOW, "leader_elsewhere": self.elsewhere}
