"""Presents bulk operations to the core as directives, and keeps the progress that certificates alone don't show."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import AbstractContextManager

import attrs

from acme_manager.common.ports.cluster import SharedMap
from acme_manager.domain.bulk_operations.operation import (
    BulkOperation,
    BulkOperationKind,
    compute_bulk_requirements,
    compute_effective_issue_time,
)
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.renewal.directive import NO_REQUIREMENTS, RenewalRequirements
from acme_manager.domain.renewal.plan import EMPTY_RENEWAL_STATE
from acme_manager.server.services.state.directives import DirectiveSource, list_open_directive_ids
from acme_manager.server.services.state.state import ClusterState
from acme_manager.server.services.state.tables import ReplicatedTable, SharedMapRecords, unavailable_as_outcome_unknown

_GONE_PREFIX = "gone/"  # + "<bulk operation ID>/<key>" of a certificate that was deleted before it was processed
_SERVED_PREFIX = "served/"  # likewise, for a drill's deployed certificate; the value is the delay in ms
_SPARED_PREFIX = "spared/"  # likewise, for a replaced certificate whose predecessors were not all revoked


class BulkDirectives(DirectiveSource):
    """This node's copy of the bulk operations."""

    def __init__(self, shared: SharedMap, state: ClusterState) -> None:
        self._shared = shared
        self._state = state
        self.table = ReplicatedTable(SharedMapRecords(shared, "operation/", BulkOperation))
        self.table.add_listener(self._invalidate_open_operations)
        self._open_operations: tuple[BulkOperation, ...] | None = ()

    @property
    def open(self) -> tuple[BulkOperation, ...]:
        """Operations that are running or paused."""
        if self._open_operations is None:
            self._open_operations = tuple(
                operation for _, operation in self.table.items() if not operation.state.is_final
            )
        return self._open_operations

    def watch_changes(self, listener: Callable[[str], None]) -> AbstractContextManager[None]:
        """Call `listener` with the ID of each operation that changes while the block runs."""
        return self.table.watch_changes(listener)

    def find_owner(self, operation_id: str) -> str:
        """Return the only owner that an operation selects, or an empty string."""
        operation = self.table.get(operation_id)
        owners = operation.selector.owners if operation else ()
        return owners[0] if len(owners) == 1 else ""

    def get_requirements(self, certificate: Certificate) -> RenewalRequirements:
        """Return the requirements that open bulk operations place on this exact certificate."""
        operations = self.open
        if not operations:
            return NO_REQUIREMENTS
        return compute_bulk_requirements(operations, certificate, self._state.get_renewal_state(certificate))

    def compute_issue_time(
        self, new: Certificate, now: int, directive_ids: Collection[str], replaced_version: int
    ) -> int:
        """Return when a new certificate counts as issued, for operations (domain/bulk_operations/operation.py)."""
        previous = self._state.certificates.get(new.key)
        operations = []
        for operation in self.open:
            if previous is None:  # a new leader may not have loaded the predecessor yet
                is_successor = bool(replaced_version)
            else:
                is_successor = operation.is_pending_for(previous, self._state.get_renewal_state(previous))
            # A confirmed selection can't have the new certificate, so the filters decide about a successor.
            operations.append(attrs.evolve(operation, confirmed=None) if is_successor else operation)
        return compute_effective_issue_time(operations, new, self._state.get_renewal_state(new), now, directive_ids)

    def record_deletion(self, certificate: Certificate, revoked: bool) -> None:
        """Record which bulk operations will never process a certificate. A revocation satisfies revoke operations."""
        renewal_state = self._state.get_renewal_state(certificate)
        for operation in self.open:
            is_pending = (
                operation.is_pending_for(certificate, renewal_state)
                or operation.find_serials_awaiting_renewal(certificate, 0)
                or operation.find_serials_to_revoke(certificate, 0)
            )
            if is_pending and not (revoked and operation.kind is BulkOperationKind.REVOKE):
                self._shared.put(f"{_GONE_PREFIX}{operation.id}/{certificate.id.key}", b"1")

    def count_deleted_before_processing(self, operation: BulkOperation) -> int:
        """Return how many certificates were deleted before an unfinished bulk operation processed them."""
        start = f"{_GONE_PREFIX}{operation.id}/"
        keys = (key.removeprefix(start) for key, _ in self._shared.items(start))
        return sum(
            self._state.certificates.get(key) is None for key in keys
        )  # others have been restored or requested again

    def record_revocation_skipped(self, old: Certificate) -> None:
        """Record that bulk operations have not revoked a replaced certificate. Raises OutcomeUnknown."""
        with unavailable_as_outcome_unknown():
            for operation in self.open:
                # The CA's renewal information for the old certificate is no longer available.
                selected = attrs.evolve(operation, selector=attrs.evolve(operation.selector, ari=False))
                if operation.revoke and selected.is_pending_for(old, EMPTY_RENEWAL_STATE):
                    self._shared.put(f"{_SPARED_PREFIX}{operation.id}/{old.id.key}", b"1")

    def keys_with_revocation_skipped(self, operation: BulkOperation) -> Sequence[str]:
        """Return the keys of certificates whose predecessors an unfinished bulk operation has not revoked."""
        start = f"{_SPARED_PREFIX}{operation.id}/"
        return [key.removeprefix(start) for key, _ in self._shared.items(start)]

    def record_drill_deployment(self, operation: BulkOperation, key: str, elapsed_ms: int) -> None:
        """Publish how long a drill's certificate took to be deployed. Raises OutcomeUnknown."""
        with unavailable_as_outcome_unknown():
            self._shared.put(f"{_SERVED_PREFIX}{operation.id}/{key}", b"%d" % elapsed_ms)

    def drill_deployment_times(self, operation: BulkOperation) -> Mapping[str, int]:
        """Return the deployment time in milliseconds of each deployed certificate of a drill, by key."""
        start = f"{_SERVED_PREFIX}{operation.id}/"
        return {key.removeprefix(start): int(value) for key, value in self._shared.items(start)}

    def remove_progress_of_ended_operations(self) -> None:
        """Remove the entries about single certificates of bulk operations that have ended. Raises OutcomeUnknown."""
        open_ids = list_open_directive_ids(self)
        with unavailable_as_outcome_unknown():
            for prefix in (_GONE_PREFIX, _SPARED_PREFIX, _SERVED_PREFIX):
                for key, _ in list(self._shared.items(prefix)):
                    if key.removeprefix(prefix).partition("/")[0] not in open_ids:
                        self._shared.remove(key)

    def _invalidate_open_operations(self, _id: str) -> None:
        self._open_operations = None
