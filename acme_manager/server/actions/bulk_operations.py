"""Starts and describes bulk operations, and changes the labels or the owner of many certificates."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any

import msgspec

from acme_manager.common.portable.labels import split_labels
from acme_manager.domain.audit.actions import TRANSFER_ACTION
from acme_manager.domain.audit.changes import describe_field_changes, describe_list_change
from acme_manager.domain.bulk_operations.operation import (
    BulkOperation,
    BulkOperationKind,
    BulkOperationState,
    DrillResult,
)
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.refs import ObjectKind, Ref
from acme_manager.domain.request_bodies import LabelParams, OperationParams
from acme_manager.domain.times import from_unix_milliseconds
from acme_manager.server.actions.access.tokens import revoke_tokens_with_audit
from acme_manager.server.http_server.requests.request import (
    build_audit_origin,
    build_audit_sender_fields,
    current_request,
    current_services,
    describe_operation_creator,
    redact_request_credentials,
)
from acme_manager.server.http_server.responses.json import build_struct_from_attributes
from acme_manager.server.services.features.bulk_operations.metadata_changes import BulkChangeResult
from acme_manager.server.services.features.bulk_operations.progress import KeyReaderToken


class KeyReaderTokenResponse(KeyReaderToken, frozen=True, kw_only=True):
    """A token that can read or supply the new private keys. A host's token has the `purpose` `host HOSTNAME`.

    - `reads_keys`: the token can download a new key that the server generates.
    - `supplies_keys`: the token sends the CSR for a new key that stays on its host.
    """


class BulkOperationFailureResponse(msgspec.Struct, frozen=True, kw_only=True):
    """A certificate that a bulk operation could not process, with the error and its category (`cause`)."""

    key: str
    cause: str
    error: str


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
    - `readers`: after `keyCompromise`, the tokens that can read or supply the new keys. Only in the response that
      starts the operation.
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


async def change_labels_with_audit(params: LabelParams) -> BulkChangeResult:
    """Change labels in bulk, and record an audit entry for each changed certificate, and a summary."""
    request = current_request()
    services = current_services()
    sender = build_audit_origin(request, services).to_entry_fields()

    def audit_change(certificate: Certificate, new_labels: str) -> None:
        detail = describe_field_changes(_build_label_field(certificate.labels), _build_label_field(new_labels))
        services.audit.record_action(
            action="certificate.label",
            subject=certificate,
            detail=redact_request_credentials(detail, request, services.access.tokens),
            status=200,
            **sender,
        )

    request.audit_detail = describe_list_change(params.add, params.remove)
    if params.preview:
        request.skip_audit_as_unchanged()
    result = await services.features.bulk.metadata_changes.change_labels(params, audit_change)
    request.audit_detail += f"; changed: {result.changed} of {result.selected} selected; {_describe_filters(params)}"
    request.failure = result.error_summary
    return result


def _build_label_field(labels: str) -> dict[str, list[str]]:
    return {"labels": [f"{name}={value}" for name, value in split_labels(labels).items()]}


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


async def transfer_certificates_with_audit(params: OperationParams) -> BulkChangeResult:
    """Transfer certificates, and record the transfers in the audit log.

    Each transfer gets an entry for both owners. All failures together get one entry.
    """
    request = current_request()
    sender = build_audit_sender_fields(request, current_services().cluster)
    audit_transfer = partial(current_services().audit.record_move, TRANSFER_ACTION, status=200, **sender)
    if params.preview:
        request.skip_audit_as_unchanged()
    result = await current_services().features.bulk.metadata_changes.transfer_certificates(params, audit_transfer)
    request.failure = result.error_summary
    if not (params.preview or result.failed):
        request.skip_audit_as_recorded()
    return result


async def start_bulk_operation_with_audit(
    kind: BulkOperationKind, params: OperationParams
) -> tuple[BulkOperation, Sequence[KeyReaderToken]]:
    """Revoke the tokens in `end_tokens` and start a bulk operation.

    Return the operation, and the tokens that can still read or supply its new keys. The audit log records the kind of
    operation and the number of certificates.
    """
    request = current_request()
    operations = current_services().features.bulk.operations
    readers = await operations.list_tokens_reading_new_keys(kind, params)
    tokens_to_revoke = list(filter(None, map(current_services().state.tokens.get, sorted(set(params.end_tokens)))))
    created_by = f"{describe_operation_creator()}, request {request.request_id}"
    operation = await operations.start_operation(
        kind, params, created_by, before_start=partial(revoke_tokens_with_audit, tokens_to_revoke)
    )
    details = (
        operation.new_key_type,
        f"over {params.days} days" if params.days else "",
        "as a drill" if operation.share else "",
    )
    request.set_audit_subject(Ref(kind=ObjectKind.BULK_OPERATION, name=operation.id))
    summary = ", ".join((f"{operation.kind}: {operation.total} selected", *filter(None, details)))
    request.audit_detail = "; ".join(filter(None, (summary, _describe_filters(params))))
    return operation, [reader for reader in readers if reader.id not in params.end_tokens]


async def build_bulk_operation_response(operation: BulkOperation, **extra_fields: Any) -> BulkOperationResponse:
    """Return the API response for a bulk operation, with its progress."""
    now = current_services().clock.now()
    issued_before = operation.selector.issued_before
    progress = await current_services().features.bulk.operations.get_progress(operation)
    return build_struct_from_attributes(
        BulkOperationResponse,
        progress,
        operation,
        selector=build_struct_from_attributes(
            CertificateSelectorResponse,
            operation.selector,
            issued_before=from_unix_milliseconds(issued_before) if issued_before else None,
        ),
        reason=operation.reason.name if operation.reason else None,
        started_at=from_unix_milliseconds(operation.started_at),
        ended_at=from_unix_milliseconds(operation.ended_at) if operation.ended_at else None,
        outcome=current_services().features.bulk.drills.compute_outcome(operation) if operation.share else None,
        until=from_unix_milliseconds(operation.until) if operation.until else None,
        per_hour=progress.compute_hourly_rate(operation, now),
        estimated_end=progress.estimate_completion_time(operation, now),
        failures=[build_struct_from_attributes(BulkOperationFailureResponse, failure) for failure in progress.failures],
        **extra_fields,
    )
