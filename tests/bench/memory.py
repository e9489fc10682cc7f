"""What a leader has in memory for each certificate: a whole node, in a process of its own.

`python -m tests.bench.memory NUMBER` prints the bytes for each of so many certificates: as read from storage, and with
what months leave. Nobody looks at pages. Storage makes the certificates up; their hosts have keys of their own, so each
record has a CSR.
"""

from __future__ import annotations

import gc
import logging
import os
import subprocess
import sys
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from datetime import timedelta
from functools import partial

import attrs
import structlog
import trio
from msgspec.structs import replace

from acme_manager.app import RunningServer
from acme_manager.domain.certificate import Certificate, StoredCertificate, stored_certificate_to_json
from acme_manager.domain.renewal_plan import AriRenewalWindow, RenewalState, compute_renewal_date
from acme_manager.domain.times import format_go_time, to_unix_milliseconds
from acme_manager.errors import AcmeManagerError
from acme_manager.ports.issuance import IssuanceStep
from acme_manager.ports.storage import VersionedValue
from acme_manager.services.state.state import ClusterState
from acme_manager.util.clock import SystemClock
from tests.bench.event_loop import Store, nodes
from tests.bench.figures import say
from tests.bench.ring_start import memory_of
from tests.parts.stock import Stock

_DAY = timedelta(days=1)
_FEW, _TOGETHER = 500, 100  # certificates
_REST, _PAUSE = 3.0, 0.1  # seconds
_NAME = slice(-18, -12)  # where a path has the certificate's number


def for_each_certificate(number: int) -> tuple[int, int]:
    """Return the bytes that a leader needs for each: as read from storage, and with what months leave."""
    done = subprocess.run([sys.executable, "-m", __name__, str(number)], check=True, capture_output=True)
    read, lived = map(round, map(float, done.stdout.split()))
    return read, lived


class _Endless(Store):
    """Has `count` certificates that take no memory."""

    def __init__(self) -> None:
        super().__init__(SystemClock())
        self._stock, self._now = Stock(), SystemClock().now()
        self.count = 0

    def secret(self, number: int) -> StoredCertificate:
        """One that is 1 to 50 days old."""
        made, start = self._stock.secret(number), self._now - (1 + number % 50) * _DAY
        at, end = to_unix_milliseconds(start), format_go_time(start + 90 * _DAY)
        one = replace(made.certificate, issuer="test", renewal_days="", expires=end, issued_at=at, updated_at=at)
        return attrs.evolve(made, certificate=replace(one, renewal_date=compute_renewal_date(one, "20-30")))

    async def get(self, key: str, version: int | None = None) -> VersionedValue:
        if not key.startswith("certificates/team-"):
            return await super().get(key, version)
        await trio.lowlevel.checkpoint()
        return VersionedValue(stored_certificate_to_json(self.secret(int(key[_NAME]))), 1)

    async def put(self, key: str, value: Mapping[str, object], *, expected: int) -> int:
        in_picture = "/parts/" in key  # nobody reads it here
        return await super().put(key, {} if in_picture else value, expected=expected)

    async def list(self, prefix: str, *, skip: str = "") -> Sequence[str]:
        made = range(self.count if prefix == "certificates" else 0)
        return [
            *await super().list(prefix, skip=skip),
            *(f"{prefix}/{self.secret(one).certificate.key}" for one in made),
        ]


async def _measure(number: int) -> None:
    store = _Endless()
    async with nodes(store) as start:
        node = await start(0)
        for first, end in ((0, _FEW), (_FEW, _FEW + number)):  # the first ones show what is needed only once
            before, store.count = await _resident(), end
            await _insist(node.services.resync)
            read = await _resident()
            for some in range(first, end, _TOGETHER):
                made = [store.secret(one).certificate for one in range(some, some + _TOGETHER)]
                await _insist(partial(_live, made, node))
            lived = await _resident()
    say(f"{(read - before) / number} {(lived - before) / number}")


async def _resident() -> float:
    await trio.sleep(_REST)
    gc.collect()
    return memory_of(os.getpid())[0] * 2**20


async def _live(certificates: Sequence[Certificate], leader: RunningServer) -> None:
    """Leave what the CA says, agents fetch and orders note."""
    services, state = leader.services, ClusterState(leader.services.cluster)
    now = services.clock.now()
    for number, one in enumerate(certificates):
        window = AriRenewalWindow(start=now + 30 * _DAY, end=now + 32 * _DAY)
        known = RenewalState(leaf=one.fingerprint, ari=window, ask_at=now + _DAY / 4)
        state.publish_renewal_state(one.key, known)
        services.fetches.record_fetch(
            one.id, by="token 01234567", address="192.0.2.1", user_agent="acme-manager-client/1.0"
        )
        services.counters.count_event("renewed", one.id)
        if number % 4 == 0:  # attempts are kept for two weeks
            with services.attempts.record_attempt(one.id, "20-30 days before expiry"):
                for step in (
                    IssuanceStep.ORDERED,
                    IssuanceStep.PRESENTED,
                    IssuanceStep.VALIDATED,
                    IssuanceStep.FINALIZED,
                    IssuanceStep.ISSUED,
                ):
                    services.progress.publish_step(one.id, step)
    await services.fetches.flush()


async def _insist(work: Callable[[], Awaitable[object]]) -> None:
    """Do something as the leader, also if the machine is so busy that there is none for a moment."""
    while True:
        with suppress(AcmeManagerError):
            await work()
            return
        await trio.sleep(_PAUSE)


if __name__ == "__main__":
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.CRITICAL))
    trio.run(_measure, int(sys.argv[1]))
