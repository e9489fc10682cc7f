"""`/ui/operations`: start, pause, resume and abort bulk operations, and follow their progress.

`/ui/certificates-labels` and `/ui/certificates-owner` change many certificates without ordering new ones.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from datetime import UTC, datetime
from functools import partial
from typing import Any

import attrs
import msgspec
from quart import Blueprint, Response

from acme_manager.common.config.model import VAULT_PKI
from acme_manager.common.errors import InvalidRequest
from acme_manager.common.portable.labels import split_labels
from acme_manager.common.portable.object_ids import DEFAULT_OWNER
from acme_manager.common.util.concurrency import CooperativeIterator, PeriodicYielder
from acme_manager.domain.access.filter import ALL_CERTIFICATES
from acme_manager.domain.bulk_operations.operation import (
    BulkOperationFailure,
    BulkOperationKind,
    BulkOperationState,
    CertificateSelector,
)
from acme_manager.domain.certificates.certificate import Certificate, CertificateId
from acme_manager.domain.certificates.key_labels import format_key_type
from acme_manager.domain.certificates.titles import format_certificate_title
from acme_manager.domain.refs import ObjectKind, Ref
from acme_manager.domain.request_bodies import LabelParams, OperationParams, RevocationReason, parse_revocation_reason
from acme_manager.domain.text.comma_lists import split_comma_list
from acme_manager.domain.text.name_lists import format_truncated_name_list
from acme_manager.domain.text.search import parse_pasted_serial
from acme_manager.domain.times import format_rfc3339
from acme_manager.server.actions.access.permissions import Viewer
from acme_manager.server.actions.bulk_operations import (
    build_bulk_operation_response,
    change_labels_with_audit,
    start_bulk_operation_with_audit,
    transfer_certificates_with_audit,
)
from acme_manager.server.http_server.requests.query import parse_query
from acme_manager.server.http_server.requests.request import (
    current_request,
    current_services,
    describe_operation_creator,
)
from acme_manager.server.services.features.bulk_operations.imported import IMPORTED_CAUSE
from acme_manager.server.services.features.bulk_operations.metadata_changes import BulkChangeResult
from acme_manager.server.services.features.bulk_operations.preview import ESTIMATE_EXPLANATION
from acme_manager.server.services.monitoring.alerts.grouping import mask_names_and_numbers
from acme_manager.server.services.monitoring.catalogue.views import CatalogueQuery
from acme_manager.server.web.access.viewer import require_admin_or_auditor
from acme_manager.server.web.hosts.management import EnrolledMachine
from acme_manager.server.web.rendering.filters import (
    OPERATION_KIND_TEXTS,
    REVOCATION_REASON_TEXTS,
    format_absolute_time,
    format_count,
)
from acme_manager.server.web.rendering.forms import Form, form_handler, form_page
from acme_manager.server.web.rendering.page import redirect_to, render_page, render_page_or_json, wait_for_replication

routes = Blueprint("ui_operations", __name__, url_prefix="/ui")

_CONFIRMATION_FIELD = "typed"
_ABORT_CONFIRMATION = "abort"
_MAX_LISTED_KEY_READERS = 200  # tokens that the preview offers to revoke
FIELD_LABELS = {
    "kind": "Action",
    "all": "All certificates",
    "issuers": "Issuers",
    "key_types": "Key types",
    "names": "Names",
    "owners": "Owners",
    "labels": "Labels",
    "serials": "Serial numbers",
    "issued_before": "Issued before",
    "reason": "Reason",
    "revoke": "Revoke old certificates",
    "same_key": "Reuse keys",
    "to": "New issuer",
    "new_key_type": "New key type",
    "days": "Spread over days",
    "any_time": "Ignore renewal windows and freezes",
    "share": "Drill percentage",
    "end_tokens": "Tokens that can read or supply the new keys",
    _CONFIRMATION_FIELD: "Confirmation",
}
_SEPARATORS_BY_FIELD = {"names": re.compile(r"[\s,]+"), "serials": re.compile(r"[,;\t\n]+")}
_MAX_LISTED_SERIALS = 5
_DEFAULT_SEPARATOR = re.compile(r"[,\n]+")
_OWNER_LIST_ITEM = re.compile(r'\s*(?:"((?:[^"]|"")+)"|([^,\n]+))')


class OperationPageQuery(msgspec.Struct, frozen=True, kw_only=True):
    """The query string of `/ui/operation`."""

    id: str = ""


class BulkOperationDraft(msgspec.Struct, frozen=True, kw_only=True):
    """A bulk operation that has not been started. `kind` is empty until the user has chosen one."""

    kind: str = ""
    params: OperationParams

    @classmethod
    def from_form(cls, form: Form) -> BulkOperationDraft:
        """Parse the bulk operation form."""

        def split_field_values(name: str) -> tuple[str, ...]:
            parts = (
                part.strip()
                for value in form.get_values(name)
                for part in _SEPARATORS_BY_FIELD.get(name, _DEFAULT_SEPARATOR).split(value)
            )
            return tuple(dict.fromkeys(part for part in parts if part))

        def parse_owner_names() -> Iterator[str]:
            for value in form.get_values("owners"):
                for match in _OWNER_LIST_ITEM.finditer(value):
                    quoted_name, plain_name = match.groups()
                    yield quoted_name.replace('""', '"') if quoted_name else plain_name.strip()

        kind = form["kind"]
        readers_by_type = {str: form.__getitem__, bool: form.is_checked, int: form.get_int, tuple: split_field_values}
        values: dict[str, Any] = {
            field.name: readers_by_type[type(field.default)](field.name) for field in attrs.fields(OperationParams)
        }
        values |= {"owners": tuple(dict.fromkeys(name for name in parse_owner_names() if name)), "preview": False}
        values |= {
            "selection": "",  # belongs to one preview, not to the draft
            "issued_before": _complete_timestamp_as_utc(values["issued_before"]),
            "to": values["to"] if kind == "move" else "",
        }
        if kind != "replace":  # the form hides them
            values |= {"new_key_type": "", "days": 0, "share": 0, "any_time": False}
        return cls(kind=kind if kind in set(BulkOperationKind) else "", params=OperationParams(**values))

    @property
    def chosen(self) -> BulkOperationKind:
        """The chosen kind. Raises InvalidRequest if there is none."""
        if not self.kind:
            raise InvalidRequest("choose an action", "kind")
        return BulkOperationKind(self.kind)

    @property
    def owners(self) -> str:
        """The owners as a comma-separated list, quoted where necessary."""
        return ", ".join(map(quote_owner_name, self.params.owners))

    @property
    def fields(self) -> Iterator[tuple[str, str]]:
        """The non-empty form fields of this draft. A list becomes one field, because a form can't have thousands."""
        for name, value in {"kind": self.kind, **attrs.asdict(self.params), "owners": self.owners}.items():
            if not value:
                continue
            if isinstance(value, tuple):
                yield name, ",".join(value)
            elif value is True:
                yield name, "on"
            else:
                yield name, str(value)


def quote_owner_name(owner: str) -> str:
    """Quote an owner for a comma-separated list if the name has surrounding whitespace, commas or quotes."""
    is_plain = owner == owner.strip() and not {",", '"'} & set(owner)
    return owner if is_plain else '"{}"'.format(owner.replace('"', '""'))


def _complete_timestamp_as_utc(text: str) -> str:
    """Add a missing time and zone, as UTC. Invalid text is returned unchanged, so the error can quote it."""
    try:
        parsed = datetime.fromisoformat(text)
    except ValueError:
        return text
    return text if parsed.tzinfo is not None else format_rfc3339(parsed.replace(tzinfo=UTC))


async def describe_certificate_selection(
    selector: CertificateSelector | OperationParams,
    certificates: Iterable[Certificate] = (),
    *,
    has_started: bool = False,
) -> list[tuple[str, str]]:
    """Describe a selection as pairs of label and text. A serial number of a given certificate shows as its title.

    Once an operation `has_started`, so does the serial number of a version that has been replaced since.
    """
    serials = selector.serials
    more_suffix = f" and {len(serials) - _MAX_LISTED_SERIALS} more" if len(serials) > _MAX_LISTED_SERIALS else ""
    listed_serials = tuple(map(parse_pasted_serial, serials[:_MAX_LISTED_SERIALS]))
    titles = dict[str, str]()
    checkpoints = PeriodicYielder()
    for certificate in certificates if listed_serials else ():
        serial = certificate.serial_number
        if serial in listed_serials:
            titles[serial] = format_certificate_title(certificate)
        await checkpoints.yield_if_due()
    replaced_serials = set(listed_serials) - titles.keys() if has_started else set()
    for replaced_serial in replaced_serials:
        for record in await current_services().state.serials.look_up(replaced_serial).find_records():
            titles[replaced_serial] = format_certificate_title(record)
    separator = ", " if more_suffix else " or "
    has_unknown_serial = bool(set(listed_serials) - titles.keys())
    certificate_names = (
        [key.partition("/")[2] for key in selector.keys]
        if isinstance(selector, CertificateSelector) and selector.owners
        else []
    )
    is_owner_implied = tuple(selector.owners) == (DEFAULT_OWNER,) and bool(certificate_names or serials)
    pairs = [
        ("Selection", "all certificates" if selector.all else ""),
        ("Issuer", " or ".join(selector.issuers)),
        ("Owner", "" if is_owner_implied else format_truncated_name_list(map(quote_owner_name, selector.owners))),
        ("Name", " or ".join(selector.names)),
        ("Key type", " or ".join(map(format_key_type, selector.key_types))),
        (
            "Certificate" if len(serials) == 1 else "Certificates",
            "" if has_unknown_serial else ", ".join(titles[serial] for serial in listed_serials) + more_suffix,
        ),
        ("Certificate", format_truncated_name_list(certificate_names)),
        ("Serial number", separator.join(serials[:_MAX_LISTED_SERIALS]) + more_suffix if has_unknown_serial else ""),
        ("Labels", " and ".join(selector.labels)),
        ("Marked for early renewal", "yes" if selector.ari else ""),
        ("Issued before", format_absolute_time(selector.issued_before, "")),
    ]
    return [(term, text) for term, text in pairs if text]


def describe_effect_on_old_certificates(kind: BulkOperationKind, *, revoke: bool) -> str:
    """Describe what happens to the old certificates."""
    if kind is BulkOperationKind.REVOKE:
        return "Revoked and deleted"
    return "Revoked once replaced" if revoke else "Stay valid until they expire"


def get_revocation_reason_label(reason: RevocationReason | None) -> str:
    """Return the label of a revocation reason; empty if none is given."""
    if reason is None:
        return ""
    return REVOCATION_REASON_TEXTS[reason][0] if reason in REVOCATION_REASON_TEXTS else reason.name


@routes.get("/operations")
async def show_bulk_operations_page() -> Response:
    """Show the unfinished bulk operations, and the most recent finished ones."""
    viewer = await require_admin_or_auditor()
    service = current_services().features.bulk.operations
    bulk_operations = service.list_operations()
    rows = [(bulk_operation, await service.get_progress(bulk_operation)) for bulk_operation in bulk_operations]
    data = [await build_bulk_operation_response(bulk_operation) for bulk_operation in bulk_operations]
    drills = [
        (bulk_operation, progress, current_services().features.bulk.drills.compute_outcome(bulk_operation))
        for bulk_operation, progress in rows
        if bulk_operation.share
    ]
    return await render_page_or_json("operations/list.html", viewer, data, operations=rows, drills=drills)


@routes.get("/operation")
async def show_bulk_operation_details() -> Response:
    """Show one operation, with its failures."""
    viewer = await require_admin_or_auditor()
    service = current_services().features.bulk.operations
    operation_id = parse_query(OperationPageQuery).id
    await wait_for_replication(lambda: service.get_operation(operation_id))
    bulk_operation = service.get_operation(operation_id)
    progress = await service.get_progress(bulk_operation)
    return await render_page_or_json(
        "operations/detail.html",
        viewer,
        await build_bulk_operation_response(bulk_operation),
        outcome=current_services().features.bulk.drills.compute_outcome(bulk_operation)
        if bulk_operation.share
        else None,
        operation=bulk_operation,
        progress=progress,
        failure_groups=group_failures_by_cause(progress.failures),
        selection=await describe_certificate_selection(
            bulk_operation.selector, current_services().certificates.actions.list(ALL_CERTIFICATES), has_started=True
        ),
        old_certificate_effect=describe_effect_on_old_certificates(bulk_operation.kind, revoke=bulk_operation.revoke),
        reason=get_revocation_reason_label(bulk_operation.reason),
    )


@form_page(routes, "operation-new", restorable=True, admin=True)
async def show_bulk_operation_form(viewer: Viewer, form: Form, error: BaseException | None) -> Response:
    """Show the form; if only the confirmation is wrong, ask for that again."""
    if isinstance(error, InvalidRequest) and any(
        field_error.where == _CONFIRMATION_FIELD for field_error in error.validation_errors
    ):
        return await _render_bulk_operation_preview(viewer, form, error)
    draft = BulkOperationDraft.from_form(form)
    facets = (
        await current_services().monitoring.catalogue.certificates.query_page(ALL_CERTIFICATES, CatalogueQuery(limit=1))
    ).facets
    return await render_page(
        "operations/form.html",
        viewer,
        draft=draft,
        select_by=form["select_by"],
        kind_options=[(kind.value, label, description) for kind, (label, description) in OPERATION_KIND_TEXTS.items()],
        issuer_options=_list_facet_options(facets.issuers, draft.params.issuers),
        key_type_options=_list_facet_options(facets.key_types, draft.params.key_types, format_key_type),
        owners=[quote_owner_name(owner) for owner in facets.owners if owner],
        target_issuer_options=_list_target_issuer_options(),
        labels=FIELD_LABELS,
        failure=error,
    )


def _list_target_issuer_options() -> list[tuple[str, str]]:
    issuers = current_services().settings.issuers
    return [(name, f"{name} · private CA" if issuers[name].type == VAULT_PKI else name) for name in sorted(issuers)]


def _list_facet_options(
    counts: Mapping[str, int], selected: Sequence[str], format_value: Callable[[str], str] = str
) -> list[tuple[str, str]]:
    """Return the values in use and the selected values as checkbox options, each with its number of certificates."""
    values = dict.fromkeys((*counts, *selected))
    return [(value, f"{format_value(value)} ({counts.get(value, 0):,})") for value in values if value]


@show_bulk_operation_form.on_submit(any_node=True)
async def show_prefilled_bulk_operation_form(viewer: Viewer, form: Form) -> Response:
    """Show the form, filled in with a selection that can be too long for a URL."""
    return await show_bulk_operation_form.show(viewer, form, None)


@show_bulk_operation_form.on_submit(address="operation-preview")
async def submit_preview_bulk_operation(viewer: Viewer, form: Form) -> Response:
    """Show what the operation would do, and ask for confirmation."""
    return await _render_bulk_operation_preview(viewer, form)


@show_bulk_operation_form.on_submit("operation.start", address="operation-start")
async def submit_start_bulk_operation(_viewer: Viewer, form: Form) -> Response:
    """Start the operation if it still selects the certificates of the preview, and their number was typed."""
    draft = BulkOperationDraft.from_form(form)
    service = current_services().features.bulk.operations
    total = len((await service.scan_affected_certificates(draft.chosen, draft.params)).left)
    if form[_CONFIRMATION_FIELD].replace(",", "").replace(" ", "") != str(total):
        raise InvalidRequest(
            f"the number you typed does not match the selection, which now has {format_count(total, 'certificate')}: "
            f"check the selection, then type {total} to confirm",
            _CONFIRMATION_FIELD,
        )
    # The preview has warned about each CA that clients may not trust, so the typed number confirms the move.
    started, _ = await start_bulk_operation_with_audit(
        draft.chosen,
        attrs.evolve(draft.params, selection=form["selection"], allow_in_use=True),
    )
    return redirect_to("operation", id=started.id, flash="started")


@form_handler(routes, "operation-pause", "operation.pause", admin=True)
async def submit_pause_bulk_operation(_viewer: Viewer, form: Form) -> Response:
    """Pause an operation: start nothing more until it is resumed."""
    return await _change_operation_state(form, BulkOperationState.PAUSED, "paused")


@form_handler(routes, "operation-resume", "operation.resume", admin=True)
async def submit_resume_bulk_operation(_viewer: Viewer, form: Form) -> Response:
    """Resume a paused operation."""
    return await _change_operation_state(form, BulkOperationState.RUNNING, "resumed")


@form_page(routes, "operation-abort", admin=True)
async def show_abort_bulk_operation_form(viewer: Viewer, form: Form, error: BaseException | None) -> Response:
    """Ask for confirmation before a bulk operation is aborted."""
    bulk_operation = current_services().features.bulk.operations.get_operation(form["id"])
    progress = await current_services().features.bulk.operations.get_progress(bulk_operation)
    return await render_page(
        "operations/abort.html", viewer, operation=bulk_operation, progress=progress, failure=error
    )


@show_abort_bulk_operation_form.on_submit("operation.abort")
async def submit_abort_bulk_operation(_viewer: Viewer, form: Form) -> Response:
    """Abort a bulk operation permanently. Orders that are in progress still finish."""
    if form[_CONFIRMATION_FIELD].lower() != _ABORT_CONFIRMATION:
        raise InvalidRequest(f"type '{_ABORT_CONFIRMATION}' to confirm", _CONFIRMATION_FIELD)
    return await _change_operation_state(form, BulkOperationState.ABORTED, "aborted")


def group_failures_by_cause(
    failures: Sequence[BulkOperationFailure],
) -> list[tuple[tuple[str, str], list[CertificateId]]]:
    """Return the certificates that failed in the same way, by cause and error, the most frequent first."""
    groups: dict[tuple[str, str], tuple[tuple[str, str], list[CertificateId]]] = {}
    for failure in failures:
        certificate_id = CertificateId.from_key(failure.key)
        group_key = failure.cause, mask_names_and_numbers(failure.error, (certificate_id.domain, certificate_id.name))
        groups.setdefault(group_key, ((failure.cause, failure.error), []))[1].append(certificate_id)
    return sorted(groups.values(), key=lambda group: -len(group[1]))


async def _change_operation_state(form: Form, state: BulkOperationState, flash_key: str) -> Response:
    current_request().set_audit_subject(Ref(kind=ObjectKind.BULK_OPERATION, name=form["id"]))
    await current_services().features.bulk.operations.change_state(form["id"], state)
    return redirect_to("operation", id=form["id"], flash=flash_key)


async def _render_bulk_operation_preview(viewer: Viewer, form: Form, error: BaseException | None = None) -> Response:
    current_request().skip_audit_as_unchanged()
    draft = BulkOperationDraft.from_form(form)
    operations = current_services().features.bulk.operations
    result = await operations.preview_operation(draft.chosen, draft.params, describe_operation_creator())
    return await render_page(
        "operations/preview.html",
        viewer,
        draft=draft,
        preview=result,
        imported_groups=group_failures_by_cause([step for step in result.unable if step.cause == IMPORTED_CAUSE]),
        unchanged_key_groups=group_failures_by_cause([step for step in result.unable if step.cause != IMPORTED_CAUSE]),
        key_readers=[
            EnrolledMachine(current_services().access.tokens.get_token(reader.id))
            for reader in result.readers[:_MAX_LISTED_KEY_READERS]
        ],
        selection=await describe_certificate_selection(
            draft.params, current_services().certificates.actions.list(ALL_CERTIFICATES)
        ),
        old_certificate_effect=describe_effect_on_old_certificates(draft.chosen, revoke=draft.params.revoke),
        reason=get_revocation_reason_label(parse_revocation_reason(draft.params.reason)),
        estimate_explanation=ESTIMATE_EXPLANATION,
        labels=FIELD_LABELS,
        failure=error,
    )


async def _render_bulk_edit_form(
    template: str,
    viewer: Viewer,
    form: Form,
    error: BaseException | None = None,
    result: BulkChangeResult | None = None,
    *,
    is_transfer: bool = False,
) -> Response:
    """Render the form that changes labels or the owner, with the result of a submission."""
    draft = BulkOperationDraft.from_form(form)
    certificates = await current_services().features.bulk.operations.list_selected_certificates(draft.params)
    distinct_labels = {certificate.labels for certificate in certificates}
    impact = await current_services().impact.analyze_transfer(certificates) if is_transfer and not result else None
    return await render_page(
        template,
        viewer,
        draft=draft,
        form=form,
        total=len(certificates),
        selection=await describe_certificate_selection(draft.params, certificates),
        impact=impact,
        titles_in_use=[
            format_certificate_title(certificate)
            async for certificate in CooperativeIterator(certificates)
            if current_services().certificate_moves.is_transfer_blocked(certificate)
        ],
        label_names=sorted({name for labels in distinct_labels for name in split_labels(labels)}),
        owners=sorted(current_services().access.owners.list_owners()),
        result=result,
        failure=error,
    )


_render_labels_form = partial(_render_bulk_edit_form, "certificates/labels.html")
_render_transfer_form = partial(_render_bulk_edit_form, "certificates/transfer.html", is_transfer=True)


@form_handler(routes, "certificates-labels", any_node=True, admin=True)
async def show_bulk_labels_form(viewer: Viewer, form: Form) -> Response:
    """Ask which labels to add and to remove."""
    return await _render_labels_form(viewer, form)


@form_handler(routes, "certificates-label", "certificate.label", _render_labels_form, admin=True)
async def submit_bulk_label_change(viewer: Viewer, form: Form) -> Response:
    """Add and remove labels on the selected certificates."""
    add, remove = (tuple(split_comma_list(form[name])) for name in ("add", "remove"))
    params = LabelParams.from_selection(BulkOperationDraft.from_form(form).params, add=add, remove=remove)
    return await _render_labels_form(viewer, form, result=await change_labels_with_audit(params))


@form_handler(routes, "certificates-owner", any_node=True, admin=True)
async def show_bulk_transfer_form(viewer: Viewer, form: Form) -> Response:
    """Ask for the new owner."""
    return await _render_transfer_form(viewer, form)


@form_handler(routes, "certificates-transfer", "certificate.transfer", _render_transfer_form, admin=True)
async def submit_bulk_owner_transfer(viewer: Viewer, form: Form) -> Response:
    """Transfer the selected certificates to another owner."""
    params = attrs.evolve(
        BulkOperationDraft.from_form(form).params, to=current_services().access.owners.resolve_owner_name(form["to"])
    )
    return await _render_transfer_form(viewer, form, result=await transfer_certificates_with_audit(params))
