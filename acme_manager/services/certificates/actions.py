"""The verbs of `/api/v1/certificate` that order or edit a certificate: request, update, renew.

Each checks the request without waiting, which yields the work to do (jobs.Work) or raises what is wrong, and then runs
that. Each slow verb has a counterpart, `begin_…`, which makes the same checks and returns as soon as the work has
started: `attempts` then shows its progress and result. What ends a certificate, and what brings it back, is in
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
    """What callers may do with certificates. Scopes are checked before any of this (api/auth.py)."""

    def __init__(self, issuing: Issuing, limits: RateLimits, authorization: Authorization) -> None:
        super().__init__(issuing.base.state, issuing.store, issuing.attempts, issuing.open_orders)
        self._base, self._issuing, self._limits = issuing.base, issuing, limits
        self.authorization = authorization

    async def run(self, id: CertificateId, check: Callable[[], Work[T]]) -> T:
        """Check a request about a certificate, and run its work as a job, or join the same one."""
        return await self._start(await self._checked(id, check)).result()

    async def begin(self, id: CertificateId, check: Callable[[], Work[Any]]) -> CertificateId:
        """Check a request and start its work. `attempts` then shows how it goes, unless it has already finished."""
        work = await self._checked(id, check)
        if work.quick:
            await self._start(work).result()
            return work.id
        if begins := not self._base.jobs.busy(work.id.key):
            work.check_limits()  # the counts for this certificate can't change before its job checks them again
        self._start(work)
        if begins:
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
        """Issue a new certificate. A second request for the same one gets the result of the first.

        Raises InvalidRequest, NameNotAllowed, CertificateExists, OperationInProgress, RateLimited and what
        Issuing.issue raises.
        """
        await read_names(params)
        return await self.run(_named(caller, params), partial(self._new, caller, params))

    async def begin_request(self, caller: Token, params: CertificateParams) -> CertificateId:
        """Start issuing a new certificate, and return its identity. Raises the immediate errors of `request`."""
        await read_names(params)
        return await self.begin(_named(caller, params), partial(self._new, caller, params))

    def _new(self, caller: Token, params: CertificateParams) -> Work[StoredCertificate]:
        self._state.require_loaded()
        wanted = check_certificate_params(caller, params, self._rules(caller), self._base.issuers)
        self._check_format(wanted)
        if (there := self._state.certificates.get(wanted.id.key)) is not None:
            raise CertificateExists(wanted.id.key, hidden=not caller.read_access.covers(there))
        if is_own(wanted) and caller is not SERVER:
            raise InvalidRequest(f"invalid 'name' parameter: '{wanted.name}' {RESERVED}", "name")
        self.check_key(wanted.csr)
        self._check_new_name(caller, wanted)
        self.authorization.check(caller, wanted, request_approval=True)
        return self.order(caller, wanted)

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
        """Raise InvalidRequest for a name that people would take for that of another certificate of the owner."""
        for existing in self._state.namesakes.of(wanted.id.key):
            known = self._state.certificates.get(f"{wanted.owner}/{existing}")
            seen = known is not None and caller.read_access.covers(known)
            problem = f"invalid 'name' parameter: '{wanted.name}' is too similar to"
            if not seen:
                raise InvalidRequest(f"{problem} the name of another certificate: choose a different name", "name")
            raise InvalidRequest(
                f"{problem} the existing certificate '{existing}': update that certificate, or choose a different name",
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

        `versions` are those that the caller wants to change (Certificate.version); None: any. `tell` is called with
        what the update changes, in words.

        Raises CertificateNotFound and Outdated in addition to what `request` raises.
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
        wanted = self._wanted(caller, params)
        present, reason = self.present(wanted.id, caller), parse_reason(params.reason)
        tell(changes.in_words(present, wanted))
        if versions is not None and present.version not in versions:
            raise Outdated(present.version, tuple(changes.differences(present, wanted)))
        if reason is not None and not params.revoke:
            raise InvalidRequest(
                "'reason' applies only when the certificate is revoked: set 'revoke' to true, or remove 'reason'",
                "reason",
            )
        if not changes.made_otherwise(present, wanted):
            # Agents with `revoke_on_update` send it with new labels too, and mean only what an order replaces.
            unchanged = not any(changes.differences(present, wanted))
            old = _why_revoke(None, revoke=params.revoke and unchanged, reason=reason)
            work = partial(self._change_facts, wanted, old)
            return Work(id=wanted.id, signature=(wanted, old), run=work, quick=True, beside=old is None)
        _check_client(present)
        self.authorization.check(caller, wanted, request_approval=True)
        demands = self._state.demands_on(present)
        wanted = changes.with_new_key(wanted, present, demands)
        check_new_key(demands, wanted, present, reason)
        self.check_key(wanted.csr)
        old = _why_revoke(self._state.revocation_of(present), revoke=params.revoke, reason=reason)
        return attrs.evolve(self.order(caller, wanted, revoke=old), supersedes=True)

    def made_otherwise(self, caller: Token, params: CertificateParams) -> Sequence[str]:
        """Return the changed fields that require the certificate to be reissued; none if only metadata changes.

        Raises InvalidRequest, NameNotAllowed, CertificateNotFound.
        """
        wanted = self._wanted(caller, params)
        return changes.made_otherwise(self.present(wanted.id, caller), wanted)

    def _wanted(self, caller: Token, params: CertificateParams) -> Certificate:
        """Return what an update asks for."""
        self._state.require_loaded()
        id = self.locate(_named(caller, params))
        stored = self._state.certificates.get(id.key)
        if stored is not None and not caller.read_access.covers(stored):
            stored = None  # so that every complaint is the same as if there was none
        wanted = check_certificate_params(caller, params, self._rules(caller), self._base.issuers, stored)
        self._check_format(wanted)
        return changes.at_its_ca(wanted, stored, self._state.demands_on(stored)) if stored else wanted

    async def renew_for(
        self, caller: Token, params: RenewParams, *, versions: Container[str] | None = None
    ) -> StoredCertificate:
        """Renew one of the caller's certificates on demand; `versions` are as for `update`.

        Raises InvalidRequest if no certificate is specified, NameNotAllowed, Outdated and what `renew` raises.
        """
        id = params.id_for(caller.username)
        return await self.run(id, partial(self._renewal_for, caller, id, versions))

    async def renew(self, id: CertificateId, reason: str, *, quiet: bool = False) -> StoredCertificate:
        """Reissue a certificate unchanged: with the caller's CSR if there was one, else with a new key.

        The current certificate stays valid and is served meanwhile; if an operation requires it, it is revoked once the
        new one is stored. `reason` is for the log; with `quiet`, the caller logs failures.

        Raises CertificateNotFound, InvalidRequest if its issuer is no longer configured or an operation forbids reusing
        the caller's CSR, OperationInProgress and what Issuing.issue raises.
        """
        return await self.run(id, partial(self._renewal, id, reason, quiet=quiet))

    def at_once(self, issuer: str) -> int:
        """Return how many orders that CA works on at once. Raises InvalidRequest."""
        return self._base.issuers.get(issuer).at_once

    async def outcome(self, id: CertificateId) -> None:
        """Wait for the end of an order that `renew` has left under way, however long it takes. Raises its error."""
        await self._base.jobs.outcome(self.locate(id).key)

    async def begin_renewal(self, caller: Token | None, id: CertificateId) -> CertificateId:
        """Start renewing a certificate, for its owner or (None) for an administrator.

        That takes the place of an order that its CA has had for so long that it may never finish it.

        Raises CertificateNotFound if it belongs to somebody else, and the immediate errors of `renew_for` and `renew`.
        """
        check = partial(self._renewal, id, "requested by an administrator")
        if caller is not None:
            check = partial(self._renewal_for, caller, id)
        if self._base.jobs.stale(self.locate(id).key):
            old = check().id
            await self._base.jobs.run(
                old.key, "withdraw", lambda _: self._issuing.open_orders.withdraw(old), supersedes=True
            )
        return await self.begin(id, check)

    def retry(self, ids: Iterable[CertificateId]) -> None:
        """As the leader, retry failed renewals soon, within the limits of their CAs. Raises OutcomeUnknown."""
        for id in ids:
            known = self._state.renewals.get(id.key)
            if known is not None and known.retry_at is not None:
                self._state.publish_renewal(id.key, without_failures(known))

    def _renewal_for(
        self, caller: Token, id: CertificateId, versions: Container[str] | None = None
    ) -> Work[StoredCertificate]:
        present = self.present(id, caller)
        if versions is not None and present.version not in versions:
            raise Outdated(present.version)
        return self._renewal(id, f"requested by token {caller.id}", caller=caller)

    def _renewal(
        self, id: CertificateId, reason: str, *, quiet: bool = False, caller: Token | None = None
    ) -> Work[StoredCertificate]:
        """If there is a `caller`, the renewal counts towards its rate limits."""
        present = self._store.metadata(self.locate(id))
        demands = self._state.demands_on(present)
        wanted = changes.with_new_key(changes.request_again(present), present, demands)
        wanted = changes.at_its_ca(wanted, present, demands)
        _check_client(present)
        if demands.new_key:
            told = (
                f"the certificate can't be renewed with its current key, which bulk operation {demands.new_key} is "
                "replacing. An agent generates the new key at its next run"
            )
            raise InvalidRequest(f"{told}. {_NEW_KEY}", "csr")
        if present.csr and present.revoked_at:
            told = (
                "the certificate can't be renewed with its current key, because it was revoked and the key may be "
                "compromised. An agent generates a new key at its next run"
            )
            raise InvalidRequest(f"{told}. {_NEW_KEY}", "csr")
        renewal = self._state.renewal(present)
        if renewal.cause == REFUSED_KEY or (renewal.ari is not None and renewal.ari.revoked):
            self.check_key(wanted.csr)  # a leaked key may be the cause
            self.refuse_revoked_key(wanted.csr)  # or an administrator's revocation by serial number
        self._base.issuers.get(wanted.next_issuer)
        old = self._state.revocation_of(present)
        work = self.order(caller, wanted, revoke=old, reason=reason, quiet=quiet)
        return work if quiet else attrs.evolve(work, run=partial(self._noting_refused_key, present, work.run))

    async def _noting_refused_key(
        self, present: Certificate, run: Callable[[Job[StoredCertificate]], Awaitable[StoredCertificate]], job: Job[Any]
    ) -> StoredCertificate:
        """Renew before it is due. If the CA does not take the key again, its host has to know, which makes another."""
        try:
            return await run(job)
        except AcmeManagerError as error:
            if (cause := classify(error)).name == REFUSED_KEY:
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
        """Return the work of ordering a certificate that has passed its checks; without a `caller`, it has no limit."""
        heeded = tuple(running.id for running in self._state.open_operations)
        before = self._state.certificates.get(wanted.id.key)
        signature = (changes.comparable(wanted), revoke)

        def earlier() -> OrderRecord | None:
            """Return an earlier order for the same. It has been counted, and its caller told to ask again."""
            found = self._issuing.open_orders.of(wanted.id)
            return found if found is not None and changes.only_edited(found.certificate, wanted) else None

        def check_limits() -> None:
            if caller is not None and earlier() is None:
                self._limits.check(caller, wanted)

        async def work(job: Job[StoredCertificate]) -> StoredCertificate:
            counted = self._limits.counted(caller, wanted) if caller and earlier() is None else nullcontext()
            reserved = self.authorization.reserve_quota(wanted) if caller else nullcontext()
            with reserved, counted:
                return await self._issuing.issue(
                    wanted, job, before=before, revoke=revoke, reason=reason, heeded=heeded
                )

        known = earlier()
        return Work(
            id=wanted.id,
            signature=signature,
            run=work,
            reason=reason,
            quiet=quiet,
            supersedes=known is not None and (revoke is not None or known.revoke is None),  # it goes on with that order
            check_limits=check_limits,
        )

    def resume(self, left: OrderRecord) -> None:
        """Resume the order of an earlier process, in the background."""
        wanted, revoke, reason = left.certificate, left.revoke, "resumed after a restart or a change of leader"
        work = partial(self._issuing.issue, wanted, revoke=revoke, reason=reason)
        self._base.jobs.start(wanted.id.key, (changes.comparable(wanted), revoke), work)

    async def _change_facts(
        self, wanted: Certificate, revoke: Reason | None, _job: Job[StoredCertificate]
    ) -> StoredCertificate:
        """Store new metadata; with `revoke`, revoke what the certificate has replaced, for that reason."""
        stored = await self._write_facts(wanted.id, partial(changes.with_facts_of, wanted))
        if revoke is not None:
            await self._revocations.revoke_replaced(wanted.id, revoke)
        return stored

    async def relabel(self, id: CertificateId, add: Collection[str], remove: Collection[str]) -> StoredCertificate:
        """Add and remove labels, whatever else is in progress. Raises CertificateNotFound, InvalidRequest."""

        def change(one: Certificate) -> Certificate:
            labels = relabelled(one.labels, add, remove)
            check_sizes(CertificateParams(issuer=one.issuer, domain=one.domain, labels=labels))
            return replace(one, labels=labels)

        return await self._base.jobs.run(id.key, "labels", lambda _: self._write_facts(id, change), beside=True)

    async def _write_facts(self, id: CertificateId, change: Callable[[Certificate], Certificate]) -> StoredCertificate:
        def changed(stored: StoredCertificate) -> StoredCertificate | None:
            found = change(stored.certificate)
            found = replace(
                found, renewal_date=renewal_date(found, self._base.context.settings.common.cert_days_renewal)
            )
            if found == stored.certificate:
                return None
            found = replace(found, updated_at=milliseconds(self._base.clock.now()))
            return attrs.evolve(stored, certificate=found)

        return await self.rewrite(id, changed)

    async def rewrite(
        self, id: CertificateId, change: Callable[[StoredCertificate], StoredCertificate | None]
    ) -> StoredCertificate:
        """Store what `change` makes of a certificate's record, unless that is None, whatever else is in progress.

        Return what is there then. Raises CertificateNotFound.
        """
        async with self._base.jobs.record_locks.hold(id.key):
            while True:
                stored, version = await self._store.read_version(id)
                if stored is None:
                    raise CertificateNotFound(id.key)
                if (changed := change(stored)) is None:
                    return stored
                with suppress(StaleVersion):  # an order has stored its certificate meanwhile
                    return await self._store.write(changed, expected=version)


def _named(caller: Token, params: CertificateParams) -> CertificateId:
    """Return which of the caller's certificates a request is about."""
    return CertificateId(caller.username, params.issuer, params.domain, params.name)


def _check_client(present: Certificate) -> None:
    """Raise InvalidRequest for the certificate of an ACME client: it would not fetch another."""
    if present.acme_account:
        raise InvalidRequest(
            "this certificate is managed by an ACME client, which holds its private key: renew or change the "
            "certificate with that client",
            "name",
        )


def _why_revoke(operation_reason: Reason | None, *, revoke: bool, reason: Reason | None = None) -> Reason | None:
    """Return why to revoke the old certificate: an operation may require it too. None: don't revoke it."""
    if not revoke or (reason is None and operation_reason is not None):
        return operation_reason
    return Reason.superseded if reason is None else reason


_SAME_ANSWER = 3_600_000  # milliseconds in which a client that asks again gets the same certificate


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
        """Issue a certificate for an order of an ACME client, with the client's CSR: a new one, or the next one.

        `replaces` is the serial number of the certificate whose place it takes, if the client says so.
        `not_after` is the expiry that the client has requested, in Unix milliseconds.
        However often it is called for an order, one certificate comes from the CA. If an earlier order for the same
        names is under way, it is joined, and the CA gets the latest CSR: the result may have the key of another call.
        Raises what Certificates.request raises, but not CertificateExists.
        """
        await read_names(params)
        asked: dict[str, Any] = {"acme_account": account, "acme_order": order, "acme_client": client}
        if self.issuing.base.ring.format() >= formats.REVOCATIONS:
            asked["acme_replaces"] = replaces
        if self.issuing.base.ring.format() >= formats.EXACT_EXPIRY:
            asked["acme_not_after"] = not_after
        return await self.certificates.run(_named(caller, params), partial(self._work, caller, params, asked))

    def check_limits(self, caller: Token, wanted: Certificate, *, fetched: bool) -> None:
        """Raise RateLimited if a client could not order a certificate now, because of `common.rate_limit_*`.

        An order that is under way has been counted. Nor does it need another one if the last certificate has not been
        `fetched`: its client has missed the answer, and asks again.
        """
        if (
            fetched
            and not self.issuing.base.jobs.busy(wanted.id.key)
            and self.issuing.open_orders.of(wanted.id) is None
        ):
            self.limits.check(caller, wanted)

    def under_way(self) -> list[Certificate]:
        """As the leader, return what clients have ordered, and a CA has the order for."""
        return [one.certificate for one in self.issuing.open_orders.records.values() if one.certificate.acme_order]

    def _work(self, caller: Token, params: CertificateParams, asked: Mapping[str, Any]) -> Work[StoredCertificate]:
        issuing, base, state = self.issuing, self.issuing.base, self.issuing.base.state
        state.require_loaded()
        present = state.certificates.get(_named(caller, params).key)
        wanted = check_certificate_params(caller, params, base.context.settings.common, base.issuers, present)
        wanted = replace(wanted, **asked)
        self.certificates.authorization.check(caller, wanted, request_approval=True)
        old = None
        if present is not None:
            old, demands = state.revocation_of(present), state.demands_on(present)
            following = replace(changes.with_facts_of(present, wanted), renewal_count=present.renewal_count + 1)
            wanted = changes.at_its_ca(following, present, demands)
            check_new_key(demands, wanted, present)
        ordering = self.certificates.order(caller, wanted, revoke=old, reason="ordered by an ACME client")

        async def work(job: Job[StoredCertificate]) -> StoredCertificate:
            found = state.certificates.get(wanted.id.key)
            if found is not None and self._is_result(found, wanted):
                return await issuing.store.read(found.id)
            try:
                return await ordering.run(job)
            finally:
                issuing.open_orders.clients_want.pop(wanted.id.key, None)

        issuing.open_orders.clients_want[wanted.id.key] = wanted
        return attrs.evolve(ordering, run=work, supersedes=True)

    def _is_result(self, present: Certificate, wanted: Certificate) -> bool:
        """Return whether a client's order has its certificate already: its leader has died since, or it was repeated.

        A client that did not get its answer asks again with the same key. One that replaces the certificate has it, and
        one that asks late in its life needs another: some certificates are valid for less than an hour.
        """
        if present.acme_order == wanted.acme_order:
            return True
        if wanted.acme_replaces and wanted.acme_replaces == present.serial:
            return False
        now, life = self.issuing.base.clock.now(), life_of(present)
        young = abs(milliseconds(now) - present.issued_at) < _SAME_ANSWER and life is not None and now < life.backstop
        again = young and changes.asks_for_same(present, wanted)
        return again and self.issuing.base.state.demands_on(present) == UNTOUCHED
