"""Helpers for issuance tests: solvers that use pebble-challtestsrv, and an issuer with short retry delays."""

from __future__ import annotations

import base64
import hashlib
from collections.abc import AsyncIterator, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, contextmanager
from datetime import timedelta
from pathlib import Path

import attrs
import pytest
import trio
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding
from prometheus_client import CollectorRegistry

from acme_manager.common.config.model import CommonConfig, IssuerConfig
from acme_manager.common.ports.challenges import Challenge, ChallengeRecord, ChallengeSolver
from acme_manager.common.ports.issuance import IssuanceStep, IssuedChain, Issuer, OrderRequest, PlacedOrder
from acme_manager.common.ports.storage import Storage
from acme_manager.common.util.clock import SystemClock
from acme_manager.domain.certificates.keys import KeyType, PrivateKey, create_csr, generate_private_key
from acme_manager.domain.certificates.names import parse_identifier
from acme_manager.server.issuance.account_store import AccountStorageLocation
from acme_manager.server.issuance.issuer import AcmeIssuer, open_acme_issuer
from tests.fakes.order import obtain
from tests.fakes.storage import MemoryStorage
from tests.support.program import WAIT_TIMEOUT_SECONDS
from tests.support.servers.challtestsrv import Challtestsrv

ACCOUNT = "certificates/.acme-manager/accounts/ca"  # path in storage


@attrs.frozen
class DnsSolver:
    """dns-01 by TXT records in pebble-challtestsrv. `lying` writes values that no CA accepts."""

    server: Challtestsrv
    lying: bool = False
    room: int = 100  # maximum number of challenges presented together
    type: str = "dns-01"

    async def plan_records(self, challenges: Sequence[Challenge]) -> Sequence[ChallengeRecord]:
        return [
            {
                "host": f"_acme-challenge.{challenge.identifier.base}",
                "value": "wrong" if self.lying else _digest(challenge.key_authorization),
            }
            for challenge in challenges
        ]

    @asynccontextmanager
    async def present(self, records: Sequence[ChallengeRecord]) -> AsyncIterator[Sequence[ChallengeRecord]]:
        try:
            for trace in records[: self.room]:
                await self.server.set_txt(trace["host"], trace["value"])
            yield records[self.room :]
        finally:
            with trio.move_on_after(WAIT_TIMEOUT_SECONDS, shield=True):
                await self.remove_records(records)

    async def remove_records(self, records: Sequence[ChallengeRecord]) -> None:
        for trace in records:
            await self.server.clear_txt(trace["host"])


@attrs.frozen
class HttpSolver:
    """http-01 by pebble-challtestsrv's own responder."""

    server: Challtestsrv
    type: str = "http-01"

    async def plan_records(self, challenges: Sequence[Challenge]) -> Sequence[ChallengeRecord]:
        return [{"token": challenge.token, "content": challenge.key_authorization} for challenge in challenges]

    @asynccontextmanager
    async def present(self, records: Sequence[ChallengeRecord]) -> AsyncIterator[Sequence[ChallengeRecord]]:
        for trace in records:
            await self.server.add_http01(trace["token"], trace["content"])
        yield ()

    async def remove_records(self, records: Sequence[ChallengeRecord]) -> None:
        """Do nothing: tokens are used once, and old ones are harmless."""


def _digest(key_authorization: str) -> str:
    return base64.urlsafe_b64encode(hashlib.sha256(key_authorization.encode()).digest()).rstrip(b"=").decode()


@attrs.define
class Record:
    """Records the orders and steps that an issuance reports."""

    placed: list[PlacedOrder] = attrs.field(factory=list)
    steps: list[IssuanceStep] = attrs.field(factory=list)

    async def on_placed(self, order: PlacedOrder) -> None:
        self.placed.append(order)

    def on_step(self, step: IssuanceStep) -> None:
        self.steps.append(step)


def make_request(
    *names: str,
    key_type: KeyType = KeyType.EC256,
    key: PrivateKey | None = None,
    days: int = 0,
    profile: str = "",
    replaces: str = "",
) -> OrderRequest:
    identifiers = tuple(parse_identifier(name) for name in names)
    csr = create_csr(key or generate_private_key(key_type), identifiers)
    return OrderRequest(identifiers=identifiers, csr=csr, days=days, profile=profile, replaces=replaces)


def make_foreign_leaf() -> str:
    """A certificate that none of the CAs has issued, with the name of its issuer's key in it."""
    key, now, name = ec.generate_private_key(ec.SECP256R1()), SystemClock().now(), x509.Name([])
    builder = x509.CertificateBuilder(name, name, key.public_key(), x509.random_serial_number())
    issuer_key = x509.AuthorityKeyIdentifier.from_issuer_public_key(key.public_key())
    leaf = (
        builder.not_valid_before(now)
        .not_valid_after(now + timedelta(days=1))
        .add_extension(issuer_key, critical=False)
        .sign(key, hashes.SHA256())
    )
    return leaf.public_bytes(Encoding.PEM).decode()


async def issue(
    issuer: Issuer,
    request: OrderRequest,
    solver: ChallengeSolver,
    *,
    record: Record | None = None,
    resume: PlacedOrder | None = None,
) -> IssuedChain:
    recorder = Record() if record is None else record
    with trio.fail_after(WAIT_TIMEOUT_SECONDS):
        return await obtain(issuer, request, solver, placed=recorder.on_placed, step=recorder.on_step, resume=resume)


def opened(
    directory: str,
    folder: Path | None,
    *,
    ca: Path | None = None,
    registry: CollectorRegistry | None = None,
    storage: Storage | None = None,
    **config: object,
) -> AbstractAsyncContextManager[AcmeIssuer]:
    """An issuer with account files in `folder`, if there is one. Issuers with the same `storage` share an account."""
    settings = {"contact": "ops@example.org", "overall_request_limit": 1000, "ca_bundle": ca} | config
    common = CommonConfig(
        rootpath_account=folder / "accounts" if folder else None,
        http_client_retry_wait_min=0.05,
        http_client_retry_wait_max=0.5,
    )
    return open_acme_issuer(
        IssuerConfig(name="ca", ca_dir_url=directory, **settings),  # type: ignore[arg-type]
        common,
        {},
        registry or CollectorRegistry(),
        SystemClock(),
        AccountStorageLocation(storage or MemoryStorage(SystemClock()), ACCOUNT),
    )


@contextmanager
def without_csr_checks():
    """Accept and sign any CSR that can be parsed, as releases without these checks did."""
    places = (
        "domain.certificates.keys.reject_hidden_csr_names",
        "server.services.orders.driver.reject_hidden_csr_names",
        "server.services.preflight.validation.check_csr_for_private_ca",
        "server.issuance.pki_signing.check_csr_for_private_ca",
    )
    with pytest.MonkeyPatch.context() as patch:
        for place in places:
            patch.setattr(f"acme_manager.{place}", lambda *_: None)
        yield
