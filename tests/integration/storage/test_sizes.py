"""The largest requests that the API accepts, through a real storage, a real shared map and a restart."""

from __future__ import annotations

import json
import random
import secrets
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import timedelta

import trio
from msgspec.structs import replace
from prometheus_client import CollectorRegistry

from acme_manager.common.config.model import VaultConfig
from acme_manager.common.ports.issuance import PlacedOrder
from acme_manager.common.storage.packing import PackingStorage
from acme_manager.common.storage.vault import VaultStorage, count_json_strings, open_vault
from acme_manager.domain.bulk_operations.operation import BulkOperationKind
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.certificates.keys import parse_csr
from acme_manager.domain.limits.sizes import (
    MAX_CSR_BYTES,
    MAX_LABELS_BYTES,
    MAX_LIST_BYTES,
    MAX_LIST_ELEMENTS,
    MAX_NAMES_BYTES,
    MAX_NAMES_PER_CERTIFICATE,
    MAX_SECRET_BYTES,
    MAX_SELECTED_SERIALS,
    MAX_SELECTION_BYTES,
)
from acme_manager.domain.request_bodies import OperationParams
from acme_manager.server.ring.node import open_ring
from acme_manager.server.ring.settings import RingAddress, RingSettings
from acme_manager.server.services.orders.records import OrderRecord, OrderRecordStore
from tests.fakes.fences import MemoryFence
from tests.fakes.network import MemoryNetwork
from tests.support.servers.openbao import OpenBao
from tests.unit.server.services.certificates.helpers import csr_for
from tests.unit.server.services.harness import (
    ALICE,
    Harness,
    MovableClock,
    certificate_params,
    open_harness,
    token_params,
)


@asynccontextmanager
async def node(storage: VaultStorage, clock: MovableClock) -> AsyncIterator[Harness]:
    """A node that leads a ring of its own."""
    address = RingAddress(bind=("10.0.0.1", 7946), host="10.0.0.1")
    with MemoryNetwork(random.Random(1)).transport(address.host) as transport:
        settings = RingSettings(name="n1", address=address)
        async with open_ring(
            settings, transport=transport, fences=MemoryFence(), clock=clock, rng=random.Random(1)
        ) as ring:
            with trio.fail_after(30):
                while not (ring.is_leader() and ring.get_data_format() > 1):  # noqa: ASYNC110
                    await trio.sleep(0.05)
            packing = PackingStorage(storage)
            async with open_harness(packing, cluster=ring, clock=clock) as harness:  # type: ignore[arg-type]
                yield harness


def names(number: int, size: int) -> list[str]:
    """Return `number` random names that total `size` bytes."""
    name_length = size // number - 1
    return [f"{secrets.token_hex(name_length)[: name_length - 5]}.test" for _ in range(number)]


def order_of(certificate: Certificate) -> OrderRecord:
    """An order at another CA, with all that dns-01 leaves behind."""
    traces = tuple(
        {"type": "dns-01", "provider": "rfc2136", "name": f"_acme-challenge.{identifier}", "domain": identifier.value}
        | {"value": secrets.token_urlsafe(32), "key_authorization": f"{secrets.token_urlsafe(32)}.{'k' * 43}"}
        for identifier in certificate.identifiers
    )
    return OrderRecord(
        certificate=certificate,
        csr=parse_csr(certificate.csr).der,
        expected=0,
        fallback_request=replace(certificate, issuer="bare"),
        order=PlacedOrder("https://ca.test/order/2", traces),
    )


async def test_the_largest_requests_are_stored_shared_and_there_after_a_restart(
    bao: OpenBao, config: VaultConfig
) -> None:
    domain, *san = names(MAX_NAMES_PER_CERTIFICATE + 1, MAX_NAMES_BYTES)
    params = certificate_params(
        domain=domain, san=",".join(san), csr=csr_for(domain, *san), labels=f"note={'ü' * (MAX_LABELS_BYTES // 2 - 3)}"
    )
    assert len(params.san) > 0.95 * MAX_NAMES_BYTES
    assert len(params.csr) > 0.8 * MAX_CSR_BYTES
    domains = tuple(names(MAX_LIST_ELEMENTS, MAX_LIST_BYTES))
    serials = tuple(secrets.token_hex(20) for _ in range(MAX_SELECTED_SERIALS - 1))
    assert sum(map(len, serials)) > 0.95 * MAX_SELECTION_BYTES
    clock = MovableClock()
    async with open_vault(config, CollectorRegistry()) as storage:
        async with node(storage, clock) as harness:
            issued = await harness.certificates.request(ALICE, params)
            _, bearer = await harness.tokens.create_token(token_params(domains=domains))
            clock.at += timedelta(minutes=1)
            selection = OperationParams(serials=(issued.certificate.serial, *serials))
            operation = await harness.operations.start_operation(BulkOperationKind.RENEW, selection, "")
        order_records = OrderRecordStore(PackingStorage(storage), "certificates")
        order = order_of(issued.certificate)
        await order_records.write(order)
        assert await order_records.read_all() == [order]
        for key in [*await storage.list("certificates"), *await storage.list("tokens")]:
            stored = await bao.read(key)
            assert len(json.dumps(stored, ensure_ascii=False).encode()) < 0.9 * MAX_SECRET_BYTES, key
            assert count_json_strings(stored) < 100, key
        await order_records.delete(order)
        async with node(storage, clock) as harness:
            assert harness.certificates.get_metadata(issued.certificate.id).labels == params.labels
            assert harness.tokens.authenticate(bearer).domains == domains
            assert harness.operations.get_operation(operation.id).selector == operation.selector
