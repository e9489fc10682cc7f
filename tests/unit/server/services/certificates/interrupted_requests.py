"""Finishes the interrupted certificate requests of a test harness."""

from acme_manager.server.services.certificates.interrupted_requests import finish_interrupted_requests
from tests.unit.server.services.harness import Harness


async def finish_requests(harness: Harness) -> None:
    await finish_interrupted_requests(
        harness.services.orders,
        harness.services.certificates,
        harness.services.certificate_moves,
        harness.services.access,
    )
