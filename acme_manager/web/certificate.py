"""`/ui/certificate`: the details of a certificate, of a request for one, or of a deleted certificate.

Everyone who may read a certificate can download it as PEM. Only its owner can download the private key.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from datetime import datetime
from typing import Any
from urllib.parse import quote

import msgspec
from quart import Blueprint, Response

from acme_manager.api.request import current_request, note_fetch, services
from acme_manager.api.responses import answer
from acme_manager.domain.audit import AuditSearch, safe_text
from acme_manager.domain.certificate import FURTHER, Certificate, CertificateId, StoredCertificate, certificate_to_json
from acme_manager.domain.chain import Link, Parts, file_name, pkcs12_of
from acme_manager.domain.condition import STALE, Tone, attempt_from_json
from acme_manager.domain.condition_rules import failed_request
from acme_manager.domain.http_challenge import display_name
from acme_manager.domain.lifetime import shortened_lifetime
from acme_manager.domain.times import milliseconds, span
from acme_manager.domain.titles import of_certificate, title_of
from acme_manager.domain.token import Scope
from acme_manager.errors import (
    AcmeManagerError,
    ApprovalPending,
    CertificateNotFound,
    Denied,
    InvalidRequest,
    StorageDenied,
    StorageUnavailable,
)
from acme_manager.ports.issuance import Step
from acme_manager.services.activity.attempts import DELETED, FAILED, INTERRUPTED, ISSUED, REMOVED, RUNNING
from acme_manager.services.catalogue.views import CatalogueEntry, Timeline
from acme_manager.services.certificate_store.versions import CertificateVersion, distinct
from acme_manager.storage.records import in_time
from acme_manager.util.concurrency import together
from acme_manager.web.approvals import rows_for, visible_queue
from acme_manager.web.certificate_changes import certificate_at, existing, id_of, note, request_again
from acme_manager.web.certificates import effective_challenge
from acme_manager.web.filters import moment
from acme_manager.web.forms import Form, form_page, submitted
from acme_manager.web.guides import guides
from acme_manager.web.host_access import chain_is_client_only, server_endpoint
from acme_manager.web.page import go_to, page, wait_for_copy, wants_json
from acme_manager.web.viewer import Viewer, find_viewer

routes = Blueprint("ui_certificate", __name__, url_prefix="/ui")

_ORDER = (Step.ORDERED, Step.PRESENTED, Step.VALIDATED, Step.FINALIZED, Step.ISSUED, Step.STORED)
_AWAITED = frozenset({"requested", "renewing", "changing"})
_ISSUED = "The new certificate has been issued."
_WORDS = {
    RUNNING: (Tone.BUSY, "In progress"),
    ISSUED: (Tone.GOOD, "Issued"),
    DELETED: (Tone.GOOD, "Revoked and deleted"),
    FAILED: (Tone.BAD, "Failed"),
    INTERRUPTED: (Tone.WARN, "Interrupted"),
    REMOVED: (Tone.WARN, "Removed from storage"),
}

DELETION = "certificate.delete"


class StoredData(msgspec.Struct, frozen=True, kw_only=True):
    """A certificate's chain and versions from storage.

    `read_error` says why some data is missing. `gone` is set if storage doesn't have the certificate.
    """

    chain: Sequence[Link] = ()
    versions: Sequence[CertificateVersion] = ()
    wrong: str = ""
    gone: bool = False


@routes.get("/certificate")
async def certificate() -> Response:
    """Show the page, or return its data as JSON."""
    viewer = await find_viewer()
    service = services().certificates
    certificate_id = wanted(viewer, current_request().args)
    queued = (
        None if wants_json() or existing(viewer, certificate_id) else services().queued_requests.get(certificate_id)
    )
    if queued is not None and queued in visible_queue(viewer):
        return await page("certificate_queued.html", viewer, queued=queued, rows=rows_for(viewer, queued))
    await wait_for_copy(
        lambda: service.attempts(certificate_id, viewer.read_access) or service.find(certificate_id, viewer.read_access)
    )
    attempts: Sequence[Mapping[str, Any]] = ()
    with suppress(CertificateNotFound):
        attempts = service.attempts(certificate_id, viewer.read_access)
        return await _with_certificate(
            viewer, await services().catalogue.entry(service.find(certificate_id, viewer.read_access).id), attempts
        )
    return await _without_certificate(viewer, certificate_id, attempts)


def wanted(viewer: Viewer, args: Mapping[str, str]) -> CertificateId:
    """Return the certificate ID in a request (`name`, or `issuer` and `domain`), and record it for the audit log.

    Raises InvalidRequest, and CertificateNotFound if the viewer can't see the owner.
    """
    request = current_request()
    owner, issuer, domain, name = (args.get(parameter, "") for parameter in ("owner", "issuer", "domain", "name"))
    if not owner:
        raise InvalidRequest("the URL lacks the parameter 'owner': add it, or use the Certificates page", "owner")
    if not name and not (issuer and domain):
        raise InvalidRequest(
            "the URL needs either the parameters 'issuer' and 'domain', or 'name': add the missing parameter, "
            "or use the Certificates page",
            "name",
        )
    certificate_id = CertificateId(owner, "" if name else issuer, "" if name else domain, name)
    request.names = {"issuer": certificate_id.issuer, "domain": certificate_id.domain, "name": certificate_id.name}
    request.audited = certificate_id.key
    if not viewer.sees(owner):
        raise CertificateNotFound(certificate_id.key)
    return certificate_id


def may_have_key(viewer: Viewer, owner: str) -> bool:
    """Return whether the viewer may download an owner's private keys: only the owner may, administrators can't."""
    return not viewer.admin and viewer.owner == owner and Scope.READ in viewer.scope


async def _with_certificate(viewer: Viewer, entry: CatalogueEntry, attempts: Sequence[Mapping[str, Any]]) -> Response:
    record = entry.certificate
    stored_data = await _read_kept(record.id)
    renewal = services().plans.describe(record)
    hosts = services().hosts.of(record.id)
    dns, http = effective_challenge(record, services().issuers)
    if wants_json():
        facts = certificate_to_json(record) | {"EffectiveDNSChallenge": dns, "EffectiveHTTPChallenge": http}
        host_entries = [
            {
                "host": host_report.report.host,
                "at": host_report.at,
                "version": host_report.report.version,
                "installed": deployment.installed,
                "use": deployment.use,
            }
            for host_report, deployment in hosts
        ]
        status = {"condition": entry.condition, "hosts": host_entries}
        from_storage = {"chain": stored_data.chain, "versions": stored_data.versions, "storage": stored_data.wrong}
        return answer({**facts, "renewal": renewal, "attempts": attempts, **status, **from_storage})
    attempt_views = [_shown(attempt, services().clock.now()) for attempt in attempts]
    endpoint = server_endpoint()
    client_only = chain_is_client_only(stored_data.chain)
    readable = not viewer.public and viewer.may(Scope.READ, record.owner)
    challenge = ""
    if dns:
        challenge = f"dns-01 with {dns}"
    elif http:
        challenge = f"http-01 with {display_name(http)}"
    return await page(
        "certificate.html",
        viewer,
        one=entry,
        certificate=record,
        more=[(field.label, getattr(record, field.name)) for field in FURTHER],
        id=record.id,
        condition=entry.condition,
        life=TimelineBar(title_of(record), entry.timeline) if entry.timeline is not None else None,
        lifetime_notice=shortened_lifetime(record),
        renewal=renewal,
        attempts=attempt_views,
        renewal_wait=_renewal_wait(viewer, record),
        hosts=hosts,
        lookalikes=services().owners.lookalikes() if viewer.sees_all else {},
        shared=services().shared_names.of_new(record.key),
        alike=services().certificates.lookalikes(record, viewer.read_access),
        fetches=services().fetches.of(record.id),
        purpose_of=services().tokens.purpose_of,
        kept=stored_data,
        dane=services().tlsa.summary(record),
        earlier=[version for version in distinct(stored_data.versions) if version.fingerprint != record.fingerprint],
        challenge=challenge,
        key_for_viewer=not record.csr and may_have_key(viewer, record.owner),
        readable=readable,
        guides=guides(record, endpoint, client_only=client_only) if readable else (),
        endpoint=endpoint,
        client_only=client_only,
        **_outcome(attempt_views),
    )


def _renewal_wait(viewer: Viewer, certificate: Certificate) -> str:
    """Return how long the rate limit keeps the viewer from renewing, such as `48 minutes`; empty if it does not."""
    if viewer.admin:
        return ""
    seconds = services().rate_limits.seconds_until_renewal(viewer.acting_for(certificate.owner), certificate)
    return span(seconds) if seconds else ""


async def _without_certificate(viewer: Viewer, id: CertificateId, attempts: Sequence[Mapping[str, Any]]) -> Response:
    deleted = None
    storage_error = None
    is_running = bool(attempts) and attempts[0].get("outcome") == RUNNING
    try:
        deleted = None if is_running or wants_json() else await find_deleted(viewer, id)
    except StorageUnavailable as error:
        storage_error = error
    if not attempts and deleted is None:
        raise storage_error or CertificateNotFound(services().certificates.locate(id).key)
    if wants_json():
        id_fields = {"owner": id.owner, "issuer": id.issuer, "domain": id.domain, "name": id.name}
        return answer({**{name: value for name, value in id_fields.items() if value}, "attempts": attempts})
    newest = None
    now = services().clock.now()
    with suppress(ValueError):  # written by a node of another version
        newest = attempt_from_json(attempts[0]) if attempts else None
    attempt_views = [_shown(attempt, now) for attempt in attempts]
    return await page(
        "certificate_request.html",
        viewer,
        id=id,
        deleted=deleted,
        wrong=storage_error,
        title=title_of((deleted and deleted.certificate) or (newest and newest.request) or id),
        attempts=attempt_views,
        condition=failed_request(newest, now) if newest else None,
        **_outcome(attempt_views),
        retry=request_again(id) if attempts and viewer.may_change(Scope.CREATE, id) else "",
    )


def _outcome(attempts: Sequence[Mapping[str, Any]]) -> Mapping[str, Any]:
    """Return the template context that reports the result of the user's last action, once its attempt has ended."""
    flash_key = current_request().args.get("said", "")
    if flash_key not in _AWAITED or not attempts or attempts[0]["running"]:
        return {"again": False}
    failed = attempts[0]["failed"]
    return {"news": "" if failed else _ISSUED, "again": failed and flash_key == "renewing"}


async def _read_kept(id: CertificateId) -> StoredData:
    """Read the chain and versions with a short timeout, because users often open this page during an outage."""
    certificates = services().certificates
    storage_error = services().health.latest.get("storage")
    if storage_error:
        return StoredData(wrong=storage_error)
    errors: dict[str, None] = {}  # an ordered set

    async def read_or_record_error(read: Callable[[CertificateId], Any]) -> Any:
        try:
            with in_time():
                return await read(id)
        except CertificateNotFound:
            raise
        except AcmeManagerError as error:
            errors[str(error)] = None
        return None

    try:
        chain, versions = await together(read_or_record_error, (certificates.chain, certificates.versions))
    except CertificateNotFound as error:
        return StoredData(gone=True, wrong=str(error))
    return StoredData(chain=chain or (), versions=versions or (), wrong="; ".join(errors))


def _shown(record: Mapping[str, Any], now: datetime) -> dict[str, Any]:
    """Return a stored attempt (services/activity/attempts.py) with the derived fields that templates need."""
    outcome = str(record.get("outcome", ""))
    began = moment(record.get("began"))
    if outcome == RUNNING and began is not None and now >= began + STALE:
        outcome = INTERRUPTED
    severity, label = _WORDS.get(outcome, (Tone.WARN, outcome))
    return {
        **dict.fromkeys(("reason", "issuer", "error", "problem", "records"), ""),
        **record,
        "tone": severity,
        "word": label,
        "running": outcome == RUNNING,
        "failed": outcome in {FAILED, INTERRUPTED},
        "began": began,
        "ended": moment(record.get("ended")),
        "steps": steps_of(outcome, {str(step.get("step")): moment(step.get("at")) for step in record.get("steps", ())}),
    }


def steps_of(outcome: str, taken: Mapping[str, datetime | None]) -> list[dict[str, Any]]:
    """Return an attempt's steps, each with its state: `done` (with the time), `now`, `failed` or empty.

    A step with an empty state is still to come, or was skipped because the CA had validated the names before.
    """
    expected_steps = [step for step in _ORDER if outcome not in {DELETED, REMOVED} or step in taken]
    next_index = max((number for number, step in enumerate(expected_steps, 1) if step in taken), default=0)
    next_state = {RUNNING: "now", FAILED: "failed", INTERRUPTED: "failed"}.get(outcome, "")
    rows: list[dict[str, Any]] = []
    for index, step in enumerate(expected_steps):
        state = ""
        if step in taken:
            state = "done"
        elif index == next_index:
            state = next_state
        label = "challenge presented" if step is Step.PRESENTED else step.value
        rows.append({"label": label, "state": state, "at": taken.get(step)})
    if Step.REVOKED in taken:
        label = "old certificate revoked" if expected_steps else "revoked"
        rows.append({"label": label, "state": "done", "at": taken[Step.REVOKED]})
    return rows


@submitted(routes, "certificate-revoke-earlier", "certificate.revoke")
async def revoke_earlier(viewer: Viewer, form: Form) -> Response:
    """Revoke the earlier versions of the certificate at their CAs."""
    certificate_id = certificate_at(viewer, form, Scope.UPDATE).id
    await services().removal.revoke_earlier(
        certificate_id, None if viewer.admin else viewer.acting_for(certificate_id.owner)
    )
    return go_to(of_certificate(certificate_id, said="earlier-revoked"))


@submitted(routes, "certificate-renew", "certificate.renew")
async def renew(viewer: Viewer, form: Form) -> Response:
    """Start renewing the certificate unchanged, and go to its page, which shows the progress."""
    certificate_id = certificate_at(viewer, form, Scope.UPDATE).id
    caller = None if viewer.admin else viewer.acting_for(certificate_id.owner)
    return go_to(of_certificate(await services().certificates.begin_renewal(caller, certificate_id), said="renewing"))


class Deleted(msgspec.Struct, frozen=True, kw_only=True):
    """A deleted certificate that can be restored.

    `offered` is set if the viewer may restore it. `by` is who deleted it, or empty if that is unknown.
    """

    certificate: Certificate | None
    offered: bool
    by: str
    at: datetime | None


async def find_deleted(viewer: Viewer, id: CertificateId) -> Deleted | None:
    """Return a deleted certificate, with its deletion from the audit log, or None. Raises StorageUnavailable."""
    if viewer.public:
        return None
    with suppress(CertificateNotFound, StorageDenied), in_time():
        version = await services().removal.deleted(id, viewer.read_access)
        key = services().certificates.locate(id).key
        record = None if version.stored is None else version.stored.certificate
        covered = not viewer.write_access.limited if record is None else viewer.write_access.covers(record)
        query = AuditSearch(
            action=DELETION,
            object=safe_text(key),
            since=milliseconds(version.facts.created),
            seen=lambda entry: entry.object == safe_text(key) and not entry.refused,
        )
        deletion = next(iter((await services().audit.search(query, limit=1)).entries), None)
        return Deleted(
            certificate=record,
            offered=viewer.may(Scope.DELETE, id.owner) and covered,
            by=(deletion.purpose or deletion.actor.removeprefix("oidc ")) if deletion else "",
            at=moment(deletion.at) if deletion else None,
        )
    return None


@submitted(routes, "certificate-restore", "certificate.restore")
async def restore(viewer: Viewer, form: Form) -> Response:
    """Restore a deleted certificate."""
    certificate_id = id_of(form.sent)
    note(viewer, certificate_id, Scope.DELETE)
    try:
        stored = await services().removal.restore(certificate_id, viewer.acting_for(certificate_id.owner))
    except ApprovalPending as pending:
        current_request().note_pending_approval(pending, always=True)
        return go_to("approvals", said="approval-requested")
    return go_to(of_certificate(stored.certificate, said="restored"))


_END = "-----END CERTIFICATE-----\n"
_PEM = "application/x-pem-file"


_FILES: Mapping[str, tuple[str, Callable[[str], str]]] = {
    "leaf": (".crt", lambda text: "".join(text.partition(_END)[:2])),
    "fullchain": (".fullchain.pem", str),
    "chain": (".chain.pem", lambda text: text.partition(_END)[2]),
}
"""The file extension of each download, and the function that extracts its content from the full chain."""


@routes.get("/certificate-file")
async def file() -> Response:
    """Return the certificate, its chain, or both (`part`), as PEM."""
    viewer = await find_viewer()
    args = current_request().args
    part = args.get("part", "")
    if part not in _FILES:
        raise InvalidRequest(f"'part' must be one of {', '.join(_FILES)}", "part")
    extension, extract = _FILES[part]
    certificate_id = wanted(viewer, args)
    viewer.require(Scope.READ, certificate_id.owner, certificate_id.key)
    stored = await _read(viewer, certificate_id)
    try:
        content = extract(Parts.of(stored).fullchain)
    except ValueError as error:
        raise StorageUnavailable(
            f"the certificate '{certificate_id.key}' can't be read from storage: {error}. Try renewing the certificate"
        ) from error
    return _as_file(stored, content.encode(), extension, _PEM)


@submitted(routes, "certificate-key", "key.download")
async def private_key(viewer: Viewer, form: Form) -> Response:
    """Return the private key as PEM; with `combined`, followed by the certificate and its chain."""
    stored = await _read(viewer, _owned(viewer, form))
    if not stored.private_key:
        raise InvalidRequest("the server does not have the private key: get it from the host that generated the CSR")
    if form.ticked("combined"):
        return _as_file(stored, Parts.of(stored).combined.encode(), ".combined.pem", _PEM)
    return _as_file(stored, stored.private_key.encode(), ".key", _PEM)


@form_page(routes, "certificate-pkcs12")
async def pkcs12_page(viewer: Viewer, form: Form, error: BaseException | None) -> Response:
    """Ask for a password for the PKCS#12 file."""
    record = services().certificates.find(_owned(viewer, form), viewer.read_access)
    legacy_format = form.ticked("old")
    return await page("certificate_pkcs12.html", viewer, certificate=record, old=legacy_format, failure=error)


@pkcs12_page.submitted("key.download")
async def pkcs12_file(viewer: Viewer, form: Form) -> Response:
    """Return certificate, chain and private key in one password-protected file."""
    stored = await _read(viewer, _owned(viewer, form))
    password = form.sent.get("password", "")  # not stripped: a password may begin or end with a space
    return _as_file(stored, pkcs12_of(stored, password, old=form.ticked("old")), ".p12", "application/x-pkcs12")


def _owned(viewer: Viewer, form: Form) -> CertificateId:
    """Return the form's certificate. Raises CertificateNotFound, and Denied if the viewer can't get its private key."""
    certificate_id = wanted(viewer, form.sent)
    if not may_have_key(viewer, certificate_id.owner):
        raise Denied(
            "only the certificate's owner can download its private key; administrators can't. Log in with one of the "
            "owner's tokens. The token needs the scope 'read'"
        )
    return certificate_id


async def _read(viewer: Viewer, id: CertificateId) -> StoredCertificate:
    stored = await services().certificates.get(id, viewer.read_access)
    note_fetch(stored.certificate.id, by=viewer.actor)
    return stored


def _as_file(stored: StoredCertificate, content: bytes, extension: str, kind: str) -> Response:
    name = file_name(stored.certificate, extension)
    ascii_name = "".join(character if character.isascii() else "_" for character in name)
    disposition = f'attachment; filename="{ascii_name}"'
    if ascii_name != name:  # the ASCII name is the fallback for clients without RFC 6266
        disposition += f"; filename*=UTF-8''{quote(name)}"
    return Response(content, headers={"Content-Disposition": disposition}, content_type=kind)


LENGTH = 1000  # the same for every lifetime, so that renewal windows can be compared
_STATES = {
    "early": "the renewal window has not opened yet",
    "open": "the renewal window is open",
    "late": "the renewal window has passed",
    "over": "the certificate has expired",
    "forced": "a renewal has been requested",
    "unplanned": "no renewal is planned",
}


class TimelineBar:
    """The bar that visualizes a certificate's lifetime. Positions run from 0 (issued) to TIMELINE_LENGTH (expired).

    `state` is a key of _TIMELINE_STATE_DESCRIPTIONS. It depends on the renewal window, not on a number of days.
    """

    def __init__(self, title: str, life: Timeline) -> None:
        def to_bar_position(at: datetime) -> int:
            return round(LENGTH * life.place(at))

        self.now = to_bar_position(life.now)
        self.window = life.window and tuple(map(to_bar_position, life.window))
        self.planned = life.planned and to_bar_position(life.planned)
        if life.now >= life.expiry:
            self.state = "over"
        elif life.window is None:
            self.state = "unplanned" if life.planned is None else "forced"
        else:
            start, end = life.window
            if life.now >= end:
                self.state = "late"
            elif life.now >= start:
                self.state = "open"
            else:
                self.state = "early"
        self.words = _words(title, life, self.state)


def _words(title: str, life: Timeline, state: str) -> str:
    window = (
        "" if life.window is None else f" Its renewal window is from {_on(life.window[0])} to {_on(life.window[1])}."
    )
    planned = "" if life.planned is None else f" Renewal is planned for {_on(life.planned)}."
    elapsed = f"{life.place(life.now):.0%} of its lifetime has passed"
    return (
        f"{title} is valid from {_on(life.issued)} to {_on(life.expiry)}.{window}{planned} {elapsed}; {_STATES[state]}."
    )


def _on(at: datetime) -> str:
    return f"{at:%-d %b %Y %H:%M} UTC"
