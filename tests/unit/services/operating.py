"""Operations on many certificates, on a node in memory that leads."""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from typing import Any

import attrs
import trio

from acme_manager.domain.bulk_operation import Operation, OperationKind
from acme_manager.domain.certificate import Certificate
from acme_manager.domain.request import OperationParams
from acme_manager.services.activity.host_reports import HOSTS
from acme_manager.services.bulk_operations.progress import OperationProgress
from acme_manager.services.bulk_operations.runs import OperationRuns, Revoking
from acme_manager.services.runtime.background_tasks import WorkerGroup, within
from acme_manager.util.concurrency import background
from tests.unit.services.renewing import Renewing, open_renewing
from tests.unit.services.world import ALICE, wish


@attrs.frozen(kw_only=True)
class Operating:
    renewing: Renewing

    @property
    def certificates(self) -> Sequence[Certificate]:
        return [one for _, one in self.renewing.world.state.certificates.items()]

    @property
    def revoked(self) -> list[int | None]:
        """The reasons of all revocations so far."""
        return [reason for _, reason in self.renewing.ca.revoked]

    def items(self, id: str, state: str) -> float | None:
        return self.renewing.counted("acme_manager_operation_items", operation=id, state=state)

    async def make(self, count: int, **changes: Any) -> list[Certificate]:
        """Certificates that were there before any operation."""
        certificates = self.renewing.world.certificates
        made = [
            (await certificates.request(ALICE, wish(domain=f"{number}.example", **changes))).certificate
            for number in range(count)
        ]
        await trio.sleep(60)
        return made

    async def start(self, kind: str = "replace", **params: Any) -> Operation:
        operations = self.renewing.world.operations
        return await operations.start(OperationKind(kind), OperationParams(**params), "a test")

    async def look(self, id: str = "1") -> tuple[str, OperationProgress]:
        operation = self.renewing.world.operations.get(id)
        return operation.state.value, await self.renewing.world.operations.progress(operation)


@asynccontextmanager
async def open_operating(*, run: bool = True, hosts_known: bool = True, **options: Any) -> AsyncIterator[Operating]:
    """With `run`, renewals and operations are carried out for the length of the block.

    With `hosts_known`, the leader has read what hosts had reported.
    """
    async with open_renewing(**options) as renewing:
        world = renewing.world
        if hosts_known:
            with world.base.duties.runs.noted(HOSTS, 60, leader_only=True):
                pass
        rounds = OperationRuns(
            base=world.base,
            lifecycle=world.services,
            operations=world.operations,
            open_orders=world.issuing.open_orders,
            renewals=renewing.renewals,
            revoking=Revoking(base=world.base, lifecycle=world.services, audit=world.audit),
            reports=world.services.reports,
            items=OperationRuns.gauge(renewing.registry),
        )
        leading = WorkerGroup(renewing.metrics, leader_only=True)
        work = leading.worker(60.0, "operations", rounds.run_once, rounds.bell)
        carry_out = within(rounds.open, work)
        revoke_later = world.issuing.open_orders.revocations.unrevoked.run_once
        later = leading.worker(60.0, "revocations", revoke_later)
        async with background(*((renewing.run, carry_out, later) if run else ())):
            yield Operating(renewing=renewing)
