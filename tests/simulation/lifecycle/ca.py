"""An in-memory CA with rate limits, renewal windows, outages and slow periods."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime, timedelta
from random import Random

import attrs
import trio
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ed25519
from cryptography.hazmat.primitives.serialization import Encoding
from msgspec.structs import replace

from acme_manager.common.errors import AcmeProblemDocument, DomainValidationFailed, IssuerRateLimited, IssuerUnavailable
from acme_manager.common.ports.challenges import Challenge
from acme_manager.common.ports.clock import Clock
from acme_manager.common.ports.issuance import IssuedChain, IssuerMetadata, OrderRequest, RenewalInfo
from acme_manager.domain.certificates.keys import compute_ari_certificate_id, hash_pem_text, split_chain
from acme_manager.domain.certificates.names import Identifier
from acme_manager.domain.orders.order import AcmeStatus, CaOrder
from tests.fakes.ca import MemoryCa
from tests.fakes.limits import LetsEncrypt
from tests.simulation.lifecycle.fleet import DAY, HOUR, LIFETIMES
from tests.simulation.lifecycle.history import CertificateHistory, Leaf

_GIVES_UP = 30.0  # seconds that our client tries to reach a CA that is away
_SLOWNESS = 40  # times, on a slow day: some orders take longer than they may
_SHORT_LIVED = 10 * DAY


@attrs.frozen
class Period:
    """A bad time of a CA."""

    start: datetime
    end: datetime

    def covers(self, at: datetime) -> bool:
        """Return True if the period contains the given time."""
        return self.start <= at < self.end


class SimulatedCa(MemoryCa):
    """A CA that issues within its rate limits, records everything in `book`, and keeps all orders."""

    def __init__(self, name: str, clock: Clock, book: CertificateHistory, rng: Random, *, ari: bool) -> None:
        super().__init__()
        self.name_of_issuer, self.book, self.limits = name, book, LetsEncrypt()
        self.refused_limits: list[str] = []
        self.away: list[Period] = []
        self.slow: list[Period] = []
        self.questions = 0
        self.said = IssuerMetadata(renewal_info=ari, profiles=dict.fromkeys(LIFETIMES, ""), account=f"https://{name}/1")
        self.now = clock.now
        self._rng, self._orders = rng, set[str]()
        self._leaves: dict[str, Leaf] = {}  # by the identifiers for questions about renewal
        # Ed25519 signatures are a function of the key and the text, so that a seed gives the same year again.
        self._signer = ed25519.Ed25519PrivateKey.from_private_bytes(rng.randbytes(32))
        self._root = self._certify(
            x509.CertificateBuilder().subject_name(self.name), self._signer.public_key(), 900 * DAY
        )

    async def place_order(self, request: OrderRequest, deadline: float) -> CaOrder:
        """See ports.Issuer."""
        names = _names(request.identifiers)
        self.book.attempt(names, self.now())
        await self._work(0.5, 2)
        replaced = self.book.leaf(hash_pem_text(request.replaces)) if request.replaces else None
        if replaced is not None and replaced.names != names:
            raise AssertionError("an order says that it replaces a certificate for other names")
        # The client omits `replaces` for a CA without ARI, and when the CA reports that the certificate is already
        # replaced.
        replaces = self.said.renewal_info and replaced is not None and not replaced.replaced
        try:
            self.limits.new_order(names, self.now(), replaces=replaces)
        except IssuerRateLimited as error:
            self._record_refusal(error, min(names), is_renewal=bool(request.replaces))
            raise
        url = f"https://{self.name_of_issuer}/order/{self.limits.orders}"
        self._orders.add(url)
        self.book.ordered(names)
        return CaOrder(url=url, status=AcmeStatus.PENDING)

    def _record_refusal(self, error: IssuerRateLimited, name: str, *, is_renewal: bool) -> None:
        """Record the limit. Customers are not paced, so their refusals count by name and retry time."""
        limit = self.limits.refusals[-1]
        if "exact set" in limit:  # each set has its own limit, but the message does not name the set
            limit = f"{limit}, for {name}"
        if not is_renewal and "failed authorizations" not in limit:
            retry_at = self.now() + timedelta(seconds=error.retry_after or 0)
            limit = f"{limit}, for {name} until {retry_at:%Y-%m-%d %H:%M}"
        self.refused_limits.append(limit)

    async def find_order(self, url: str, request: OrderRequest, deadline: float) -> CaOrder | None:
        """See ports.Issuer."""
        return await super().find_order(url, request, deadline) if url in self._orders else None

    async def get_pending_challenges(
        self, order: CaOrder, request: OrderRequest, challenge_type: str, deadline: float
    ) -> Sequence[Challenge]:
        """See ports.Issuer."""
        return [
            Challenge(identifier, challenge_type, f"{order.url[8:]}-{identifier.base}", "proof")
            for identifier in request.identifiers
        ]

    async def answer_challenges(self, order: CaOrder, challenges: Sequence[Challenge], deadline: float) -> CaOrder:
        """See ports.Issuer."""
        await self._work(2, 15)
        names, at = frozenset(str(challenge.identifier) for challenge in challenges), self.now()
        failure = self.book.member(names).failure_at(at)
        if failure is None:
            return replace(order, status=AcmeStatus.READY)
        self._orders.remove(order.url)
        name = min(names)
        self.limits.failed(name, at)
        self.book.refused(names)
        problem = AcmeProblemDocument(f"urn:ietf:params:acme:error:{failure.code}", "not there", 400, name)
        raise DomainValidationFailed(f"{failure.code}: {name} could not be validated", problem)

    async def finalize_order(self, order: CaOrder, request: OrderRequest, deadline: float) -> CaOrder:
        """See ports.Issuer."""
        await self._work(0.1, 1)
        lifetime, at = LIFETIMES[request.profile], self.now().replace(microsecond=0)
        issued = self.issued[order.url] = IssuedChain(self._sign(request), order.url.replace("order", "cert"))
        names = _names(request.identifiers)
        self.limits.issued(names, self.now())
        margin, ideal = lifetime / 100, at + lifetime * (1 / 2 if lifetime < _SHORT_LIVED else 2 / 3)
        leaf = Leaf(
            issuer=self.name_of_issuer,
            names=names,
            start=at,
            end=at + lifetime,
            ari=(ideal - margin, ideal + margin) if self.said.renewal_info else None,
        )
        self.book.made(hash_pem_text(split_chain(issued.chain)[0]), leaf)
        self._leaves[compute_ari_certificate_id(issued.chain)] = leaf
        return self._valid(order.url)

    async def download_certificate(self, order: CaOrder, request: OrderRequest, deadline: float) -> IssuedChain:
        """See ports.Issuer."""
        await self._work(1, 4)
        issued = self.issued[order.url]
        leaf = self.book.leaf(hash_pem_text(split_chain(issued.chain)[0]))
        assert leaf is not None
        self.book.fetched(leaf, self.now())
        return issued

    async def revoke_certificate(self, certificate: str, reason: int | None = None, **_: object) -> bool:
        """Nobody revokes anything in this year but CAs."""
        raise AssertionError("a renewal has revoked a certificate")

    async def fetch_renewal_info(self, certificate_id: str, deadline: float) -> RenewalInfo | None:
        """Return a window like Let's Encrypt's: 1 % of the lifetime, at two thirds of it, or at half if it is short."""
        self.questions += 1
        self._be_there()
        await trio.lowlevel.checkpoint()
        leaf = self._leaves[certificate_id]
        pause = 6 * HOUR if leaf.lifetime < _SHORT_LIVED else DAY
        start, end = leaf.window
        return RenewalInfo(start=start, end=end, ask_again=pause.total_seconds())

    def _sign(self, request: OrderRequest) -> str:
        csr = x509.load_der_x509_csr(request.csr)
        names = [x509.DNSName(identifier.value) for identifier in request.identifiers]
        builder = x509.CertificateBuilder().subject_name(x509.Name([]))
        builder = builder.add_extension(x509.SubjectAlternativeName(names), critical=True)
        return self._certify(builder, csr.public_key(), LIFETIMES[request.profile]) + self._root  # type: ignore[arg-type]

    def _certify(self, builder: x509.CertificateBuilder, key: ed25519.Ed25519PublicKey, lifetime: timedelta) -> str:
        start = self.now().replace(microsecond=0)
        builder = builder.issuer_name(self.name).public_key(key).serial_number(self._rng.getrandbits(64) + 1)
        builder = builder.not_valid_before(start).not_valid_after(start + lifetime)
        key_id = x509.AuthorityKeyIdentifier.from_issuer_public_key(self._signer.public_key())
        builder = builder.add_extension(key_id, critical=False)
        return builder.sign(self._signer, None).public_bytes(Encoding.PEM).decode()

    async def _work(self, least: float, max_seconds: float) -> None:
        """Take some seconds; on a bad day, for nothing."""
        factor = _SLOWNESS if any(period.covers(self.now()) for period in self.slow) else 1
        await trio.sleep(self._rng.uniform(least, max_seconds) * factor)
        if any(period.covers(self.now()) for period in self.away):
            await trio.sleep(_GIVES_UP)
            self._be_there()

    def _be_there(self) -> None:
        if any(period.covers(self.now()) for period in self.away):
            raise IssuerUnavailable(f"{self.name_of_issuer} is away")


def _names(identifiers: Sequence[Identifier]) -> frozenset[str]:
    return frozenset(identifier.value for identifier in identifiers)
