"""Finishes the interrupted certificate requests of a test world."""

from acme_manager.services.certificates.wiring import finish_interrupted_requests
from tests.unit.services.harness import World


async def finish_requests(world: World) -> None:
    await finish_interrupted_requests(
        world.services.certificates, world.services.certificate_moves, world.services.access
    )
