"""Stores bulk operations: their numbers, writes with an unknown outcome, and retention."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import attrs
import trio

from acme_manager.common.errors import (
    BulkOperationNotFound,
    Conflict,
    StorageUnavailable,
)
from acme_manager.common.util.concurrency import raise_on_timeout
from acme_manager.common.util.paging import SortKey
from acme_manager.domain.bulk_operations.operation import (
    BulkOperation,
    BulkOperationState,
)
from acme_manager.server.services.collections.batch import write_batch
from acme_manager.server.services.features.bulk_operations.directives import BulkDirectives
from acme_manager.server.services.runtime.bulk_operation_records import BULK_OPERATIONS, MAX_RETAINED_OPERATIONS
from acme_manager.server.services.runtime.dependencies import NodeDeps
from acme_manager.server.services.state.tables import unavailable_as_outcome_unknown

_STORAGE_TIMEOUT_SECONDS = 30.0


def get_operation_sort_key(operation: BulkOperation) -> SortKey:
    """Return an operation's place in a list: the newest operation first."""
    return -_parse_operation_number(operation.id), operation.id


def _parse_operation_number(operation_id: str) -> int:
    return int(operation_id) if operation_id.isdecimal() else 0


class BulkOperationStore:
    """The stored bulk operations. Callers of `create` and `edit` serialize their writes, and confirm leadership."""

    def __init__(self, deps: NodeDeps, directives: BulkDirectives) -> None:
        self._collection = deps.collections.open(BULK_OPERATIONS, directives.table)

    def list_operations(self) -> Sequence[BulkOperation]:
        """Return all operations, newest first."""
        self._collection.require_loaded()
        operations = (operation for _, operation in self._collection.table.items())
        return sorted(operations, key=get_operation_sort_key)

    def get_operation(self, operation_id: str) -> BulkOperation:
        """Return an operation. Raises BulkOperationNotFound."""
        self._collection.require_loaded()
        operation = self._collection.table.get(operation_id)
        if operation is None:
            raise BulkOperationNotFound(operation_id)
        return operation

    async def create(self, draft: BulkOperation) -> BulkOperation:
        """Store a draft under the next free number. Raises Conflict, Unavailable."""
        used_ids = [*await self._collection.stored.list_names(), *self._collection.table.keys()]
        operation = attrs.evolve(draft, id=str(max(map(_parse_operation_number, used_ids), default=0) + 1))
        may_be_stored = False

        def create(existing: BulkOperation | None) -> BulkOperation:
            nonlocal may_be_stored
            if existing is not None:
                raise Conflict(f"bulk operation {operation.id} has just been started: check that operation, then retry")
            may_be_stored = True
            return operation

        try:
            return await self.edit(operation.id, create)
        except StorageUnavailable:
            if may_be_stored:  # an operation must not run after its request has failed
                # Adding 1 makes the aborted operation the newer version.
                aborted = operation.transition_to(BulkOperationState.ABORTED, operation.since + 1)
                async with write_batch() as batch:  # noqa: ASYNC120 a block that raises never waits
                    with unavailable_as_outcome_unknown():
                        batch.put(self._collection, operation.id, aborted)
                    raise  # storage has just failed, so leave the write to the leader's retries
            raise

    async def edit(self, operation_id: str, change: Callable[[BulkOperation | None], BulkOperation]) -> BulkOperation:
        """Store and publish a change, even if the caller disconnects."""
        message = f"storage did not answer within {_STORAGE_TIMEOUT_SECONDS:g} s: check the bulk operation, then retry"
        with trio.CancelScope(shield=True), raise_on_timeout(_STORAGE_TIMEOUT_SECONDS, StorageUnavailable(message)):
            operation = await self._collection.edit(operation_id, change)
        assert operation is not None
        return operation

    async def prune_finished(self) -> None:
        """Delete the oldest finished operations. Drills, emergencies and other operations each have their own limit."""
        finished = [operation for operation in self.list_operations() if operation.state.is_final]
        drills = [operation for operation in finished if operation.share]
        emergencies = [operation for operation in finished if operation.is_emergency]
        others = [operation for operation in finished if not (operation.share or operation.is_emergency)]
        for operation in (
            *drills[MAX_RETAINED_OPERATIONS:],
            *emergencies[MAX_RETAINED_OPERATIONS:],
            *others[MAX_RETAINED_OPERATIONS:],
        ):
            await self._collection.delete(operation.id)
