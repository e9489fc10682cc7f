"""An in-memory CA behind the Issuer port. It signs real certificates, and injects faults that a real CA can't."""

from __future__ import annotations

import itertools
import math
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager, AbstractContextManager, nullcontext
from datetime import UTC, datetime, timedelta
from ipaddress import ip_address

import trio
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, load_pem_private_key
from cryptography.x509.oid import NameOID
from msgspec.structs import replace

from acme_manager.common.errors import IssuanceFailed
from acme_manager.common.ports.challenges import Challenge
from acme_manager.common.ports.issuance import (
    IssuedChain,
    IssuerMetadata,
    OrderRequest,
    PlacedOrder,
    RenewalInfo,
    TrustBundle,
)
from acme_manager.domain.certificates.keys import load_der_csr
from acme_manager.domain.certificates.names import IdentifierType
from acme_manager.domain.orders.order import AcmeStatus, CaOrder
from acme_manager.server.acme_server.lineage import extract_serial_from_ari_id
from tests.fakes.hierarchy import make_ca, to_pem

MEMORY_ROOT = make_ca("Memory Root")
_UPPER_CA = make_ca("Memory Upper CA", MEMORY_ROOT)  # chains have two intermediates, as at Let's Encrypt


class MemoryCa:
    """Issues immediately. To delay or fail a step, pass `before`, which is awaited with the name of each step."""

    def __init__(self, before: Callable[[str], Awaitable[None]] | None = None) -> None:
        self.placed: list[PlacedOrder] = []
        self.resumed: list[PlacedOrder] = []
        self.revoked: list[tuple[str, int | None]] = []
        self.issued: dict[str, IssuedChain] = {}
        self.windows: dict[str, RenewalInfo] = {}  # by serial
        self.requests: list[OrderRequest] = []
        self.now: Callable[[], datetime] = lambda: datetime(2026, 11, 24, 12, tzinfo=UTC)
        self.lifetime = timedelta(days=90)
        self.own_end = datetime(2050, 1, 1, tzinfo=UTC)  # expiry of the signing certificate
        self.backdated = timedelta()  # how long notBefore precedes the time of issuance
        self.crl_url = ""  # the CRL distribution point in issued certificates
        self.purposes: list[x509.ObjectIdentifier] = []
        self.next_serial: Callable[[], int] = x509.random_serial_number
        self.said = IssuerMetadata(renewal_info=True, account="https://ca.test/account/1")
        self.slots = trio.CapacityLimiter(1000)
        self.max_concurrent_orders = 8
        self._before = before or _do_nothing
        self._numbers = itertools.count(1)
        self._key = ec.generate_private_key(ec.SECP256R1())
        self.name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "Memory CA")])

    def acquire_order_slot(self) -> AbstractAsyncContextManager[object]:
        return self.slots

    def count_order_outcome(self) -> AbstractContextManager[None]:
        return nullcontext()

    async def place_order(self, request: OrderRequest, deadline: float) -> CaOrder:
        self.requests.append(request)
        await self._before("order")
        self.placed.append(PlacedOrder(f"https://ca.test/order/{next(self._numbers)}"))
        return CaOrder(url=self.placed[-1].url, status=AcmeStatus.PENDING)

    async def find_order(self, url: str, request: OrderRequest, deadline: float) -> CaOrder | None:
        self.requests.append(request)
        self.resumed.append(PlacedOrder(url))
        return self._valid(url) if url in self.issued else CaOrder(url=url, status=AcmeStatus.PENDING)

    def reserve_order(self, order: CaOrder) -> AbstractContextManager[None]:
        return nullcontext()

    def is_order_awaited(self, order: CaOrder) -> bool:
        return False

    async def get_pending_challenges(
        self, order: CaOrder, request: OrderRequest, challenge_type: str, deadline: float
    ) -> Sequence[Challenge]:
        return [
            Challenge(identifier, challenge_type, f"token-{order.url[-1]}-{identifier.base}", "auth")
            for identifier in request.identifiers
        ]

    async def answer_challenges(self, order: CaOrder, challenges: Sequence[Challenge], deadline: float) -> CaOrder:
        await self._before("validate")
        return replace(order, status=AcmeStatus.READY)

    async def poll_order(self, order: CaOrder, deadline: float) -> CaOrder:
        return order

    async def finalize_order(self, order: CaOrder, request: OrderRequest, deadline: float) -> CaOrder:
        await self._before("finalize")
        self.issued[order.url] = IssuedChain(self._sign(request), order.url.replace("order", "cert"))
        return self._valid(order.url)

    async def download_certificate(self, order: CaOrder, request: OrderRequest, deadline: float) -> IssuedChain:
        await self._before("download")
        return self.issued[order.url]

    async def abandon_challenges(self, challenges: Sequence[Challenge]) -> None: ...

    def _valid(self, url: str) -> CaOrder:
        return CaOrder(url=url, status=AcmeStatus.VALID, certificate=self.issued[url].url)

    async def check_account(self, deadline: float = math.inf) -> None:
        await self._before("check")

    async def check_stored_account(self) -> None:
        await self._before("read account")

    async def revoke_certificate(
        self, certificate: str, reason: int | None = None, *, private_key: str = "", deadline: float = math.inf
    ) -> bool:
        await self._before("revoke")
        leaf = x509.load_pem_x509_certificate(certificate.encode())
        if private_key and not fits(private_key, leaf):
            raise IssuanceFailed("the private key does not belong to the certificate")
        was_valid = not self.has_revoked(certificate)
        self.revoked.append((certificate, reason))
        return was_valid

    def has_revoked(self, certificate: str) -> bool:
        leaf = x509.load_pem_x509_certificate(certificate.encode())
        return any(x509.load_pem_x509_certificate(revoked_pem.encode()) == leaf for revoked_pem, _ in self.revoked)

    async def fetch_renewal_info(self, certificate_id: str, deadline: float = math.inf) -> RenewalInfo | None:
        await self._before("renewal info")
        return self.windows.get(extract_serial_from_ari_id(certificate_id))

    async def fetch_metadata(self, deadline: float = math.inf) -> IssuerMetadata:
        await self._before("facts")
        return self.said

    async def fetch_trust_bundle(self) -> TrustBundle:
        """Return a trust bundle with the CRLs of this private CA and of a second CA."""
        crls = MemoryCa().crl(), self.crl(*(revoked_pem for revoked_pem, _ in self.revoked))
        crl_pems = [x509.load_der_x509_crl(crl).public_bytes(Encoding.PEM).decode() for crl in crls]
        return TrustBundle(roots="", revoked="".join(crl_pems))

    def crl(
        self, *revoked: str, age: timedelta = timedelta(), reason: x509.ReasonFlags = x509.ReasonFlags.superseded
    ) -> bytes:
        """Return a DER CRL that is valid for a week and lists the given PEM certificates."""
        now = self.now() - age
        builder = x509.CertificateRevocationListBuilder().issuer_name(self.name)
        builder = builder.last_update(now).next_update(now + timedelta(days=7))
        for pem in revoked:
            entry = x509.RevokedCertificateBuilder().revocation_date(now)
            entry = entry.add_extension(x509.CRLReason(reason), critical=False)
            serial = x509.load_pem_x509_certificate(pem.encode()).serial_number
            builder = builder.add_revoked_certificate(entry.serial_number(serial).build())
        return builder.sign(self._key, hashes.SHA256()).public_bytes(Encoding.DER)

    def _sign(self, request: OrderRequest) -> str:
        csr = load_der_csr(request.csr)
        start = self.now()
        names = [
            x509.DNSName(identifier.value)
            if identifier.type is IdentifierType.DNS
            else x509.IPAddress(ip_address(identifier.value))
            for identifier in request.identifiers
        ]
        leaf = (
            x509.CertificateBuilder()
            .subject_name(x509.Name([]))
            .issuer_name(self.name)
            .public_key(csr.public_key())
            .serial_number(self.next_serial())
            .not_valid_before(start - self.backdated)
            .not_valid_after(start + self.lifetime)
            .add_extension(x509.SubjectAlternativeName(names), critical=True)
            .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(self._key.public_key()), critical=False)
        )
        if self.purposes:
            leaf = leaf.add_extension(x509.ExtendedKeyUsage(self.purposes), critical=False)
        if self.crl_url:
            distribution_point = x509.DistributionPoint(
                [x509.UniformResourceIdentifier(self.crl_url)], None, None, None
            )
            leaf = leaf.add_extension(x509.CRLDistributionPoints([distribution_point]), critical=False)
        issuer = (
            x509.CertificateBuilder()
            .subject_name(self.name)
            .issuer_name(_UPPER_CA.certificate.subject)
            .public_key(self._key.public_key())
            .serial_number(1)
            .not_valid_before(datetime(2020, 1, 1, tzinfo=UTC))
            .not_valid_after(self.own_end)
            .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
            .sign(_UPPER_CA.key, hashes.SHA256())
        )
        signed = leaf.sign(self._key, hashes.SHA256())
        return to_pem(signed, issuer, _UPPER_CA.certificate)


def fits(private_key: str, leaf: x509.Certificate) -> bool:
    return load_pem_private_key(private_key.encode(), None).public_key() == leaf.public_key()


async def _do_nothing(_step: str) -> None:
    await trio.lowlevel.checkpoint()
