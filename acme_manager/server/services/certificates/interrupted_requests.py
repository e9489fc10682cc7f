"""Finishes the requests that a crash or a change of leader has interrupted between their writes."""

from __future__ import annotations

from functools import partial

from acme_manager.common.errors import AcmeManagerError
from acme_manager.server.services.access.wiring import AccessServices
from acme_manager.server.services.certificates.moves import CertificateMoves
from acme_manager.server.services.certificates.wiring import CertificateServices
from acme_manager.server.services.orders.wiring import OrderServices
from acme_manager.server.services.runtime.dependencies import NodeDeps

_INTERVAL_SECONDS = 60.0


def schedule_interrupted_requests(
    deps: NodeDeps,
    orders: OrderServices,
    services: CertificateServices,
    moves: CertificateMoves,
    access: AccessServices,
) -> None:
    """Have the leader finish the requests that were interrupted between their writes."""
    work = partial(finish_interrupted_requests, orders, services, moves, access)
    deps.tasks.on_leader.add_periodic_worker(_INTERVAL_SECONDS, "interrupted requests", work)


async def finish_interrupted_requests(
    orders: OrderServices, services: CertificateServices, moves: CertificateMoves, access: AccessServices
) -> None:
    """Run the worker once. Without leftovers, only the first run of a term reads storage."""
    await orders.take_over.wait_until_loaded()
    errors = []
    for finish in (
        access.offboarding.finish_interrupted,
        access.team_deletion.finish_interrupted,
        partial(services.pending_moves.finish_all, moves.finish_interrupted, services.restoration.finish_interrupted),
        orders.pending_csrs.delete_answered,
    ):
        try:
            await finish()
        except AcmeManagerError as error:
            errors.append(error)
    if errors:
        raise errors[0]
