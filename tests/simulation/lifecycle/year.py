"""A year of a fleet of certificates: the real services in virtual time, between CAs and leaders that come and go."""

from __future__ import annotations

import itertools
import math
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterator, MutableMapping
from contextlib import AbstractAsyncContextManager, AsyncExitStack, contextmanager
from datetime import UTC, datetime, timedelta
from random import Random
from typing import Any
from unittest import mock

import attrs
import structlog
import trio
from cryptography.hazmat.primitives.asymmetric import ec
from trio._core import _run as scheduler

from acme_manager.common.errors import (
    AcmeManagerError,
    CertificateExists,
    IssuerRateLimited,
    StillStarting,
    Unavailable,
)
from acme_manager.domain.alerts.visibility import Reader
from acme_manager.domain.certificates.certificate import CertificateId
from acme_manager.domain.certificates.keys import PrivateKey, hash_pem_text
from acme_manager.domain.cluster import formats
from acme_manager.server.ring.storage_guard.identity import StorageIdentity, identity_to_json
from acme_manager.server.services.monitoring.alerts.health.forecasts import build_forecast
from tests.fakes.clock import virtual_clock
from tests.fakes.limits import MAX_REFUSALS_PER_LIMIT
from tests.fakes.single_node import SingleNode
from tests.fakes.storage import MemoryStorage
from tests.simulation.lifecycle.ca import Period, SimulatedCa
from tests.simulation.lifecycle.fleet import ARI, DAY, HOUR, PLAIN, Member, make_fleet
from tests.simulation.lifecycle.history import CertificateHistory, Life
from tests.simulation.lifecycle.node import Node, open_node
from tests.unit.server.services.harness import ALICE, Harness
from tests.unit.server.services.renewal.harness import MovingClock

_WEEK = 7 * DAY
_KEYS = 64
_SECONDS_TO_ELECT = 5.0


@attrs.frozen(kw_only=True)
class Plan:
    """The parameters of a simulation. All randomness derives from `seed`."""

    certificates: int
    seed: int = 0
    length: timedelta = 365 * DAY
    nodes: int = 3
    share_of_ari: float = 0.2  # of the certificates are of the CA that answers RFC 9773
    share_of_short_lived: float = 0.04  # of the certificates live for less than a week
    crowd: int = 400  # of them are for names of one registered domain
    has_ca_faults: bool = True  # outages, slow periods and mass revocations


@attrs.define(kw_only=True)
class Outcome:
    """The results of a simulation."""

    plan: Plan
    book: CertificateHistory
    cas: dict[str, SimulatedCa]
    end: datetime
    handovers: int = 0
    kills: int = 0
    killed_orders: int = 0  # orders in progress when their node was killed
    timed_out: int = 0  # orders that took longer than cert_timeout
    renewal_reasons: Counter[str] = attrs.field(factory=Counter)  # log lines of renewals, by reason
    alarms: Counter[str] = attrs.field(factory=Counter)  # log lines of level error
    lost: list[str] = attrs.field(factory=list)  # missing or unexpected entries in storage or the map
    promises: list[tuple[datetime, datetime]] = attrs.field(factory=list)  # when, and until when nobody is needed
    failed_rounds: float = 0
    cpu: float = 0.0  # seconds

    @property
    def refusals(self) -> list[str]:
        """Return the orders that the CAs rejected because of rate limits."""
        return [refusal for ca in self.cas.values() for refusal in ca.limits.refusals]

    @property
    def expired(self) -> list[Life]:
        """Return the certificates that expired although they could have been renewed."""
        return [life for life in self.book.expired(self.end) if not life.member.for_good]


def simulate(plan: Plan) -> Outcome:
    """Live through all of it."""
    rng, began = Random(plan.seed), time.process_time()
    keys = itertools.cycle([ec.derive_private_key(rng.getrandbits(200) + 1, ec.SECP256R1()) for _ in range(_KEYS)])

    def make_key(_type: object) -> PrivateKey:
        return next(keys)

    # Trio starts tasks in a random order of its own; hypothesis pins it down by the same two names.
    pinned = mock.patch.object(scheduler, "_ALLOW_DETERMINISTIC_SCHEDULING", new=True)
    # Otherwise scheduling would depend on the speed of this machine.
    fast = mock.patch("acme_manager.common.util.concurrency._TIME_SLICE_SECONDS", math.inf)
    # A low threshold causes many index snapshots.
    few = mock.patch("acme_manager.server.services.state.index_snapshot._MIN_CHANGES_WHEN_IDLE", 5)
    here = mock.patch.object(trio.to_thread, "run_sync", _run_here)
    with (
        pinned,
        fast,
        few,
        here,
        mock.patch("acme_manager.server.services.orders.key_reuse.generate_private_key", make_key),
    ):
        scheduler._r.seed(plan.seed)
        outcome = trio.run(_Year(plan, rng).run, clock=virtual_clock())
    outcome.cpu = time.process_time() - began
    return outcome


async def _run_here(work: Callable[..., Any], *arguments: Any, **_: object) -> Any:
    """Run a thread's work inline: virtual time would advance by months while a thread starts."""
    await trio.lowlevel.checkpoint()
    return work(*arguments)


class _Year:
    def __init__(self, plan: Plan, rng: Random) -> None:
        self._plan, self._rng = plan, rng
        self._fleet = make_fleet(
            plan.certificates,
            plan.length,
            rng,
            share_of_ari=plan.share_of_ari,
            share_of_short_lived=plan.share_of_short_lived,
            crowd=plan.crowd,
        )
        self._book = CertificateHistory(self._fleet)
        self._leader: Node | None = None
        self._shared = SingleNode()

    async def run(self) -> Outcome:
        self._clock = MovingClock()
        self._storage = MemoryStorage(self._clock)
        identity = identity_to_json(StorageIdentity(id="simulated", format=formats.NEWEST))
        await self._storage.put("certificates/.acme-manager/identity", identity, expected=0)
        start = self._clock.now()
        self._cas = {
            name: SimulatedCa(name, self._clock, self._book, self._rng, ari=name == ARI) for name in (ARI, PLAIN)
        }
        self._outcome = Outcome(plan=self._plan, book=self._book, cas=self._cas, end=start + self._plan.length)
        if self._plan.has_ca_faults:
            self._spoil(start)
        with _listening(self._outcome):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._lead)
                nursery.start_soon(self._promise)
                for number, member in enumerate(self._fleet):
                    nursery.start_soon(self._customer, member, Random(f"{self._plan.seed} {number}"))
                if self._plan.has_ca_faults:
                    for at, notice, share in ((0.35, timedelta(), 0.3), (0.7, 5 * DAY, 0.6)):
                        nursery.start_soon(self._incident, self._plan.length * at, notice, share)
                await trio.sleep(self._plan.length.total_seconds())
                await self._calm_down()
                await self._take_stock()
                nursery.cancel_scope.cancel()
        return self._outcome

    def _spoil(self, start: datetime) -> None:
        """Bad days for one CA and then the other, so that there is always one of them; a slow one is still there."""
        slots = 16
        for number in range(slots):
            ca = self._cas[(ARI, PLAIN)[number % 2]]
            periods, max_duration = (ca.away, 60 * HOUR) if number % 4 < 2 else (ca.slow, 24 * HOUR)
            begin = start + self._plan.length * (number + self._rng.uniform(0, 0.7)) / slots
            periods.append(Period(begin, begin + self._rng.uniform(HOUR / max_duration, 1) * max_duration))

    async def _lead(self) -> None:
        """Run one leader after another, each for about a week. Every second leader is killed during an order."""
        async with AsyncExitStack() as everybody:
            lives = [await everybody.enter_async_context(AsyncExitStack()) for _ in range(self._plan.nodes)]
            nodes = [await life.enter_async_context(self._node(at)) for at, life in enumerate(lives)]
            for term in itertools.count(1):
                at, abrupt = term % self._plan.nodes, term % 2 == 0
                await self._reign(nodes[at], term, abrupt=abrupt)
                if abrupt:  # what it knew goes with it
                    await lives[at].aclose()
                    nodes[at] = await lives[at].enter_async_context(self._node(at))
                await trio.sleep(self._rng.uniform(0, _SECONDS_TO_ELECT))

    def _node(self, number: int) -> AbstractAsyncContextManager[Node]:
        return open_node(f"node{number}", self._shared, self._storage, self._clock, self._cas)

    async def _reign(self, node: Node, term: int, *, abrupt: bool) -> None:
        async with trio.open_nursery() as nursery:
            node.seat.leading, self._leader = True, node
            nursery.start_soon(node.run_term, term)
            await trio.sleep(_WEEK.total_seconds() * self._rng.uniform(0.8, 1.2))
            if abrupt:
                attempted = self._book.attempted = trio.Event()
                with trio.move_on_after(DAY.total_seconds()):
                    await attempted.wait()
                await trio.sleep(self._rng.uniform(0, 12))
                self._outcome.kills += 1
                self._outcome.killed_orders += len(node.harness.jobs.running_keys())
            self._outcome.handovers += 1
            node.seat.leading, self._leader = False, None
            nursery.cancel_scope.cancel()

    async def _promise(self) -> None:
        """Ask every other day until when people can sleep."""
        while True:
            await trio.sleep(2 * DAY.total_seconds())
            if self._leader is None:
                continue
            services, at = self._leader.harness.services, self._clock.now()
            try:
                collector = services.monitoring.alerts.collector
                forecast = await build_forecast(collector, await collector.report_health(Reader()))
            except StillStarting:
                continue
            until = datetime.max.replace(tzinfo=UTC)
            if forecast.first is not None:
                until = datetime.fromtimestamp(forecast.first.at, UTC)
            self._outcome.promises.append((at, until))

    async def _customer(self, member: Member, rng: Random) -> None:
        """Asks for a certificate until there is one. Ignores the first retry times, which the server must enforce."""
        await trio.sleep(member.joins.total_seconds())
        impatient_retries = MAX_REFUSALS_PER_LIMIT
        while True:
            try:
                if self._leader is not None:
                    await self._leader.harness.certificates.request(ALICE, member.params)
                    return
                pause = 2.0
            except CertificateExists:
                return
            except IssuerRateLimited as error:
                pause = (error.retry_after or 0) + rng.uniform(0, 12 * 3600)
                if impatient_retries:
                    impatient_retries -= 1
                    pause = 2.0
            except Unavailable as error:
                pause = error.retry_after + rng.uniform(0, 600)
            except AcmeManagerError:
                pause = rng.uniform(3600, 6 * 3600)
            await trio.sleep(pause)

    async def _incident(self, after: timedelta, notice: timedelta, share: float) -> None:
        """Simulate a mass revocation: the CA requests renewals, immediately or within days, and then revokes."""
        await trio.sleep(after.total_seconds())
        at = self._clock.now()
        leaves = [leaf for leaf in self._book.in_service(ARI) if self._rng.random() < share]
        window = (at + 30 * HOUR, at + notice * 0.8) if notice else (at - HOUR, at - HOUR / 2)
        self._book.move(leaves, window, at)
        await trio.sleep((notice or 2 * DAY).total_seconds())
        self._book.revoke(leaves, self._clock.now())

    async def _calm_down(self) -> None:
        """Wait until no work is in progress."""
        with trio.fail_after(2 * DAY.total_seconds()):
            while self._leader is None or self._leader.harness.jobs.running_keys():  # noqa: ASYNC110 two conditions, of others
                await trio.sleep(5)

    async def _take_stock(self) -> None:
        """Compare what the CAs have issued with storage and the map."""
        assert self._leader is not None
        harness, lost = self._leader.harness, self._outcome.lost
        for life in self._book.lives.values():
            id = CertificateId(ALICE.username, life.member.params.issuer, life.member.params.domain)
            stored, version = await harness.services.orders.store.read_version(id)
            if life.leaf is None:
                lost += [f"{id}: never issued"] * (not life.member.for_good)
            elif stored is None or self._book.leaf(hash_pem_text(stored.cert)) is not life.leaf:
                lost.append(f"{id}: the newest certificate is not the one in storage")
            elif version != life.issued:
                lost.append(f"{id}: {life.issued} issued, {version} stored")
            elif harness.state.certificates.get(id.key) != stored.certificate:
                lost.append(f"{id}: the map does not say what storage does")
        lost += [
            f"{order_record.certificate.id}: an order is left"
            for order_record in await harness.issuing.open_orders.order_records.read_all()
        ]
        lost += [f"{key}: a challenge is left" for key, _ in self._shared.items("challenge/")]
        lost += [mismatch async for mismatch in self._find_snapshot_errors(harness)]
        self._outcome.failed_rounds = self._leader.failed_rounds

    async def _find_snapshot_errors(self, harness: Harness) -> AsyncIterator[str]:
        """Yield what a first node would miss after all others were stopped."""
        if (snapshot := await harness.reconciler.snapshot.read()) is None:
            yield "there is no picture of the certificates"
            return
        unread = {path.removeprefix("certificates/") for path in snapshot.unread_paths}
        for key in snapshot.entries.keys() | set(harness.state.certificates.keys()) - unread:
            if snapshot.entries.get(key) != harness.state.certificates.entries.get_raw(key):
                yield f"{key}: changed since the picture was made, and not noted"


_REASONS = (
    ("resumed after a restart", "resumed"),
    ("failed", "retry"),
    ("could not be attempted", "retry"),
    ("no later than", "last moment"),
    ("(ARI)", "ari"),
    ("days before expiry", "window"),
    ("stored with the certificate", "stored"),
    ("of its life", "share of life"),
    ("requested", "first"),
)


@contextmanager
def _listening(outcome: Outcome) -> Iterator[None]:
    """Count log events and discard them."""

    def count(_logger: object, level: str, event: MutableMapping[str, Any]) -> MutableMapping[str, Any]:
        if event["event"] == "certificate issued" and "reason" in event:  # else it is only the step
            outcome.renewal_reasons[next((name for text, name in _REASONS if text in event["reason"]), "other")] += 1
        elif event.get("cause") == "timeout":
            outcome.timed_out += 1
        elif level in ("error", "exception", "critical"):
            outcome.alarms[event["event"]] += 1
        raise structlog.DropEvent

    processors = structlog.get_config()["processors"]
    before = [*processors]
    try:
        processors[:] = [count]
        structlog.configure(processors=processors)
        yield
    finally:
        processors[:] = before
        structlog.configure(processors=processors)
