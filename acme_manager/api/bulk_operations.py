"""`/api/v1/operations`: bulk operations on certificates, and the preview of the storage cleanup."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any

import msgspec
import trio
from quart import Blueprint, Response

from acme_manager.api.access.tokens import revoke_tokens_with_audit
from acme_manager.domain.access.token import Token
from acme_manager.domain.audit import TRANSFER_TARGET_PREFIX, describe_field_changes, describe_list_change
from acme_manager.domain.bulk_operations.operation import (
    BulkOperation,
    BulkOperationKind,
    BulkOperationState,
    DrillResult,
)
from acme_manager.domain.certificates.request import LabelParams, OperationParams
from acme_manager.domain.times import from_unix_milliseconds
from acme_manager.http_server.forwarding.forward import runs_on_leader
from acme_manager.http_server.openapi import OWN_PREVIEW, WRITE_PROBLEMS
from acme_manager.http_server.requests.auth import describe_admin_route
from acme_manager.http_server.requests.bodies import read_json_body
from acme_manager.http_server.requests.request import build_audit_sender_fields, current_request, current_services
from acme_manager.http_server.responses.json import build_struct_from_attributes, json_response
from acme_manager.http_server.responses.paging import PageQuery, Pager
from acme_manager.services.bulk_operations.actions import get_operation_sort_key
from acme_manager.services.bulk_operations.metadata_changes import BulkChangeResult
from acme_manager.services.bulk_operations.preview import ESTIMATE_EXPLANATION, KeyReaderToken
from acme_manager.services.certificates.cleanup import CleanupReport, Line
from acme_manager.services.impact.model import Impact

routes = Blueprint("operations", __name__, url_prefix="/api/v1/operations")

_BULK_WRITE_PROBLEMS = (*WRITE_PROBLEMS, 404, 409)
cleanup_routes = Blueprint("cleanup", __name__)

_MAX_CLEANUP_PREVIEW_ACTIONS = 5000  # 200 bytes each
_CLEANUP_PREVIEW_TIMEOUT_SECONDS = 240.0


class CleanupPreviewResponse(msgspec.Struct, frozen=True, kw_only=True):
    """A preview of the storage cleanup: the actions that a cleanup run would take now.

    `enabled` says whether the cleanup is turned on. `totals` counts the actions by type: `keep`, `revoke`, `destroy`,
    `purge` and `skip`. `actions` lists the actions except `keep`, and `complete` is false if that list was truncated.
    """

    enabled: bool
    complete: bool
    totals: dict[str, int]
    actions: list[Line]


class IssuerEstimateResponse(msgspec.Struct, frozen=True, kw_only=True):
    """The estimate of a bulk operation for one CA.

    `seconds` is the estimated duration, and `limit` is the CA's rate limit that determines the duration. `room` is the
    number of orders that the account's rate limit allows right now, or null if there is no such limit.
    """

    certificates: int
    seconds: float
    limit: str
    room: int | None


class KeyReaderTokenResponse(KeyReaderToken, frozen=True, kw_only=True):
    """A token that can read the new private keys. A host's token has the `purpose` `host HOSTNAME`."""


class BulkOperationFailureResponse(msgspec.Struct, frozen=True, kw_only=True):
    """A certificate that a bulk operation could not process, with the error and its category (`cause`)."""

    key: str
    cause: str
    error: str


class BulkOperationPreviewResponse(msgspec.Struct, frozen=True, kw_only=True):
    """A preview of a bulk operation. Nothing has been changed.

    - `seconds`: the estimated duration; `formula` explains the estimate.
    - `owners`: the number of certificates per owner, for the 100 owners with the most.
    - `readers`: with the reason `keyCompromise`, the tokens that can read the new keys.
    - `unable`: the first 100 certificates that can't get a key of the `new_key_type`, with the reason.
    - `per_day`: the number of certificates replaced per day, if the operation is spread over `days`.
    - `certificates`: the IDs of the selected certificates.
    - `selection`: send this value when you start the operation, so that it starts only for these certificates. Empty
      for `ari` and for drills.
    - `impact`: the hosts and clients that the revocations affect; null if the operation revokes nothing.
    """

    total: int
    issuers: dict[str, IssuerEstimateResponse]
    owners: dict[str, int]
    host_keys: int
    seconds: float
    warnings: list[str]
    readers: list[KeyReaderTokenResponse]
    unable: list[BulkOperationFailureResponse]
    per_day: int
    certificates: list[str]
    selection: str
    impact: Impact | None
    formula: str


class CertificateSelectorResponse(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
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


class BulkOperationResponse(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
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
    kind: BulkOperationKind
    state: BulkOperationState
    selector: CertificateSelectorResponse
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
    outcome: DrillResult | None = None
    created_by: str = ""
    started_at: str = ""
    ended_at: str = ""
    per_hour: float = 0.0
    estimated_end: str = ""
    failures: list[BulkOperationFailureResponse] = []
    warnings: list[str] = []
    readers: list[KeyReaderTokenResponse] = []


BulkOperationListResponse = list[BulkOperationResponse]


@routes.post("/replace")
@runs_on_leader("operation.start")
@describe_admin_route(
    {200: BulkOperationPreviewResponse, 202: BulkOperationResponse},
    body=OperationParams,
    problems=_BULK_WRITE_PROBLEMS,
    preview=OWN_PREVIEW,
)
async def replace() -> Response:
    """Replace certificates and their keys in bulk.

    Reissues each selected certificate with a new key. With `revoke`, the old certificate is then revoked, unless an
    ACME client may still use it. A certificate that was requested with a CSR is reissued with the same CSR, unless
    `reason` is `keyCompromise`.

    With `keyCompromise`, `readers` in the response lists the tokens that can read the new keys, and the tokens in
    `end_tokens` are revoked first. With `preview`, nothing is changed, and the response is an estimate. Unknown fields
    are refused, because a misspelled filter would select too many certificates.
    """
    return await _start_or_preview_operation(BulkOperationKind.REPLACE)


@routes.post("/renew")
@runs_on_leader("operation.start")
@describe_admin_route(
    {200: BulkOperationPreviewResponse, 202: BulkOperationResponse},
    body=OperationParams,
    problems=_BULK_WRITE_PROBLEMS,
    preview=OWN_PREVIEW,
)
async def renew() -> Response:
    """Renew certificates in bulk.

    Renews each selected certificate now, without waiting until it is due. With `preview`, nothing is changed, and the
    response is an estimate.
    """
    return await _start_or_preview_operation(BulkOperationKind.RENEW)


@routes.post("/revoke")
@runs_on_leader("operation.start")
@describe_admin_route(
    {200: BulkOperationPreviewResponse, 202: BulkOperationResponse},
    body=OperationParams,
    problems=_BULK_WRITE_PROBLEMS,
    preview=OWN_PREVIEW,
)
async def revoke() -> Response:
    """Revoke and delete certificates in bulk.

    Has the same effect on each selected certificate as `DELETE …?revoke=true`. If `serials` names an earlier version of
    a certificate, only that version is revoked, and the current version stays. With `preview`, nothing is changed, and
    the response is an estimate.
    """
    return await _start_or_preview_operation(BulkOperationKind.REVOKE)


@routes.post("/move")
@runs_on_leader("operation.start")
@describe_admin_route(
    {200: BulkOperationPreviewResponse, 202: BulkOperationResponse},
    body=OperationParams,
    problems=_BULK_WRITE_PROBLEMS,
    preview=OWN_PREVIEW,
)
async def move() -> Response:
    """Migrate certificates to another CA in bulk.

    Renews each selected certificate at the issuer `to`, which also handles all later renewals. The certificate's
    `issuer` field and its API path stay the same; `issued_by` and `moved_to` show the new issuer. With `preview`,
    nothing is changed, and the response is an estimate.
    """
    return await _start_or_preview_operation(BulkOperationKind.MOVE)


@routes.post("/labels")
@runs_on_leader("certificate.label")
@describe_admin_route({200: BulkChangeResult}, body=LabelParams, problems=_BULK_WRITE_PROBLEMS, preview=OWN_PREVIEW)
async def label() -> Response:
    """Change the labels of certificates in bulk.

    No certificate is reissued. With `preview`, nothing is changed, and `changed` is the number of certificates that
    would be changed. If `left` is not 0, time ran out: repeat the request to process the remaining certificates.
    """
    return json_response(await change_labels_with_audit(await read_json_body(LabelParams, strict=True)))


async def change_labels_with_audit(params: LabelParams) -> BulkChangeResult:
    """Change labels in bulk, and record the change in the audit log."""
    request = current_request()
    request.audit_detail = describe_list_change(params.add, params.remove)
    if params.preview:
        request.audit_action = None
    result = await current_services().metadata_changes.change_labels(params)
    request.audit_detail += f"; changed: {result.changed} of {result.selected} selected; {_describe_filters(params)}"
    request.failure = result.error_summary
    return result


def _describe_filters(params: OperationParams) -> str:
    """Describe the filters that select the certificates, such as `owners: web; names: *.example.com`."""
    if params.all:
        return "all certificates"
    filters = {
        "issuers": params.issuers,
        "owners": params.owners,
        "names": params.names,
        "key types": params.key_types,
        "labels": params.labels,
        "marked for early renewal": "yes" if params.ari else "",
        "issued before": params.issued_before,
        "serial numbers": params.serials,
    }
    return describe_field_changes(None, filters)


@routes.post("/transfer")
@runs_on_leader("certificate.transfer")
@describe_admin_route({200: BulkChangeResult}, body=OperationParams, problems=_BULK_WRITE_PROBLEMS, preview=OWN_PREVIEW)
async def transfer() -> Response:
    """Transfer certificates to another owner in bulk.

    The owner `to` gets each selected certificate with its private key, and the previous owner loses access. No
    certificate is reissued. Certificates that belong to ACME clients or are deployed by agents are not transferred:
    `errors` says what to do about them.

    With `preview`, nothing is changed, and `changed` is the number of certificates that would be transferred. If `left`
    is not 0, time ran out: repeat the request to process the remaining certificates.
    """
    return json_response(await transfer_certificates_with_audit(await read_json_body(OperationParams, strict=True)))


async def transfer_certificates_with_audit(params: OperationParams) -> BulkChangeResult:
    """Transfer certificates, and record the transfers in the audit log.

    Each transfer gets an entry for both owners. All failures together get one entry.
    """
    request = current_request()
    sender = build_audit_sender_fields(request, current_services().cluster)

    def audit_transfer(old_key: str, new_key: str) -> None:
        for key, detail in ((old_key, TRANSFER_TARGET_PREFIX + new_key), (new_key, f"before {old_key}")):
            current_services().audit.record_action(
                action="certificate.transfer", object=key, detail=detail, status=200, **sender
            )

    if params.preview:
        request.audit_action = None
    result = await current_services().metadata_changes.transfer_certificates(params, audit_transfer)
    request.failure = result.error_summary
    if not result.failed:
        request.audit_action = None
    return result


@routes.get("")
@describe_admin_route({200: BulkOperationListResponse}, query=PageQuery, problems=(400, 401, 503))
async def list_operations() -> Response:
    """List bulk operations.

    Returns all unfinished operations and the last 50 finished operations, newest first.
    """
    pager = Pager()
    page = await pager.select(current_services().operations.list_operations, get_operation_sort_key)
    return pager.build_response(page, [await build_bulk_operation_response(operation) for operation in page.rows])


@routes.get("/<id>")
@describe_admin_route({200: BulkOperationResponse}, problems=(401, 404, 503))
async def get_operation(id: str) -> Response:
    """Show the progress of a bulk operation."""
    return json_response(await build_bulk_operation_response(current_services().operations.get_operation(id)))


@routes.post("/<id>/pause")
@runs_on_leader("operation.pause")
@describe_admin_route({200: BulkOperationResponse}, problems=_BULK_WRITE_PROBLEMS)
async def pause(id: str) -> Response:
    """Pause a bulk operation.

    Certificates in progress are finished. No further certificates are processed until you resume the operation.
    """
    return await _change_operation_state(id, BulkOperationState.PAUSED)


@routes.post("/<id>/resume")
@runs_on_leader("operation.resume")
@describe_admin_route(
    {200: BulkOperationResponse}, problems=_BULK_WRITE_PROBLEMS, preview="GET /api/v1/operations/{id}"
)
async def resume(id: str) -> Response:
    """Resume a paused bulk operation."""
    return await _change_operation_state(id, BulkOperationState.RUNNING)


@routes.post("/<id>/abort")
@runs_on_leader("operation.abort")
@describe_admin_route(
    {200: BulkOperationResponse}, problems=_BULK_WRITE_PROBLEMS, preview="GET /api/v1/operations/{id}"
)
async def abort(id: str) -> Response:
    """Abort a bulk operation.

    Certificates in progress are finished, and the remaining certificates are skipped. An aborted operation can't be
    resumed.
    """
    return await _change_operation_state(id, BulkOperationState.ABORTED)


async def _start_or_preview_operation(kind: BulkOperationKind) -> Response:
    params = await read_json_body(OperationParams, strict=True)
    operations = current_services().operations
    if params.preview:
        current_request().audit_action = None
        return json_response(
            build_struct_from_attributes(
                BulkOperationPreviewResponse,
                await operations.preview_operation(kind, params),
                formula=ESTIMATE_EXPLANATION,
            )
        )
    warnings = (
        await (await operations.scan_affected_certificates(kind, params)).describe_unmatched_serials()
        if params.serials
        else ()
    )
    operation, readers = await start_bulk_operation_with_audit(kind, params)
    body = await build_bulk_operation_response(
        operation, warnings=warnings, readers=[KeyReaderToken.from_token(token) for token in readers]
    )
    response = json_response(body, 202)
    response.headers["Location"] = f"/api/v1/operations/{operation.id}"
    return response


async def start_bulk_operation_with_audit(
    kind: BulkOperationKind, params: OperationParams
) -> tuple[BulkOperation, Sequence[Token]]:
    """Revoke the tokens in `end_tokens` and start a bulk operation.

    Return the operation, and the tokens that can still read its new keys. The audit log records the kind of operation
    and the number of certificates.
    """
    request = current_request()
    operations = current_services().operations
    readers = await operations.list_tokens_reading_new_keys(kind, params)
    tokens_to_revoke = [token for token in readers if token.id in params.end_tokens]
    created_by = f"{request.actor_display_name}, request {request.request_id}"
    operation = await operations.start_operation(
        kind, params, created_by, before_start=partial(revoke_tokens_with_audit, tokens_to_revoke)
    )
    details = (
        operation.new_key_type,
        f"over {params.days} days" if params.days else "",
        "as a drill" if operation.share else "",
    )
    request.audit_object = operation.id
    request.audit_detail = ", ".join((f"{operation.kind}: {operation.total} selected", *filter(None, details)))
    return operation, [token for token in readers if token not in tokens_to_revoke]


async def _change_operation_state(operation_id: str, state: BulkOperationState) -> Response:
    return json_response(
        await build_bulk_operation_response(await current_services().operations.change_state(operation_id, state))
    )


async def build_bulk_operation_response(operation: BulkOperation, **extra_fields: Any) -> BulkOperationResponse:
    """Return the API response for a bulk operation, with its progress."""
    now = current_services().clock.now()
    issued_before = operation.selector.issued_before
    progress = await current_services().operations.get_progress(operation)
    return build_struct_from_attributes(
        BulkOperationResponse,
        progress,
        operation,
        selector=build_struct_from_attributes(
            CertificateSelectorResponse,
            operation.selector,
            issued_before=issued_before and from_unix_milliseconds(issued_before),
        ),
        reason=operation.reason and operation.reason.name,
        started_at=from_unix_milliseconds(operation.started_at),
        ended_at=operation.ended_at and from_unix_milliseconds(operation.ended_at),
        outcome=operation.share and current_services().operations.drills.compute_outcome(operation),
        until=operation.until and from_unix_milliseconds(operation.until),
        per_hour=progress.compute_hourly_rate(operation, now),
        estimated_end=progress.estimate_completion_time(operation, now),
        failures=[build_struct_from_attributes(BulkOperationFailureResponse, failure) for failure in progress.failures],
        **extra_fields,
    )


@cleanup_routes.get("/api/v1/operations/cleanup")
@runs_on_leader()
@describe_admin_route({200: CleanupPreviewResponse}, problems=(401, 503, 504))
async def preview() -> Response:
    """Preview the storage cleanup.

    Returns the old certificate versions that the cleanup would revoke or destroy now, whether or not the cleanup is
    enabled. Changes nothing.
    """
    cleanup = current_services().cleanup
    report = CleanupReport(_MAX_CLEANUP_PREVIEW_ACTIONS)
    with trio.fail_after(_CLEANUP_PREVIEW_TIMEOUT_SECONDS):
        await cleanup.scanner.scan_secrets(report.found)
    totals = {action.value: number for action, number in report.totals.items()}
    return json_response(
        build_struct_from_attributes(CleanupPreviewResponse, cleanup, report, totals=totals, actions=report.lines)
    )
