"""Certificate requests from the web UI that wait for approval. The leader submits them once they are approved.

Programs repeat their requests themselves; people should not have to fill in the form again.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from http import HTTPStatus
from operator import attrgetter
from typing import Any

import attrs
import msgspec
import trio
from msgspec.structs import replace

from acme_manager.common.errors import (
    AccessDenied,
    AcmeManagerError,
    ApprovalPending,
    Conflict,
    MissingScope,
    OperationInProgress,
    RateLimited,
    Unavailable,
)
from acme_manager.common.storage import keys
from acme_manager.common.util.concurrency import CooperativeIterator
from acme_manager.common.util.paging import SortKey
from acme_manager.domain.access.approval import ApprovalStatus
from acme_manager.domain.access.session import (
    LoginSession,
    compute_truncated_sha256,
    session_from_json,
    session_to_json,
)
from acme_manager.domain.access.token import Scope, Token, has_token_expired, token_from_json, token_to_json
from acme_manager.domain.audit.entries import AuditOrigin
from acme_manager.domain.certificates.certificate import (
    Certificate,
    CertificateId,
    CertificateParams,
    certificate_from_json,
    certificate_to_json,
)
from acme_manager.domain.relations import Relation
from acme_manager.domain.times import from_unix_milliseconds, to_unix_milliseconds
from acme_manager.server.services.access.sessions.service import WebSessions
from acme_manager.server.services.audit.context import acting_for
from acme_manager.server.services.audit.log import AuditLog
from acme_manager.server.services.certificates.actions import CertificateService
from acme_manager.server.services.collections.declaration import Declaration, Retention, ShareValues
from acme_manager.server.services.collections.layouts import RecordPerKey
from acme_manager.server.services.features.approvals.store import RETENTION
from acme_manager.server.services.features.approvals.workflow import Approvals
from acme_manager.server.services.orders import changes
from acme_manager.server.services.runtime.dependencies import NodeDeps

_OPEN_STATUSES = frozenset({ApprovalStatus.PENDING, ApprovalStatus.APPROVED, ApprovalStatus.DENIED})
MAX_QUEUED_REQUESTS_PER_OWNER = 50


class QueuedRequest(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A request for a new certificate, or an edit, with what it takes to authorize it again later.

    It has no credentials: only the ID of a stored token, or the rights and the login of a person without one.
    """

    owner: str
    params: CertificateParams
    approval_ids: tuple[str, ...]
    queued_at: int  # Unix milliseconds
    caller_id: str
    secret_digest: str = ""  # tells the secrets of a stored token apart; empty if unknown
    rights: dict[str, Any] = {}  # of a person without a stored token, in the form of a token
    login: dict[str, Any] = {}  # that person's session, without its ID
    edited: dict[str, Any] = {}  # the certificate before the edit; empty for a new certificate
    allow_in_use: bool = False  # the requester has confirmed that the edit harms holders
    error: str = ""  # why it was refused after approval

    @property
    def certificate_id(self) -> CertificateId:
        """The certificate that the request is for. An edit may give that certificate another ID."""
        if self.edited:
            return certificate_from_json(self.edited).id
        return CertificateId(self.owner, self.params.issuer, self.params.domain, self.params.name)

    @property
    def certificate(self) -> Certificate:
        """The owner, issuer and names of that certificate."""
        params = self.params
        requested = Certificate(
            owner=self.owner, issuer=params.issuer, domain=params.domain, san=params.san, name=params.name
        )
        current_key = self.certificate_id.key
        return requested if requested.key == current_key else replace(requested, edited_key=current_key)

    @property
    def scope(self) -> Scope:
        """The scope that the request needs."""
        return Scope.UPDATE if self.edited else Scope.CREATE

    @property
    def sort_key(self) -> SortKey:
        """The place in a list: the oldest request first."""
        return self.queued_at, self.certificate_id.key


QUEUED_REQUESTS = Declaration[QueuedRequest](
    kind=keys.QUEUED_REQUEST,
    title="Requests that wait for approval",
    entry_type=QueuedRequest,
    layout=RecordPerKey(),
    sharing=ShareValues("queued-request/"),
    retention=Retention(
        f"Until submitted, dismissed or obsolete, at most {RETENTION.days} days",
        lambda queued, now: now - from_unix_milliseconds(queued.queued_at) >= RETENTION,
    ),
    references={
        Relation.REQUEST_EDITS_CERTIFICATE: lambda _key, queued: [queued.certificate_id.key] if queued.edited else [],
        Relation.REQUEST_FOR_ISSUER: lambda _key, queued: [queued.params.move_to or queued.params.issuer],
        Relation.REQUEST_SENT_WITH_TOKEN: lambda _key, queued: [queued.caller_id],
    },
    label=lambda _key, queued: queued.certificate_id.key,
)


class ApprovalRequestQueue:
    """Holds certificate requests until they are approved.

    Methods that write raise StorageUnavailable, StorageDenied and OutcomeUnknown.
    """

    def __init__(
        self,
        deps: NodeDeps,
        approvals: Approvals,
        certificates: CertificateService,
        sessions: WebSessions,
        audit: AuditLog,
    ) -> None:
        self._deps = deps
        self._approvals = approvals
        self._certificates = certificates
        self._sessions = sessions
        self._audit = audit
        self._entries = deps.collections.open(QUEUED_REQUESTS)
        self._lock = trio.Lock()

    def list_all(self) -> Sequence[QueuedRequest]:
        """Return all queued requests, oldest first."""
        return sorted(self._entries.table.records(), key=attrgetter("sort_key"))

    def get(self, certificate_id: CertificateId) -> QueuedRequest | None:
        """Return the queued request for a certificate, if there is one."""
        return self._entries.table.get(_entry_key_for_certificate(certificate_id))

    def explain_failure(self, queued: QueuedRequest) -> str:
        """Return why a request was refused, or will be refused whatever the approvers decide; otherwise ""."""
        if queued.error:
            return queued.error
        if not self._can_be_approved(queued):
            return "the approval request was withdrawn or has ended: request the certificate again"
        try:
            caller = self._reauthorize_requester(queued)
            self._deps.issuers.get(queued.params.move_to or queued.params.issuer)
            self._check_limits(caller, queued)
        except Unavailable:
            return ""
        except AcmeManagerError as error:
            return str(error)
        return ""

    def _check_limits(self, caller: Token, queued: QueuedRequest) -> None:
        """Raise the error with which the limits of the requester and the team would refuse a request now."""
        if not queued.edited:
            self._certificates.check_limits(caller, queued.certificate)
            return
        current = self._get_certificate_to_edit(caller, queued)
        if current is not None:
            requested = self._certificates.validate_update_params(caller, queued.params, current.id)
            self._certificates.check_limits(caller, requested)

    async def add(
        self,
        caller: Token,
        session: LoginSession | None,
        params: CertificateParams,
        approval_ids: Sequence[str],
        edited: Certificate | None = None,
        *,
        allow_in_use: bool = False,
    ) -> QueuedRequest | None:
        """Queue a request in place of an earlier one for the same certificate.

        Return None if the owner's queue is full.
        """
        stored_id = self._certificates.resolve_id(
            CertificateId(caller.username, params.issuer, params.domain, params.name)
        )
        if edited is not None and edited.key_token:  # a renewal would outdate the CSR that the caller has repeated
            params = attrs.evolve(params, csr="")
        queued = QueuedRequest(
            owner=caller.username,
            params=attrs.evolve(params, domain=stored_id.domain),
            approval_ids=tuple(approval_ids),
            queued_at=to_unix_milliseconds(self._deps.clock.now()),
            caller_id=caller.id,
            secret_digest=compute_truncated_sha256(caller.token_hash),
            edited=certificate_to_json(edited) if edited is not None else {},
            allow_in_use=allow_in_use,
        )
        if session is not None and not session.token_id:
            queued = replace(queued, rights=token_to_json(caller), login=session_to_json(replace(session, id="-")))
        async with self._lock:
            others = [
                other
                for other in self._entries.table.records_of_owner(queued.owner)
                if _entry_key_for_request(other) != _entry_key_for_request(queued)
            ]
            if len(others) >= MAX_QUEUED_REQUESTS_PER_OWNER:
                return None
            await self._store(queued)
        self._approvals.changed.notify()  # the approval may have arrived meanwhile
        return queued

    async def dismiss(self, certificate_id: CertificateId) -> None:
        """Remove the queued request for a certificate, if there is one."""
        async with self._lock:
            queued = self.get(certificate_id)
            if queued is not None:
                await self._entries.delete(_entry_key_for_request(queued))

    async def run_once(self) -> None:
        """As the leader, submit the queued requests that are fully approved."""
        async with self._lock:
            async for queued in CooperativeIterator(self.list_all()):
                await self._submit_or_discard(queued)

    async def _store(self, queued: QueuedRequest) -> None:
        await self._entries.edit(_entry_key_for_request(queued), lambda _earlier: queued)

    def _can_be_approved(self, queued: QueuedRequest) -> bool:
        """Return True unless an approval request has ended. A denial can be reversed."""
        statuses = self._approvals.collect_statuses(queued.owner, queued.approval_ids)
        return statuses <= _OPEN_STATUSES

    async def _submit_or_discard(self, queued: QueuedRequest) -> None:
        statuses = self._approvals.collect_statuses(queued.owner, queued.approval_ids)
        current = self._deps.state.certificates.get(queued.certificate_id.key)
        if queued.edited:
            obsolete = current is None or current.ref != certificate_from_json(queued.edited).ref
        else:
            obsolete = current is not None
        # A name can regain its protection, as after the rebuild of the host that serves the name.
        has_ended = not statuses <= _OPEN_STATUSES | {ApprovalStatus.NOT_REQUIRED}
        if obsolete or has_ended:
            await self._entries.delete(_entry_key_for_request(queued))
        elif statuses == {ApprovalStatus.APPROVED} and not queued.error:
            await self._submit_approved(queued)

    async def _submit_approved(self, queued: QueuedRequest) -> None:
        try:
            with acting_for(AuditOrigin(actor=_get_requester(queued))):
                await self._start_as_requester(queued)
        except (Unavailable, RateLimited, OperationInProgress):
            return  # the next run tries again
        except ApprovalPending as pending:  # another team has begun to protect one of the names
            await self._store(replace(queued, approval_ids=(*queued.approval_ids, *pending.ids)))
        except AcmeManagerError as error:
            self._audit_submission(queued, HTTPStatus.FORBIDDEN, str(error))
            await self._store(replace(queued, error=str(error)))
        else:
            self._audit_submission(queued, HTTPStatus.ACCEPTED)
            await self._entries.delete(_entry_key_for_request(queued))

    async def _start_as_requester(self, queued: QueuedRequest) -> None:
        caller = self._reauthorize_requester(queued)
        if not queued.edited:
            await self._certificates.begin_request(caller, queued.params)
            return
        current = self._get_certificate_to_edit(caller, queued)
        if current is not None:
            await self._certificates.begin_update(
                caller,
                queued.params,
                versions={current.version},
                allow_in_use=queued.allow_in_use,
                moved_from=current.id,
            )

    def _get_certificate_to_edit(self, caller: Token, queued: QueuedRequest) -> Certificate | None:
        """Return the certificate, or None if it has the queued edit already. Raises Conflict after another edit."""
        current = self._certificates.get_for_change(queued.certificate_id, caller)
        if not any(changes.iter_changed_fields(certificate_from_json(queued.edited), current)):
            return current
        if self._is_edit_applied(caller, queued, current):
            return None  # the previous leader stopped before it removed the request from the queue
        raise Conflict(
            "the certificate was edited while the approval was pending, so your change was not applied: review "
            "the certificate, and make your change again"
        )

    def _is_edit_applied(self, caller: Token, queued: QueuedRequest, current: Certificate) -> bool:
        requested = self._certificates.validate_update_params(caller, queued.params, current.id)
        return not (
            any(changes.iter_changed_fields(current, requested)) or changes.is_move(current, queued.params.move_to)
        )

    def _reauthorize_requester(self, queued: QueuedRequest) -> Token:
        """Return the requester with the rights that they have now. Raises Denied if they may no longer do this."""
        caller = self._get_current_requester(queued)
        if not queued.scope.is_granted_by(caller.scope):
            raise MissingScope(queued.scope)
        return caller

    def _get_current_requester(self, queued: QueuedRequest) -> Token:
        if not queued.login:
            token = self._deps.state.tokens.get(queued.caller_id)
            if token is None or token.username != queued.owner or has_token_expired(token, self._deps.clock.now()):
                raise AccessDenied(
                    f"the requester's token {queued.caller_id} has expired or was revoked: request the certificate "
                    "again with a valid token"
                )
            if queued.secret_digest not in {"", compute_truncated_sha256(token.token_hash)}:
                raise AccessDenied(
                    f"the requester's token {queued.caller_id} got a new secret while the request was waiting: "
                    "request the certificate again with the new secret"
                )
            return token
        session = session_from_json(queued.login)
        if not self._sessions.is_credential_still_valid(session):
            raise AccessDenied(
                f"the permissions of the requester '{session.name}' were removed or changed while the request was "
                "waiting: a user who has access must request the certificate again"
            )
        caller = token_from_json(queued.caller_id, queued.rights)
        grant = self._sessions.get_granted_owners(session).get(queued.owner)
        if session.admin or grant is None:
            return caller
        return attrs.evolve(caller, scope=grant.scope, domains=grant.names)

    def _audit_submission(self, queued: QueuedRequest, status: HTTPStatus, error: str = "") -> None:
        self._audit.record_action(
            actor=_get_requester(queued),
            action="certificate.update" if queued.edited else "certificate.request",
            owner=queued.owner,
            subject=queued.certificate_id,
            status=status.value,
            error=error,
            detail="submitted automatically after approval",
        )


def _get_requester(queued: QueuedRequest) -> str:
    return queued.caller_id if queued.login else f"token {queued.caller_id}"


def _entry_key_for_certificate(certificate_id: CertificateId) -> str:
    return f"{certificate_id.owner}/{hashlib.sha256(certificate_id.key.encode()).hexdigest()}"


def _entry_key_for_request(queued: QueuedRequest) -> str:
    return _entry_key_for_certificate(queued.certificate_id)
