"""`/api/v1/operations`: bulk operations on certificates, and the preview of the storage cleanup."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any

import msgspec
import trio
from quart import Blueprint, Response

from acme_manager.api.auth import for_administrators
from acme_manager.api.bodies import read_body
from acme_manager.api.forward import on_leader
from acme_manager.api.openapi import WRITE
from acme_manager.api.request import current_request, sender_of, services
from acme_manager.api.responses import answer, filled
from acme_manager.api.tokens import revoke_noted
from acme_manager.domain.audit import added_and_removed
from acme_manager.domain.bulk_operation import Operation, OperationKind, OperationState, Outcome
from acme_manager.domain.request import LabelParams, OperationParams
from acme_manager.domain.times import from_milliseconds
from acme_manager.domain.token import Token
from acme_manager.services.bulk_operations.actions import ChangedMany
from acme_manager.services.bulk_operations.preview import FORMULA, Reader
from acme_manager.services.certificates.cleanup import CleanupReport, Line

routes = Blueprint("operations", __name__, url_prefix="/api/v1/operations")

_WRITE = (*WRITE, 404, 409)
cleanup_routes = Blueprint("cleanup", __name__)

_LINES = 5000  # 200 bytes each
_LIMIT = 240.0


class CleanupAnswer(msgspec.Struct, frozen=True, kw_only=True):
    """A preview of the storage cleanup: the actions that a cleanup run would take now.

    `enabled` says whether the cleanup is turned on. `totals` counts the actions by type: `keep`, `revoke`, `destroy`,
    `purge` and `skip`. `actions` lists the actions except `keep`, and `complete` is false if that list was truncated.
    """

    enabled: bool
    complete: bool
    totals: dict[str, int]
    actions: list[Line]


class IssuerPreviewAnswer(msgspec.Struct, frozen=True, kw_only=True):
    """The estimate of a bulk operation for one CA.

    `seconds` is the estimated duration, and `limit` is the CA's rate limit that determines the duration. `room` is the
    number of orders that the account's rate limit allows right now, or null if there is no such limit.
    """

    certificates: int
    seconds: float
    limit: str
    room: int | None


class ReaderAnswer(Reader, frozen=True, kw_only=True):
    """A token that can read the new private keys. A host's token has the `purpose` `host HOSTNAME`."""


class FailureAnswer(msgspec.Struct, frozen=True, kw_only=True):
    """A certificate that a bulk operation could not process, with the error and its category (`cause`)."""

    key: str
    cause: str
    error: str


class PreviewAnswer(msgspec.Struct, frozen=True, kw_only=True):
    """A preview of a bulk operation. Nothing has been changed.

    - `seconds`: the estimated duration; `formula` explains the estimate.
    - `owners`: the number of certificates per owner, for the 100 owners with the most.
    - `readers`: with the reason `keyCompromise`, the tokens that can read the new keys.
    - `unable`: the first 100 certificates that can't get a key of the `new_key_type`, with the reason.
    - `per_day`: the number of certificates replaced per day, if the operation is spread over `days`.
    """

    total: int
    issuers: dict[str, IssuerPreviewAnswer]
    owners: dict[str, int]
    host_keys: int
    seconds: float
    warnings: list[str]
    readers: list[ReaderAnswer]
    unable: list[FailureAnswer]
    per_day: int
    formula: str


class SelectorAnswer(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The filters that select the certificates of a bulk operation. Empty fields are omitted."""

    all: bool = False
    issuers: list[str] = []
    owners: list[str] = []
    names: list[str] = []
    key_types: list[str] = []
    serials: list[str] = []
    labels: list[str] = []
    ari: bool = False
    issued_before: str = ""


class OperationAnswer(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A bulk operation and its progress. The fields from `unasked` on are omitted if empty.

    - `left`: certificates that are not done yet, including `failed` and `waiting_for_host`.
    - `failed`: certificates whose last attempt failed; they will be retried.
    - `waiting_for_host`: certificates that wait for their host to generate a key, or for an ACME client to renew.
    - `unasked`: certificates that may still be selected once their CA has returned renewal information (ARI).
    - `removed`: certificates that were deleted before their turn; they count as neither `done` nor `left`.
    - `unserved`: certificates that are done but not yet deployed on their hosts; the operation waits up to one day.
    - `spared`: certificates that are done, but whose earlier versions were not revoked because an ACME client may still
      use them.
    - `failures`: up to 100 failed or spared certificates. For a drill, the certificates that were not deployed.
    - `warnings`: requested serial numbers that the operation ignores. Only in the response that starts the operation.
    - `readers`: after `keyCompromise`, the tokens that can read the new keys. Only in the response that starts the
      operation.
    """

    id: str
    kind: OperationKind
    state: OperationState
    selector: SelectorAnswer
    total: int
    done: int
    left: int
    failed: int
    waiting_for_host: int
    unasked: int = 0
    removed: int = 0
    spared: int = 0
    unserved: int = 0
    revoke: bool = False
    reason: str = ""
    same_key: bool = False
    to: str = ""
    new_key_type: str = ""
    until: str = ""
    share: int = 0
    outcome: Outcome | None = None
    created_by: str = ""
    started_at: str = ""
    ended_at: str = ""
    per_hour: float = 0.0
    estimated_end: str = ""
    failures: list[FailureAnswer] = []
    warnings: list[str] = []
    readers: list[ReaderAnswer] = []


OperationsAnswer = list[OperationAnswer]


@routes.post("/replace")
@on_leader("operation.start")
@for_administrators({200: PreviewAnswer, 202: OperationAnswer}, body=OperationParams, problems=_WRITE)
async def replace() -> Response:
    """Replace certificates and their keys in bulk.

    Reissues each selected certificate with a new key. With `revoke`, the old certificate is then revoked, unless an
    ACME client may still use it. A certificate that was requested with a CSR is reissued with the same CSR, unless
    `reason` is `keyCompromise`.

    With `keyCompromise`, `readers` in the response lists the tokens that can read the new keys, and the tokens in
    `end_tokens` are revoked first. With `preview`, nothing is changed, and the response is an estimate. Unknown fields
    are refused, because a misspelled filter would select too many certificates.
    """
    return await _begin(OperationKind.REPLACE)


@routes.post("/renew")
@on_leader("operation.start")
@for_administrators({200: PreviewAnswer, 202: OperationAnswer}, body=OperationParams, problems=_WRITE)
async def renew() -> Response:
    """Renew certificates in bulk.

    Renews each selected certificate now, without waiting until it is due. With `preview`, nothing is changed, and the
    response is an estimate.
    """
    return await _begin(OperationKind.RENEW)


@routes.post("/revoke")
@on_leader("operation.start")
@for_administrators({200: PreviewAnswer, 202: OperationAnswer}, body=OperationParams, problems=_WRITE)
async def revoke() -> Response:
    """Revoke and delete certificates in bulk.

    Has the same effect on each selected certificate as `DELETE …?revoke=true`. If `serials` names an earlier version of
    a certificate, only that version is revoked, and the current version stays. With `preview`, nothing is changed, and
    the response is an estimate.
    """
    return await _begin(OperationKind.REVOKE)


@routes.post("/move")
@on_leader("operation.start")
@for_administrators({200: PreviewAnswer, 202: OperationAnswer}, body=OperationParams, problems=_WRITE)
async def move() -> Response:
    """Migrate certificates to another CA in bulk.

    Renews each selected certificate at the issuer `to`, which also handles all later renewals. The certificate's
    `issuer` field and its API path stay the same; `issued_by` and `moved_to` show the new issuer. With `preview`,
    nothing is changed, and the response is an estimate.
    """
    return await _begin(OperationKind.MOVE)


@routes.post("/labels")
@on_leader("certificate.label")
@for_administrators({200: ChangedMany}, body=LabelParams, problems=_WRITE)
async def label() -> Response:
    """Change the labels of certificates in bulk.

    No certificate is reissued. With `preview`, nothing is changed, and `changed` is the number of certificates that
    would be changed. If `left` is not 0, time ran out: repeat the request to process the remaining certificates.
    """
    return answer(await label_noted(await read_body(LabelParams, strict=True)))


async def label_noted(params: LabelParams) -> ChangedMany:
    """Change labels in bulk, and record the change in the audit log."""
    request = current_request()
    request.changed = added_and_removed(params.add, params.remove)
    if params.preview:
        request.action = None
    result = await services().quick_changes.label(params)
    request.failure = result.why
    return result


@routes.post("/transfer")
@on_leader("certificate.transfer")
@for_administrators({200: ChangedMany}, body=OperationParams, problems=_WRITE)
async def transfer() -> Response:
    """Transfer certificates to another owner in bulk.

    The owner `to` gets each selected certificate with its private key, and the previous owner loses access. No
    certificate is reissued. Certificates that belong to ACME clients or are deployed by agents are not transferred:
    `errors` says what to do about them.

    With `preview`, nothing is changed, and `changed` is the number of certificates that would be transferred. If `left`
    is not 0, time ran out: repeat the request to process the remaining certificates.
    """
    return answer(await transfer_noted(await read_body(OperationParams, strict=True)))


async def transfer_noted(params: OperationParams) -> ChangedMany:
    """Transfer certificates, and record the transfers in the audit log.

    Each transfer gets an entry for both owners. All failures together get one entry.
    """
    request = current_request()
    sender = sender_of(request, services().cluster)

    def audit_transfer(old_key: str, new_key: str) -> None:
        for key, detail in ((old_key, f"now {new_key}"), (new_key, f"before {old_key}")):
            services().audit.note(action="certificate.transfer", object=key, detail=detail, status=200, **sender)

    if params.preview:
        request.action = None
    result = await services().quick_changes.transfer(params, audit_transfer)
    request.failure = result.why
    if not result.failed:
        request.action = None
    return result


@routes.get("")
@for_administrators({200: OperationsAnswer}, problems=(401, 503))
async def list_operations() -> Response:
    """List bulk operations.

    Returns all unfinished operations and the last 50 finished operations, newest first.
    """
    return answer([await operation_record(operation) for operation in services().operations.list()])


@routes.get("/<id>")
@for_administrators({200: OperationAnswer}, problems=(401, 404, 503))
async def get_operation(id: str) -> Response:
    """Show the progress of a bulk operation."""
    return answer(await operation_record(services().operations.get(id)))


@routes.post("/<id>/pause")
@on_leader("operation.pause")
@for_administrators({200: OperationAnswer}, problems=_WRITE)
async def pause(id: str) -> Response:
    """Pause a bulk operation.

    Certificates in progress are finished. No further certificates are processed until you resume the operation.
    """
    return await _change(id, OperationState.PAUSED)


@routes.post("/<id>/resume")
@on_leader("operation.resume")
@for_administrators({200: OperationAnswer}, problems=_WRITE)
async def resume(id: str) -> Response:
    """Resume a paused bulk operation."""
    return await _change(id, OperationState.RUNNING)


@routes.post("/<id>/abort")
@on_leader("operation.abort")
@for_administrators({200: OperationAnswer}, problems=_WRITE)
async def abort(id: str) -> Response:
    """Abort a bulk operation.

    Certificates in progress are finished, and the remaining certificates are skipped. An aborted operation can't be
    resumed.
    """
    return await _change(id, OperationState.ABORTED)


async def _begin(kind: OperationKind) -> Response:
    params = await read_body(OperationParams, strict=True)
    operations = services().operations
    if params.preview:
        current_request().action = None
        return answer(filled(PreviewAnswer, await operations.preview(kind, params), formula=FORMULA))
    warnings = await (await operations.survey(kind, params)).unmatched() if params.serials else ()
    operation, readers = await begin_noted(kind, params)
    body = await operation_record(operation, warnings=warnings, readers=[Reader.of(token) for token in readers])
    response = answer(body, 202)
    response.headers["Location"] = f"/api/v1/operations/{operation.id}"
    return response


async def begin_noted(kind: OperationKind, params: OperationParams) -> tuple[Operation, Sequence[Token]]:
    """Revoke the tokens in `end_tokens` and start a bulk operation.

    Return the operation, and the tokens that can still read its new keys. The audit log records the kind of operation
    and the number of certificates.
    """
    request = current_request()
    operations = services().operations
    readers = await operations.readers(kind, params)
    tokens_to_revoke = [token for token in readers if token.id in params.end_tokens]
    created_by = f"{request.who}, request {request.request_id}"
    operation = await operations.start(kind, params, created_by, first=partial(revoke_noted, tokens_to_revoke))
    details = (
        operation.new_key_type,
        f"over {params.days} days" if params.days else "",
        "as a drill" if operation.share else "",
    )
    request.audited = operation.id
    request.changed = ", ".join((f"{operation.kind}: {operation.total} selected", *filter(None, details)))
    return operation, [token for token in readers if token not in tokens_to_revoke]


async def _change(id: str, to: OperationState) -> Response:
    return answer(await operation_record(await services().operations.change(id, to)))


async def operation_record(operation: Operation, **more: Any) -> OperationAnswer:
    """Return the API response for a bulk operation, with its progress."""
    now = services().clock.now()
    issued_before = operation.selector.issued_before
    progress = await services().operations.progress(operation)
    return filled(
        OperationAnswer,
        progress,
        operation,
        selector=filled(
            SelectorAnswer, operation.selector, issued_before=issued_before and from_milliseconds(issued_before)
        ),
        reason=operation.reason and operation.reason.name,
        started_at=from_milliseconds(operation.started_at),
        ended_at=operation.ended_at and from_milliseconds(operation.ended_at),
        outcome=operation.share and services().operations.drills.outcome(operation),
        until=operation.until and from_milliseconds(operation.until),
        per_hour=progress.per_hour(operation, now),
        estimated_end=progress.ends_at(operation, now),
        failures=[filled(FailureAnswer, failure) for failure in progress.failures],
        **more,
    )


@cleanup_routes.get("/api/v1/operations/cleanup")
@on_leader()
@for_administrators({200: CleanupAnswer}, problems=(401, 503, 504))
async def preview() -> Response:
    """Preview the storage cleanup.

    Returns the old certificate versions that the cleanup would revoke or destroy now, whether or not the cleanup is
    enabled. Changes nothing.
    """
    cleanup = services().cleanup
    report = CleanupReport(_LINES)
    with trio.fail_after(_LIMIT):
        await cleanup.survey.look(report.found)
    totals = {action.value: number for action, number in report.totals.items()}
    return answer(filled(CleanupAnswer, cleanup, report, totals=totals, actions=report.lines))
