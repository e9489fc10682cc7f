"""`/ui/operations`: start, pause, resume and abort bulk operations, and follow their progress.

`/ui/certificates-labels` and `/ui/certificates-owner` change many certificates without ordering new ones.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Sequence
from datetime import UTC, datetime
from functools import partial
from typing import Any

import attrs
import msgspec
from quart import Blueprint, Response

from acme_manager.api.bulk_operations import begin_noted, label_noted, operation_record, transfer_noted
from acme_manager.api.request import current_request, services
from acme_manager.domain.access import EVERYTHING
from acme_manager.domain.bulk_operation import Failure, OperationKind, OperationState, Selector, plain_serial
from acme_manager.domain.certificate import Certificate, CertificateId
from acme_manager.domain.request import LabelParams, OperationParams, Reason, listed, parse_reason
from acme_manager.domain.search import typed_serial
from acme_manager.domain.times import rfc3339
from acme_manager.domain.titles import title_of
from acme_manager.errors import InvalidRequest
from acme_manager.services.alerts.grouping import without_names
from acme_manager.services.bulk_operations.actions import ChangedMany
from acme_manager.services.bulk_operations.preview import FORMULA
from acme_manager.services.catalogue.views import CatalogueQuery
from acme_manager.util.concurrency import Checkpoints
from acme_manager.web.filters import REASONS, count, instant
from acme_manager.web.forms import Form, form_page, submitted
from acme_manager.web.hosts import Machine
from acme_manager.web.page import go_to, page, page_or_json, wait_for_copy
from acme_manager.web.viewer import Viewer, find_overseer

routes = Blueprint("ui_operations", __name__, url_prefix="/ui")

_TYPED = "typed"
_ABORT = "abort"
_READERS = 200  # tokens that the preview offers to revoke
LABELS = {
    "kind": "Action",
    "all": "All certificates",
    "issued_before": "Issued before",
    "reason": "Reason",
    "revoke": "Revoke old certificates",
    "same_key": "Reuse keys",
    "to": "New issuer",
    "new_key_type": "New key type",
    "days": "Spread over days",
    "any_time": "Ignore renewal windows and freezes",
    "share": "Drill percentage",
    "end_tokens": "Tokens that can read the new keys",
    _TYPED: "Confirmation",
}
_BETWEEN = {"names": re.compile(r"[\s,]+"), "serials": re.compile(r"[,;\t\n]+")}
_SHOWN = 5
_LINES = re.compile(r"[,\n]+")
_OWNER = re.compile(r'\s*(?:"((?:[^"]|"")+)"|([^,\n]+))')


class Draft(msgspec.Struct, frozen=True, kw_only=True):
    """A bulk operation that has not been started. `kind` is empty until the user has chosen one."""

    kind: str = ""
    params: OperationParams

    @classmethod
    def read(cls, form: Form) -> Draft:
        """Parse the bulk operation form."""

        def split_field_values(name: str) -> tuple[str, ...]:
            parts = (part.strip() for value in form.all(name) for part in _BETWEEN.get(name, _LINES).split(value))
            return tuple(dict.fromkeys(part for part in parts if part))

        def parse_owner_names() -> Iterator[str]:
            for value in form.all("owners"):
                for match in _OWNER.finditer(value):
                    quoted_name, plain_name = match.groups()
                    yield quoted_name.replace('""', '"') if quoted_name else plain_name.strip()

        kind = form["kind"]
        readers_by_type = {str: form.__getitem__, bool: form.ticked, int: form.number, tuple: split_field_values}
        values: dict[str, Any] = {
            field.name: readers_by_type[type(field.default)](field.name) for field in attrs.fields(OperationParams)
        }
        values |= {"owners": tuple(dict.fromkeys(name for name in parse_owner_names() if name)), "preview": False}
        values |= {"issued_before": _in_utc(values["issued_before"]), "to": values["to"] if kind == "move" else ""}
        if kind != "replace":  # the form hides them
            values |= {"new_key_type": "", "days": 0, "share": 0, "any_time": False}
        return cls(kind=kind if kind in set(OperationKind) else "", params=OperationParams(**values))

    @property
    def chosen(self) -> OperationKind:
        """The chosen kind. Raises InvalidRequest if there is none."""
        if not self.kind:
            raise InvalidRequest("choose an action", "kind")
        return OperationKind(self.kind)

    @property
    def owners(self) -> str:
        """The owners as a comma-separated list, quoted where necessary."""
        return ", ".join(map(quoted, self.params.owners))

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


def quoted(owner: str) -> str:
    """Quote an owner for a comma-separated list if the name has surrounding whitespace, commas or quotes."""
    is_plain = owner == owner.strip() and not {",", '"'} & set(owner)
    return owner if is_plain else '"{}"'.format(owner.replace('"', '""'))


def _in_utc(text: str) -> str:
    """Add a missing time and zone, as UTC. Invalid text is returned unchanged, so the error can quote it."""
    try:
        parsed = datetime.fromisoformat(text)
    except ValueError:
        return text
    return text if parsed.tzinfo is not None else rfc3339(parsed.replace(tzinfo=UTC))


async def in_words(said: Selector | OperationParams, known: Iterable[Certificate] = ()) -> list[tuple[str, str]]:
    """Describe a selection as pairs of label and text. A serial number of a given certificate shows as its title."""
    serials = said.serials
    more_suffix = f" and {len(serials) - _SHOWN} more" if len(serials) > _SHOWN else ""
    listed_serials = tuple(map(typed_serial, serials[:_SHOWN]))
    titles = dict[str, str]()
    checkpoints = Checkpoints()
    for certificate in known if listed_serials else ():
        serial = plain_serial(certificate.serial)
        if serial in listed_serials:
            titles[serial] = title_of(certificate)
        await checkpoints.take()
    separator = ", " if more_suffix else " or "
    has_unknown_serial = bool(set(listed_serials) - titles.keys())
    certificate_names = (
        [key.partition("/")[2] for key in said.keys] if isinstance(said, Selector) and said.owners else []
    )
    pairs = [
        ("Selection", "all certificates" if said.all else ""),
        ("Issuer", " or ".join(said.issuers)),
        ("Owner", listed(map(quoted, said.owners))),
        ("Name", " or ".join(said.names)),
        ("Key type", " or ".join(said.key_types)),
        (
            "Certificates",
            "" if has_unknown_serial else ", ".join(titles[serial] for serial in listed_serials) + more_suffix,
        ),
        ("Certificate", listed(certificate_names)),
        ("Serial number", separator.join(serials[:_SHOWN]) + more_suffix if has_unknown_serial else ""),
        ("Labels", " and ".join(said.labels)),
        ("Marked for early renewal", "yes" if said.ari else ""),
        ("Issued before", instant(said.issued_before, "")),
    ]
    return [(term, text) for term, text in pairs if text]


def what_of_old(kind: OperationKind, *, revoke: bool) -> str:
    """Describe what happens to the old certificates."""
    if kind is OperationKind.REVOKE:
        return "are revoked and deleted"
    return "are revoked once replaced" if revoke else "stay valid until they expire"


def reason_in_words(reason: Reason | None) -> str:
    """Return the label of a revocation reason; empty if none is given."""
    if reason is None:
        return ""
    return REASONS[reason][0] if reason in REASONS else reason.name


@routes.get("/operations")
async def operations() -> Response:
    """Show the unfinished bulk operations, and the most recent finished ones."""
    viewer = await find_overseer()
    service = services().operations
    bulk_operations = service.list()
    rows = [(bulk_operation, await service.progress(bulk_operation)) for bulk_operation in bulk_operations]
    data = [await operation_record(bulk_operation) for bulk_operation in bulk_operations]
    drills = [
        (bulk_operation, progress, service.drills.outcome(bulk_operation))
        for bulk_operation, progress in rows
        if bulk_operation.share
    ]
    return await page_or_json("operations.html", viewer, data, shown=rows, drills=drills)


@routes.get("/operation")
async def operation() -> Response:
    """Show one operation, with its failures."""
    viewer = await find_overseer()
    service = services().operations
    operation_id = current_request().args.get("id", "")
    await wait_for_copy(lambda: service.get(operation_id))
    bulk_operation = service.get(operation_id)
    progress = await service.progress(bulk_operation)
    return await page_or_json(
        "operation.html",
        viewer,
        await operation_record(bulk_operation),
        outcome=service.drills.outcome(bulk_operation) if bulk_operation.share else None,
        one=bulk_operation,
        progress=progress,
        causes=grouped(progress.failures),
        selection=await in_words(bulk_operation.selector, services().certificates.list(EVERYTHING)),
        old=what_of_old(bulk_operation.kind, revoke=bulk_operation.revoke),
        reason=reason_in_words(bulk_operation.reason),
    )


@form_page(routes, "operation-new", kept=True, admin=True)
async def new_page(viewer: Viewer, form: Form, error: BaseException | None) -> Response:
    """Show the form; if only the confirmation is wrong, ask for that again."""
    if isinstance(error, InvalidRequest) and any(field_error.where == _TYPED for field_error in error.complaints):
        return await _preview_page(viewer, form, error)
    draft = Draft.read(form)
    facets = (await services().catalogue.rows(EVERYTHING, CatalogueQuery(limit=1))).facets
    return await page(
        "operation_form.html",
        viewer,
        draft=draft,
        issuers={**facets.issuers, **{name: facets.issuers.get(name, 0) for name in draft.params.issuers}},
        key_types={**facets.key_types, **{name: facets.key_types.get(name, 0) for name in draft.params.key_types}},
        owners=facets.owners,
        targets=sorted(services().settings.issuers),
        labels=LABELS,
        failure=error,
    )


@new_page.submitted(anywhere=True)
async def new_with(viewer: Viewer, form: Form) -> Response:
    """Show the form, filled in with a selection that can be too long for a URL."""
    return await new_page.show(viewer, form, None)


@new_page.submitted(address="operation-preview")
async def preview(viewer: Viewer, form: Form) -> Response:
    """Show what the operation would do, and ask for confirmation."""
    return await _preview_page(viewer, form)


@new_page.submitted("operation.start", address="operation-start")
async def start(_viewer: Viewer, form: Form) -> Response:
    """Start the operation if the confirmed number of certificates is still right."""
    draft = Draft.read(form)
    service = services().operations
    total = len((await service.survey(draft.chosen, draft.params)).left)
    if form[_TYPED].replace(",", "").replace(" ", "") != str(total):
        raise InvalidRequest(
            f"the number you typed does not match the selection, which now has {count(total, 'certificate')}: "
            f"check the selection, then type {total} to confirm",
            _TYPED,
        )
    started, _ = await begin_noted(draft.chosen, draft.params)
    return go_to("operation", id=started.id, said="started")


@submitted(routes, "operation-pause", "operation.pause", admin=True)
async def pause(_viewer: Viewer, form: Form) -> Response:
    """Pause an operation: start nothing more until it is resumed."""
    return await _change(form, OperationState.PAUSED, "paused")


@submitted(routes, "operation-resume", "operation.resume", admin=True)
async def resume(_viewer: Viewer, form: Form) -> Response:
    """Resume a paused operation."""
    return await _change(form, OperationState.RUNNING, "resumed")


@form_page(routes, "operation-abort", admin=True)
async def abort_page(viewer: Viewer, form: Form, error: BaseException | None) -> Response:
    """Ask for confirmation before a bulk operation is aborted."""
    bulk_operation = services().operations.get(form["id"])
    progress = await services().operations.progress(bulk_operation)
    return await page("operation_abort.html", viewer, one=bulk_operation, progress=progress, failure=error)


@abort_page.submitted("operation.abort")
async def abort(_viewer: Viewer, form: Form) -> Response:
    """Abort a bulk operation permanently. Orders that are in progress still finish."""
    if form[_TYPED].lower() != _ABORT:
        raise InvalidRequest(f"type '{_ABORT}' to confirm", _TYPED)
    return await _change(form, OperationState.ABORTED, "aborted")


def grouped(failures: Sequence[Failure]) -> list[tuple[tuple[str, str], list[CertificateId]]]:
    """Return the certificates that failed in the same way, by cause and error, the most frequent first."""
    groups: dict[tuple[str, str], tuple[tuple[str, str], list[CertificateId]]] = {}
    for failure in failures:
        certificate_id = CertificateId.from_key(failure.key)
        group_key = failure.cause, without_names(failure.error, (certificate_id.domain, certificate_id.name))
        groups.setdefault(group_key, ((failure.cause, failure.error), []))[1].append(certificate_id)
    return sorted(groups.values(), key=lambda group: -len(group[1]))


async def _change(form: Form, to: OperationState, said: str) -> Response:
    current_request().audited = form["id"]
    await services().operations.change(form["id"], to)
    return go_to("operation", id=form["id"], said=said)


async def _preview_page(viewer: Viewer, form: Form, error: BaseException | None = None) -> Response:
    current_request().action = None  # not audited, as nothing is changed
    draft = Draft.read(form)
    result = await services().operations.preview(draft.chosen, draft.params)
    return await page(
        "operation_preview.html",
        viewer,
        draft=draft,
        found=result,
        unable=grouped(result.unable),
        readers=[Machine(services().tokens.get(reader.id)) for reader in result.readers[:_READERS]],
        selection=await in_words(draft.params, services().certificates.list(EVERYTHING)),
        old=what_of_old(draft.chosen, revoke=draft.params.revoke),
        reason=reason_in_words(parse_reason(draft.params.reason)),
        formula=FORMULA,
        labels=LABELS,
        failure=error,
    )


async def _quick_page(
    template: str, viewer: Viewer, form: Form, error: BaseException | None = None, done: ChangedMany | None = None
) -> Response:
    """Render the form that changes labels or the owner, with the result of a submission."""
    draft = Draft.read(form)
    return await page(
        template,
        viewer,
        draft=draft,
        typed=form,
        total=len(await services().operations.selected(draft.params)),
        owners=sorted(services().owners.all()),
        done=done,
        failure=error,
    )


_labels = partial(_quick_page, "labels.html")
_owner = partial(_quick_page, "transfer.html")


@submitted(routes, "certificates-labels", anywhere=True, admin=True)
async def ask_labels(viewer: Viewer, form: Form) -> Response:
    """Ask which labels to add and to remove."""
    return await _labels(viewer, form)


@submitted(routes, "certificates-label", "certificate.label", _labels, admin=True)
async def label(viewer: Viewer, form: Form) -> Response:
    """Add and remove labels on the selected certificates."""
    add, remove = (tuple(part.strip() for part in form[name].split(",") if part.strip()) for name in ("add", "remove"))
    params = LabelParams.of(Draft.read(form).params, add=add, remove=remove)
    return await _labels(viewer, form, done=await label_noted(params))


@submitted(routes, "certificates-owner", anywhere=True, admin=True)
async def ask_owner(viewer: Viewer, form: Form) -> Response:
    """Ask for the new owner."""
    return await _owner(viewer, form)


@submitted(routes, "certificates-transfer", "certificate.transfer", _owner, admin=True)
async def transfer(viewer: Viewer, form: Form) -> Response:
    """Transfer the selected certificates to another owner."""
    params = attrs.evolve(Draft.read(form).params, to=services().owners.meant_by(form["to"]))
    return await _owner(viewer, form, done=await transfer_noted(params))
