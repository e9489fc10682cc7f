"""The actions of `/api/v1/certificate` that order or edit a certificate: request, update and renew.

Each action validates the request synchronously, which yields the work to do (jobs.Work) or raises an error, and then
runs that work. Each slow action has a `begin_…` counterpart, which validates in the same way and returns as soon as the
work has started; `get_attempts` then shows its progress and result. Deletion, revocation and restoring are in
deletion.py.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Container, Iterable, Mapping, Sequence
from contextlib import nullcontext, suppress
from functools import partial
from typing import Any, TypeVar

import attrs
from msgspec.structs import replace

from acme_manager.config.model import Common
from acme_manager.domain import formats
from acme_manager.domain.bulk_operation import UNTOUCHED
from acme_manager.domain.causes import REFUSED_KEY, after_failure, classify, without_failures
from acme_manager.domain.certificate import (
    NOBODY,
    OWNER,
    RESERVED,
    Certificate,
    CertificateId,
    CertificateParams,
    StoredCertificate,
    is_own,
)
from acme_manager.domain.labels import relabelled
from acme_manager.domain.renewal_plan import life_of, renewal_date
from acme_manager.domain.request import Reason, RenewParams, parse_reason
from acme_manager.domain.sizes import check_sizes
from acme_manager.domain.times import milliseconds
from acme_manager.domain.token import Scope, Token
from acme_manager.errors import (
    AcmeManagerError,
    CertificateExists,
    CertificateNotFound,
    InvalidRequest,
    Outdated,
    StaleVersion,
)
from acme_manager.services.access.authorization import Authorization
from acme_manager.services.certificates.reading import ReadableCertificates
from acme_manager.services.limits.rate_limits import RateLimits
from acme_manager.services.orders import changes
from acme_manager.services.orders.issuing import Issuing
from acme_manager.services.orders.records import OrderRecord
from acme_manager.services.preflight.validation import check_certificate_params, check_new_key, check_reach, read_names
from acme_manager.services.runtime.jobs import Job, Work

T = TypeVar("T")
_NEW_KEY = "Without an agent, create a new key on the host, and update the certificate with a CSR for that key ('csr')"


SERVER = Token(id=OWNER, token_hash=NOBODY, username=OWNER, scope=tuple(Scope))
"""The caller for certificates of this server itself: it makes their keys whatever `common.server_managed_keys` says."""


def _to_nobody(_words: str) -> None: ...


class Certificates(ReadableCertificates):
    """Requests, updates and renews certificates for callers. Scopes are checked earlier, in api/auth.py."""

    def __init__(self, issuing: Issuing, limits: RateLimits, authorization: Authorization) -> None:
        super().__init__(issuing.base.state, issuing.store, issuing.attempts, issuing.open_orders)
        self._base = issuing.base
        self._issuing = issuing
        self._limits = limits
        self.authorization = authorization

    async def run(self, id: CertificateId, check: Callable[[], Work[T]]) -> T:
        """Validate a request and run its work as a job, or join an identical running job."""
        return await self._start(await self._checked(id, check)).result()

    async def begin(self, id: CertificateId, check: Callable[[], Work[Any]]) -> CertificateId:
        """Validate a request and start its work. `get_attempts` shows the progress, unless it has already finished."""
        work = await self._checked(id, check)
        if work.quick:
            await self._start(work).result()
            return work.id
        is_new_job = not self._base.jobs.busy(work.id.key)
        if is_new_job:
            work.check_limits()  # the counts for this certificate can't change before its job checks them again
        self._start(work)
        if is_new_job:
            self._attempts.announce(work.id, work.reason)
        return work.id

    async def _checked(self, id: CertificateId, check: Callable[[], Work[T]]) -> Work[T]:
        self._state.require_loaded(id.owner)
        await self._base.jobs.admitted(self.locate(id).key)
        return check()

    def _start(self, work: Work[T]) -> Job[T]:
        return self._base.jobs.start(
            work.id.key, work.signature, work.run, quiet=work.quiet, supersedes=work.supersedes, beside=work.beside
        )

    def present(self, id: CertificateId, caller: Token | None) -> Certificate:
        """Return a certificate that a caller, or (None) an administrator, wants to change.

        Raises CertificateNotFound if the caller may not even see it, and NameNotAllowed.
        """
        certificate = self._store.metadata(self.locate(id))
        if caller is not None:
            check_reach(caller, certificate)
        return certificate

    async def request(self, caller: Token, params: CertificateParams) -> StoredCertificate:
        """Issue a new certificate. A second request for the same certificate gets the result of the first.

        Raises InvalidRequest, NameNotAllowed, CertificateExists, OperationInProgress, RateLimited and the errors of
        IssuanceService.issue.
        """
        await read_names(params)
        return await self.run(_named(caller, params), partial(self._new, caller, params))

    async def begin_request(self, caller: Token, params: CertificateParams) -> CertificateId:
        """Start issuing a new certificate, and return its identity. Raises the immediate errors of `request`."""
        await read_names(params)
        return await self.begin(_named(caller, params), partial(self._new, caller, params))

    def _new(self, caller: Token, params: CertificateParams) -> Work[StoredCertificate]:
        self._state.require_loaded()
        requested = check_certificate_params(caller, params, self._rules(caller), self._base.issuers)
        self._check_format(requested)
        existing = self._state.certificates.get(requested.id.key)
        if existing is not None:
            raise CertificateExists(requested.id.key, hidden=not caller.read_access.covers(existing))
        if is_own(requested) and caller is not SERVER:
            raise InvalidRequest(f"invalid 'name' parameter: '{requested.name}' {RESERVED}", "name")
        self.check_key(requested.csr)
        self._check_new_name(caller, requested)
        self.authorization.check(caller, requested, request_approval=True)
        return self.order(caller, requested)

    def _check_format(self, wanted: Certificate) -> None:
        """Raise InvalidRequest for a setting that a leader of an earlier release would drop."""
        if wanted.reuse_key and self._base.ring.format() < formats.KEY_REUSE:
            raise InvalidRequest(
                "'reuse_key' can't be set while some nodes run an older release: upgrade all nodes first", "reuse_key"
            )

    def _rules(self, caller: Token) -> Common:
        common = self._base.context.settings.common
        return attrs.evolve(common, server_managed_keys=True) if caller is SERVER else common

    def _check_new_name(self, caller: Token, wanted: Certificate) -> None:
        """Raise InvalidRequest if the name could be confused with that of another certificate of the same owner."""
        for similar_name in self._state.namesakes.of(wanted.id.key):
            similar = self._state.certificates.get(f"{wanted.owner}/{similar_name}")
            is_visible = similar is not None and caller.read_access.covers(similar)
            problem = f"invalid 'name' parameter: '{wanted.name}' is too similar to"
            if not is_visible:
                raise InvalidRequest(f"{problem} the name of another certificate: choose a different name", "name")
            raise InvalidRequest(
                f"{problem} the existing certificate '{similar_name}': update that certificate, or choose a "
                "different name",
                "name",
            )

    async def update(
        self,
        caller: Token,
        params: CertificateParams,
        *,
        versions: Container[str] | None = None,
        tell: Callable[[str], None] = _to_nobody,
    ) -> StoredCertificate:
        """Update a certificate: reissue it if the changes require that, else only change its metadata.

        `versions` lists the versions that the caller expects (Certificate.version); None accepts any. `on_changes` is
        called with a readable summary of the changes.

        Raises CertificateNotFound and Outdated in addition to the errors of `request`.
        """
        await read_names(params)
        return await self.run(_named(caller, params), partial(self._updated, caller, params, versions, tell))

    async def begin_update(
        self,
        caller: Token,
        params: CertificateParams,
        *,
        versions: Container[str] | None = None,
        tell: Callable[[str], None] = _to_nobody,
    ) -> CertificateId:
        """Start an update; changes of metadata alone are done on return. Raises the immediate errors of `update`."""
        await read_names(params)
        return await self.begin(_named(caller, params), partial(self._updated, caller, params, versions, tell))

    def _updated(
        self,
        caller: Token,
        params: CertificateParams,
        versions: Container[str] | None,
        tell: Callable[[str], None],
    ) -> Work[StoredCertificate]:
        requested = self._wanted(caller, params)
        current = self.present(requested.id, caller)
        reason = parse_reason(params.reason)
        tell(changes.in_words(current, requested))
        if versions is not None and current.version not in versions:
            raise Outdated(current.version, tuple(changes.differences(current, requested)))
        if reason is not None and not params.revoke:
            raise InvalidRequest(
                "'reason' applies only when the certificate is revoked: set 'revoke' to true, or remove 'reason'",
                "reason",
            )
        if not changes.made_otherwise(current, requested):
            # Agents with `revoke_on_update` also set `revoke` when only labels change, but mean only a reissue.
            unchanged = not any(changes.differences(current, requested))
            revoke_reason = _why_revoke(None, revoke=params.revoke and unchanged, reason=reason)
            work = partial(self._change_facts, requested, revoke_reason)
            return Work(
                id=requested.id,
                signature=(requested, revoke_reason),
                run=work,
                quick=True,
                beside=revoke_reason is None,
            )
        _check_client(current)
        self.authorization.check(caller, requested, request_approval=True)
        requirements = self._state.demands_on(current)
        requested = changes.with_new_key(requested, current, requirements)
        check_new_key(requirements, requested, current, reason)
        self.check_key(requested.csr)
        revoke_reason = _why_revoke(self._state.revocation_of(current), revoke=params.revoke, reason=reason)
        return attrs.evolve(self.order(caller, requested, revoke=revoke_reason), supersedes=True)

    def made_otherwise(self, caller: Token, params: CertificateParams) -> Sequence[str]:
        """Return the changed fields that require the certificate to be reissued; none if only metadata changes.

        Raises InvalidRequest, NameNotAllowed, CertificateNotFound.
        """
        requested = self._wanted(caller, params)
        return changes.made_otherwise(self.present(requested.id, caller), requested)

    def _wanted(self, caller: Token, params: CertificateParams) -> Certificate:
        """Validate an update, and return the certificate that it requests."""
        self._state.require_loaded()
        id = self.locate(_named(caller, params))
        stored = self._state.certificates.get(id.key)
        if stored is not None and not caller.read_access.covers(stored):
            stored = None  # so that errors don't reveal that a hidden certificate exists
        requested = check_certificate_params(caller, params, self._rules(caller), self._base.issuers, stored)
        self._check_format(requested)
        return changes.at_its_ca(requested, stored, self._state.demands_on(stored)) if stored else requested

    async def renew_for(
        self, caller: Token, params: RenewParams, *, versions: Container[str] | None = None
    ) -> StoredCertificate:
        """Renew one of the caller's certificates on demand; `versions` is as for `update`.

        Raises InvalidRequest if no certificate is specified, NameNotAllowed, Outdated and the errors of `renew`.
        """
        id = params.id_for(caller.username)
        return await self.run(id, partial(self._renewal_for, caller, id, versions))

    async def renew(self, id: CertificateId, reason: str, *, quiet: bool = False) -> StoredCertificate:
        """Reissue a certificate unchanged: with the caller's CSR if there was one, else with a new key.

        The current certificate stays valid and is served meanwhile; if a bulk operation requires it, it is revoked once
        the new one is stored. `reason` is for the log; with `quiet`, the caller logs failures.

        Raises CertificateNotFound, InvalidRequest if the issuer is no longer configured or a bulk operation forbids
        reusing the caller's CSR, OperationInProgress and the errors of IssuanceService.issue.
        """
        return await self.run(id, partial(self._renewal, id, reason, quiet=quiet))

    def at_once(self, issuer: str) -> int:
        """Return how many orders an issuer processes concurrently. Raises InvalidRequest."""
        return self._base.issuers.get(issuer).at_once

    async def outcome(self, id: CertificateId) -> None:
        """Wait, without a timeout, for an order that `renew` has left in progress. Raises the order's error."""
        await self._base.jobs.outcome(self.locate(id).key)

    async def begin_renewal(self, caller: Token | None, id: CertificateId) -> CertificateId:
        """Start renewing a certificate, for its owner or (None) for an administrator.

        The renewal replaces an order that has been pending at the CA for so long that it may never finish.

        Raises CertificateNotFound if the certificate belongs to another owner, and the immediate errors of
        `renew_for_caller` and `renew`.
        """
        build_work = partial(self._renewal, id, "requested by an administrator")
        if caller is not None:
            build_work = partial(self._renewal_for, caller, id)
        if self._base.jobs.stale(self.locate(id).key):
            stale_id = build_work().id
            await self._base.jobs.run(
                stale_id.key, "withdraw", lambda _: self._issuing.open_orders.withdraw(stale_id), supersedes=True
            )
        return await self.begin(id, build_work)

    def retry(self, ids: Iterable[CertificateId]) -> None:
        """As the leader, retry failed renewals soon, within the limits of their CAs. Raises OutcomeUnknown."""
        for id in ids:
            renewal = self._state.renewals.get(id.key)
            if renewal is not None and renewal.retry_at is not None:
                self._state.publish_renewal(id.key, without_failures(renewal))

    def _renewal_for(
        self, caller: Token, id: CertificateId, versions: Container[str] | None = None
    ) -> Work[StoredCertificate]:
        current = self.present(id, caller)
        if versions is not None and current.version not in versions:
            raise Outdated(current.version)
        return self._renewal(id, f"requested by token {caller.id}", caller=caller)

    def _renewal(
        self, id: CertificateId, reason: str, *, quiet: bool = False, caller: Token | None = None
    ) -> Work[StoredCertificate]:
        """Validate a renewal and return its work. With a `caller`, it counts towards that caller's rate limits."""
        current = self._store.metadata(self.locate(id))
        requirements = self._state.demands_on(current)
        requested = changes.with_new_key(changes.request_again(current), current, requirements)
        requested = changes.at_its_ca(requested, current, requirements)
        _check_client(current)
        if requirements.new_key:
            message = (
                f"the certificate can't be renewed with its current key, which bulk operation {requirements.new_key} "
                "is replacing. An agent generates the new key at its next run"
            )
            raise InvalidRequest(f"{message}. {_NEW_KEY}", "csr")
        if current.csr and current.revoked_at:
            message = (
                "the certificate can't be renewed with its current key, because it was revoked and the key may be "
                "compromised. An agent generates a new key at its next run"
            )
            raise InvalidRequest(f"{message}. {_NEW_KEY}", "csr")
        renewal = self._state.renewal(current)
        if renewal.cause == REFUSED_KEY or (renewal.ari is not None and renewal.ari.revoked):
            self.check_key(requested.csr)  # a leaked key may be the cause
            self.refuse_revoked_key(requested.csr)  # or an administrator's revocation by serial number
        self._base.issuers.get(requested.next_issuer)
        revoke_reason = self._state.revocation_of(current)
        work = self.order(caller, requested, revoke=revoke_reason, reason=reason, quiet=quiet)
        return work if quiet else attrs.evolve(work, run=partial(self._noting_refused_key, current, work.run))

    async def _noting_refused_key(
        self, present: Certificate, run: Callable[[Job[StoredCertificate]], Awaitable[StoredCertificate]], job: Job[Any]
    ) -> StoredCertificate:
        """Run an early renewal. If the CA rejects the reused key, publish that, so that the agent creates a new key."""
        try:
            return await run(job)
        except AcmeManagerError as error:
            cause = classify(error)
            if cause.name == REFUSED_KEY:
                state = after_failure(self._state.renewal(present), present, cause, self._base.clock.now())
                with suppress(AcmeManagerError):  # this node no longer leads
                    self._state.publish_renewal(present.key, state)
            raise

    def order(
        self,
        caller: Token | None,
        wanted: Certificate,
        *,
        revoke: Reason | None = None,
        reason: str = "requested",
        quiet: bool = False,
    ) -> Work[StoredCertificate]:
        """Return the work that orders a validated certificate. Without a `caller`, no limits apply."""
        applied_operation_ids = tuple(operation.id for operation in self._state.open_operations)
        previous = self._state.certificates.get(wanted.id.key)
        signature = (changes.comparable(wanted), revoke)

        def find_matching_open_order() -> OrderRecord | None:
            """Return an open order for the same request. It was already counted, and its caller asked to retry."""
            record = self._issuing.open_orders.of(wanted.id)
            return record if record is not None and changes.only_edited(record.certificate, wanted) else None

        def check_limits() -> None:
            if caller is not None and find_matching_open_order() is None:
                self._limits.check(caller, wanted)

        async def issue_within_limits(job: Job[StoredCertificate]) -> StoredCertificate:
            counted = (
                self._limits.counted(caller, wanted) if caller and find_matching_open_order() is None else nullcontext()
            )
            reserved = self.authorization.reserve_quota(wanted) if caller else nullcontext()
            with reserved, counted:
                return await self._issuing.issue(
                    wanted, job, before=previous, revoke=revoke, reason=reason, heeded=applied_operation_ids
                )

        open_order = find_matching_open_order()
        return Work(
            id=wanted.id,
            signature=signature,
            run=issue_within_limits,
            reason=reason,
            quiet=quiet,
            supersedes=open_order is not None
            and (revoke is not None or open_order.revoke is None),  # it resumes that order
            check_limits=check_limits,
        )

    def resume(self, left: OrderRecord) -> None:
        """Resume the order of an earlier process, in the background."""
        requested = left.certificate
        revoke = left.revoke
        reason = "resumed after a restart or a change of leader"
        work = partial(self._issuing.issue, requested, revoke=revoke, reason=reason)
        self._base.jobs.start(requested.id.key, (changes.comparable(requested), revoke), work)

    async def _change_facts(
        self, wanted: Certificate, revoke: Reason | None, _job: Job[StoredCertificate]
    ) -> StoredCertificate:
        """Store new metadata. If `revoke` gives a reason, also revoke the versions that the certificate replaced."""
        stored = await self._write_facts(wanted.id, partial(changes.with_facts_of, wanted))
        if revoke is not None:
            await self._revocations.revoke_replaced(wanted.id, revoke)
        return stored

    async def relabel(self, id: CertificateId, add: Collection[str], remove: Collection[str]) -> StoredCertificate:
        """Add and remove labels, whatever else is in progress. Raises CertificateNotFound, InvalidRequest."""

        def apply_labels(certificate: Certificate) -> Certificate:
            labels = relabelled(certificate.labels, add, remove)
            check_sizes(CertificateParams(issuer=certificate.issuer, domain=certificate.domain, labels=labels))
            return replace(certificate, labels=labels)

        return await self._base.jobs.run(id.key, "labels", lambda _: self._write_facts(id, apply_labels), beside=True)

    async def _write_facts(self, id: CertificateId, change: Callable[[Certificate], Certificate]) -> StoredCertificate:
        def apply_change(stored: StoredCertificate) -> StoredCertificate | None:
            updated = change(stored.certificate)
            updated = replace(
                updated, renewal_date=renewal_date(updated, self._base.context.settings.common.cert_days_renewal)
            )
            if updated == stored.certificate:
                return None
            updated = replace(updated, updated_at=milliseconds(self._base.clock.now()))
            return attrs.evolve(stored, certificate=updated)

        return await self.rewrite(id, apply_change)

    async def rewrite(
        self, id: CertificateId, change: Callable[[StoredCertificate], StoredCertificate | None]
    ) -> StoredCertificate:
        """Apply `change` to a certificate's record and store the result, even while another job is in progress.

        Nothing is written if `change` returns None. Return the resulting record. Raises CertificateNotFound.
        """
        async with self._base.jobs.record_locks.hold(id.key):
            while True:
                stored, version = await self._store.read_version(id)
                if stored is None:
                    raise CertificateNotFound(id.key)
                changed = change(stored)
                if changed is None:
                    return stored
                with suppress(StaleVersion):  # an order has stored its certificate meanwhile
                    return await self._store.write(changed, expected=version)


def _named(caller: Token, params: CertificateParams) -> CertificateId:
    """Return the ID of the caller's certificate that a request refers to."""
    return CertificateId(caller.username, params.issuer, params.domain, params.name)


def _check_client(present: Certificate) -> None:
    """Raise InvalidRequest for the certificate of an ACME client, which would never fetch the replacement."""
    if present.acme_account:
        raise InvalidRequest(
            "this certificate is managed by an ACME client, which holds its private key: renew or change the "
            "certificate with that client",
            "name",
        )


def _why_revoke(operation_reason: Reason | None, *, revoke: bool, reason: Reason | None = None) -> Reason | None:
    """Return the reason for revoking the old certificate, or None to keep it. A bulk operation may require it too."""
    if not revoke or (reason is None and operation_reason is not None):
        return operation_reason
    return Reason.superseded if reason is None else reason


_SAME_ANSWER = 3_600_000  # a client that repeats its order within this time gets the same certificate


@attrs.frozen(kw_only=True, eq=False, repr=False)
class ClientOrders:
    """Orders certificates with the keys of ACME clients."""

    certificates: Certificates
    issuing: Issuing
    limits: RateLimits

    async def order(
        self,
        caller: Token,
        params: CertificateParams,
        *,
        account: str,
        order: str,
        client: str = "",
        replaces: str = "",
        not_after: int = 0,
    ) -> StoredCertificate:
        """Issue a new certificate, or the next version, for the order of an ACME client, with the client's CSR.

        `replaces` is the serial number of the certificate that the client says it replaces. `not_after` is the
        requested expiry, in Unix milliseconds.

        Repeated calls for one order yield one certificate from the CA. If an earlier order for the same names is in
        progress, the call joins it, and the CA gets the latest CSR: the result may have the key of another call.

        Raises the errors of CertificateService.request, except CertificateExists.
        """
        await read_names(params)
        acme_fields: dict[str, Any] = {"acme_account": account, "acme_order": order, "acme_client": client}
        if self.issuing.base.ring.format() >= formats.REVOCATIONS:
            acme_fields["acme_replaces"] = replaces
        if self.issuing.base.ring.format() >= formats.EXACT_EXPIRY:
            acme_fields["acme_not_after"] = not_after
        return await self.certificates.run(_named(caller, params), partial(self._work, caller, params, acme_fields))

    def check_limits(self, caller: Token, wanted: Certificate, *, fetched: bool) -> None:
        """Raise RateLimited if `common.rate_limit_*` would forbid the client's order now.

        An order in progress has already been counted. No new order is needed either if the last certificate was not
        `fetched`: the client missed the response and is retrying.
        """
        if (
            fetched
            and not self.issuing.base.jobs.busy(wanted.id.key)
            and self.issuing.open_orders.of(wanted.id) is None
        ):
            self.limits.check(caller, wanted)

    def under_way(self) -> list[Certificate]:
        """As the leader, return the certificates of ACME clients that have an open order at a CA."""
        return [
            record.certificate for record in self.issuing.open_orders.records.values() if record.certificate.acme_order
        ]

    def _work(self, caller: Token, params: CertificateParams, asked: Mapping[str, Any]) -> Work[StoredCertificate]:
        issuing = self.issuing
        base = self.issuing.base
        state = self.issuing.base.state
        state.require_loaded()
        current = state.certificates.get(_named(caller, params).key)
        requested = check_certificate_params(caller, params, base.context.settings.common, base.issuers, current)
        requested = replace(requested, **asked)
        self.certificates.authorization.check(caller, requested, request_approval=True)
        revoke_reason = None
        if current is not None:
            revoke_reason = state.revocation_of(current)
            requirements = state.demands_on(current)
            successor = replace(changes.with_facts_of(current, requested), renewal_count=current.renewal_count + 1)
            requested = changes.at_its_ca(successor, current, requirements)
            check_new_key(requirements, requested, current)
        order_work = self.certificates.order(
            caller, requested, revoke=revoke_reason, reason="ordered by an ACME client"
        )

        async def issue_unless_duplicate(job: Job[StoredCertificate]) -> StoredCertificate:
            latest = state.certificates.get(requested.id.key)
            if latest is not None and self._is_result(latest, requested):
                return await issuing.store.read(latest.id)
            try:
                return await order_work.run(job)
            finally:
                issuing.open_orders.clients_want.pop(requested.id.key, None)

        issuing.open_orders.clients_want[requested.id.key] = requested
        return attrs.evolve(order_work, run=issue_unless_duplicate, supersedes=True)

    def _is_result(self, present: Certificate, wanted: Certificate) -> bool:
        """Return True if the current certificate fulfills the order, which was repeated or whose leader has died.

        A client that missed the response orders again with the same key. A client that names the certificate as
        replaced has received it. A client that orders late in the lifetime needs a new one: some certificates are valid
        for less than an hour.
        """
        if present.acme_order == wanted.acme_order:
            return True
        if wanted.acme_replaces and wanted.acme_replaces == present.serial:
            return False
        now = self.issuing.base.clock.now()
        validity = life_of(present)
        is_recent = abs(milliseconds(now) - present.issued_at) < _SAME_ANSWER
        is_fresh = is_recent and validity is not None and now < validity.backstop
        is_repeated = is_fresh and changes.asks_for_same(present, wanted)
        return is_repeated and self.issuing.base.state.demands_on(present) == UNTOUCHED
