"""Sends notifications about alerts: from the leader, or without a leader from the first node that can.

The leader stores which notifications were sent (domain/alerts.py). Without a leader no node can write to storage, so
each node keeps its own state and publishes it: the nodes take turns, and a node that sees another's notification stays
silent. The next leader adopts that state, and reports that the cluster has recovered.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from datetime import datetime, timedelta, tzinfo
from typing import TypeVar

import attrs
import msgspec
import structlog
import trio
from msgspec.structs import replace

from acme_manager.config.model import Receiver
from acme_manager.domain import formats
from acme_manager.domain.alerts import (
    DIGEST,
    Ledger,
    Message,
    Trouble,
    about,
    adopt,
    advance,
    arrived,
    attempted,
    caught_up,
    digest,
    digest_due,
    due,
    first_digest,
    plain,
    resting,
    rests,
    settled,
)
from acme_manager.domain.calendar import Calendar, parse_calendar
from acme_manager.domain.formats import RECORD_OWNER
from acme_manager.domain.patterns import Patterns
from acme_manager.domain.renewal_plan import life_of
from acme_manager.domain.titles import title_of
from acme_manager.services.alerts.alerts import Alerts, Mine, Snapshot, of_nodes
from acme_manager.services.alerts.server_url import server_url
from acme_manager.services.alerts.system import LEADER, Surroundings, leaderless, own_troubles
from acme_manager.services.notifications.notifier import Notifier
from acme_manager.services.renewal.plans import Plans
from acme_manager.services.runtime.dependencies import Base
from acme_manager.services.state.state import State
from acme_manager.services.state.tables import Fact
from acme_manager.storage import keys
from acme_manager.util.concurrency import together

_log = structlog.get_logger(__name__)

_TURN = 60.0  # how long each node waits for the node before it
_LOOK_UP = 600.0  # for receiver addresses that are stored as secrets
_LONGEST = 500_000  # OpenBao's Raft accepts twice as much
_LOG = Receiver(name="", to="", after=60.0)  # configured receivers have names
T = TypeVar("T")

Ledgers = dict[str, Ledger]
"""The notification state of each receiver, by name."""

Letter = tuple[str, Message]
"""A target and its message. An empty target means all targets of the address that aren't tracked separately."""


@attrs.define(kw_only=True, eq=False, repr=False)
class Teller:
    """Sends the notifications that are due. Runs as a worker on every node."""

    alerts: Alerts
    plans: Plans
    notifier: Notifier
    base: Base
    log: Callable[[Message], None]  # receives the notifications for administrators
    _ledgers: Ledgers = attrs.field(factory=dict)
    _stored: str = ""  # the states as they are in storage
    _version: int | None = None  # of that record; None: this node does not lead, or has to read it
    _notes: Ledgers = attrs.field(factory=dict)  # only about the no-leader alert
    _looked_up: float = -_LOOK_UP
    _told: Fact = attrs.field(init=False)
    _troubles: Fact = attrs.field(init=False)

    def __attrs_post_init__(self) -> None:
        self._told = Fact(self.base.ring, "told")
        self._troubles = Fact(self.base.ring, "troubles")

    @property
    def around(self) -> Surroundings:
        """The inputs of system alerts: the node, its cluster and its CAs."""
        return self.alerts.around

    async def run_once(self) -> None:
        """Send the notifications that are due. Raises StorageUnavailable, StorageDenied."""
        if trio.current_time() - self._looked_up >= _LOOK_UP:
            self._looked_up = trio.current_time()
            await self.notifier.look_up()
        self._publish(self._troubles, msgspec.json.encode(own_troubles(self.around)), b"[]")
        if self.around.cluster.leads():
            if self.base.state.loaded.is_set():
                await self._lead()
        else:
            self._version = None
            await self._follow()

    # --- as the leader -------------------------------------------------------------------------------------------

    async def _lead(self) -> None:
        if self._version is None:
            secret = await self.base.storage.get_current(keys.NOTIFICATIONS.at(self.base.prefix))
            self._version = secret.version
            self._stored = (secret.value or {}).get("ledgers", "{}")
            self._ledgers = _ledgers(self._stored)
        states = dict[str, Ledger]()
        outgoing = dict[str, Sequence[Letter]]()
        snapshot = await self.alerts.look()
        for receiver in (_LOG, *self.notifier.receivers):
            name = receiver.name
            states[name], outgoing[name] = await self._plan(snapshot, receiver, self._ledgers.get(name))
        await self._keep(states)
        for _, message in outgoing[_LOG.name]:
            self.log(message)
            states[_LOG.name] = arrived(states[_LOG.name], message, self._now())
        await self._deliver(states, outgoing)
        await self._keep(states)
        self._share(states)

    async def _plan(self, seen: Snapshot, receiver: Receiver, known: Ledger | None) -> tuple[Ledger, Sequence[Letter]]:
        address = await self.notifier.address_mark(receiver, known.address if known else "")
        same_address = (other for other in self._ledgers.values() if address and other.address == address)
        state = (known or next(same_address, Ledger())).at(address)
        current_time = self.around.clock.now()
        now = self._now()
        calendar = _quiet(receiver)
        owner_filter = Patterns(receiver.owners).cover if receiver.owners else None
        incidents = self.notifier.keeps_incidents(receiver)
        is_dismissed = self.alerts.hosts.is_dismissed
        alerts = self.alerts.of(seen, owner_filter)
        alerts_by_node = {
            name: _read(value, list[Trouble]) or [] for name, value in self._troubles.all(alive=False).items()
        }
        if owner_filter is None:
            alerts |= {
                alert.key: alert for alert in of_nodes((name, alerts_by_node[name]) for name in self._troubles.all())
            }
            state = adopt(state, self._notes_for(receiver), now, leads=True)
        if receiver.name in self.notifier.tested:  # a test has succeeded, so retry failed notifications now
            self.notifier.tested.discard(receiver.name)
            state = replace(state, attempts={})
        state = first_digest(state, current_time, calendar.zone)
        node_alert_keys = {
            alert.key for node_alerts in alerts_by_node.values() for alert in node_alerts
        }  # also of nodes that are down
        state = caught_up(
            advance(state, alerts, now, receiver.after, node_alert_keys if seen.complete else state.problems)
        )
        if calendar.against(current_time) is not None:
            return state, ()
        outgoing = list[Letter]()
        for target, target_state in {"": state, **state.apart}.items():
            messages = due(target_state, alerts, now, receiver.after, self._link(), is_dismissed, incidents=incidents)
            outgoing += ((target, message) for message in messages)
            month = digest_due(target_state, current_time, calendar.zone) if receiver.digest and not incidents else ""
            if month and not rests(target_state, DIGEST, now):
                lines = await digest_lines(
                    self.base.state, self.plans, current_time, owner_filter, month, calendar.zone, alerts
                )
                outgoing.append((target, digest(month, lines, receiver.name)))
        return attempted(state, (message for target, message in outgoing if not target), now), outgoing

    async def _keep(self, ledgers: Ledgers) -> None:
        """Write the notification states to storage, if they have changed."""
        self._ledgers = dict(ledgers)
        text = msgspec.json.encode(ledgers).decode()
        if self.around.cluster.format() < formats.DELIVERIES or len(text) > _LONGEST:
            text = msgspec.json.encode({name: plain(state) for name, state in ledgers.items()}).decode()
        if text == self._stored:
            return
        # If the write fails, the states must be read again.
        expected = self._version or 0
        self._version = None
        record = {"owner": RECORD_OWNER, "ledgers": text}
        self._version = await self.base.storage.put(keys.NOTIFICATIONS.at(self.base.prefix), record, expected=expected)
        self._stored = text

    # --- without a leader ----------------------------------------------------------------------------------------

    async def _follow(self) -> None:
        """Notify receivers that the cluster has no leader, unless another node does."""
        alert = leaderless(self.around)
        if alert is None and not self._notes:
            return
        alerts = {} if alert is None else {alert.key: alert}
        delay = self._turn() if alert else 0.0
        now = self._now()
        states = dict[str, Ledger]()
        outgoing = dict[str, Sequence[Letter]]()
        for receiver in self.notifier.receivers:
            name = receiver.name
            if receiver.owners:
                continue
            state = adopt(self._notes.get(name, Ledger()), self._notes_for(receiver, alive=True), now, leads=False)
            state = caught_up(advance(state, alerts, now, receiver.after))
            messages = [
                (target, message)
                for target, target_state in {"": state, **state.apart}.items()
                for message in due(target_state, alerts, now, receiver.after + delay, self._link())
            ]
            if alert is None:  # the leader reports the recovery
                for _, message in messages:
                    state = arrived(state, message, now)
            elif _quiet(receiver).against(self.around.clock.now()) is None:
                outgoing[name] = [(target, message) for target, message in messages if not message.over]
            states[name] = state
        await self._deliver(states, outgoing)
        self._share(states)

    def _share(self, ledgers: Ledgers) -> None:
        """Keep each receiver's state of the no-leader alert, and publish the states with a sent notification."""
        self._notes = {name: about(state, LEADER) for name, state in ledgers.items() if LEADER in state.problems}
        notified = {name: plain(state) for name, state in self._notes.items() if state.problems[LEADER].told}
        self._publish(self._told, msgspec.json.encode(notified), b"{}")

    def _turn(self) -> float:
        """Return how many seconds this node lets other nodes go first before it reports a missing leader."""
        names = sorted(member["name"] for member in self.around.cluster.members() if member.get("state") == "ACTIVE")
        own_name = self.around.cluster.name
        return _TURN * (names.index(own_name) if own_name in names else len(names))

    # --- both ----------------------------------------------------------------------------------------------------

    async def _deliver(self, ledgers: Ledgers, letters: Mapping[str, Sequence[Letter]]) -> None:
        """Send messages to all receivers concurrently, and record the outcomes in their states."""

        async def send_to_receiver(receiver: Receiver) -> None:
            unreachable = set[str]()  # targets that get no further message in this run
            for target, message in letters.get(receiver.name, ()):
                if unreachable & {"", target}:
                    continue
                state = ledgers[receiver.name]
                excluded = () if target else [*resting(state, self._now())]
                outcome = await self.notifier.send(receiver, message, only=target, but=excluded)
                ledgers[receiver.name] = settled(state, target, message, outcome, self._now())
                if not outcome.reached and not outcome.refused:
                    unreachable.add(target)

        await together(send_to_receiver, self.notifier.receivers, at_once=4)

    def _link(self) -> str:
        return server_url(self.around.settings, self.around.cluster)

    def _now(self) -> float:
        return self.around.clock.now().timestamp()

    def _publish(self, fact: Fact, value: bytes, nothing: bytes) -> None:
        if value != nothing or fact.of(self.around.cluster.name) is not None:
            fact.tell(value)

    def _notes_for(self, receiver: Receiver, *, alive: bool = False) -> Iterator[Ledger]:
        """Yield the states that nodes published for a receiver while the cluster had no leader."""
        for value in self._told.all(alive=alive).values():
            if (state := _ledgers(value).get(receiver.name)) is not None:
                yield state


def _ledgers(text: str | bytes) -> Ledgers:
    return _read(text, Ledgers) or {}


def _read(text: str | bytes, kind: type[T]) -> T | None:
    try:
        return msgspec.json.decode(text, type=kind)
    except msgspec.DecodeError as error:  # written by a node of another version
        _log.warning(
            "notification history can't be read; some notifications may be repeated. If this recurs, check that all "
            "nodes run the same release",
            error=str(error),
        )
        return None


def _quiet(receiver: Receiver) -> Calendar:
    return parse_calendar((), receiver.quiet_hours, receiver.timezone)


_NAMED = 50
_AHEAD = timedelta(days=31)


async def digest_lines(
    state: State,
    plans: Plans,
    now: datetime,
    mine: Mine | None,
    month: str,
    zone: tzinfo,
    troubles: Mapping[str, Trouble],
) -> Sequence[str]:
    """Return the text of a receiver's digest, line by line."""
    total = 0
    renewed = list[tuple[datetime, str]]()
    upcoming = list[tuple[datetime, str]]()
    async for certificate in state.certificates.each():
        validity = life_of(certificate)
        if validity is None or not (mine is None or mine(certificate.owner)):
            continue
        total += 1
        start = validity.start.astimezone(zone)
        if f"{start:%Y-%m}" == month:
            renewed.append((start, title_of(certificate)))
        plan = plans.plan(certificate, now)
        if plan is not None and plan.due < now + _AHEAD:
            upcoming.append((plan.due.astimezone(zone), title_of(certificate)))
    return [
        f"Certificates: {total:,}",
        "",
        *_listed("Issued or renewed", renewed),
        "",
        *_listed("Automatic renewals in the next 31 days", upcoming),
        "",
        f"Active alerts: {len(troubles) or 'none'}",
        *(f"- {alert.title}" for alert in troubles.values()),
    ]


def _listed(title: str, found: Sequence[tuple[datetime, str]]) -> Iterator[str]:
    yield f"{title}: {len(found):,}" if found else f"{title}: none"
    yield from (f"- {name}, {at:%-d %b}" for at, name in sorted(found)[:_NAMED])
    if len(found) > _NAMED:
        yield f"- and {len(found) - _NAMED:,} more"
