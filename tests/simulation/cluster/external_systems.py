"""Simulated unreliable services: storage with check-and-set, and a CA. Both check invariants on each request."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import attrs

from acme_manager.server.ring.election.fence import FenceRecord
from acme_manager.server.ring.election.messages import FenceWriteOutcome
from tests.simulation.cluster.harness import Broken, Harness

FENCE = "fence"
TIMEOUT = 5.0


@attrs.frozen
class Record:
    """A certificate in storage. `op` counts the operations on its key; a deletion keeps its place."""

    op: int
    term: int
    order: int = 0
    serial: int = 0
    deleted: bool = False


@attrs.frozen
class Journal:
    """An order in flight."""

    op: int
    term: int
    order: int


Value = FenceRecord | Record | Journal


class Storage:
    """Linearizable, with versions. Requests and answers get lost or late: a write that failed may happen afterwards.

    But the fence record may be read as it was a while ago, and be set back to that by a snapshot.
    """

    def __init__(self, harness: Harness) -> None:
        self._harness = harness
        self.data: dict[str, tuple[int, Value]] = {}
        self.away_until = 0.0
        self.unreachable: dict[str, float] = {}  # until when, by node
        self.flaky = 0.0
        self.slow_answers = 0.0
        self.stale = 0.0  # how many reads of the fence record come from a standby, and how far behind it is at most
        self.behind = 0.0
        self.restored = False  # terms may have begun again with lower numbers than those in other records
        self.fences: list[tuple[float, tuple[int, Value | None]]] = [(0.0, (0, None))]  # and since when each was there
        self.traces: dict[int, float] = {}  # when storage first knew of an order

    def get(self, node: str, key: str, answer: Callable[[tuple[int, Value | None] | None], None]) -> None:
        """Answers (version, value), or None when storage could not be read."""
        self._request(node, lambda: self._read(key), answer, None)

    def put(
        self, node: str, key: str, value: Value, expected: int, answer: Callable[[FenceWriteOutcome], None]
    ) -> None:
        self._request(node, lambda: self._land(node, key, value, expected), answer, FenceWriteOutcome.UNKNOWN)

    def restore(self, seconds: float) -> None:
        """Set the fence record back to what it was so long ago."""
        version, value = self._fence_at(self._harness.now - seconds)
        if isinstance(value, FenceRecord) and value.voters:
            self._harness.note("storage", f"restored: {FENCE} v{version} = {value}")
            self._keep(FENCE, version, value)
            self.restored = True

    def _read(self, key: str) -> tuple[int, Value | None]:
        rng = self._harness.rng
        if key == FENCE and self.stale and rng.random() < self.stale:
            return self._fence_at(self._harness.now - self.behind * rng.random())
        return self.data.get(key, (0, None))

    def _fence_at(self, when: float) -> tuple[int, Value | None]:
        return next((fence for since, fence in reversed(self.fences) if since <= when), self.fences[0][1])

    def _keep(self, key: str, version: int, value: Value) -> None:
        self.data[key] = (version, value)
        if key == FENCE:
            self.fences.append((self._harness.now, (version, value)))

    def _request(self, node: str, act: Callable[[], Any], answer: Callable[[Any], None], failed: Any) -> None:
        harness, rng = self._harness, self._harness.rng
        answered = False

        def reply(result: Any) -> None:
            nonlocal answered
            if not answered:
                answered = True
                answer(result)

        def arrive() -> None:
            if self._reaches(node):
                result = act()
                if rng.random() >= self.flaky:
                    late = rng.uniform(2, 5) if rng.random() < self.slow_answers else 0.0
                    harness.after(self._delay() + late, reply, result)

        if rng.random() >= self.flaky and self._reaches(node):
            harness.after(self._delay(), arrive)
        harness.after(TIMEOUT, reply, failed)

    def _delay(self) -> float:
        rng = self._harness.rng
        late = rng.random() < self.flaky / 2
        return 6 * rng.random() if late else 0.001 + rng.expovariate(1 / 0.004)

    def _reaches(self, node: str) -> bool:
        return self._harness.now >= max(self.away_until, self.unreachable.get(node, 0.0))

    def _land(self, node: str, key: str, value: Value, expected: int) -> FenceWriteOutcome:
        version, current = self.data.get(key, (0, None))
        if not self.fits(version, expected):
            return FenceWriteOutcome.STALE
        self._check(key, current, value)
        self._keep(key, version + 1, value)
        self._harness.note(node, f"storage: {key} v{version + 1} = {value}")
        if isinstance(value, Record | Journal) and value.order:
            self.traces.setdefault(value.order, self._harness.now)
        return FenceWriteOutcome.OK

    def fits(self, version: int, expected: int) -> bool:
        """Check-and-set."""
        return version == expected

    def _check(self, key: str, current: Value | None, value: Value) -> None:
        if current is None:
            return
        if value.term < current.term and not self.restored:
            raise Broken(f"2: term {value.term} wrote {key} over what term {current.term} had written")
        if isinstance(value, FenceRecord) and isinstance(current, FenceRecord):
            if value.term == current.term and value.holder != current.holder:
                raise Broken(f"2: {value.holder} and {current.holder} both wrote term {value.term} into the fence")
            founded = value.voters == (current.claimant,) or not current.voters or not value.voters
            if len({*value.voters} ^ {*current.voters}) > 1 and not (founded or self.restored):
                raise Broken(f"1: the list of voters changed by more than one: {current.voters} -> {value.voters}")
        if isinstance(value, Record) and isinstance(current, Record):
            if value.op <= current.op:
                raise Broken(f"3: operation {value.op} on {key} landed over operation {current.op}")
            if value.serial <= current.serial and not value.deleted:
                raise Broken(f"3: {key} went back from certificate {current.serial} to {value.serial}")


@attrs.frozen
class Order:
    """An order at the CA."""

    number: int
    key: str
    op: int
    term: int
    node: str


class CertificateAuthority:
    """Takes orders and gives certificates; answers get lost."""

    def __init__(self, harness: Harness, storage: Storage) -> None:
        self._harness, self._storage = harness, storage
        self.orders: list[Order] = []
        self._serials: dict[int, int] = {}
        self.flaky = 0.02

    def order(
        self, node: str, key: str, op: int, term: int, leading_since: float, answer: Callable[[int], None]
    ) -> None:
        """Answers the order's number, or 0 when there was no answer."""
        for other in self.orders:
            if (other.key, other.op) == (key, op) and other.term != term:
                self._check(other, term, leading_since)
        order = Order(len(self.orders) + 1, key, op, term, node)
        self.orders.append(order)
        self._harness.note(node, f"CA: {order}")
        lost = self._harness.rng.random() < self.flaky
        self._harness.after(0.02 + 0.1 * self._harness.rng.random(), answer, 0 if lost else order.number)

    def fetch(self, order: int, answer: Callable[[int], None]) -> None:
        """Answers the serial number of the order's certificate, or 0 when there was no answer."""
        serial = self._serials.setdefault(order, len(self._serials) + 1)
        lost = self._harness.rng.random() < self.flaky
        self._harness.after(0.05 + 0.5 * self._harness.rng.random(), answer, 0 if lost else serial)

    def _check(self, other: Order, term: int, leading_since: float) -> None:
        if other.term > term and not self._storage.restored:
            raise Broken(f"4: term {term} orders what term {other.term} has ordered: {other}")
        trace = self._storage.traces.get(other.number)
        if trace is not None and trace < leading_since:
            raise Broken(f"4: term {term} orders again what storage had when it began: {other}")
