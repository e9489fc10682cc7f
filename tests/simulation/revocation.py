"""`scripts/simulate revocation`: a bulk operation replaces all certificates of a CA after a mass revocation.

The services are the real ones, with the pace and the number of orders that the real client learns, in virtual time.
"""

from __future__ import annotations

import argparse
import logging
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from datetime import timedelta
from random import Random

import attrs
import httpx
import structlog
import trio
from prometheus_client import CollectorRegistry

from acme_manager.common.config.model import CommonConfig, IssuerConfig
from acme_manager.common.ports.issuance import IssuedChain, OrderRequest, RenewalInfo
from acme_manager.common.storage.keys import build_certificate_path
from acme_manager.common.util.concurrency import run_in_background
from acme_manager.domain.certificates.certificate import stored_certificate_to_json
from acme_manager.domain.certificates.keys import compute_ari_certificate_id
from acme_manager.domain.orders.order import CaOrder
from acme_manager.server.issuance.client import AcmeClient, CaRetryPolicy
from acme_manager.server.issuance.issuer import AcmeIssuer
from acme_manager.server.issuance.metrics import IssuanceMetrics
from acme_manager.server.issuance.transport import CaTransport, open_ca_transport
from tests.bench.figures import say, table
from tests.fakes.ca import MemoryCa
from tests.fakes.clock import virtual_clock
from tests.fakes.limits import Gate, LetsEncrypt
from tests.fakes.storage import MemoryStorage
from tests.support.stored_certificates import issued
from tests.unit.server.services.features.bulk_operations.harness import open_operating
from tests.unit.server.services.harness import NOW
from tests.unit.server.services.renewal.harness import MovingClock

HOUR = timedelta(hours=1)
LETS_ENCRYPT = "https://acme-v02.api.letsencrypt.org/directory"
_STEPS = {  # requests, and seconds that the CA and DNS need meanwhile
    "facts": (0, 0.0),
    "order": (2, 0.5),
    "validate": (2, 6.0),
    "finalize": (2, 1.0),
    "download": (1, 0.1),
    "renewal info": (1, 0.0),
}
_PARTS = 12


@attrs.frozen(kw_only=True)
class Outcome:
    """The results for a fleet. Seconds count from the start of the operation."""

    done: Sequence[float]  # when each was replaced
    refusals: Sequence[str]  # orders that the CA has refused for its rate limits
    refused: int  # requests, likewise
    requests: int
    cpu: float  # seconds, from the start of the operation

    @property
    def paces(self) -> Sequence[float]:
        """Certificates per second, in twelfths of the time."""
        length = self.done[-1] / _PARTS
        counts = [0] * _PARTS
        for at in self.done:
            counts[min(int(at / length), _PARTS - 1)] += 1
        return [count / length for count in counts]


class _Wire(httpx.AsyncBaseTransport):
    """The network between the real client and the gate of the CA."""

    def __init__(self, gate: Gate) -> None:
        self._gate = gate

    async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
        accepted, seconds = self._gate.answer(trio.current_time())
        await trio.sleep(seconds)
        headers = {} if accepted else {"Retry-After": f"{self._gate.retry_after:.0f}"}
        return httpx.Response(200 if accepted else 429, headers=headers, stream=httpx.ByteStream(b""))


class _Ca(MemoryCa):
    """Has the limits of Let's Encrypt; each of its steps takes requests and time."""

    def __init__(self, transport: CaTransport, issuer: AcmeIssuer, rng: Random) -> None:
        super().__init__(self._work)
        self.limits = LetsEncrypt()
        self._transport, self._issuer, self._rng = transport, issuer, rng
        self._new: set[str] = set()  # identifiers of the certificates that it has issued

    def acquire_order_slot(self) -> AbstractAsyncContextManager[object]:
        return self._slot()

    @asynccontextmanager
    async def _slot(self):
        async with self._issuer.acquire_order_slot():
            yield
        self.max_concurrent_orders = self._issuer.max_concurrent_orders

    async def place_order(self, request: OrderRequest, deadline: float) -> CaOrder:
        self.limits.new_order(_names(request), self.now(), replaces=bool(request.replaces))
        return await super().place_order(request, deadline)

    async def download_certificate(self, order: CaOrder, request: OrderRequest, deadline: float) -> IssuedChain:
        downloaded = await super().download_certificate(order, request, deadline)
        self.limits.issued(_names(request), self.now())
        self._new.add(compute_ari_certificate_id(downloaded.chain))
        return downloaded

    async def fetch_renewal_info(self, certificate_id: str, deadline: float) -> RenewalInfo:
        """Request replacement now for certificates from before the operation, and in two months for new ones."""
        await self._work("renewal info")
        start = self.now() + timedelta(days=60) if certificate_id in self._new else NOW - HOUR
        return RenewalInfo(start=start, end=start + HOUR / 2, ask_again=6 * HOUR.total_seconds())

    async def _work(self, step: str) -> None:
        requests, seconds = _STEPS[step]
        for _ in range(requests):
            while not (await self._transport.send_request("GET", LETS_ENCRYPT)).ok:  # noqa: ASYNC110 it is about time
                await trio.sleep(self._rng.uniform(1, 2))
        await trio.sleep(seconds * self._rng.uniform(0.5, 2))


def _names(request: OrderRequest) -> set[str]:
    return {identifier.value for identifier in request.identifiers}


def simulate(certificates: int, seed: int = 0, log_progress: Callable[[str], object] = lambda _: None) -> Outcome:
    """Simulate the replacement of a fleet. `log_progress` periodically receives a status line."""
    return trio.run(_replace, certificates, Random(seed), log_progress, clock=virtual_clock())


async def _replace(certificates: int, rng: Random, log_progress: Callable[[str], object]) -> Outcome:
    clock, gate = MovingClock(), Gate(rate=250, burst=125, retry_after=60)
    storage = MemoryStorage(clock)
    for _, secret in issued([f"h{number}.t{number // 10}.example" for number in range(certificates)], "test", NOW):
        key = build_certificate_path("certificates", secret.certificate.id)
        await storage.put(key, stored_certificate_to_json(secret), expected=0)
    config, metrics = (
        IssuerConfig(name="test", ca_dir_url=LETS_ENCRYPT),
        IssuanceMetrics.for_registry(CollectorRegistry()),
    )
    async with open_ca_transport(config, CommonConfig(), {}, metrics, clock, http_transport=_Wire(gate)) as transport:
        client = AcmeClient(transport, CaRetryPolicy.from_config(CommonConfig()))
        ca = _Ca(transport, AcmeIssuer(config, client, None, metrics, clock, lambda _: True), rng)
        async with (
            open_operating(ari=True, storage=storage, ca=ca, limits="letsencrypt") as operating,
            run_in_background(operating.renewing.harness.services.renewal.crls),  # early renewals wait for the CRL
        ):
            started_at = clock.now().timestamp()
            cpu = time.process_time()
            await operating.start(ari=True)
            with trio.fail_after(10 * HOUR.total_seconds()):
                while (status := await operating.get_status())[0] != "done":
                    log_progress(
                        f"{(clock.now().timestamp() - started_at) / 60:.0f} minutes: {status[1].done} replaced"
                    )
                    await trio.sleep(300)
            cpu = time.process_time() - cpu
            done = sorted(certificate.issued_at / 1000 - started_at for certificate in operating.certificates)
            assert {certificate.renewal_count for certificate in operating.certificates} == {1}
    return Outcome(done=done, refusals=ca.limits.refusals, refused=gate.refused, requests=gate.answered, cpu=cpu)


def main(arguments: Sequence[str]) -> int:
    """0: every promise was kept."""
    parser = argparse.ArgumentParser(prog="scripts/simulate revocation", description=__doc__)
    parser.add_argument("--certificates", type=int, default=5000, help="how many (5000)")
    parser.add_argument("--seed", type=int, default=0, help="what everything is drawn from (0)")
    given = parser.parse_args(arguments)
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.ERROR))
    outcome = simulate(given.certificates, given.seed, say)
    say(report(outcome))
    return min(len(outcome.refusals) + outcome.refused, 1)


def report(outcome: Outcome) -> str:
    """The figures."""
    certificates = len(outcome.done)
    facts = {
        "certificates": str(certificates),
        "minutes until the last was replaced": f"{outcome.done[-1] / 60:.1f}",
        "per second, in twelfths of that": " ".join(f"{pace:.1f}" for pace in outcome.paces),
        "orders refused for rate limits": str(len(outcome.refusals)),
        "requests": f"{outcome.requests}, {outcome.refused} refused",
        "CPU": f"{1000 * outcome.cpu / certificates:.1f} ms for each certificate",
    }
    return table([("what", "figure"), *facts.items()])


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
