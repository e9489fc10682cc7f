"""Implements the Issuer port for a role of the PKI engine in Vault or OpenBao.

A role requires no validation of names. An order is only a CSR, and exists only in this process until it is signed.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from secrets import token_hex

from cryptography import x509
from msgspec.structs import replace
from typing_extensions import override

from acme_manager.config.model import IssuerConfig
from acme_manager.domain.keys import read_private_key, spki
from acme_manager.domain.order import AcmeStatus, CaOrder
from acme_manager.errors import DirectoryUnavailable, IssuanceFailed, StorageUnavailable
from acme_manager.issuance.base import PacedIssuer
from acme_manager.issuance.metrics import IssuanceMetrics
from acme_manager.issuance.pki_engine import Engine, PrivateCa, format_serial
from acme_manager.issuance.pki_signing import PkiSigner
from acme_manager.ports.challenges import Challenge
from acme_manager.ports.clock import Clock
from acme_manager.ports.issuance import IssuedChain, IssuerFacts, OrderRequest, RenewalInfo, Trust


class PkiIssuer(PacedIssuer):
    """Issues and revokes certificates with a role of a Vault or OpenBao PKI engine; see `ports.Issuer`."""

    def __init__(
        self,
        config: IssuerConfig,
        engine: Engine,
        metrics: IssuanceMetrics,
        clock: Clock,
        ca: PrivateCa,
        *,
        built_in: bool = False,
    ) -> None:
        """For `built_in`, see PkiSigner."""
        super().__init__(config, metrics)
        self._signer = PkiSigner(config, engine, clock, built_in=built_in)
        self.ca = ca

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
        return replace(order, status=AcmeStatus.VALID, certificate=await self._signer.sign(request, until))

    @override
    async def download(self, order: CaOrder, request: OrderRequest, until: float) -> IssuedChain:
        serial = format_serial(self._leaf(order.certificate).serial_number)
        return IssuedChain(order.certificate, f"{self.config.ca_dir_url}/{serial}")

    @override
    async def give_up(self, challenges: Sequence[Challenge]) -> None:
        """Do nothing: a PKI engine has no authorizations to deactivate."""

    @override
    async def check(self, until: float = math.inf) -> None:
        try:
            await self._signer.check(until)
        except StorageUnavailable as error:
            raise DirectoryUnavailable(str(error), error.retry_after or 5.0) from error

    @override
    async def read_account(self) -> None:
        """Do nothing: there is no ACME account, since the engine uses the storage's credentials."""

    @override
    async def revoke(
        self, certificate: str, reason: int | None = None, *, private_key: str = "", until: float = math.inf
    ) -> bool:
        leaf = self._leaf(certificate)
        if private_key and not _is_key_of(leaf, private_key):
            raise IssuanceFailed(
                f"issuer '{self.config.name}': the private key does not belong to the certificate, "
                "so the certificate was not revoked; provide the matching key"
            )
        return await self.ca.revoke(leaf)

    @override
    async def renewal_info(self, certificate_id: str, until: float = math.inf) -> RenewalInfo | None:
        return None

    @override
    async def facts(self, until: float = math.inf) -> IssuerFacts:
        return IssuerFacts(account=self.config.ca_dir_url, private_ca=True)

    @override
    async def trust(self) -> Trust:
        return await self.ca.trust()


def _is_key_of(leaf: x509.Certificate, private_key: str) -> bool:
    try:
        return spki(read_private_key(private_key)) == spki(leaf)
    except ValueError:
        return False
