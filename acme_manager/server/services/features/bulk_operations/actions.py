"""Implements `/api/v1/operations`: previews, starts, pauses, resumes and aborts bulk operations.

The leader executes the operations (services/features/bulk_operations/runs.py).
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence

import attrs
import structlog
import trio

from acme_manager.common.errors import (
    BulkOperationNotFound,
    Conflict,
    InvalidRequest,
)
from acme_manager.common.util.concurrency import run_in_thread_if
from acme_manager.domain.bulk_operations.operation import (
    BulkOperation,
    BulkOperationKind,
    BulkOperationState,
    CertificateSelector,
)
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.certificates.confusables import format_did_you_mean
from acme_manager.domain.certificates.keys import parse_key_type
from acme_manager.domain.request_bodies import OperationParams
from acme_manager.domain.text.name_lists import format_truncated_name_list
from acme_manager.domain.times import MILLISECONDS_PER_DAY, to_unix_milliseconds
from acme_manager.server.services.access.issuance_policy import CertificateAuthorizer
from acme_manager.server.services.certificate_store.host_csrs import HostCsrStore
from acme_manager.server.services.certificate_store.take_over import CertificateTakeOver
from acme_manager.server.services.features.bulk_operations.directives import BulkDirectives
from acme_manager.server.services.features.bulk_operations.drills import ReplacementDrills
from acme_manager.server.services.features.bulk_operations.imported import build_manual_step_warnings, list_manual_steps
from acme_manager.server.services.features.bulk_operations.preview import (
    BulkOperationPreview,
    BulkOperationPreviewer,
    check_tokens_to_revoke,
)
from acme_manager.server.services.features.bulk_operations.progress import (
    BulkOperationProgress,
    BulkProgressTracker,
    BulkProgressTrackerCache,
    KeyReaderToken,
    UndeployedPredicate,
)
from acme_manager.server.services.features.bulk_operations.selection import (
    record_selection,
    require_previewed_selection,
)
from acme_manager.server.services.features.bulk_operations.store import BulkOperationStore
from acme_manager.server.services.features.bulk_operations.validation import (
    build_selector,
    expand_owner_exclusions,
    validate_options_and_parse_reason,
    validate_target_issuer,
)
from acme_manager.server.services.runtime.dependencies import NodeDeps

_log = structlog.get_logger(__name__)

_MAX_OPEN_OPERATIONS = 20
_MAX_INLINE_SELECTOR_ITEMS = 1000  # more serials and names are parsed in a thread


@attrs.frozen(kw_only=True, eq=False, repr=False)
class BulkOperations:
    """Manages bulk operations. Every node answers reads; only the leader writes."""

    deps: NodeDeps
    directives: BulkDirectives
    take_over: CertificateTakeOver
    previewer: BulkOperationPreviewer
    drills: ReplacementDrills
    authorization: CertificateAuthorizer
    host_csrs: HostCsrStore
    is_undeployed: UndeployedPredicate = attrs.field(default=lambda _: False)
    progress_trackers: BulkProgressTrackerCache = attrs.field(
        default=attrs.Factory(
            lambda self: BulkProgressTrackerCache(
                self.deps.state, self.directives, self.deps.clock, self.is_undeployed
            ),
            takes_self=True,
        ),
        init=False,
    )
    _write_lock: trio.Lock = attrs.field(factory=trio.Lock, init=False)
    _store: BulkOperationStore = attrs.field(
        default=attrs.Factory(lambda self: BulkOperationStore(self.deps, self.directives), takes_self=True),
        init=False,
    )

    def list_operations(self) -> Sequence[BulkOperation]:
        """Return all operations, newest first."""
        return self._store.list_operations()

    def get_operation(self, operation_id: str) -> BulkOperation:
        """Return an operation. Raises BulkOperationNotFound."""
        return self._store.get_operation(operation_id)

    async def get_progress(self, operation: BulkOperation) -> BulkOperationProgress:
        """Return the progress of an operation."""
        if operation.state.is_final:
            return BulkOperationProgress.from_finished_operation(operation)
        tracker = await self.progress_trackers.get_refreshed_tracker(operation)
        return tracker.compute_progress(self.directives, self.host_csrs)

    async def preview_operation(
        self, kind: BulkOperationKind, params: OperationParams, created_by: str = ""
    ) -> BulkOperationPreview:
        """Estimate what an operation would do if it started now. Raises InvalidRequest."""
        self.deps.state.require_loaded()
        draft = await self._build_draft_operation(kind, params, created_by)
        preview = await self.previewer.preview_operation(draft, frozenset(params.end_tokens))
        check_tokens_to_revoke(params.end_tokens, preview.readers)
        return preview

    async def list_selected_certificates(self, params: OperationParams) -> Sequence[Certificate]:
        """Return the certificates that a selection matches now. Raises InvalidRequest, Conflict."""
        self.deps.state.require_loaded()
        if params.share:
            raise InvalidRequest("'share' is only allowed for operations that replace certificates", "share")
        state = self.deps.state
        selector = await self._build_expanded_selector(params)
        now = to_unix_milliseconds(self.deps.clock.now())
        selected = [
            certificate
            async for certificate in state.certificates.iter_records_cooperatively()
            if selector.matches(certificate, state.get_renewal_state(certificate), now)
        ]
        await require_previewed_selection(params.selection, selected)
        return selected

    async def scan_affected_certificates(
        self, kind: BulkOperationKind, params: OperationParams, created_by: str = ""
    ) -> BulkProgressTracker:
        """Return a tracker of the certificates that an operation would affect now. Raises InvalidRequest."""
        self.deps.state.require_loaded()
        return await BulkProgressTracker.create_and_scan(
            self.deps.state, await self._build_draft_operation(kind, params, created_by), self.deps.clock
        )

    async def list_tokens_reading_new_keys(
        self, kind: BulkOperationKind, params: OperationParams
    ) -> Sequence[KeyReaderToken]:
        """Return the tokens that can read or supply the keys that replace compromised keys. Raises InvalidRequest."""
        tokens = await (await self.scan_affected_certificates(kind, params)).list_tokens_reading_new_keys()
        check_tokens_to_revoke(params.end_tokens, tokens)
        return tokens

    async def wait_until_current(self) -> None:
        """As the leader, wait until a selection sees every acknowledged change. Raises Unavailable."""
        self.deps.state.require_loaded()
        await self.take_over.wait_until_loaded()

    async def start_operation(
        self,
        kind: BulkOperationKind,
        params: OperationParams,
        created_by: str,
        *,
        before_start: Callable[[], Awaitable[None]] | None = None,
    ) -> BulkOperation:
        """Validate and start an operation. `before_start` runs after all checks have passed.

        Raises InvalidRequest (also if nothing is selected), Conflict (too many open operations, or another
        selection than in the preview), NotLeader.
        """
        await self.wait_until_current()
        async with self._write_lock:
            if sum(not running.is_emergency for running in self.directives.open) >= _MAX_OPEN_OPERATIONS:
                raise Conflict(
                    f"{_MAX_OPEN_OPERATIONS} bulk operations are already in progress: abort one, or wait for one to "
                    "finish"
                )
            tracker = await self.scan_affected_certificates(kind, params, created_by)
            selected = list(filter(None, map(self.deps.state.certificates.get, tracker.left)))
            ari_candidates = list(filter(None, map(self.deps.state.certificates.get, tracker.candidates)))
            await require_previewed_selection(params.selection, selected)
            draft = tracker.operation
            total = len(tracker.left)
            if not total and not draft.selector.ari:
                suggestion = "".join(
                    format_did_you_mean(owner, self.deps.state.certificates.owners())
                    for owner in draft.selector.owners[:1]
                )
                skipped = build_manual_step_warnings(await list_manual_steps(self.deps.state, draft))
                reasons = "; ".join([*skipped, *await tracker.describe_unmatched_serials()])
                explanation = f": {reasons}" if reasons else ""
                raise InvalidRequest(f"there is nothing to do for this selection{explanation}{suggestion}")
            tracker.check_serials_unambiguous()
            tracker.check_target_issuer_allowed(self.authorization)
            if not params.allow_in_use:
                await self._reject_harmful_operation(draft, [*selected, *ari_candidates])
            confirmed = await record_selection(self.directives, draft, ari_candidates or selected)
            await self.deps.ring.confirm_leadership()
            if before_start is not None:
                await before_start()
            operation = await self._store.create(attrs.evolve(draft, total=total, confirmed=confirmed))
        _log_operation_event("operation started", operation, total=total)
        await self._store.prune_finished()
        return operation

    async def _reject_harmful_operation(self, draft: BulkOperation, selected: Sequence[Certificate]) -> None:
        harm = await self.previewer.describe_harm(draft, selected)
        if harm:
            raise InvalidRequest(
                f"nothing was changed, because {harm}. To continue anyway, add --allow-in-use, or set 'allow_in_use' "
                "to true in the API request",
                "allow_in_use",
            )

    async def start_emergency(self, draft: BulkOperation, before_start: Callable[[], Awaitable[None]]) -> BulkOperation:
        """Run `before_start`, then start a key replacement or lock-out, however many operations are in progress.

        Raises NotLeader, StorageUnavailable.
        """
        await self.deps.jobs.wait_until_admitted()
        async with self._write_lock:
            await self.deps.ring.confirm_leadership()
            await before_start()
            operation = await self._store.create(draft)
        _log_operation_event("operation started", operation, total=operation.total)
        await self._store.prune_finished()
        return operation

    async def change_state(self, operation_id: str, new_state: BulkOperationState) -> BulkOperation:
        """Pause, resume or abort an operation. Raises BulkOperationNotFound, Conflict, StaleVersion."""
        self.deps.state.require_loaded()
        await self.deps.jobs.wait_until_admitted()  # a new leader has read the operations by then
        operation = self.get_operation(operation_id)
        progress = await self.get_progress(operation) if new_state is BulkOperationState.ABORTED else None
        changed = await self._store_state_change(operation_id, new_state, progress)
        _log_operation_event(f"operation {new_state}", changed)
        return changed

    async def mark_finished(self, operation_id: str) -> None:
        """As the leader, record that an operation is complete. Raises the errors of `change_state`."""
        progress = await self.get_progress(self.get_operation(operation_id))
        done = await self._store_state_change(operation_id, BulkOperationState.DONE, progress)
        _log_operation_event(
            "operation done", done, removed=done.left, spared=progress.spared, seconds=done.active // 1000
        )

    async def _store_state_change(
        self, operation_id: str, new_state: BulkOperationState, progress: BulkOperationProgress | None
    ) -> BulkOperation:
        published = self.directives.table.get(operation_id)

        def change(current: BulkOperation | None) -> BulkOperation:
            if current is None:
                raise BulkOperationNotFound(operation_id)
            if current != published and current.state is new_state:
                return current  # storage applied an earlier attempt without confirming it
            try:
                changed = current.transition_to(new_state, to_unix_milliseconds(self.deps.clock.now()))
            except ValueError as error:
                raise Conflict(f"the bulk operation can't be {_VERB_BY_STATE[new_state]}: {error}") from error
            # Versions are merged by `since`, and this node's clock may be behind the previous leader's.
            changed = attrs.evolve(changed, since=max(changed.since, current.since))
            if progress is not None:
                changed = attrs.evolve(
                    changed, total=progress.total, left=progress.left + progress.removed, failures=progress.failures
                )
            if changed.share and new_state.is_final:
                changed = self.drills.with_final_outcome(changed)
            return changed

        async with self._write_lock:
            await self.deps.ring.confirm_leadership()
            operation = await self._store.edit(operation_id, change)
        self.directives.remove_progress_of_ended_operations()
        return operation

    async def _build_expanded_selector(self, params: OperationParams) -> CertificateSelector:
        resolved = attrs.evolve(
            params, owners=expand_owner_exclusions(params.owners, self.deps.state.certificates.owners())
        )
        return await run_in_thread_if(
            len(params.serials) + len(params.names) > _MAX_INLINE_SELECTOR_ITEMS, build_selector, resolved
        )

    async def _build_draft_operation(
        self, kind: BulkOperationKind, params: OperationParams, created_by: str
    ) -> BulkOperation:
        selector = await self._build_expanded_selector(params)
        now = to_unix_milliseconds(self.deps.clock.now())
        last_issued_at = max(
            (certificate.issued_at for certificate in self.deps.state.certificates.records()), default=0
        )
        draft = BulkOperation(
            id="new",
            kind=kind,
            selector=selector,
            revoke=params.revoke,
            reason=validate_options_and_parse_reason(kind, params),
            same_key=params.same_key,
            to=validate_target_issuer(kind, params, self.deps.settings.issuers.keys()),
            new_key_type=parse_key_type(params.new_key_type).lower() if params.new_key_type else "",
            until=now + params.days * MILLISECONDS_PER_DAY if params.days else 0,
            calm=bool(params.days or params.share) and not params.any_time,  # respect the renewal calendar
            share=params.share,
            created_by=created_by,
            # Covers all existing certificates, even if a clock was ahead. ARI windows are compared with the present.
            # The millisecond before the start is reserved for backdated successors.
            started_at=now if selector.ari else max(now, last_issued_at + 2),
            total=0,
            since=now,
        )
        if not draft.share:
            return draft
        return self.drills.narrow_to_sample(
            draft, [*(await BulkProgressTracker.create_and_scan(self.deps.state, draft, self.deps.clock)).left]
        )


_VERB_BY_STATE = {
    BulkOperationState.RUNNING: "resumed",
    BulkOperationState.PAUSED: "paused",
    BulkOperationState.ABORTED: "aborted",
    BulkOperationState.DONE: "finished",
}


def _log_operation_event(event: str, operation: BulkOperation, **extra_fields: object) -> None:
    criteria = attrs.asdict(operation.selector, recurse=False, filter=lambda _, value: bool(value))
    selector = {
        field: format_truncated_name_list(value) if isinstance(value, tuple) else value
        for field, value in criteria.items()
    }
    fields = {"id": operation.id, "kind": operation.kind.value, "selector": selector, "revoke": operation.revoke}
    reason = {} if operation.reason is None else {"reason": operation.reason.name}
    _log.info(event, **fields, **reason, created_by=operation.created_by, **extra_fields)
