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

from acme_manager.common.config.model import IssuerConfig
from acme_manager.common.errors import AcmeDirectoryUnavailable, IssuanceFailed, StorageUnavailable
from acme_manager.common.ports.challenges import Challenge
from acme_manager.common.ports.clock import Clock
from acme_manager.common.ports.issuance import IssuedChain, IssuerMetadata, OrderRequest, RenewalInfo, TrustBundle
from acme_manager.common.util.pki_files import to_pem
from acme_manager.domain.certificates.keys import encode_public_key_info, read_private_key
from acme_manager.domain.orders.order import AcmeStatus, CaOrder
from acme_manager.domain.private_ca.builtin import is_root_ca
from acme_manager.domain.private_ca.ca_hierarchy import find_root_certificates
from acme_manager.server.issuance.base import ConcurrencyLimitedIssuer
from acme_manager.server.issuance.metrics import IssuanceMetrics
from acme_manager.server.issuance.pki_engine import PkiEngineApi, PrivateCaApi, SigningCaStatus, format_serial_number
from acme_manager.server.issuance.pki_signing import PkiSigner


class PkiIssuer(ConcurrencyLimitedIssuer):
    """Issues and revokes certificates with a role of a Vault or OpenBao PKI engine; see `ports.Issuer`."""

    def __init__(
        self,
        config: IssuerConfig,
        engine: PkiEngineApi,
        metrics: IssuanceMetrics,
        clock: Clock,
        ca: PrivateCaApi,
        *,
        built_in: bool = False,
    ) -> None:
        """For `built_in`, see PkiSigner."""
        super().__init__(config, metrics)
        self._signer = PkiSigner(config, engine, clock, built_in=built_in)
        self._built_in = built_in
        self.ca = ca

    async def check_signing_ca(self) -> SigningCaStatus | None:
        """Return the status of the CA that the last `check_account` has found; None if that CA is unknown."""
        chain = self._signer.ca_chain
        return await self.ca.check_signing_ca(chain) if chain else None

    @override
    async def place_order(self, request: OrderRequest, deadline: float) -> CaOrder:
        return CaOrder(url=f"{self.config.ca_dir_url}#{token_hex(8)}", status=AcmeStatus.READY)

    @override
    async def find_order(self, url: str, request: OrderRequest, deadline: float) -> CaOrder | None:
        return None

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
        return replace(order, status=AcmeStatus.VALID, certificate=await self._signer.sign_csr(request, deadline))

    @override
    async def download_certificate(self, order: CaOrder, request: OrderRequest, deadline: float) -> IssuedChain:
        serial = format_serial_number(self._parse_leaf_certificate(order.certificate).serial_number)
        leaf, *authorities = x509.load_pem_x509_certificates(order.certificate.encode())
        trust = await self.ca.read_trust_store(authorities)
        roots = find_root_certificates(leaf, authorities) if self._built_in and trust.retired_roots else set()
        if roots and roots <= trust.retired_roots:
            raise IssuanceFailed(
                f"issuer '{self.config.name}' can only sign under a retired root, which clients reject. A restore may "
                f"have lost the newer root. Create a root: acme-manager issuer add-root {self.config.name}"
            )
        omitted_root = ""
        if len(authorities) > 1 and is_root_ca(to_pem(authorities[-1:])):
            omitted_root = to_pem([authorities.pop()])
        return IssuedChain(
            to_pem([leaf, *authorities]), f"{self.config.ca_dir_url}/{serial}", omitted_root=omitted_root, trust=trust
        )

    @override
    async def abandon_challenges(self, challenges: Sequence[Challenge]) -> None:
        """Do nothing: a PKI engine has no authorizations to deactivate."""

    @override
    async def check_account(self, deadline: float = math.inf) -> None:
        try:
            await self._signer.check_role_can_sign(deadline)
        except StorageUnavailable as error:
            raise AcmeDirectoryUnavailable(str(error), error.retry_after or 5.0) from error

    @override
    async def check_stored_account(self) -> None:
        """Do nothing: there is no ACME account, since the engine uses the storage's credentials."""

    @override
    async def revoke_certificate(
        self, certificate: str, reason: int | None = None, *, private_key: str = "", deadline: float = math.inf
    ) -> bool:
        leaf = self._parse_leaf_certificate(certificate)
        if private_key and not _private_key_matches_certificate(leaf, private_key):
            raise IssuanceFailed(
                f"issuer '{self.config.name}': the private key does not belong to the certificate, "
                "so the certificate was not revoked; provide the matching key"
            )
        return await self.ca.revoke_certificate(leaf)

    @override
    async def fetch_renewal_info(self, certificate_id: str, deadline: float = math.inf) -> RenewalInfo | None:
        return None

    @override
    async def fetch_metadata(self, deadline: float = math.inf) -> IssuerMetadata:
        return IssuerMetadata(account=self.config.ca_dir_url, private_ca=True)

    @override
    async def fetch_trust_bundle(self) -> TrustBundle:
        return await self.ca.fetch_trust_bundle()


def _private_key_matches_certificate(leaf: x509.Certificate, private_key: str) -> bool:
    try:
        return encode_public_key_info(read_private_key(private_key)) == encode_public_key_info(leaf)
    except ValueError:
        return False
