"""Implements `/api/v1/operations`: previews, starts, pauses, resumes and aborts bulk operations.

The leader executes the operations (services/bulk_operations/runs.py).
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from collections.abc import Set as AbstractSet

import attrs
import msgspec
import structlog
import trio

from acme_manager.common.errors import (
    BulkOperationNotFound,
    Conflict,
    InvalidRequest,
    StorageUnavailable,
)
from acme_manager.common.util.concurrency import raise_on_timeout, run_in_thread_if
from acme_manager.common.util.paging import SortKey
from acme_manager.domain.access.token import Token
from acme_manager.domain.bulk_operations.operation import (
    BulkOperation,
    BulkOperationKind,
    BulkOperationState,
    CertificateSelector,
    parse_rfc3339_to_milliseconds,
    validate_selector,
)
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.certificates.confusables import format_did_you_mean
from acme_manager.domain.certificates.keys import parse_key_type
from acme_manager.domain.cluster import formats
from acme_manager.domain.limits.sizes import MAX_MAP_ENTRY_BYTES, validate_field_sizes
from acme_manager.domain.request_bodies import OperationParams, RevocationReason, parse_revocation_reason
from acme_manager.domain.text.name_lists import format_truncated_name_list
from acme_manager.domain.text.search import parse_pasted_serial
from acme_manager.domain.times import MILLISECONDS_PER_DAY, to_unix_milliseconds
from acme_manager.server.services.bulk_operations.drills import ReplacementDrills
from acme_manager.server.services.bulk_operations.imported import build_manual_step_warnings, list_manual_steps
from acme_manager.server.services.bulk_operations.preview import (
    BulkOperationPreview,
    BulkOperationPreviewer,
    check_tokens_to_revoke,
)
from acme_manager.server.services.bulk_operations.progress import (
    BulkOperationProgress,
    BulkProgressTracker,
    BulkProgressTrackerCache,
    UndeployedPredicate,
)
from acme_manager.server.services.bulk_operations.selection import record_selection, require_previewed_selection
from acme_manager.server.services.certificate_store.take_over import CertificateTakeOver
from acme_manager.server.services.collections.collection import Collection
from acme_manager.server.services.runtime.bulk_operation_records import BULK_OPERATIONS, MAX_RETAINED_OPERATIONS
from acme_manager.server.services.runtime.dependencies import NodeDeps
from acme_manager.server.services.state.tables import unavailable_as_outcome_unknown

_log = structlog.get_logger(__name__)

_MAX_OPEN_OPERATIONS = 20
_STORAGE_TIMEOUT_SECONDS = 30.0
_MAX_INLINE_SELECTOR_ITEMS = 1000  # more serials and names are parsed in a thread
_MAX_SPREAD_DAYS = 90  # over a longer period, regular renewals do the job


@attrs.frozen(kw_only=True, eq=False, repr=False)
class BulkOperations:
    """Manages bulk operations. Every node answers reads; only the leader writes."""

    deps: NodeDeps
    take_over: CertificateTakeOver
    previewer: BulkOperationPreviewer
    drills: ReplacementDrills
    is_undeployed: UndeployedPredicate = attrs.field(default=lambda _: False)
    progress_trackers: BulkProgressTrackerCache = attrs.field(
        default=attrs.Factory(
            lambda self: BulkProgressTrackerCache(self.deps.state, self.deps.clock, self.is_undeployed), takes_self=True
        ),
        init=False,
    )
    _write_lock: trio.Lock = attrs.field(factory=trio.Lock, init=False)
    _collection: Collection[BulkOperation] = attrs.field(
        default=attrs.Factory(
            lambda self: self.deps.collections.open(BULK_OPERATIONS, self.deps.state.operations), takes_self=True
        ),
        init=False,
    )

    def list_operations(self) -> Sequence[BulkOperation]:
        """Return all operations, newest first."""
        self._collection.require_loaded()
        operations = (operation for _, operation in self.deps.state.operations.items())
        return sorted(operations, key=get_operation_sort_key)

    def get_operation(self, operation_id: str) -> BulkOperation:
        """Return an operation. Raises OperationNotFound."""
        self._collection.require_loaded()
        operation = self.deps.state.operations.get(operation_id)
        if operation is None:
            raise BulkOperationNotFound(operation_id)
        return operation

    async def get_progress(self, operation: BulkOperation) -> BulkOperationProgress:
        """Return the progress of an operation."""
        if operation.state.is_final:
            return BulkOperationProgress.from_finished_operation(operation)
        return (await self.progress_trackers.get_refreshed_tracker(operation)).compute_progress()

    async def preview_operation(self, kind: BulkOperationKind, params: OperationParams) -> BulkOperationPreview:
        """Estimate what an operation would do if it started now. Raises InvalidRequest."""
        self.deps.state.require_loaded()
        draft = await self._build_draft_operation(kind, params, "")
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

    async def list_tokens_reading_new_keys(self, kind: BulkOperationKind, params: OperationParams) -> Sequence[Token]:
        """Return the tokens that can read the new keys, if these replace compromised keys. Raises InvalidRequest."""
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
            if sum(not running.is_emergency for running in self.deps.state.open_operations) >= _MAX_OPEN_OPERATIONS:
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
            tracker.check_target_issuer_allowed(self.previewer.authorization)
            self._check_all_nodes_support(draft)
            confirmed = await record_selection(self.deps, draft, ari_candidates or selected)
            await self.deps.ring.confirm_leadership()
            if before_start is not None:
                await before_start()
            operation = await self._store_new_operation(attrs.evolve(draft, total=total, confirmed=confirmed))
        _log_operation_event("operation started", operation, total=total)
        await self._prune_finished_operations()
        return operation

    async def start_emergency(self, draft: BulkOperation, before_start: Callable[[], Awaitable[None]]) -> BulkOperation:
        """Run `before_start`, then start a key replacement or lock-out, however many operations are in progress.

        Raises NotLeader, StorageUnavailable.
        """
        await self.deps.jobs.wait_until_admitted()
        async with self._write_lock:
            await self.deps.ring.confirm_leadership()
            await before_start()
            operation = await self._store_new_operation(draft)
        _log_operation_event("operation started", operation, total=operation.total)
        await self._prune_finished_operations()
        return operation

    async def change_state(self, operation_id: str, new_state: BulkOperationState) -> BulkOperation:
        """Pause, resume or abort an operation. Raises OperationNotFound, Conflict, StaleVersion."""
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

    def _check_all_nodes_support(self, draft: BulkOperation) -> None:
        """Raise Conflict for an operation that older nodes could not share, or would undo as leaders."""
        features = (
            ("moving certificates to another issuer", draft.kind is BulkOperationKind.MOVE, formats.ISSUER_MOVES),
            ("changing the key type", bool(draft.new_key_type), formats.SCHEDULED_BULK_OPERATIONS),
            ("spreading an operation over days", bool(draft.until), formats.SCHEDULED_BULK_OPERATIONS),
            ("a drill", bool(draft.share), formats.SCHEDULED_BULK_OPERATIONS),
        )
        for feature, is_used, first_format in features:
            if is_used and self.deps.ring.get_data_format() < first_format:
                raise Conflict(
                    f"{feature} is not possible until every node runs this version of ACME Manager: upgrade the other "
                    "nodes, then retry"
                )
        if (
            self.deps.ring.get_data_format() == formats.FIRST
            and len(msgspec.json.encode(draft)) > MAX_MAP_ENTRY_BYTES // 2
        ):
            raise Conflict(
                "a selection this large is not possible until every node runs this version of ACME Manager:"
                " upgrade the other nodes and retry, or split the selection into several smaller operations"
            )

    async def _store_new_operation(self, draft: BulkOperation) -> BulkOperation:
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
            return await self._edit(operation.id, create)
        except StorageUnavailable:
            if may_be_stored:  # an operation must not run after its request has failed
                # Adding 1 makes the aborted operation the newer version.
                aborted = operation.transition_to(BulkOperationState.ABORTED, operation.since + 1)
                with unavailable_as_outcome_unknown():
                    self._collection.put(operation.id, aborted)
            raise

    async def _store_state_change(
        self, operation_id: str, new_state: BulkOperationState, progress: BulkOperationProgress | None
    ) -> BulkOperation:
        published = self._collection.table.get(operation_id)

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
            operation = await self._edit(operation_id, change)
        self.deps.state.remove_progress_of_ended_operations()
        return operation

    async def _edit(self, operation_id: str, change: Callable[[BulkOperation | None], BulkOperation]) -> BulkOperation:
        """Store and publish a change, even if the caller disconnects."""
        message = f"storage did not answer within {_STORAGE_TIMEOUT_SECONDS:g} s: check the bulk operation, then retry"
        with trio.CancelScope(shield=True), raise_on_timeout(_STORAGE_TIMEOUT_SECONDS, StorageUnavailable(message)):
            operation = await self._collection.edit(operation_id, change)
        assert operation is not None
        return operation

    async def _prune_finished_operations(self) -> None:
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

    async def _build_expanded_selector(self, params: OperationParams) -> CertificateSelector:
        resolved = attrs.evolve(
            params, owners=_expand_owner_exclusions(params.owners, self.deps.state.certificates.owners())
        )
        return await run_in_thread_if(
            len(params.serials) + len(params.names) > _MAX_INLINE_SELECTOR_ITEMS, _build_selector, resolved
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
            reason=_validate_options_and_parse_reason(kind, params),
            same_key=params.same_key,
            to=self._validate_target_issuer(kind, params),
            new_key_type=parse_key_type(params.new_key_type).lower() if params.new_key_type else "",
            until=now + params.days * MILLISECONDS_PER_DAY if params.days else 0,
            calm=bool(params.days or params.share) and not params.any_time,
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

    def _validate_target_issuer(self, kind: BulkOperationKind, params: OperationParams) -> str:
        """Return the issuer to move certificates to. Raises InvalidRequest."""
        if kind is not BulkOperationKind.MOVE:
            if params.to:
                raise InvalidRequest("'to' is only allowed for operations that move certificates", "to")
            return ""
        issuers = self.deps.settings.issuers
        if params.to not in issuers:
            reason = (
                f"'{params.to}' is not an issuer{format_did_you_mean(params.to, issuers)}"
                if params.to
                else "none was given"
            )
            raise InvalidRequest(f"'to' must be one of {', '.join(sorted(issuers))}: {reason}", "to")
        return params.to


_VERB_BY_STATE = {
    BulkOperationState.RUNNING: "resumed",
    BulkOperationState.PAUSED: "paused",
    BulkOperationState.ABORTED: "aborted",
    BulkOperationState.DONE: "finished",
}


def _expand_owner_exclusions(owners: tuple[str, ...], all_owners: AbstractSet[str]) -> tuple[str, ...]:
    """Return the selected owners: `!anna` selects all but anna. Raises InvalidRequest for an invalid selection."""
    excluded = {owner.removeprefix("!") for owner in owners if owner.startswith("!") and owner not in all_owners}
    if not excluded:
        return owners
    if any(not owner.startswith("!") or owner in all_owners for owner in owners):
        raise InvalidRequest(
            "invalid 'owners' parameter: list either owners to include or owners to exclude, not both. '!NAME' "
            "excludes an owner",
            "owners",
        )
    unknown_owners = sorted(excluded - all_owners)
    if unknown_owners:
        raise InvalidRequest(
            f"invalid 'owners' parameter: '!{unknown_owners[0]}' excludes an owner that has no certificates"
            f"{format_did_you_mean(unknown_owners[0], all_owners)}",
            "owners",
        )
    if excluded == all_owners:
        raise InvalidRequest(
            "invalid 'owners' parameter: all owners are excluded. '!NAME' excludes an owner. Leave at least one owner "
            "selected",
            "owners",
        )
    return tuple(sorted(all_owners - excluded))


def _build_selector(params: OperationParams) -> CertificateSelector:
    validate_field_sizes(params)
    selector = CertificateSelector(
        all=params.all,
        issuers=params.issuers,
        owners=params.owners,
        names=params.names,
        key_types=tuple(key_type.lower() for key_type in params.key_types),
        serials=tuple(map(parse_pasted_serial, params.serials)),
        labels=params.labels,
        ari=params.ari,
        issued_before=parse_rfc3339_to_milliseconds(params.issued_before, "issued_before"),
    )
    validate_selector(selector)
    return selector


def _validate_options_and_parse_reason(kind: BulkOperationKind, params: OperationParams) -> RevocationReason | None:
    reason = parse_revocation_reason(params.reason)
    if kind is not BulkOperationKind.REPLACE:
        for field in ("revoke", "same_key", "end_tokens", "new_key_type", "days", "share"):
            if getattr(params, field):
                raise InvalidRequest(f"'{field}' is only allowed for operations that replace certificates", field)
    if reason is not None and not params.revoke and kind is not BulkOperationKind.REVOKE:
        raise InvalidRequest(
            "invalid 'reason' parameter: nothing is revoked. Also select 'revoke', or remove the reason", "reason"
        )
    if not 0 <= params.days <= _MAX_SPREAD_DAYS:
        raise InvalidRequest(f"invalid 'days' parameter: must be a number of days from 0 to {_MAX_SPREAD_DAYS}", "days")
    if not 0 <= params.share <= 100:
        raise InvalidRequest("invalid 'share' parameter: must be a percentage from 1 to 100", "share")
    return reason


def get_operation_sort_key(operation: BulkOperation) -> SortKey:
    """Return an operation's place in a list: the newest operation first."""
    return -_parse_operation_number(operation.id), operation.id


def _parse_operation_number(operation_id: str) -> int:
    return int(operation_id) if operation_id.isdecimal() else 0


def _log_operation_event(event: str, operation: BulkOperation, **extra_fields: object) -> None:
    criteria = attrs.asdict(operation.selector, recurse=False, filter=lambda _, value: bool(value))
    selector = {
        field: format_truncated_name_list(value) if isinstance(value, tuple) else value
        for field, value in criteria.items()
    }
    fields = {"id": operation.id, "kind": operation.kind.value, "selector": selector, "revoke": operation.revoke}
    reason = {} if operation.reason is None else {"reason": operation.reason.name}
    _log.info(event, **fields, **reason, created_by=operation.created_by, **extra_fields)
