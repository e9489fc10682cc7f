"""A fake active order that reports its progress to callbacks and uses the test's deadline."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from contextlib import AbstractContextManager, nullcontext

import attrs
import trio

from acme_manager.common.errors import IssuerUnavailable
from acme_manager.common.ports.challenges import Challenge, ChallengeSolver
from acme_manager.common.ports.issuance import IssuanceStep, IssuedChain, Issuer, OrderRequest, PlacedOrder
from acme_manager.common.util.clock import SystemClock
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.certificates.keys import encode_public_key_info, load_der_csr
from acme_manager.domain.versions.check import check_version
from acme_manager.domain.versions.model import CaKind, Candidate, CurrentVersion, IssuingCa
from acme_manager.server.services.issuers.ca_identity import identify_ca
from acme_manager.server.services.orders.acceptance import AcceptedChain, build_refusal_error, with_issued_chain
from acme_manager.server.services.orders.driver import OrderDriver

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
    ca: IssuingCa | None = None
    deadline: float = attrs.field(factory=trio.current_effective_deadline)
    issuer: str = "ca"
    status: str = "pending"
    last_failure: IssuerUnavailable | None = None
    validation: None = None  # no current version limits the wait

    async def save_placed_order(self, order: PlacedOrder) -> None:
        await self.placed(order)

    def report_step(self, step: IssuanceStep) -> None:
        self.status = _STATUS.get(step, self.status)
        self.step(step)

    async def report_csr_status(self, *, is_sent: bool) -> None: ...

    def report_download(self) -> None: ...

    def awaiting_validation(self) -> AbstractContextManager[None]:
        return nullcontext()

    def report_open_challenges(self, challenges: Sequence[Challenge]) -> None: ...

    def accept(self, issued: IssuedChain) -> AcceptedChain:
        """Run the version check. The current version has no dates, so only a mismatch with the request counts."""
        request = self.request
        planned = Candidate(
            names=request.identifiers,
            ca=self.ca,
            csr=request.csr,
            public_key=encode_public_key_info(load_der_csr(request.csr)),
        )
        current = CurrentVersion(certificate=Certificate(), chain=request.replaces, ca=self.ca)
        verdict = check_version(current, with_issued_chain(planned, issued), (), SystemClock().now())
        if verdict.blocking:
            is_private_ca = self.ca is not None and self.ca.kind is CaKind.PRIVATE
            raise build_refusal_error(
                verdict, verdict.blocking[0].reason, issued.chain, SystemClock().now(), is_private_ca=is_private_ca
            )
        return AcceptedChain(issued=issued, tolerated=verdict.tolerated)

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
    order = FakeOrder(
        request, certificate_timeout, placed, step, late, client_lost, identify_ca(config) if config else None
    )
    driver = OrderDriver(issuer=issuer, solver=solver, order=order)  # type: ignore[arg-type]
    return (await driver.issue(resume or PlacedOrder(""))).issued
