"""`/api/v1/operations`: bulk operations on certificates, and the preview of the storage cleanup."""

from __future__ import annotations

import msgspec
import trio
from quart import Blueprint, Response

from acme_manager.domain.bulk_operations.operation import (
    BulkOperationKind,
    BulkOperationState,
)
from acme_manager.domain.refs import ObjectKind, Ref
from acme_manager.domain.request_bodies import LabelParams, OperationParams
from acme_manager.server.actions.bulk_operations import (
    BulkOperationFailureResponse,
    BulkOperationResponse,
    KeyReaderTokenResponse,
    build_bulk_operation_response,
    change_labels_with_audit,
    start_bulk_operation_with_audit,
    transfer_certificates_with_audit,
)
from acme_manager.server.http_server.forwarding.forward import runs_on_leader
from acme_manager.server.http_server.openapi import OWN_PREVIEW, WRITE_PROBLEMS
from acme_manager.server.http_server.requests.auth import describe_admin_route
from acme_manager.server.http_server.requests.bodies import read_json_body
from acme_manager.server.http_server.requests.request import (
    current_request,
    current_services,
    describe_operation_creator,
)
from acme_manager.server.http_server.responses.json import build_struct_from_attributes, json_response
from acme_manager.server.http_server.responses.paging import PageQuery, Pager
from acme_manager.server.services.certificates.cleanup import CleanupReport, Line
from acme_manager.server.services.features.bulk_operations.metadata_changes import BulkChangeResult
from acme_manager.server.services.features.bulk_operations.preview import ESTIMATE_EXPLANATION
from acme_manager.server.services.features.bulk_operations.store import get_operation_sort_key
from acme_manager.server.services.impact.model import Impact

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


class BulkOperationPreviewResponse(msgspec.Struct, frozen=True, kw_only=True):
    """A preview of a bulk operation. Nothing has been changed.

    - `seconds`: the estimated duration; `formula` explains the estimate.
    - `owners`: the number of certificates per owner, for the 100 owners with the most.
    - `readers`: with the reason `keyCompromise`, the tokens that can read or supply the new keys.
    - `unable`: the first 100 certificates that are imported or can't get a key of the `new_key_type`, and why.
    - `per_day`: the number of certificates replaced per day, if the operation is spread over `days`.
    - `certificates`: the IDs of the selected certificates.
    - `selection`: send this value when you start the operation, so that it starts only for these certificates. Empty
      for `ari` and for drills.
    - `impact`: the hosts and clients that the revocations affect; null if the operation revokes nothing.
    - `needs_confirmation`: true if a move starts only with `allow_in_use`. The first of the `warnings` says why.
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
    needs_confirmation: bool
    formula: str


BulkOperationListResponse = list[BulkOperationResponse]


@routes.post("/replace")
@runs_on_leader("operation.start")
@describe_admin_route(
    {200: BulkOperationPreviewResponse, 202: BulkOperationResponse},
    body=OperationParams,
    problems=_BULK_WRITE_PROBLEMS,
    preview=OWN_PREVIEW,
)
async def start_replacement() -> Response:
    """Replace certificates and their keys in bulk.

    Reissues each selected certificate with a new key. With `revoke`, the old certificate is then revoked, unless an
    ACME client may still use it. A certificate that was requested with a CSR is reissued with the same CSR, unless
    `reason` is `keyCompromise`.

    With `keyCompromise`, `readers` in the response lists the tokens that can read or supply the new keys, and the
    tokens in `end_tokens` are revoked first. With `preview`, nothing is changed, and the response is an estimate.
    Unknown fields are refused, because a misspelled filter would select too many certificates.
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
async def start_renewal() -> Response:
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
async def start_revocation() -> Response:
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
async def start_issuer_move() -> Response:
    """Migrate certificates to another CA in bulk.

    Renews each selected certificate at the issuer `to`, which also handles all later renewals. The certificate's
    `issuer` field and its API path stay the same; `issued_by` and `moved_to` show the new issuer. With `preview`,
    nothing is changed, and the response is an estimate.

    A move of certificates in use to a CA that their clients may not trust fails with 400, unless `allow_in_use` is
    true.
    """
    return await _start_or_preview_operation(BulkOperationKind.MOVE)


@routes.post("/labels")
@runs_on_leader("certificate.label")
@describe_admin_route({200: BulkChangeResult}, body=LabelParams, problems=_BULK_WRITE_PROBLEMS, preview=OWN_PREVIEW)
async def change_labels() -> Response:
    """Change the labels of certificates in bulk.

    No certificate is reissued. With `preview`, nothing is changed, and `changed` is the number of certificates that
    would be changed. If `left` is not 0, time ran out: repeat the request to process the remaining certificates.
    """
    return json_response(await change_labels_with_audit(await read_json_body(LabelParams, strict=True)))


@routes.post("/transfer")
@runs_on_leader("certificate.transfer")
@describe_admin_route({200: BulkChangeResult}, body=OperationParams, problems=_BULK_WRITE_PROBLEMS, preview=OWN_PREVIEW)
async def transfer_certificates() -> Response:
    """Transfer certificates to another owner in bulk.

    The owner `to` gets each selected certificate with its private key, and the previous owner loses access. No
    certificate is reissued. Certificates that belong to ACME clients or are deployed by agents are not transferred:
    `errors` says what to do about them.

    With `preview`, nothing is changed, and `changed` is the number of certificates that would be transferred. If `left`
    is not 0, time ran out: repeat the request to process the remaining certificates.
    """
    return json_response(await transfer_certificates_with_audit(await read_json_body(OperationParams, strict=True)))


@routes.get("")
@describe_admin_route({200: BulkOperationListResponse}, query=PageQuery, problems=(400, 401, 503))
async def list_operations() -> Response:
    """List bulk operations.

    Returns all unfinished operations and the last 50 finished operations, newest first.
    """
    pager = Pager()
    page = await pager.select(current_services().features.bulk.operations.list_operations, get_operation_sort_key)
    return pager.build_response(page, [await build_bulk_operation_response(operation) for operation in page.rows])


@routes.get("/<id>")
@describe_admin_route({200: BulkOperationResponse}, problems=(401, 404, 503))
async def get_operation(id: str) -> Response:
    """Show the progress of a bulk operation."""
    return json_response(
        await build_bulk_operation_response(current_services().features.bulk.operations.get_operation(id))
    )


@routes.post("/<id>/pause")
@runs_on_leader("operation.pause")
@describe_admin_route({200: BulkOperationResponse}, problems=_BULK_WRITE_PROBLEMS)
async def pause_operation(id: str) -> Response:
    """Pause a bulk operation.

    Certificates in progress are finished. No further certificates are processed until you resume the operation.
    """
    return await _change_operation_state(id, BulkOperationState.PAUSED)


@routes.post("/<id>/resume")
@runs_on_leader("operation.resume")
@describe_admin_route(
    {200: BulkOperationResponse}, problems=_BULK_WRITE_PROBLEMS, preview="GET /api/v1/operations/{id}"
)
async def resume_operation(id: str) -> Response:
    """Resume a paused bulk operation."""
    return await _change_operation_state(id, BulkOperationState.RUNNING)


@routes.post("/<id>/abort")
@runs_on_leader("operation.abort")
@describe_admin_route(
    {200: BulkOperationResponse}, problems=_BULK_WRITE_PROBLEMS, preview="GET /api/v1/operations/{id}"
)
async def abort_operation(id: str) -> Response:
    """Abort a bulk operation.

    Certificates in progress are finished, and the remaining certificates are skipped. An aborted operation can't be
    resumed.
    """
    return await _change_operation_state(id, BulkOperationState.ABORTED)


async def _start_or_preview_operation(kind: BulkOperationKind) -> Response:
    params = await read_json_body(OperationParams, strict=True)
    operations = current_services().features.bulk.operations
    if params.preview:
        current_request().skip_audit_as_unchanged()
        return json_response(
            build_struct_from_attributes(
                BulkOperationPreviewResponse,
                await operations.preview_operation(kind, params, describe_operation_creator()),
                formula=ESTIMATE_EXPLANATION,
            )
        )
    warnings = (
        await (await operations.scan_affected_certificates(kind, params)).describe_unmatched_serials()
        if params.serials
        else ()
    )
    operation, readers = await start_bulk_operation_with_audit(kind, params)
    body = await build_bulk_operation_response(operation, warnings=warnings, readers=readers)
    response = json_response(body, 202)
    response.headers["Location"] = f"/api/v1/operations/{operation.id}"
    return response


async def _change_operation_state(operation_id: str, state: BulkOperationState) -> Response:
    current_request().set_audit_subject(Ref(kind=ObjectKind.BULK_OPERATION, name=operation_id))
    return json_response(
        await build_bulk_operation_response(
            await current_services().features.bulk.operations.change_state(operation_id, state)
        )
    )


@cleanup_routes.get("/api/v1/operations/cleanup")
@runs_on_leader()
@describe_admin_route({200: CleanupPreviewResponse}, problems=(401, 503, 504))
async def preview_storage_cleanup() -> Response:
    """Preview the storage cleanup.

    Returns the old certificate versions that the cleanup would revoke or destroy now, whether or not the cleanup is
    enabled. Changes nothing.
    """
    cleanup = current_services().cleanup
    report = CleanupReport(_MAX_CLEANUP_PREVIEW_ACTIONS)
    with trio.fail_after(_CLEANUP_PREVIEW_TIMEOUT_SECONDS):
        await cleanup.preview(report)
    totals = {action.value: number for action, number in report.totals.items()}
    return json_response(
        build_struct_from_attributes(CleanupPreviewResponse, cleanup, report, totals=totals, actions=report.lines)
    )
