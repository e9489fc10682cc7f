"""Implements `/api/v1/operations`: previews, starts, pauses, resumes and aborts bulk operations.

A record is stored with check-and-set, and copied to the shared map for every node to see. The leader executes it
(services/bulk_operations/runs.py).

Changes of labels or owners are the exception: nothing is ordered, so callers wait, and no record is needed. If the
request times out or the leader fails, repeating the request changes the remaining certificates.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Sequence
from collections.abc import Set as AbstractSet
from contextlib import suppress
from functools import partial

import attrs
import msgspec
import structlog
import trio
from msgspec.structs import replace

from acme_manager.domain import formats
from acme_manager.domain.bulk_operation import (
    Operation,
    OperationKind,
    OperationState,
    Selector,
    check_selector,
    instant_of,
)
from acme_manager.domain.certificate import OWNER, RESERVED, Certificate, CertificateId, is_own
from acme_manager.domain.confusables import did_you_mean
from acme_manager.domain.issued import serials_of
from acme_manager.domain.keys import parse_key_type
from acme_manager.domain.labels import check_labels, relabelled
from acme_manager.domain.request import LabelParams, OperationParams, Reason, listed, parse_reason
from acme_manager.domain.restrictions import administrator_for
from acme_manager.domain.search import typed_serial
from acme_manager.domain.sizes import ENTRY, check_sizes
from acme_manager.domain.times import milliseconds
from acme_manager.domain.token import Token
from acme_manager.errors import (
    AcmeManagerError,
    CertificateNotFound,
    Conflict,
    InvalidRequest,
    OperationNotFound,
    StaleVersion,
    StorageUnavailable,
)
from acme_manager.services.access.owners import Owners
from acme_manager.services.activity.host_reports import Reports
from acme_manager.services.bulk_operations.drills import Drills
from acme_manager.services.bulk_operations.preview import Preview, Previewing, check_ending
from acme_manager.services.bulk_operations.progress import Behind, OperationProgress, Survey, Surveys
from acme_manager.services.certificates.actions import Certificates
from acme_manager.services.orders.issuing import Issuing
from acme_manager.services.runtime.dependencies import Base
from acme_manager.services.runtime.jobs import Job
from acme_manager.storage import keys
from acme_manager.storage.records import Records
from acme_manager.util.concurrency import aside, together

_log = structlog.get_logger(__name__)

_MOST_OPEN = 20
_KEPT = 50  # finished or aborted; drills and emergencies are counted separately
_PATIENCE = 30.0
_MANY = 1000  # more serials and names are parsed in a thread
_DAY = 86_400_000
_MOST_DAYS = 90  # over a longer period, regular renewals do the job


@attrs.frozen(kw_only=True, eq=False, repr=False)
class Operations:
    """Manages bulk operations. Every node answers reads; only the leader writes."""

    base: Base
    previewing: Previewing
    drills: Drills
    behind: Behind = attrs.field(default=lambda _: False)
    surveys: Surveys = attrs.field(
        default=attrs.Factory(lambda self: Surveys(self.base.state, self.base.clock, self.behind), takes_self=True),
        init=False,
    )
    _one_at_a_time: trio.Lock = attrs.field(factory=trio.Lock, init=False)
    _unsettled: set[str] = attrs.field(factory=set, init=False)  # may be stored, but never started

    @property
    def _records(self) -> Records[Operation]:
        return self.base.records(keys.OPERATION, Operation)

    async def settle(self) -> None:
        """Record in storage that operations with an unconfirmed start were aborted, once storage responds again."""
        if self._unsettled:
            with suppress(StorageUnavailable):
                async with self._one_at_a_time:
                    await self.load()
                    self._unsettled.clear()

    async def load(self) -> None:
        """As a new leader, reconcile the shared map with storage. Raises StorageUnavailable, StorageDenied."""
        stored = {operation.id: operation for operation in (await self._records.all()).values()}
        for operation_id in {*stored, *self.base.state.operations.keys()}:
            published = self.base.state.operations.get(operation_id)
            latest = self._latest(stored.get(operation_id), published)
            if latest is None:
                self.base.state.operations.withdraw(operation_id)
            elif latest is published:
                await self._records.put(latest, operation_id)
            elif latest != published:
                self.base.state.publish_operation(latest)

    @staticmethod
    def _latest(stored: Operation | None, known: Operation | None) -> Operation | None:
        """Return the stored operation, or the published one if storage was rolled back.

        Otherwise a stopped operation would start again, and an operation started since could not be stopped.
        """
        if known is None:
            return stored
        was_rolled_back = stored.since < known.since if stored else not known.state.over
        return known if was_rolled_back else stored

    def list(self) -> Sequence[Operation]:
        """Return all operations, newest first."""
        self.base.state.require_loaded()
        operations = (operation for _, operation in self.base.state.operations.items())
        return sorted(operations, key=lambda operation: -_number(operation.id))

    def get(self, id: str) -> Operation:
        """Return an operation. Raises OperationNotFound."""
        self.base.state.require_loaded()
        operation = self.base.state.operations.get(id)
        if operation is None:
            raise OperationNotFound(id)
        return operation

    async def progress(self, operation: Operation) -> OperationProgress:
        """Return the progress of an operation."""
        if operation.state.over:
            return OperationProgress.at_end(operation)
        return (await self.surveys.of(operation)).progress()

    async def preview(self, kind: OperationKind, params: OperationParams) -> Preview:
        """Estimate what an operation would do if it started now. Raises InvalidRequest."""
        self.base.state.require_loaded()
        preview = await self.previewing.preview(await self._wanted(kind, params, ""))
        check_ending(params.end_tokens, preview.readers)
        return preview

    async def selected(self, params: OperationParams) -> Sequence[Certificate]:
        """Return the certificates that a selection matches now. Raises InvalidRequest."""
        self.base.state.require_loaded()
        if params.share:
            raise InvalidRequest("'share' is only allowed for operations that replace certificates", "share")
        state = self.base.state
        selector = await self._selector(params)
        now = milliseconds(self.base.clock.now())
        return [
            certificate
            async for certificate in state.certificates.each()
            if selector.matches(certificate, state.renewal(certificate), now)
        ]

    async def survey(self, kind: OperationKind, params: OperationParams, created_by: str = "") -> Survey:
        """Return a tracker of the certificates that an operation would affect now. Raises InvalidRequest."""
        self.base.state.require_loaded()
        return await Survey.of(self.base.state, await self._wanted(kind, params, created_by), self.base.clock)

    async def readers(self, kind: OperationKind, params: OperationParams) -> Sequence[Token]:
        """Return the tokens that can read the new keys, if these replace compromised keys. Raises InvalidRequest."""
        tokens = await (await self.survey(kind, params)).readers()
        check_ending(params.end_tokens, tokens)
        return tokens

    async def start(
        self,
        kind: OperationKind,
        params: OperationParams,
        created_by: str,
        *,
        first: Callable[[], Awaitable[None]] | None = None,
    ) -> Operation:
        """Validate and start an operation. `before_start` runs after all checks have passed.

        Raises InvalidRequest (also if nothing is selected), Conflict (too many open operations), NotLeader.
        """
        async with self._one_at_a_time:
            if sum(not running.is_emergency for running in self.base.state.open_operations) >= _MOST_OPEN:
                raise Conflict(
                    f"{_MOST_OPEN} bulk operations are already in progress: abort one, or wait for one to finish"
                )
            tracker = await self.survey(kind, params, created_by)
            draft = tracker.operation
            total = len(tracker.left)
            if not total and not draft.selector.ari:
                suggestion = "".join(
                    did_you_mean(owner, self.base.state.certificates.owners()) for owner in draft.selector.owners[:1]
                )
                reasons = "; ".join(await tracker.unmatched())
                raise InvalidRequest(
                    f"there is nothing to do for this selection{reasons and f': {reasons}'}{suggestion}"
                )
            tracker.check_unique()
            tracker.check_move(self.previewing.authorization)
            self._check_format(draft)
            await self.base.ring.confirm()
            if first is not None:
                await first()
            operation = await self._add(attrs.evolve(draft, total=total))
        _say("operation started", operation, total=total)
        await self._forget_oldest()
        return operation

    async def start_emergency(self, wanted: Operation, first: Callable[[], Awaitable[None]]) -> Operation:
        """Run `before_start`, then start a key replacement or lock-out, however many operations are in progress.

        Raises NotLeader, StorageUnavailable.
        """
        async with self._one_at_a_time:
            await self.base.ring.confirm()
            await first()
            operation = await self._add(wanted)
        _say("operation started", operation, total=operation.total)
        await self._forget_oldest()
        return operation

    async def change(self, id: str, to: OperationState) -> Operation:
        """Pause, resume or abort an operation. Raises OperationNotFound, Conflict, StaleVersion."""
        operation = self.get(id)
        progress = await self.progress(operation) if to is OperationState.ABORTED else None
        changed = await self._write(id, to, progress)
        _say(f"operation {to}", changed)
        return changed

    async def finish(self, id: str) -> None:
        """As the leader, record that an operation is complete. Raises the errors of `change_state`."""
        progress = await self.progress(self.get(id))
        done = await self._write(id, OperationState.DONE, progress)
        _say("operation done", done, removed=done.left, spared=progress.spared, seconds=done.active // 1000)

    def _check_format(self, wanted: Operation) -> None:
        """Raise Conflict for an operation that older nodes could not share, or would undo as leaders."""
        required_formats = {
            "moving certificates to another issuer": wanted.kind is OperationKind.MOVE and formats.MOVES,
            "changing the key type": wanted.new_key_type and formats.CALM_OPERATIONS,
            "spreading an operation over days": wanted.until and formats.CALM_OPERATIONS,
            "a drill": wanted.share and formats.CALM_OPERATIONS,
        }
        for feature, format in required_formats.items():
            if format and self.base.ring.format() < format:
                raise Conflict(
                    f"{feature} is not possible until every node runs this version of ACME Manager: upgrade the other "
                    "nodes, then retry"
                )
        if self.base.ring.format() == formats.FIRST and len(msgspec.json.encode(wanted)) > ENTRY // 2:
            raise Conflict(
                "a selection this large is not possible until every node runs this version of ACME Manager:"
                " upgrade the other nodes and retry, or split the selection into several smaller operations"
            )

    async def _add(self, wanted: Operation) -> Operation:
        number = max((_number(operation_id) for operation_id, _ in self.base.state.operations.items()), default=0) + 1
        # Once it is in storage, the other nodes must learn of it, even if the caller has disconnected.
        with trio.fail_after(_PATIENCE, shield=True):
            while True:
                operation = attrs.evolve(wanted, id=str(number))
                try:
                    await self._records.put(operation, operation.id, expected=0)
                except StaleVersion:  # taken by an operation that the map does not have, or that was removed
                    number += 1
                except StorageUnavailable:  # the write may have succeeded, and the next leader would start it
                    self._unsettled.add(operation.id)
                    aborted = operation.moved_to(
                        OperationState.ABORTED, operation.since + 1
                    )  # + 1 makes it the newer version
                    self.base.state.publish_operation(aborted)
                    raise
                else:
                    self.base.state.publish_operation(operation)
                    return operation

    async def _write(self, id: str, to: OperationState, left: OperationProgress | None) -> Operation:
        async with self._one_at_a_time:
            await self.base.ring.confirm()
            stored, version = await self._records.get(id)
            published = self.base.state.operations.get(id)
            current = self._latest(stored, published)
            if current is None:
                raise OperationNotFound(id)
            if current != published:  # storage applied an earlier change without confirming it
                self.base.state.publish_operation(current)
                if current.state is to:
                    return current
            try:
                changed = current.moved_to(to, milliseconds(self.base.clock.now()))
            except ValueError as error:
                raise Conflict(f"the bulk operation can't be {_VERBS[to]}: {error}") from error
            if left is not None:
                changed = attrs.evolve(changed, total=left.total, left=left.left + left.removed, failures=left.failures)
            if changed.share and to.over:
                changed = self.drills.ended(changed)
            with trio.fail_after(_PATIENCE, shield=True):
                await self._records.put(changed, id, expected=version)
                self.base.state.publish_operation(changed)
            return changed

    async def _forget_oldest(self) -> None:
        finished = [operation for operation in self.list() if operation.state.over]
        drills = [operation for operation in finished if operation.share]
        emergencies = [operation for operation in finished if operation.is_emergency]
        others = [operation for operation in finished if not (operation.share or operation.is_emergency)]
        for operation in (*drills[_KEPT:], *emergencies[_KEPT:], *others[_KEPT:]):
            await self._records.forget(operation.id)
            self.base.state.operations.withdraw(operation.id)

    async def _selector(self, params: OperationParams) -> Selector:
        resolved = attrs.evolve(params, owners=_meant(params.owners, self.base.state.certificates.owners()))
        return await aside(len(params.serials) + len(params.names) > _MANY, _selector, resolved)

    async def _wanted(self, kind: OperationKind, params: OperationParams, created_by: str) -> Operation:
        selector = await self._selector(params)
        now = milliseconds(self.base.clock.now())
        last_issued_at = max(
            (certificate.issued_at for certificate in self.base.state.certificates.records()), default=0
        )
        draft = Operation(
            id="new",
            kind=kind,
            selector=selector,
            revoke=params.revoke,
            reason=_reason(kind, params),
            same_key=params.same_key,
            to=self._target(kind, params),
            new_key_type=parse_key_type(params.new_key_type).lower() if params.new_key_type else "",
            until=now + params.days * _DAY if params.days else 0,
            calm=bool(params.days or params.share) and not params.any_time,
            share=params.share,
            created_by=created_by,
            # Covers all existing certificates, even if a clock was ahead. ARI windows are compared with the present.
            started_at=now if selector.ari else max(now, last_issued_at + 1),
            total=0,
            since=now,
        )
        if not draft.share:
            return draft
        return self.drills.drawn(draft, [*(await Survey.of(self.base.state, draft, self.base.clock)).left])

    def _target(self, kind: OperationKind, params: OperationParams) -> str:
        """Return the issuer to move certificates to. Raises InvalidRequest."""
        if kind is not OperationKind.MOVE:
            if params.to:
                raise InvalidRequest("'to' is only allowed for operations that move certificates", "to")
            return ""
        issuers = self.base.context.settings.issuers
        if params.to not in issuers:
            reason = (
                f"'{params.to}' is not an issuer{did_you_mean(params.to, issuers)}" if params.to else "none was given"
            )
            raise InvalidRequest(f"'to' must be one of {', '.join(sorted(issuers))}: {reason}", "to")
        return params.to


_VERBS = {
    OperationState.RUNNING: "resumed",
    OperationState.PAUSED: "paused",
    OperationState.ABORTED: "aborted",
    OperationState.DONE: "finished",
}


def _meant(owners: tuple[str, ...], known: AbstractSet[str]) -> tuple[str, ...]:
    """Return the selected owners: `!anna` selects all but anna. Raises InvalidRequest for an invalid selection."""
    excluded = {owner.removeprefix("!") for owner in owners if owner.startswith("!") and owner not in known}
    if not excluded:
        return owners
    if len(excluded) < len(owners) or not excluded < known:
        raise InvalidRequest(
            "invalid 'owners' parameter: list either owners to include or owners to exclude, not both. '!NAME' "
            "excludes an owner. Exclude only owners that have certificates, and leave at least one owner selected",
            "owners",
        )
    return tuple(sorted(known - excluded))


def _selector(params: OperationParams) -> Selector:
    check_sizes(params)
    selector = Selector(
        all=params.all,
        issuers=params.issuers,
        owners=params.owners,
        names=params.names,
        key_types=tuple(key_type.lower() for key_type in params.key_types),
        serials=tuple(map(typed_serial, params.serials)),
        labels=params.labels,
        ari=params.ari,
        issued_before=instant_of(params.issued_before, "issued_before"),
    )
    check_selector(selector)
    return selector


def _reason(kind: OperationKind, params: OperationParams) -> Reason | None:
    reason = parse_reason(params.reason)
    if kind is not OperationKind.REPLACE:
        for field in ("revoke", "same_key", "end_tokens", "new_key_type", "days", "share"):
            if getattr(params, field):
                raise InvalidRequest(f"'{field}' is only allowed for operations that replace certificates", field)
    if reason is not None and not params.revoke and kind is not OperationKind.REVOKE:
        raise InvalidRequest("'reason' is a revocation reason: also set 'revoke', or remove 'reason'", "reason")
    if not 0 <= params.days <= _MOST_DAYS:
        raise InvalidRequest(
            f"'days' must be a number from 0 to {_MOST_DAYS}: the days over which the replacements are spread", "days"
        )
    if not 0 <= params.share <= 100:
        raise InvalidRequest(
            "'share' must be a number from 1 to 100: the percentage of the selected certificates to replace in a drill",
            "share",
        )
    return reason


def _number(id: str) -> int:
    return int(id) if id.isdecimal() else 0


def _say(event: str, operation: Operation, **more: object) -> None:
    criteria = attrs.asdict(operation.selector, recurse=False, filter=lambda _, value: bool(value))
    selector = {field: listed(value) if isinstance(value, tuple) else value for field, value in criteria.items()}
    fields = {"id": operation.id, "kind": operation.kind.value, "selector": selector, "revoke": operation.revoke}
    reason = {} if operation.reason is None else {"reason": operation.reason.name}
    _log.info(event, **fields, **reason, created_by=operation.created_by, **more)


_AT_ONCE = 8
_LIMIT = 15.0  # callers wait a little longer
_SHOWN = 10


class ChangedMany(msgspec.Struct, frozen=True, kw_only=True):
    """The result of a bulk change of labels or owner.

    `left` is the number of certificates that are not processed yet. `failed` is the number of certificates that can't
    be changed. `errors` has the first error messages, by certificate.
    """

    selected: int
    changed: int
    left: int
    failed: int
    errors: dict[str, str]

    @property
    def why(self) -> str:
        """The errors in one line."""
        return "; ".join(f"{key}: {error}" for key, error in self.errors.items())


async def change_many(
    change: Callable[[Certificate], Awaitable[object]], wanted: Collection[Certificate], *, selected: int
) -> ChangedMany:
    """Apply a change to certificates concurrently, until a timeout. Raises NotLeader, StorageUnavailable.

    `selected_count` includes the selected certificates that need no change.
    """
    done = set[str]()
    errors = dict[str, str]()

    async def change_and_record_result(certificate: Certificate) -> None:
        try:
            await change(certificate)
            done.add(certificate.key)
        except CertificateNotFound:
            done.add(certificate.key)  # deleted concurrently
        except StorageUnavailable:
            raise
        except AcmeManagerError as error:
            errors[certificate.key] = str(error)

    with trio.move_on_after(_LIMIT):
        await together(change_and_record_result, wanted, at_once=_AT_ONCE)
    return ChangedMany(
        selected=selected,
        changed=len(done),
        left=len(wanted) - len(done) - len(errors),
        failed=len(errors),
        errors=dict(sorted(errors.items())[:_SHOWN]),
    )


@attrs.frozen(kw_only=True, eq=False, repr=False)
class QuickChanges:
    """Changes the labels and owners of many certificates. Runs on the leader."""

    base: Base
    issuing: Issuing
    operations: Operations
    certificates: Certificates
    owners: Owners
    reports: Reports

    async def label(self, params: LabelParams) -> ChangedMany:
        """Add and remove labels. Raises InvalidRequest, NotLeader, StorageUnavailable."""
        if not params.add and not params.remove:
            raise InvalidRequest("specify the labels to 'add' or to 'remove'", "add")
        check_labels(",".join(params.add))
        selected = await self.operations.selected(params)
        to_change = [
            certificate
            for certificate in selected
            if relabelled(certificate.labels, params.add, params.remove) != certificate.labels
        ]

        async def relabel_certificate(certificate: Certificate) -> None:
            if not params.preview:
                await self.certificates.relabel(certificate.id, params.add, params.remove)

        return await change_many(relabel_certificate, to_change, selected=len(selected))

    async def transfer(self, params: OperationParams, tell: Callable[[str, str], None]) -> ChangedMany:
        """Transfer the selected certificates to the owner `params.to`.

        `on_transferred` receives each certificate's old and new key. Raises InvalidRequest, NotLeader,
        StorageUnavailable.
        """
        owners = self.owners.all()
        if params.to == OWNER:
            raise InvalidRequest(f"invalid 'to' parameter: '{OWNER}' {RESERVED}", "to")
        if params.to not in owners:
            suggestion = did_you_mean(params.to, owners)
            raise InvalidRequest(
                "'to' must name an existing owner: no certificate, token, team or SSO group has this "
                f"owner{suggestion}",
                "to",
            )
        selected = await self.operations.selected(params)
        to_transfer = [certificate for certificate in selected if certificate.owner != params.to]
        authorization = self.certificates.authorization

        async def check_and_transfer(certificate: Certificate) -> None:
            moved = replace(certificate, owner=params.to)
            self._check_users(certificate, params.to)
            authorization.check(administrator_for(params.to), moved)
            if is_own(certificate):
                raise InvalidRequest("this is the server's own TLS certificate, which can't be transferred")
            if self.base.state.disclosed(certificate):
                raise InvalidRequest(
                    "the certificate's private key was exposed: replace the key first, then transfer the certificate"
                )
            self.base.issuers.solver_for(replace(moved, issuer=moved.next_issuer))
            if not params.preview:
                work = partial(self._transfer, certificate.id, params.to)
                with authorization.reserve_quota(moved):
                    transferred = await self.base.jobs.run(certificate.key, ("transfer", params.to), work)
                tell(certificate.key, transferred.key)

        return await change_many(check_and_transfer, to_transfer, selected=len(selected))

    def _check_users(self, certificate: Certificate, to: str) -> None:
        """Raise InvalidRequest if an agent or ACME client would order the certificate again for the old owner."""
        if certificate.acme_account:
            raise InvalidRequest(
                "an ACME client renews this certificate, so it can't be transferred. Register that client again with "
                f"EAB credentials of '{to}' (/ui/manual/deployment/acme-server.html), order a new certificate, "
                "then delete this one"
            )
        for host, installed in self.reports.of(certificate.id):
            if not self.reports.is_silent(host, (installed,)):
                raise InvalidRequest(
                    f"the host {host.report.host} uses this certificate, so it can't be transferred: request the"
                    f" host's certificates again for '{to}', give its agent a token of '{to}', then delete the old"
                    " certificates"
                )

    async def _transfer(self, id: CertificateId, to: str, _job: Job[Certificate]) -> Certificate:
        """Move a certificate and its private key to another owner's storage path. Nothing is ordered.

        The old owner keeps nothing that could restore or revoke the certificate. Repeating the call completes an
        interrupted transfer, even if either copy was renewed since: the newest copy stays.

        Raises CertificateNotFound, Conflict if the new owner has a different certificate under that name, StaleVersion,
        StorageUnavailable, StorageDenied.
        """
        store = self.issuing.store
        orders = self.issuing.open_orders
        new_id = replace(id, owner=to)
        now = milliseconds(self.base.clock.now())
        async with self.base.jobs.record_locks.hold(id.key):
            stored, _ = await store.read_version(id)
            if stored is None:
                raise CertificateNotFound(id.key)
            current = stored.certificate
            moved = replace(current, owner=to, updated_at=now, others="")
            existing, version = await store.read_version(new_id)
            if existing is not None and not {*serials_of(existing.certificate)} & {*serials_of(current)}:
                raise Conflict(
                    f"a different certificate {new_id.key} already exists: delete one of the two certificates, then "
                    "repeat the transfer"
                )
            if existing is None or existing.certificate.issued_at < current.issued_at:
                await orders.revocations.hand_over(id, to, serials_of(moved))
                await store.write(attrs.evolve(stored, certificate=moved, issued=""), expected=version)
            else:
                await orders.revocations.hand_over(id, to, serials_of(existing.certificate))
                store.publish(existing)
            await orders.withdraw(id)
            await store.remove(id)
        return moved
