"""Declares the collection of bulk operations, which both their service and a restore write."""

from __future__ import annotations

from acme_manager.common.storage import keys
from acme_manager.domain.bulk_operations.operation import BulkOperation
from acme_manager.domain.relations import Relation
from acme_manager.server.services.collections.declaration import Declaration, Retention, ShareValues
from acme_manager.server.services.collections.layouts import RecordPerKey

MAX_RETAINED_OPERATIONS = 50

BULK_OPERATIONS = Declaration[BulkOperation](
    kind=keys.BULK_OPERATION,
    title="Bulk operations",
    entry_type=BulkOperation,
    layout=RecordPerKey(field=None),
    sharing=ShareValues("operation/"),
    retention=Retention(
        f"until {MAX_RETAINED_OPERATIONS} later operations have ended; drills and emergencies are counted separately"
    ),
    references={
        Relation.OPERATION_MOVES_TO_ISSUER: lambda _key, operation: [] if operation.state.is_final else [operation.to]
    },
    allows_batches=True,  # only to abort an operation whose start storage has not confirmed
    label=lambda key, operation: f"{key} ({operation.kind.value})",
    merge=lambda stored, shared: shared if shared.since > stored.since else stored,
)
