"""The Issuer port for a role of the PKI engine in Vault or OpenBao.

Whoever may use the role proves no names: an order is only a CSR, and nobody else knows of it before that is signed.
"""

from __future__ import annotations

import math
import re
from collections.abc import Awaitable, Callable, Sequence
from secrets import token_hex

import attrs
import structlog
from cryptography.hazmat.primitives.serialization import Encoding
from msgspec.structs import replace
from typing_extensions import override

from acme_manager.config.model import IssuerConfig
from acme_manager.domain.chain import describe_chain
from acme_manager.domain.house_ca import is_root
from acme_manager.domain.keys import asks_for_client_auth, read_csr
from acme_manager.domain.order import AcmeStatus, CaOrder
from acme_manager.errors import DirectoryUnavailable, IssuanceFailed, StorageUnavailable
from acme_manager.issuance.documents import mismatch
from acme_manager.issuance.metrics import IssuanceMetrics
from acme_manager.issuance.paced import PacedIssuer
from acme_manager.issuance.pki_engine import Engine, format_serial
from acme_manager.issuance.pki_revocation import PkiRevoker
from acme_manager.issuance.pki_trust import TrustBundle
from acme_manager.ports import Challenge, Clock, IssuedChain, IssuerFacts, OrderRequest, RenewalInfo, Trust

_log = structlog.get_logger(__name__)
_CA_ENDS = re.compile(r"beyond the expiration of the CA certificate at ([\dT:-]+Z)")


class PkiIssuer(PacedIssuer):
    """See ports.Issuer."""

    def __init__(
        self,
        config: IssuerConfig,
        engine: Engine,
        metrics: IssuanceMetrics,
        clock: Clock,
        revoked_elsewhere: Callable[[], Awaitable[str]],
    ) -> None:
        """`revoked_elsewhere` returns the list (PEM) of a root whose key the engine does not have."""
        super().__init__(config, metrics)
        self._engine = engine
        self._clock = clock
        self._bundle = TrustBundle(engine, clock, revoked_elsewhere)
        self._revoker = PkiRevoker(engine, clock, self._bundle)

    @override
    async def place(self, request: OrderRequest, until: float) -> CaOrder:
        return CaOrder(url=f"{self.config.ca_dir_url}#{token_hex(8)}", status=AcmeStatus.READY)

    @override
    async def find(self, url: str, request: OrderRequest, until: float) -> CaOrder | None:
        return None

    @override
    async def challenges(self, order: CaOrder, request: OrderRequest, type: str, until: float) -> Sequence[Challenge]:
        return ()

    @override
    async def answer(self, order: CaOrder, challenges: Sequence[Challenge], until: float) -> CaOrder:
        return order

    @override
    async def look(self, order: CaOrder, until: float) -> CaOrder:
        return order

    @override
    async def finalize(self, order: CaOrder, request: OrderRequest, until: float) -> CaOrder:
        csr = read_csr(request.csr).public_bytes(Encoding.PEM).decode()
        lifetime = {"ttl": f"{24 * request.days}h"} if request.days else {}
        try:
            signed = await self._engine.ask("POST", f"sign/{self.config.role}", {"csr": csr, **lifetime})
        except IssuanceFailed as refusal:  # unless told otherwise, engines don't shorten what would outlive their CA
            if not (end := _CA_ENDS.search(str(refusal))):
                raise
            signed = await self._engine.ask("POST", f"sign/{self.config.role}", {"csr": csr, "not_after": end[1]})
        if asks_for_client_auth(request.csr) and "client auth" not in describe_chain(signed["certificate"])[0].usages:
            _log.warning("the CA has left out clientAuth, which the CSR asks for", issuer=self.config.name)
        above = signed.get("ca_chain") or [signed["issuing_ca"]]
        if wrong := mismatch("\n".join([signed["certificate"], *above]), attrs.evolve(request, replaces="")):
            if not request.replaces:
                raise IssuanceFailed(f"issuer '{self.config.name}': {wrong}")
            _log.warning("the CA has signed what clients may refuse", issuer=self.config.name, reason=wrong)
        chain = [signed["certificate"], *(above[:-1] if len(above) > 1 and is_root(above[-1]) else above)]
        return replace(order, status=AcmeStatus.VALID, certificate="".join(f"{one.strip()}\n" for one in chain))

    @override
    async def download(self, order: CaOrder, request: OrderRequest, until: float) -> IssuedChain:
        serial = format_serial(self._leaf(order.certificate).serial_number)
        return IssuedChain(order.certificate, f"{self.config.ca_dir_url}/{serial}")

    @override
    async def give_up(self, challenges: Sequence[Challenge]) -> None:
        """There is nothing to give up."""

    @override
    async def check(self, until: float = math.inf) -> None:
        try:
            await self._engine.ask("GET", "cert/ca")
            await self._engine.ask("POST", f"sign/{self.config.role}", {})
        except StorageUnavailable as error:
            raise DirectoryUnavailable(str(error), error.retry_after or 5.0) from error
        except IssuanceFailed as error:
            if '"csr"' not in str(error):  # else only that is missing: the role is there, and we may use it
                raise

    @override
    async def read_account(self) -> None:
        """There is none: the engine is asked as the storage is."""

    @override
    async def revoke(
        self, certificate: str, reason: int | None = None, *, private_key: str = "", until: float = math.inf
    ) -> bool:
        return await self._revoker.revoke(self._leaf(certificate))

    @override
    async def renewal_info(self, certificate_id: str, until: float = math.inf) -> RenewalInfo | None:
        return None

    @override
    async def facts(self, until: float = math.inf) -> IssuerFacts:
        return IssuerFacts(account=self.config.ca_dir_url)

    @override
    async def trust(self) -> Trust:
        return await self._bundle.get()
