"""Bulk operations on an in-memory leader."""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from typing import Any

import attrs
import trio
from prometheus_client import CollectorRegistry

from acme_manager.common.util.concurrency import run_in_background
from acme_manager.domain.bulk_operations.operation import BulkOperation, BulkOperationKind
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.request_bodies import OperationParams
from acme_manager.server.services.features.bulk_operations.progress import BulkOperationProgress
from acme_manager.server.services.features.bulk_operations.runs import BulkOperationRunner, BulkRevocationQueue
from acme_manager.server.services.hosts.reports.registry import HOSTS_WORKER
from acme_manager.server.services.runtime.background_tasks import wrap_loop_in_context
from tests.unit.server.services.harness import ALICE, certificate_params
from tests.unit.server.services.renewal.harness import Renewing, open_renewing


@attrs.frozen(kw_only=True)
class Operating:
    renewing: Renewing
    runner_registry: CollectorRegistry

    @property
    def certificates(self) -> Sequence[Certificate]:
        return [certificate for _, certificate in self.renewing.harness.state.certificates.items()]

    @property
    def revoked(self) -> list[int | None]:
        """The reasons of all revocations so far."""
        return [reason for _, reason in self.renewing.ca.revoked]

    def items(self, id: str, state: str) -> float | None:
        return self.runner_registry.get_sample_value("acme_manager_operation_items", {"operation": id, "state": state})

    async def make(self, count: int, **changes: Any) -> list[Certificate]:
        """Issue certificates that predate any operation."""
        certificates = self.renewing.harness.certificates
        made = [
            (await certificates.request(ALICE, certificate_params(domain=f"{number}.example", **changes))).certificate
            for number in range(count)
        ]
        await trio.sleep(60)
        return made

    async def start(self, kind: str = "replace", **params: Any) -> BulkOperation:
        operations = self.renewing.harness.operations
        return await operations.start_operation(BulkOperationKind(kind), OperationParams(**params), "a test")

    async def get_status(self, id: str = "1") -> tuple[str, BulkOperationProgress]:
        operation = self.renewing.harness.operations.get_operation(id)
        return operation.state.value, await self.renewing.harness.operations.get_progress(operation)


def make_runner(harness, renewals, registry) -> BulkOperationRunner:
    return BulkOperationRunner(
        deps=harness.base,
        directives=harness.operations.directives,
        lifecycle=harness.services.certificates,
        operations=harness.operations,
        drills=harness.services.features.bulk.drills,
        open_orders=harness.issuing.open_orders,
        host_csrs=harness.services.orders.host_csr_store,
        attempts=harness.services.orders.attempts,
        renewals=renewals,
        revocation_queue=BulkRevocationQueue(
            deps=harness.base, directives=harness.operations.directives, lifecycle=harness.services.certificates
        ),
        reports=harness.services.hosts.reports,
        progress_gauge=BulkOperationRunner.register_progress_gauge(registry),
    )


@asynccontextmanager
async def open_operating(*, run: bool = True, hosts_known: bool = True, **options: Any) -> AsyncIterator[Operating]:
    """With `run`, renewals and operations are carried out for the length of the block.

    With `hosts_known`, the leader has read what hosts had reported.
    """
    async with open_renewing(**options) as renewing:
        harness = renewing.harness
        if hosts_known:
            with harness.base.tasks.runs.record_run(HOSTS_WORKER, 60, leader_only=True):
                pass
        registry = CollectorRegistry()
        runner = make_runner(harness, renewing.renewals, registry)
        leading = harness.base.tasks.on_leader
        work = leading.make_periodic_loop(60.0, "operations", runner.check_open_operations, runner.wakeup)
        carry_out = wrap_loop_in_context(runner.run_during_leader_term, work)
        revoke_later = harness.issuing.open_orders.revocations.run_once
        later = leading.make_periodic_loop(60.0, "revocations", revoke_later)
        async with run_in_background(*((renewing.run, carry_out, later) if run else ())):
            yield Operating(renewing=renewing, runner_registry=registry)
