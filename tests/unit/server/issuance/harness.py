"""An issuer connected to a fake CA, and an in-memory solver, for tests in virtual time."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from datetime import datetime
from pathlib import Path

import attrs
from prometheus_client import CollectorRegistry

from acme_manager.common.config.model import CommonConfig, IssuerConfig
from acme_manager.common.errors import DnsFailed
from acme_manager.common.ports.challenges import Challenge, ChallengeRecord
from acme_manager.common.ports.issuance import IssuanceStep, IssuedChain, OrderRequest, PlacedOrder
from acme_manager.common.ports.storage import Storage
from acme_manager.domain.certificates.keys import KeyType, PrivateKey, create_csr, generate_private_key
from acme_manager.domain.certificates.names import parse_identifier
from acme_manager.server.issuance.account_store import AccountStorageLocation
from acme_manager.server.issuance.issuer import AcmeIssuer, open_acme_issuer
from tests.fakes.order import obtain
from tests.fakes.storage import MemoryStorage
from tests.unit.server.issuance.fake_ca import BASE, NOW, FakeCa

ACCOUNT = "certificates/.acme-manager/accounts/ca"  # the storage key


class FixedClock:
    def now(self) -> datetime:
        return NOW

    def certainly_passed_time(self) -> datetime:
        return NOW


@attrs.define
class MemorySolver:
    """Keeps the presented records in a list. Each `fails_to_…` flag makes one method fail."""

    type: str = "dns-01"
    fails_to_plan: bool = False
    fails_to_present: bool = False
    fails_to_remove: bool = False
    visible: list[ChallengeRecord] = attrs.field(factory=list)
    seen: list[str] = attrs.field(factory=list)

    async def plan_records(self, challenges: Sequence[Challenge]) -> Sequence[ChallengeRecord]:
        if self.fails_to_plan:
            raise DnsFailed("no zone")
        self.seen += [challenge.key_authorization for challenge in challenges]
        return [{"name": challenge.identifier.base, "value": challenge.key_authorization} for challenge in challenges]

    @asynccontextmanager
    async def present(self, records: Sequence[ChallengeRecord]) -> AsyncIterator[Sequence[ChallengeRecord]]:
        if self.fails_to_present:
            raise DnsFailed("server refuses")
        self.visible += records
        try:
            yield ()
        finally:
            self._drop(records)

    async def remove_records(self, records: Sequence[ChallengeRecord]) -> None:
        if self.fails_to_remove:
            raise DnsFailed("server is away")
        self._drop(records)

    def _drop(self, traces: Sequence[ChallengeRecord]) -> None:
        self.visible = [record for record in self.visible if record not in traces]


def open_test_issuer(
    ca: FakeCa,
    folder: Path | None = None,
    *,
    registry: CollectorRegistry | None = None,
    common: CommonConfig | None = None,
    storage: Storage | None = None,
    **settings: object,
) -> AbstractAsyncContextManager[AcmeIssuer]:
    config = {"name": "ca", "ca_dir_url": f"{BASE}/dir", "overall_request_limit": 1000} | settings
    return open_acme_issuer(
        IssuerConfig(**config),  # type: ignore[arg-type]
        common or CommonConfig(rootpath_account=folder),
        {},
        registry or CollectorRegistry(),
        FixedClock(),
        AccountStorageLocation(storage or MemoryStorage(FixedClock()), ACCOUNT),
        http_transport=ca,
    )


def make_request(
    *names: str, key: PrivateKey | None = None, days: int = 0, profile: str = "", replaces: str = ""
) -> OrderRequest:
    identifiers = tuple(parse_identifier(name) for name in names or ("www.example.org",))
    return OrderRequest(
        identifiers=identifiers,
        csr=create_csr(key or generate_private_key(KeyType.EC256), identifiers),
        days=days,
        profile=profile,
        replaces=replaces,
    )


async def issue(
    issuer: AcmeIssuer,
    request: OrderRequest | None = None,
    solver: MemorySolver | None = None,
    *,
    placed: list[PlacedOrder] | None = None,
    resume: PlacedOrder | None = None,
    late: Callable[[float], Awaitable[None]] | None = None,
    client_lost: bool = False,
) -> IssuedChain:
    placed_orders = [] if placed is None else placed

    async def keep(order: PlacedOrder) -> None:
        placed_orders.append(order)

    def ignore(_step: IssuanceStep) -> None:
        pass

    return await obtain(
        issuer,
        request or make_request(),
        solver or MemorySolver(),
        placed=keep,
        step=ignore,
        late=late,
        resume=resume,
        client_lost=client_lost,
    )
