"""A fake active order that reports its progress to callbacks and uses the test's deadline."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import attrs
import trio

from acme_manager.errors import IssuerUnavailable
from acme_manager.ports.challenges import ChallengeSolver
from acme_manager.ports.issuance import IssuanceStep, IssuedChain, Issuer, OrderRequest, PlacedOrder
from acme_manager.services.orders.driver import OrderDriver

CERTIFICATE_TIMEOUT = 30.0  # seconds
_STATUS = {IssuanceStep.VALIDATED: "ready", IssuanceStep.FINALIZED: "processing"}


@attrs.define
class FakeOrder:
    """Stands in for services.orders.driver.ActiveOrder."""

    request: OrderRequest
    certificate_timeout: float
    placed: Callable[[PlacedOrder], Awaitable[None]]
    step: Callable[[IssuanceStep], None]
    told: Callable[[float], Awaitable[None]] | None
    client_lost: bool
    deadline: float = attrs.field(factory=trio.current_effective_deadline)
    issuer: str = "ca"
    status: str = "pending"

    async def save_placed_order(self, order: PlacedOrder) -> None:
        await self.placed(order)

    def report_step(self, step: IssuanceStep) -> None:
        self.status = _STATUS.get(step, self.status)
        self.step(step)

    def is_client_lost(self) -> bool:
        return self.client_lost

    async def adopt_latest_csr(self) -> None: ...

    async def continue_in_background(self, wait: float) -> None:
        if self.told is None:
            raise IssuerUnavailable(f"the order is still {self.status}; the next check is due in {wait:.0f} s", wait)
        await self.told(wait)


async def obtain(
    issuer: Issuer,
    request: OrderRequest,
    solver: ChallengeSolver,
    *,
    placed: Callable[[PlacedOrder], Awaitable[None]],
    step: Callable[[IssuanceStep], None],
    late: Callable[[float], Awaitable[None]] | None = None,
    resume: PlacedOrder | None = None,
    client_lost: bool = False,
) -> IssuedChain:
    """Obtain a certificate from an issuer, reporting progress to the callbacks."""
    config = getattr(issuer, "config", None)
    certificate_timeout = config.certificate_timeout if config else CERTIFICATE_TIMEOUT
    order = FakeOrder(request, certificate_timeout, placed, step, late, client_lost)
    return await OrderDriver(issuer=issuer, solver=solver, order=order).issue(resume or PlacedOrder(""))  # type: ignore[arg-type]
