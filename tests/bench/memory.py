"""Measures the leader's memory per certificate, on a complete node in a separate process.

`python -m tests.bench.memory NUMBER` prints the bytes per certificate, both freshly loaded and with months of
accumulated state. No UI pages are requested. Storage generates the certificates; their hosts keep their own keys, so
each record has a CSR.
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

from acme_manager.common.errors import AcmeManagerError
from acme_manager.common.ports.issuance import IssuanceStep
from acme_manager.common.ports.storage import VersionedValue
from acme_manager.common.util.clock import SystemClock
from acme_manager.domain.certificates.certificate import Certificate, StoredCertificate, stored_certificate_to_json
from acme_manager.domain.renewal.plan import AriRenewalWindow, RenewalState, compute_renewal_date
from acme_manager.domain.times import format_go_time, to_unix_milliseconds
from acme_manager.server.app import RunningServer
from acme_manager.server.services.state.state import ClusterState
from tests.bench.event_loop import Store, nodes
from tests.bench.figures import say
from tests.bench.ring_start import memory_of
from tests.support.stored_certificates import StoredCertificates

_DAY = timedelta(days=1)
# certificates
_FEW = 500
_TOGETHER = 100
# seconds
_REST = 3.0
_PAUSE = 0.1
_NAME = slice(-18, -12)  # where a path has the certificate's number


def for_each_certificate(number: int) -> tuple[int, int]:
    """Return the leader's bytes per certificate, both freshly loaded and with months of accumulated state."""
    done = subprocess.run([sys.executable, "-m", __name__, str(number)], check=True, capture_output=True)
    read, lived = map(round, map(float, done.stdout.split()))
    return read, lived


class _Endless(Store):
    """Storage that generates `count` certificates on demand, so that they use no memory."""

    def __init__(self) -> None:
        super().__init__(SystemClock())
        self._stock = StoredCertificates()
        self._now = SystemClock().now()
        self.count = 0

    def secret(self, number: int) -> StoredCertificate:
        """Build a stored certificate that is 1 to 50 days old."""
        made = self._stock.secret(number)
        start = self._now - (1 + number % 50) * _DAY
        at = to_unix_milliseconds(start)
        end = format_go_time(start + 90 * _DAY)
        certificate = replace(
            made.certificate, issuer="test", renewal_days="", expires=end, issued_at=at, updated_at=at
        )
        return attrs.evolve(
            made, certificate=replace(certificate, renewal_date=compute_renewal_date(certificate, "20-30"))
        )

    async def get(self, key: str, version: int | None = None) -> VersionedValue:
        if not key.startswith("certificates/team-"):
            return await super().get(key, version)
        await trio.lowlevel.checkpoint()
        return VersionedValue(stored_certificate_to_json(self.secret(int(key[_NAME]))), 1)

    async def put(self, key: str, value: Mapping[str, object], *, expected: int, **_: object) -> int:
        is_snapshot_part = "/parts/" in key  # never read in this benchmark
        return await super().put(key, {} if is_snapshot_part else value, expected=expected)

    async def list(self, prefix: str, *, skip: str = "") -> Sequence[str]:
        made = range(self.count if prefix == "certificates" else 0)
        return [
            *await super().list(prefix, skip=skip),
            *(f"{prefix}/{self.secret(index).certificate.key}" for index in made),
        ]


async def _measure(number: int) -> None:
    store = _Endless()
    async with nodes(store) as start:
        node = await start(0)
        for first, end in ((0, _FEW), (_FEW, _FEW + number)):  # the first ones show what is needed only once
            before = await _resident()
            store.count = end
            await _insist(node.services.resync)
            read = await _resident()
            for some in range(first, end, _TOGETHER):
                made = [store.secret(index).certificate for index in range(some, some + _TOGETHER)]
                await _insist(partial(_live, made, node))
            lived = await _resident()
    say(f"{(read - before) / number} {(lived - before) / number}")


async def _resident() -> float:
    await trio.sleep(_REST)
    gc.collect()
    return memory_of(os.getpid())[0] * 2**20


async def _live(certificates: Sequence[Certificate], leader: RunningServer) -> None:
    """Add the state that accumulates over time: ARI windows, agent fetches and order attempts."""
    services = leader.services
    state = ClusterState(leader.services.cluster)
    now = services.clock.now()
    for number, certificate in enumerate(certificates):
        window = AriRenewalWindow(start=now + 30 * _DAY, end=now + 32 * _DAY)
        renewal = RenewalState(leaf=certificate.fingerprint, ari=window, ask_at=now + _DAY / 4)
        state.publish_renewal_state(certificate.key, renewal)
        services.activity.fetches.record_fetch(
            certificate.id, by="token 01234567", address="192.0.2.1", user_agent="acme-manager-client/1.0"
        )
        services.activity.counters.count_event("renewed", certificate.id)
        if number % 4 == 0:  # attempts are kept for two weeks
            with services.activity.attempts.record_attempt(certificate.id, "20-30 days before expiry"):
                for step in (
                    IssuanceStep.ORDERED,
                    IssuanceStep.PRESENTED,
                    IssuanceStep.VALIDATED,
                    IssuanceStep.FINALIZED,
                    IssuanceStep.ISSUED,
                ):
                    services.activity.progress.publish_step(certificate.id, step)
    await services.activity.fetches.flush()


async def _insist(work: Callable[[], Awaitable[object]]) -> None:
    """Run an action on the leader, retrying while a busy machine briefly has no leader."""
    while True:
        with suppress(AcmeManagerError):
            await work()
            return
        await trio.sleep(_PAUSE)


if __name__ == "__main__":
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.CRITICAL))
    trio.run(_measure, int(sys.argv[1]))
