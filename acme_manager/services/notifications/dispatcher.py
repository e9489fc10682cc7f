"""Tells people about problems: the leader does, and without one, the first node that can.

The leader keeps what it has told in storage (domain/alerts.py). Without a leader nobody can write there, so each node
keeps its own notes and publishes them: the nodes take turns, and one that has seen another's notes stays silent. The
next leader takes these notes over, and says when the cluster works again.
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

_TURN = 60.0  # seconds that a node waits for the one before it, when there is no leader
_LOOK_UP = 600.0  # seconds between two looks at addresses that are stored elsewhere
_LONGEST = 500_000  # characters in storage: OpenBao's Raft takes twice as much
_LOG = Receiver(name="", to="", after=60.0)  # stands for the audit log; configured ones have names
T = TypeVar("T")

Ledgers = dict[str, Ledger]
"""By the receiver's name."""

Letter = tuple[str, Message]
"""A message, and the target that it is for; empty: all of the address that are not apart."""


@attrs.define(kw_only=True, eq=False, repr=False)
class Teller:
    """A worker that runs on every node."""

    alerts: Alerts
    plans: Plans
    notifier: Notifier
    base: Base
    log: Callable[[Message], None]  # notes in the audit log what an administrator would be told
    _ledgers: Ledgers = attrs.field(factory=dict)
    _stored: str = ""  # what storage has of them
    _version: int | None = None  # of that record; None: this node does not lead, or has to read it
    _notes: Ledgers = attrs.field(factory=dict)  # what receivers know of the problem that nobody leads
    _looked_up: float = -_LOOK_UP
    _told: Fact = attrs.field(init=False)
    _troubles: Fact = attrs.field(init=False)

    def __attrs_post_init__(self) -> None:
        self._told, self._troubles = Fact(self.base.ring, "told"), Fact(self.base.ring, "troubles")

    @property
    def around(self) -> Surroundings:
        """The node, its cluster and its CAs."""
        return self.alerts.around

    async def run_once(self) -> None:
        """Send what is due. Raises StorageUnavailable, StorageDenied."""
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
            found = await self.base.storage.get_current(keys.NOTIFICATIONS.at(self.base.prefix))
            self._version, self._stored = found.version, (found.value or {}).get("ledgers", "{}")
            self._ledgers = _ledgers(self._stored)
        ledgers, letters = dict[str, Ledger](), dict[str, Sequence[Letter]]()
        seen = await self.alerts.look()
        for receiver in (_LOG, *self.notifier.receivers):
            name = receiver.name
            ledgers[name], letters[name] = await self._plan(seen, receiver, self._ledgers.get(name))
        await self._keep(ledgers)
        for _, message in letters[_LOG.name]:
            self.log(message)
            ledgers[_LOG.name] = arrived(ledgers[_LOG.name], message, self._now())
        await self._deliver(ledgers, letters)
        await self._keep(ledgers)
        self._share(ledgers)

    async def _plan(self, seen: Snapshot, receiver: Receiver, known: Ledger | None) -> tuple[Ledger, Sequence[Letter]]:
        address = await self.notifier.address_mark(receiver, known.address if known else "")
        renamed = (one for one in self._ledgers.values() if address and one.address == address)
        ledger = (known or next(renamed, Ledger())).at(address)
        at, now, calendar = self.around.clock.now(), self._now(), _quiet(receiver)
        mine = Patterns(receiver.owners).cover if receiver.owners else None
        incidents, is_dismissed = self.notifier.keeps_incidents(receiver), self.alerts.hosts.is_dismissed
        troubles = self.alerts.of(seen, mine)
        told = {name: _read(value, list[Trouble]) or [] for name, value in self._troubles.all(alive=False).items()}
        if mine is None:
            troubles |= {one.key: one for one in of_nodes((name, told[name]) for name in self._troubles.all())}
            ledger = adopt(ledger, self._notes_for(receiver), now, leads=True)
        if receiver.name in self.notifier.tested:  # somebody has mended something, and wants to see that it works
            self.notifier.tested.discard(receiver.name)
            ledger = replace(ledger, attempts={})
        ledger = first_digest(ledger, at, calendar.zone)
        last = {one.key for found in told.values() for one in found}  # a node that is down still has them
        ledger = caught_up(advance(ledger, troubles, now, receiver.after, last if seen.complete else ledger.problems))
        if calendar.against(at) is not None:
            return ledger, ()
        letters = list[Letter]()
        for target, own in {"": ledger, **ledger.apart}.items():
            messages = due(own, troubles, now, receiver.after, self._link(), is_dismissed, incidents=incidents)
            letters += ((target, one) for one in messages)
            month = digest_due(own, at, calendar.zone) if receiver.digest and not incidents else ""
            if month and not rests(own, DIGEST, now):
                lines = await digest_lines(self.base.state, self.plans, at, mine, month, calendar.zone, troubles)
                letters.append((target, digest(month, lines, receiver.name)))
        return attempted(ledger, (one for target, one in letters if not target), now), letters

    async def _keep(self, ledgers: Ledgers) -> None:
        """Write the ledgers to storage, if they have changed."""
        self._ledgers = dict(ledgers)
        text = msgspec.json.encode(ledgers).decode()
        if self.around.cluster.format() < formats.DELIVERIES or len(text) > _LONGEST:
            text = msgspec.json.encode({name: plain(one) for name, one in ledgers.items()}).decode()
        if text == self._stored:
            return
        expected, self._version = self._version or 0, None  # if this fails, they have to be read again
        record = {"owner": RECORD_OWNER, "ledgers": text}
        self._version = await self.base.storage.put(keys.NOTIFICATIONS.at(self.base.prefix), record, expected=expected)
        self._stored = text

    # --- without a leader ----------------------------------------------------------------------------------------

    async def _follow(self) -> None:
        """Tell that there is no leader, unless another node does."""
        trouble = leaderless(self.around)
        if trouble is None and not self._notes:
            return
        troubles = {} if trouble is None else {trouble.key: trouble}
        turn, now = self._turn() if trouble else 0.0, self._now()
        notes, letters = dict[str, Ledger](), dict[str, Sequence[Letter]]()
        for receiver in self.notifier.receivers:
            name = receiver.name
            if receiver.owners:
                continue
            ledger = adopt(self._notes.get(name, Ledger()), self._notes_for(receiver, alive=True), now, leads=False)
            ledger = caught_up(advance(ledger, troubles, now, receiver.after))
            messages = [
                (target, one)
                for target, own in {"": ledger, **ledger.apart}.items()
                for one in due(own, troubles, now, receiver.after + turn, self._link())
            ]
            if trouble is None:  # the leader says that it is over
                for _, one in messages:
                    ledger = arrived(ledger, one, now)
            elif _quiet(receiver).against(self.around.clock.now()) is None:
                letters[name] = [(target, one) for target, one in messages if not one.over]
            notes[name] = ledger
        await self._deliver(notes, letters)
        self._share(notes)

    def _share(self, ledgers: Ledgers) -> None:
        """Keep what receivers know of the problem that nobody leads, and publish what they were told."""
        self._notes = {name: about(one, LEADER) for name, one in ledgers.items() if LEADER in one.problems}
        told = {name: plain(one) for name, one in self._notes.items() if one.problems[LEADER].told}
        self._publish(self._told, msgspec.json.encode(told), b"{}")

    def _turn(self) -> float:
        """Return how many seconds other nodes have before this one tells people that there is no leader."""
        names = sorted(one["name"] for one in self.around.cluster.members() if one.get("state") == "ACTIVE")
        own = self.around.cluster.name
        return _TURN * (names.index(own) if own in names else len(names))

    # --- both ----------------------------------------------------------------------------------------------------

    async def _deliver(self, ledgers: Ledgers, letters: Mapping[str, Sequence[Letter]]) -> None:
        """Send messages to all receivers at once, and note in the ledgers what has become of them."""

        async def deliver(receiver: Receiver) -> None:
            silent = set[str]()  # who does not answer gets nothing else now
            for target, message in letters.get(receiver.name, ()):
                if silent & {"", target}:
                    continue
                ledger = ledgers[receiver.name]
                but = () if target else [*resting(ledger, self._now())]
                outcome = await self.notifier.send(receiver, message, only=target, but=but)
                ledgers[receiver.name] = settled(ledger, target, message, outcome, self._now())
                if not outcome.reached and not outcome.refused:
                    silent.add(target)

        await together(deliver, self.notifier.receivers, at_once=4)

    def _link(self) -> str:
        return server_url(self.around.settings, self.around.cluster)

    def _now(self) -> float:
        return self.around.clock.now().timestamp()

    def _publish(self, fact: Fact, value: bytes, nothing: bytes) -> None:
        if value != nothing or fact.of(self.around.cluster.name) is not None:
            fact.tell(value)

    def _notes_for(self, receiver: Receiver, *, alive: bool = False) -> Iterator[Ledger]:
        """Yield what nodes, or those that are `alive`, have told a receiver while there was no leader."""
        for value in self._told.all(alive=alive).values():
            if (ledger := _ledgers(value).get(receiver.name)) is not None:
                yield ledger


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


_NAMED = 50  # certificates in each list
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
    total, renewed, coming = 0, list[tuple[datetime, str]](), list[tuple[datetime, str]]()
    async for one in state.certificates.each():
        life = life_of(one)
        if life is None or not (mine is None or mine(one.owner)):
            continue
        total += 1
        start = life.start.astimezone(zone)
        if f"{start:%Y-%m}" == month:
            renewed.append((start, title_of(one)))
        plan = plans.plan(one, now)
        if plan is not None and plan.due < now + _AHEAD:
            coming.append((plan.due.astimezone(zone), title_of(one)))
    return [
        f"Certificates: {total:,}",
        "",
        *_listed("Issued or renewed", renewed),
        "",
        *_listed("Automatic renewals in the next 31 days", coming),
        "",
        f"Active alerts: {len(troubles) or 'none'}",
        *(f"- {one.title}" for one in troubles.values()),
    ]


def _listed(title: str, found: Sequence[tuple[datetime, str]]) -> Iterator[str]:
    yield f"{title}: {len(found):,}" if found else f"{title}: none"
    yield from (f"- {name}, {at:%-d %b}" for at, name in sorted(found)[:_NAMED])
    if len(found) > _NAMED:
        yield f"- and {len(found) - _NAMED:,} more"
