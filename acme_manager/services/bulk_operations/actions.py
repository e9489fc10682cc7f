"""The actions of `/api/v1/operations`: preview, start, pause, resume and abort operations on many certificates.

A record is stored with check-and-set, and copied to the shared map for every node to see. The leader carries it out
(services/bulk_operations/runs.py).

New labels or owners are the exception: nothing is ordered, so callers wait, and no record is needed. What is left when
the time is up, or a leader dies, is changed by the same request again.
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
_KEPT = 50  # finished or aborted ones
_PATIENCE = 30.0  # seconds
_MANY = 1000  # serials and names to read in a thread
_DAY, _MOST_DAYS = 86_400_000, 90  # milliseconds; who has more time can leave it to renewals


@attrs.frozen(kw_only=True, eq=False, repr=False)
class Operations:
    """All operations. Every node answers reads; only the leader writes."""

    base: Base
    previewing: Previewing
    drills: Drills
    behind: Behind = attrs.field(default=lambda _: False)
    surveys: Surveys = attrs.field(
        default=attrs.Factory(lambda self: Surveys(self.base.state, self.base.clock, self.behind), takes_self=True),
        init=False,
    )
    _one_at_a_time: trio.Lock = attrs.field(factory=trio.Lock, init=False)
    _unsettled: set[str] = attrs.field(factory=set, init=False)  # what storage may have although it was not started

    @property
    def _records(self) -> Records[Operation]:
        return self.base.records(keys.OPERATION, Operation)

    async def settle(self) -> None:
        """Have storage know what has not been started, as soon as it answers again."""
        if self._unsettled:
            with suppress(StorageUnavailable):
                async with self._one_at_a_time:
                    await self.load()
                    self._unsettled.clear()

    async def load(self) -> None:
        """As a new leader, bring the shared map in line with storage. Raises StorageUnavailable, StorageDenied."""
        found = {one.id: one for one in (await self._records.all()).values()}
        for id in {*found, *self.base.state.operations.keys()}:
            known = self.base.state.operations.get(id)
            latest = self._latest(found.get(id), known)
            if latest is None:
                self.base.state.operations.withdraw(id)
            elif latest is known:
                await self._records.put(latest, id)
            elif latest != known:
                self.base.state.publish_operation(latest)

    @staticmethod
    def _latest(stored: Operation | None, known: Operation | None) -> Operation | None:
        """Return an operation as it was left: where storage went back in time, as the nodes know it.

        Otherwise, one that was stopped would begin again, and nobody could stop one that was started since.
        """
        back = known is not None and (stored.since < known.since if stored else not known.state.over)
        return known if back else stored

    def list(self) -> Sequence[Operation]:
        """Return all operations, newest first."""
        self.base.state.require_loaded()
        return sorted((one for _, one in self.base.state.operations.items()), key=lambda one: -_number(one.id))

    def get(self, id: str) -> Operation:
        """Return an operation. Raises OperationNotFound."""
        self.base.state.require_loaded()
        found = self.base.state.operations.get(id)
        if found is None:
            raise OperationNotFound(id)
        return found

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
        state, selector, now = self.base.state, await self._selector(params), milliseconds(self.base.clock.now())
        return [one async for one in state.certificates.each() if selector.matches(one, state.renewal(one), now)]

    async def survey(self, kind: OperationKind, params: OperationParams, created_by: str = "") -> Survey:
        """Return what an operation would concern if it started now. Raises InvalidRequest."""
        self.base.state.require_loaded()
        return await Survey.of(self.base.state, await self._wanted(kind, params, created_by), self.base.clock)

    async def readers(self, kind: OperationKind, params: OperationParams) -> Sequence[Token]:
        """Return who can read the new keys, if these replace some that others know. Raises InvalidRequest."""
        found = await (await self.survey(kind, params)).readers()
        check_ending(params.end_tokens, found)
        return found

    async def start(
        self,
        kind: OperationKind,
        params: OperationParams,
        created_by: str,
        *,
        first: Callable[[], Awaitable[None]] | None = None,
    ) -> Operation:
        """Start an operation, after what comes `first` once nothing speaks against it.

        Raises InvalidRequest (also if nothing is selected), Conflict (too many), NotLeader.
        """
        async with self._one_at_a_time:
            if sum(not running.is_emergency for running in self.base.state.open_operations) >= _MOST_OPEN:
                raise Conflict(
                    f"{_MOST_OPEN} bulk operations are already in progress: abort one, or wait for one to finish"
                )
            survey = await self.survey(kind, params, created_by)
            wanted, total = survey.operation, len(survey.left)
            if not total and not wanted.selector.ari:
                near = "".join(
                    did_you_mean(one, self.base.state.certificates.owners()) for one in wanted.selector.owners[:1]
                )
                why = "; ".join(await survey.unmatched())
                raise InvalidRequest(f"there is nothing to do for this selection{why and f': {why}'}{near}")
            survey.check_unique()
            survey.check_move(self.previewing.authorization)
            self._check_format(wanted)
            await self.base.ring.confirm()
            if first is not None:
                await first()
            operation = await self._add(attrs.evolve(wanted, total=total))
        _say("operation started", operation, total=total)
        await self._forget_oldest()
        return operation

    async def start_emergency(self, wanted: Operation, first: Callable[[], Awaitable[None]]) -> Operation:
        """Start a key replacement or a lock-out, after `first`, however many others are in progress.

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
        left = await self.progress(operation) if to is OperationState.ABORTED else None
        changed = await self._write(id, to, left)
        _say(f"operation {to}", changed)
        return changed

    async def finish(self, id: str) -> None:
        """As the leader, record that nothing is left to do. Raises the same as `change`."""
        progress = await self.progress(self.get(id))
        done = await self._write(id, OperationState.DONE, progress)
        _say("operation done", done, removed=done.left, spared=progress.spared, seconds=done.active // 1000)

    def _check_format(self, wanted: Operation) -> None:
        """Raise Conflict for what older nodes could not share, or would undo as leaders."""
        new = {
            "moving certificates to another issuer": wanted.kind is OperationKind.MOVE and formats.MOVES,
            "changing the key type": wanted.new_key_type and formats.CALM_OPERATIONS,
            "spreading an operation over days": wanted.until and formats.CALM_OPERATIONS,
            "a drill": wanted.share and formats.CALM_OPERATIONS,
        }
        for what, format in new.items():
            if format and self.base.ring.format() < format:
                raise Conflict(
                    f"{what} is not possible until every node runs this version of ACME Manager: upgrade the other "
                    "nodes, then retry"
                )
        if self.base.ring.format() == formats.FIRST and len(msgspec.json.encode(wanted)) > ENTRY // 2:
            raise Conflict(
                "a selection this large is not possible until every node runs this version of ACME Manager:"
                " upgrade the other nodes and retry, or split the selection into several smaller operations"
            )

    async def _add(self, wanted: Operation) -> Operation:
        number = max((_number(id) for id, _ in self.base.state.operations.items()), default=0) + 1
        # Once it is in storage, the other nodes must learn of it, even if the caller has disconnected.
        with trio.fail_after(_PATIENCE, shield=True):
            while True:
                operation = attrs.evolve(wanted, id=str(number))
                try:
                    await self._records.put(operation, operation.id, expected=0)
                except StaleVersion:  # taken by an operation that the map does not have, or that was removed
                    number += 1
                except StorageUnavailable:  # it may be there, and whoever leads next would begin it
                    self._unsettled.add(operation.id)
                    aborted = operation.moved_to(OperationState.ABORTED, operation.since + 1)  # which counts as newer
                    self.base.state.publish_operation(aborted)
                    raise
                else:
                    self.base.state.publish_operation(operation)
                    return operation

    async def _write(self, id: str, to: OperationState, left: OperationProgress | None) -> Operation:
        async with self._one_at_a_time:
            await self.base.ring.confirm()
            stored, version = await self._records.get(id)
            known = self.base.state.operations.get(id)
            found = self._latest(stored, known)
            if found is None:
                raise OperationNotFound(id)
            if found != known:  # storage has made an earlier change without confirming it
                self.base.state.publish_operation(found)
                if found.state is to:
                    return found
            try:
                changed = found.moved_to(to, milliseconds(self.base.clock.now()))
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
        over = [one for one in self.list() if one.state.over]
        drills = [operation for operation in over if operation.share]
        emergencies = [operation for operation in over if operation.is_emergency]
        others = [operation for operation in over if not (operation.share or operation.is_emergency)]
        for operation in (*drills[_KEPT:], *emergencies[_KEPT:], *others[_KEPT:]):
            await self._records.forget(operation.id)
            self.base.state.operations.withdraw(operation.id)

    async def _selector(self, params: OperationParams) -> Selector:
        named = attrs.evolve(params, owners=_meant(params.owners, self.base.state.certificates.owners()))
        return await aside(len(params.serials) + len(params.names) > _MANY, _selector, named)

    async def _wanted(self, kind: OperationKind, params: OperationParams, created_by: str) -> Operation:
        selector, now = await self._selector(params), milliseconds(self.base.clock.now())
        latest = max((one.issued_at for one in self.base.state.certificates.records()), default=0)
        wanted = Operation(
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
            # All that are there were issued before, whatever clocks said. CAs' windows are compared with the present.
            started_at=now if selector.ari else max(now, latest + 1),
            total=0,
            since=now,
        )
        if not wanted.share:
            return wanted
        return self.drills.drawn(wanted, [*(await Survey.of(self.base.state, wanted, self.base.clock)).left])

    def _target(self, kind: OperationKind, params: OperationParams) -> str:
        """Return the issuer to move certificates to. Raises InvalidRequest."""
        if kind is not OperationKind.MOVE:
            if params.to:
                raise InvalidRequest("'to' is only allowed for operations that move certificates", "to")
            return ""
        known = self.base.context.settings.issuers
        if params.to not in known:
            wrong = f"'{params.to}' is not an issuer{did_you_mean(params.to, known)}" if params.to else "none was given"
            raise InvalidRequest(f"'to' must be one of {', '.join(sorted(known))}: {wrong}", "to")
        return params.to


_VERBS = {
    OperationState.RUNNING: "resumed",
    OperationState.PAUSED: "paused",
    OperationState.ABORTED: "aborted",
    OperationState.DONE: "finished",
}


def _meant(owners: tuple[str, ...], known: AbstractSet[str]) -> tuple[str, ...]:
    """Return the owners that are selected: with `!anna`, all others. Raises InvalidRequest if that can't be meant."""
    spared = {one.removeprefix("!") for one in owners if one.startswith("!") and one not in known}
    if not spared:
        return owners
    if len(spared) < len(owners) or not spared < known:
        raise InvalidRequest(
            "invalid 'owners' parameter: list either owners to include or owners to exclude, not both. '!NAME' "
            "excludes an owner. Exclude only owners that have certificates, and leave at least one owner selected",
            "owners",
        )
    return tuple(sorted(known - spared))


def _selector(params: OperationParams) -> Selector:
    check_sizes(params)
    selector = Selector(
        all=params.all,
        issuers=params.issuers,
        owners=params.owners,
        names=params.names,
        key_types=tuple(one.lower() for one in params.key_types),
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
    chosen = attrs.asdict(operation.selector, recurse=False, filter=lambda _, value: bool(value))
    selector = {field: listed(value) if isinstance(value, tuple) else value for field, value in chosen.items()}
    facts = {"id": operation.id, "kind": operation.kind.value, "selector": selector, "revoke": operation.revoke}
    reason = {} if operation.reason is None else {"reason": operation.reason.name}
    _log.info(event, **facts, **reason, created_by=operation.created_by, **more)


_AT_ONCE = 8  # records written at a time
_LIMIT = 15.0  # seconds; callers wait a little longer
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
    """Change the certificates that need it, of those that were selected. Raises NotLeader, StorageUnavailable."""
    done, errors = set[str](), dict[str, str]()

    async def one_of_them(one: Certificate) -> None:
        try:
            await change(one)
            done.add(one.key)
        except CertificateNotFound:
            done.add(one.key)  # somebody has just deleted it
        except StorageUnavailable:
            raise
        except AcmeManagerError as error:
            errors[one.key] = str(error)

    with trio.move_on_after(_LIMIT):
        await together(one_of_them, wanted, at_once=_AT_ONCE)
    return ChangedMany(
        selected=selected,
        changed=len(done),
        left=len(wanted) - len(done) - len(errors),
        failed=len(errors),
        errors=dict(sorted(errors.items())[:_SHOWN]),
    )


@attrs.frozen(kw_only=True, eq=False, repr=False)
class QuickChanges:
    """Changes labels and owners, as the leader."""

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
        found = await self.operations.selected(params)
        wanted = [one for one in found if relabelled(one.labels, params.add, params.remove) != one.labels]

        async def change(one: Certificate) -> None:
            if not params.preview:
                await self.certificates.relabel(one.id, params.add, params.remove)

        return await change_many(change, wanted, selected=len(found))

    async def transfer(self, params: OperationParams, tell: Callable[[str, str], None]) -> ChangedMany:
        """Give what is selected to the owner `to`. `tell` gets the old and the new key of each.

        Raises InvalidRequest, NotLeader, StorageUnavailable.
        """
        known = self.owners.all()
        if params.to == OWNER:
            raise InvalidRequest(f"invalid 'to' parameter: '{OWNER}' {RESERVED}", "to")
        if params.to not in known:
            near = did_you_mean(params.to, known)
            raise InvalidRequest(
                f"'to' must name an existing owner: no certificate, token, team or SSO group has this owner{near}",
                "to",
            )
        found = await self.operations.selected(params)
        wanted = [one for one in found if one.owner != params.to]
        authorization = self.certificates.authorization

        async def change(one: Certificate) -> None:
            moved = replace(one, owner=params.to)
            self._check_users(one, params.to)
            authorization.check(administrator_for(params.to), moved)
            if is_own(one):
                raise InvalidRequest("this is the server's own TLS certificate, which can't be transferred")
            if self.base.state.disclosed(one):
                raise InvalidRequest(
                    "the certificate's private key was exposed: replace the key first, then transfer the certificate"
                )
            self.base.issuers.solver_for(replace(moved, issuer=moved.next_issuer))
            if not params.preview:
                work = partial(self._transfer, one.id, params.to)
                with authorization.reserve_quota(moved):
                    transferred = await self.base.jobs.run(one.key, ("transfer", params.to), work)
                tell(one.key, transferred.key)

        return await change_many(change, wanted, selected=len(found))

    def _check_users(self, certificate: Certificate, to: str) -> None:
        """Raise InvalidRequest if somebody would order another one for the old owner, whose token they have."""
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
        """Give a certificate to another owner, with its private key. Nothing is ordered, but its path has the owner.

        The old owner keeps nothing by which they could restore or revoke it. The same again ends what was cut off, also
        if one of the two, or both, were renewed since: the latest stays.
        Raises CertificateNotFound, Conflict if there is another one, StaleVersion, StorageUnavailable, StorageDenied.
        """
        store, orders = self.issuing.store, self.issuing.open_orders
        new, at = replace(id, owner=to), milliseconds(self.base.clock.now())
        async with self.base.jobs.record_locks.hold(id.key):
            stored, _ = await store.read_version(id)
            if stored is None:
                raise CertificateNotFound(id.key)
            present = stored.certificate
            moved = replace(present, owner=to, updated_at=at, others="")
            there, version = await store.read_version(new)
            if there is not None and not {*serials_of(there.certificate)} & {*serials_of(present)}:
                raise Conflict(
                    f"a different certificate {new.key} already exists: delete one of the two certificates, then "
                    "repeat the transfer"
                )
            if there is None or there.certificate.issued_at < present.issued_at:
                await orders.revocations.hand_over(id, to, serials_of(moved))
                await store.write(attrs.evolve(stored, certificate=moved, issued=""), expected=version)
            else:
                await orders.revocations.hand_over(id, to, serials_of(there.certificate))
                store.publish(there)
            await orders.withdraw(id)
            await store.remove(id)
        return moved
