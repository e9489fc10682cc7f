"""`/ui/certificate`: everything about one certificate, a request for one, or what is left of a deleted one.

Everyone who may read it can download it as PEM, and only its owner the private key.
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
    """A certificate's data from storage; `wrong` says why something is missing, `gone` that all of it is."""

    chain: Sequence[Link] = ()
    versions: Sequence[CertificateVersion] = ()
    wrong: str = ""
    gone: bool = False


@routes.get("/certificate")
async def certificate() -> Response:
    """Show the page, or return its data to programs."""
    viewer = await find_viewer()
    known = services().certificates
    id = wanted(viewer, current_request().args)
    queued = None if wants_json() or existing(viewer, id) else services().queued_requests.get(id)
    if queued is not None and queued in visible_queue(viewer):
        return await page("certificate_queued.html", viewer, queued=queued, rows=rows_for(viewer, queued))
    await wait_for_copy(lambda: known.attempts(id, viewer.read_access) or known.find(id, viewer.read_access))
    attempts: Sequence[Mapping[str, Any]] = ()
    with suppress(CertificateNotFound):
        attempts = known.attempts(id, viewer.read_access)
        return await _with_certificate(
            viewer, await services().catalogue.entry(known.find(id, viewer.read_access).id), attempts
        )
    return await _without_certificate(viewer, id, attempts)


def wanted(viewer: Viewer, args: Mapping[str, str]) -> CertificateId:
    """Return which certificate a request is about, and note that: by `name`, or by `issuer` and `domain`.

    Raises InvalidRequest, and CertificateNotFound if it belongs to another owner.
    """
    request = current_request()
    owner, issuer, domain, name = (args.get(one, "") for one in ("owner", "issuer", "domain", "name"))
    if not owner:
        raise InvalidRequest("the URL lacks the parameter 'owner': add it, or use the Certificates page", "owner")
    if not name and not (issuer and domain):
        raise InvalidRequest(
            "the URL needs either the parameters 'issuer' and 'domain', or 'name': add the missing parameter, "
            "or use the Certificates page",
            "name",
        )
    id = CertificateId(owner, "" if name else issuer, "" if name else domain, name)
    request.names = {"issuer": id.issuer, "domain": id.domain, "name": id.name}
    request.audited = id.key
    if not viewer.sees(owner):
        raise CertificateNotFound(id.key)
    return id


def may_have_key(viewer: Viewer, owner: str) -> bool:
    """Return whether the viewer may download an owner's private keys: only the owner may, administrators can't."""
    return not viewer.admin and viewer.owner == owner and Scope.READ in viewer.scope


async def _with_certificate(viewer: Viewer, entry: CatalogueEntry, attempts: Sequence[Mapping[str, Any]]) -> Response:
    known = entry.certificate
    kept = await _read_kept(known.id)
    renewal = services().plans.describe(known)
    hosts = services().hosts.of(known.id)
    dns, http = effective_challenge(known, services().issuers)
    if wants_json():
        facts = certificate_to_json(known) | {"EffectiveDNSChallenge": dns, "EffectiveHTTPChallenge": http}
        seen = [
            {"host": it.report.host, "at": it.at, "version": it.report.version}
            | {"installed": one.installed, "use": one.use}
            for it, one in hosts
        ]
        more = {"condition": entry.condition, "hosts": seen}
        read = {"chain": kept.chain, "versions": kept.versions, "storage": kept.wrong}
        return answer({**facts, "renewal": renewal, "attempts": attempts, **more, **read})
    shown = [_shown(one, services().clock.now()) for one in attempts]
    endpoint = server_endpoint()
    client_only = chain_is_client_only(kept.chain)
    return await page(
        "certificate.html",
        viewer,
        one=entry,
        certificate=known,
        more=[(one.label, getattr(known, one.name)) for one in FURTHER],
        id=known.id,
        condition=entry.condition,
        life=TimelineBar(title_of(known), entry.timeline) if entry.timeline is not None else None,
        lifetime_notice=shortened_lifetime(known),
        renewal=renewal,
        attempts=shown,
        renewal_wait=_renewal_wait(viewer, known),
        hosts=hosts,
        lookalikes=services().owners.lookalikes() if viewer.sees_all else {},
        shared=services().shared_names.of_new(known.key),
        alike=services().certificates.lookalikes(known, viewer.read_access),
        fetches=services().fetches.of(known.id),
        purpose_of=services().tokens.purpose_of,
        kept=kept,
        dane=services().tlsa.summary(known),
        earlier=[one for one in distinct(kept.versions) if one.fingerprint != known.fingerprint],
        challenge=f"dns-01 with {dns}" if dns else f"http-01 with {display_name(http)}" if http else "",
        key_for_viewer=not known.csr and may_have_key(viewer, known.owner),
        readable=(readable := not viewer.public and viewer.may(Scope.READ, known.owner)),
        guides=guides(known, endpoint, client_only=client_only) if readable else (),
        endpoint=endpoint,
        client_only=client_only,
        **_outcome(shown),
    )


def _renewal_wait(viewer: Viewer, certificate: Certificate) -> str:
    """Return how long the rate limit keeps the viewer from renewing, such as `48 minutes`; empty if it does not."""
    if viewer.admin:
        return ""
    seconds = services().rate_limits.seconds_until_renewal(viewer.acting_for(certificate.owner), certificate)
    return span(seconds) if seconds else ""


async def _without_certificate(viewer: Viewer, id: CertificateId, attempts: Sequence[Mapping[str, Any]]) -> Response:
    deleted = None
    wrong = None
    under_way = bool(attempts) and attempts[0].get("outcome") == RUNNING
    try:
        deleted = None if under_way or wants_json() else await find_deleted(viewer, id)
    except StorageUnavailable as error:
        wrong = error
    if not attempts and deleted is None:
        raise wrong or CertificateNotFound(services().certificates.locate(id).key)
    if wants_json():
        named = {"owner": id.owner, "issuer": id.issuer, "domain": id.domain, "name": id.name}
        return answer({**{name: value for name, value in named.items() if value}, "attempts": attempts})
    newest = None
    now = services().clock.now()
    with suppress(ValueError):  # written by a node of another version
        newest = attempt_from_json(attempts[0]) if attempts else None
    return await page(
        "certificate_request.html",
        viewer,
        id=id,
        deleted=deleted,
        wrong=wrong,
        title=title_of((deleted and deleted.certificate) or (newest and newest.request) or id),
        attempts=(shown := [_shown(one, now) for one in attempts]),
        condition=failed_request(newest, now) if newest else None,
        **_outcome(shown),
        retry=request_again(id) if attempts and viewer.may_change(Scope.CREATE, id) else "",
    )


def _outcome(attempts: Sequence[Mapping[str, Any]]) -> Mapping[str, Any]:
    """Return what has come of an action on the page before, as soon as that is known."""
    said = current_request().args.get("said", "")
    if said not in _AWAITED or not attempts or attempts[0]["running"]:
        return {"again": False}
    failed = attempts[0]["failed"]
    return {"news": "" if failed else _ISSUED, "again": failed and said == "renewing"}


async def _read_kept(id: CertificateId) -> StoredData:
    """Read chain and versions, but don't wait long: people open this page when something is down."""
    certificates = services().certificates
    if known := services().health.latest.get("storage"):
        return StoredData(wrong=known)
    wrong: dict[str, None] = {}

    async def ask(question: Callable[[CertificateId], Any]) -> Any:
        try:
            with in_time():
                return await question(id)
        except CertificateNotFound:
            raise
        except AcmeManagerError as error:
            wrong[str(error)] = None
        return None

    try:
        chain, versions = await together(ask, (certificates.chain, certificates.versions))
    except CertificateNotFound as error:
        return StoredData(gone=True, wrong=str(error))
    return StoredData(chain=chain or (), versions=versions or (), wrong="; ".join(wrong))


def _shown(record: Mapping[str, Any], now: datetime) -> dict[str, Any]:
    """Return a stored attempt (services/activity/attempts.py) with what a page shows of it besides."""
    outcome = str(record.get("outcome", ""))
    began = moment(record.get("began"))
    if outcome == RUNNING and began is not None and now >= began + STALE:
        outcome = INTERRUPTED
    tone, word = _WORDS.get(outcome, (Tone.WARN, outcome))
    return {
        **dict.fromkeys(("reason", "issuer", "error", "problem", "records"), ""),
        **record,
        "tone": tone,
        "word": word,
        "running": outcome == RUNNING,
        "failed": outcome in {FAILED, INTERRUPTED},
        "began": began,
        "ended": moment(record.get("ended")),
        "steps": steps_of(outcome, {str(one.get("step")): moment(one.get("at")) for one in record.get("steps", ())}),
    }


def steps_of(outcome: str, taken: Mapping[str, datetime | None]) -> list[dict[str, Any]]:
    """Return all steps, with when they were `done`, or that one is under way (`now`) or has `failed`.

    The others are still to come, or the CA did not require them, as it had validated the names before.
    """
    wanted = [step for step in _ORDER if outcome not in {DELETED, REMOVED} or step in taken]
    done = max((at for at, step in enumerate(wanted, 1) if step in taken), default=0)
    state = {RUNNING: "now", FAILED: "failed", INTERRUPTED: "failed"}.get(outcome, "")
    shown = [
        {
            "label": "challenge presented" if step is Step.PRESENTED else step.value,
            "state": "done" if step in taken else state if at == done else "",
            "at": taken.get(step),
        }
        for at, step in enumerate(wanted)
    ]
    if Step.REVOKED in taken:
        label = "old certificate revoked" if wanted else "revoked"
        shown.append({"label": label, "state": "done", "at": taken[Step.REVOKED]})
    return shown


@submitted(routes, "certificate-revoke-earlier", "certificate.revoke")
async def revoke_earlier(viewer: Viewer, form: Form) -> Response:
    """Have the CAs revoke what the certificate has replaced."""
    id = certificate_at(viewer, form, Scope.UPDATE).id
    await services().removal.revoke_earlier(id, None if viewer.admin else viewer.acting_for(id.owner))
    return go_to(of_certificate(id, said="earlier-revoked"))


@submitted(routes, "certificate-renew", "certificate.renew")
async def renew(viewer: Viewer, form: Form) -> Response:
    """Start renewing the certificate unchanged, and go to its page, which shows the progress."""
    id = certificate_at(viewer, form, Scope.UPDATE).id
    caller = None if viewer.admin else viewer.acting_for(id.owner)
    return go_to(of_certificate(await services().certificates.begin_renewal(caller, id), said="renewing"))


class Deleted(msgspec.Struct, frozen=True, kw_only=True):
    """What can be restored, by the viewer or (not `offered`) by others. `by` is empty if that is unknown."""

    certificate: Certificate | None
    offered: bool
    by: str
    at: datetime | None


async def find_deleted(viewer: Viewer, id: CertificateId) -> Deleted | None:
    """Return what can be restored, and by whom it was deleted, as the audit log has it. Raises StorageUnavailable."""
    if viewer.public:
        return None
    with suppress(CertificateNotFound, StorageDenied), in_time():
        version, key = await services().removal.deleted(id, viewer.read_access), services().certificates.locate(id).key
        known = None if version.stored is None else version.stored.certificate
        covered = not viewer.write_access.limited if known is None else viewer.write_access.covers(known)
        query = AuditSearch(
            action=DELETION,
            object=safe_text(key),
            since=milliseconds(version.facts.created),
            seen=lambda entry: entry.object == safe_text(key) and not entry.refused,
        )
        deletion = next(iter((await services().audit.search(query, limit=1)).entries), None)
        return Deleted(
            certificate=known,
            offered=viewer.may(Scope.DELETE, id.owner) and covered,
            by=(deletion.purpose or deletion.actor.removeprefix("oidc ")) if deletion else "",
            at=moment(deletion.at) if deletion else None,
        )
    return None


@submitted(routes, "certificate-restore", "certificate.restore")
async def restore(viewer: Viewer, form: Form) -> Response:
    """Take back the deletion of a certificate."""
    id = id_of(form.sent)
    note(viewer, id, Scope.DELETE)
    try:
        stored = await services().removal.restore(id, viewer.acting_for(id.owner))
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
"""The extension of each file, and what takes it out of the leaf followed by its chain."""


@routes.get("/certificate-file")
async def file() -> Response:
    """Return the certificate, its chain, or both (`part`), as PEM."""
    viewer = await find_viewer()
    args = current_request().args
    if (part := args.get("part", "")) not in _FILES:
        raise InvalidRequest(f"'part' must be one of {', '.join(_FILES)}", "part")
    extension, taken_from = _FILES[part]
    id = wanted(viewer, args)
    viewer.require(Scope.READ, id.owner, id.key)
    stored = await _read(viewer, id)
    try:
        content = taken_from(Parts.of(stored).fullchain)
    except ValueError as error:
        raise StorageUnavailable(
            f"the certificate '{id.key}' can't be read from storage: {error}. Try renewing the certificate"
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
    known = services().certificates.find(_owned(viewer, form), viewer.read_access)
    old = form.ticked("old")
    return await page("certificate_pkcs12.html", viewer, certificate=known, old=old, failure=error)


@pkcs12_page.submitted("key.download")
async def pkcs12_file(viewer: Viewer, form: Form) -> Response:
    """Return certificate, chain and private key in one password-protected file."""
    stored = await _read(viewer, _owned(viewer, form))
    password = form.sent.get("password", "")  # it may begin or end with a blank
    return _as_file(stored, pkcs12_of(stored, password, old=form.ticked("old")), ".p12", "application/x-pkcs12")


def _owned(viewer: Viewer, form: Form) -> CertificateId:
    """Return the form's certificate. Raises CertificateNotFound, and Denied if the viewer can't get its private key."""
    id = wanted(viewer, form.sent)
    if not may_have_key(viewer, id.owner):
        raise Denied(
            "only the certificate's owner can download its private key; administrators can't. Log in with one of the "
            "owner's tokens. The token needs the scope 'read'"
        )
    return id


async def _read(viewer: Viewer, id: CertificateId) -> StoredCertificate:
    stored = await services().certificates.get(id, viewer.read_access)
    note_fetch(stored.certificate.id, by=viewer.actor)
    return stored


def _as_file(stored: StoredCertificate, content: bytes, extension: str, kind: str) -> Response:
    name = file_name(stored.certificate, extension)
    plain = "".join(one if one.isascii() else "_" for one in name)
    attached = f'attachment; filename="{plain}"'
    if plain != name:  # the first one is for programs that don't know RFC 6266
        attached += f"; filename*=UTF-8''{quote(name)}"
    return Response(content, headers={"Content-Disposition": attached}, content_type=kind)


LENGTH = 1000  # of a lifetime in its picture, however many days it has: so renewal windows can be compared
_STATES = {
    "early": "the renewal window has not opened yet",
    "open": "the renewal window is open",
    "late": "the renewal window has passed",
    "over": "the certificate has expired",
    "forced": "a renewal has been requested",
    "unplanned": "no renewal is planned",
}


class TimelineBar:
    """A certificate's line. Positions are from 0 (issued) to LENGTH (expired).

    `state` is one of _STATES. It depends on the renewal window, not on a number of days.
    """

    def __init__(self, title: str, life: Timeline) -> None:
        def place(at: datetime) -> int:
            return round(LENGTH * life.place(at))

        self.now = place(life.now)
        self.window = life.window and tuple(map(place, life.window))
        self.planned = life.planned and place(life.planned)
        if life.now >= life.expiry:
            self.state = "over"
        elif life.window is None:
            self.state = "unplanned" if life.planned is None else "forced"
        else:
            start, end = life.window
            self.state = "late" if life.now >= end else "open" if life.now >= start else "early"
        self.words = _words(title, life, self.state)


def _words(title: str, life: Timeline, state: str) -> str:
    window = (
        "" if life.window is None else f" Its renewal window is from {_on(life.window[0])} to {_on(life.window[1])}."
    )
    planned = "" if life.planned is None else f" Renewal is planned for {_on(life.planned)}."
    past = f"{life.place(life.now):.0%} of its lifetime has passed"
    return f"{title} is valid from {_on(life.issued)} to {_on(life.expiry)}.{window}{planned} {past}; {_STATES[state]}."


def _on(at: datetime) -> str:
    return f"{at:%-d %b %Y %H:%M} UTC"
