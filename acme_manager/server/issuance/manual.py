"""The built-in issuer of imported certificates, which stands for any CA that only a person can reach."""

from __future__ import annotations

import math
from collections.abc import Sequence
from contextlib import AbstractAsyncContextManager, AbstractContextManager, nullcontext

from typing_extensions import override

from acme_manager.common.errors import InvalidRequest
from acme_manager.common.ports.challenges import Challenge
from acme_manager.common.ports.issuance import (
    IssuedChain,
    Issuer,
    IssuerMetadata,
    OrderRequest,
    RenewalInfo,
    TrustBundle,
)
from acme_manager.domain.orders.order import CaOrder

MANUAL_ORDER_MESSAGE = (
    "this server can't order an imported certificate from its CA. Get a CSR with "
    "'acme-manager certificate csr CERTIFICATE' or in the web UI, send the CSR to the CA, and import the certificate "
    "that the CA returns"
)
MANUAL_REVOCATION_MESSAGE = (
    "this server can't revoke an imported certificate. Revoke the certificate at the CA that issued it. Then import a "
    "replacement, or delete the certificate here without revocation"
)


class ManualIssuer(Issuer):
    """Refuses each step that needs the CA, and says what a person has to do instead (features/imports/orders.py)."""

    @property
    @override
    def max_concurrent_orders(self) -> int:
        return 1

    @override
    def acquire_order_slot(self) -> AbstractAsyncContextManager[None]:
        return nullcontext()

    @override
    def count_order_outcome(self) -> AbstractContextManager[None]:
        return nullcontext()

    @override
    async def place_order(self, request: OrderRequest, deadline: float) -> CaOrder:
        raise InvalidRequest(MANUAL_ORDER_MESSAGE, "issuer")

    @override
    async def find_order(self, url: str, request: OrderRequest, deadline: float) -> CaOrder | None:
        return None

    @override
    def reserve_order(self, order: CaOrder) -> AbstractContextManager[None]:
        return nullcontext()

    @override
    def is_order_awaited(self, order: CaOrder) -> bool:
        return False

    @override
    async def get_pending_challenges(
        self, order: CaOrder, request: OrderRequest, challenge_type: str, deadline: float
    ) -> Sequence[Challenge]:
        return ()

    @override
    async def answer_challenges(self, order: CaOrder, challenges: Sequence[Challenge], deadline: float) -> CaOrder:
        return order

    @override
    async def poll_order(self, order: CaOrder, deadline: float) -> CaOrder:
        return order

    @override
    async def finalize_order(self, order: CaOrder, request: OrderRequest, deadline: float) -> CaOrder:
        raise InvalidRequest(MANUAL_ORDER_MESSAGE, "issuer")

    @override
    async def download_certificate(self, order: CaOrder, request: OrderRequest, deadline: float) -> IssuedChain:
        raise InvalidRequest(MANUAL_ORDER_MESSAGE, "issuer")

    @override
    async def abandon_challenges(self, challenges: Sequence[Challenge]) -> None:
        """Do nothing: there are no challenges."""

    @override
    async def check_account(self, deadline: float = math.inf) -> None:
        """Do nothing: there is no account."""

    @override
    async def check_stored_account(self) -> None:
        """Do nothing: there is no account."""

    @override
    async def revoke_certificate(
        self, certificate: str, reason: int | None = None, *, private_key: str = "", deadline: float = math.inf
    ) -> bool:
        raise InvalidRequest(MANUAL_REVOCATION_MESSAGE, "revoke")

    @override
    async def fetch_renewal_info(self, certificate_id: str, deadline: float = math.inf) -> RenewalInfo | None:
        return None

    @override
    async def fetch_metadata(self, deadline: float = math.inf) -> IssuerMetadata:
        raise InvalidRequest(MANUAL_ORDER_MESSAGE, "issuer")

    @override
    async def fetch_trust_bundle(self) -> TrustBundle | None:
        return None
