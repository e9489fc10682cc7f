"""Handles every revocation in the same way, regardless of the requester.

1. `open` stores the request, together with a copy of the version, before the CA is asked.
2. `ask_ca` sends the request. After a failure or a lost response, `run_once` asks again, on any later leader too.
3. The record ends when the CA has confirmed and the request has had its effect, when the CA refuses for good, or when
   the version has expired.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Awaitable, Callable, Container, Mapping, Sequence
from contextlib import suppress
from operator import attrgetter

import attrs
import structlog
import trio
from msgspec.structs import replace
from prometheus_client import Gauge

from acme_manager.common.errors import (
    AcmeManagerError,
    InputRejected,
    IssuanceFailed,
    IssuerRateLimited,
    IssuerUnavailable,
    NoQuorum,
    NotLeader,
    OperationInProgress,
    RevocationPending,
    Unavailable,
)
from acme_manager.common.storage import keys
from acme_manager.common.util.backoff import Backoff
from acme_manager.common.util.concurrency import WakeupEvent, map_concurrently
from acme_manager.domain.certificates.certificate import Certificate, CertificateId
from acme_manager.domain.limits.sizes import truncate_text
from acme_manager.domain.request_bodies import RevocationReason
from acme_manager.domain.times import from_unix_milliseconds, to_unix_milliseconds
from acme_manager.server.services.audit.context import acting_for, get_current_origin
from acme_manager.server.services.certificate_store.revocation_facts import RevocationNotStored
from acme_manager.server.services.certificate_store.versions import LoadedVersion
from acme_manager.server.services.revocation.requests import RevocationEffect, RevocationRequest
from acme_manager.server.services.revocation.revoker import Revoker
from acme_manager.server.services.revocation.status import RevocationStatus, RevocationStatuses
from acme_manager.server.services.revocation.unrevoked import UnrevokedCertificates, build_copy_key
from acme_manager.server.services.runtime.dependencies import NodeDeps
from acme_manager.server.services.runtime.follow_ups import FollowUpKind

_log = structlog.get_logger("acme_manager.server.services.revocation.unrevoked")  # the released `caller`

IN_PROGRESS = "revocation is in progress"
"""The value of `unrevoked` for a version whose revocation has not failed."""
REVOCATION_ERRORS = (IssuanceFailed, IssuerUnavailable, InputRejected)
"""The errors raised if a CA does not revoke. Rejected means that the issuer is no longer configured."""

_RETRY_BACKOFF = Backoff(60.0, 600.0)
_MAX_RETRY_AFTER_SECONDS = 3600.0
_CA_DOWN_SECONDS = 60.0  # how long a CA counts as down after it has not responded
_MAX_ERROR_CHARACTERS = 1000
_MAX_CONCURRENT_READS = 8


@attrs.define(kw_only=True, eq=False)
class OpenRevocation:
    """The leader's view of a record. `version` is the copy of the version, with its private key if that is known."""

    version: LoadedVersion
    request: RevocationRequest
    error: str = ""
    needs_person: bool = False  # the last failure was neither an outage nor a rate limit
    failures: int = 0
    retry_at: float = 0.0  # on Trio's clock

    @property
    def key(self) -> str:
        """The key of the record."""
        return build_copy_key(self.version)

    @property
    def certificate(self) -> Certificate:
        """The metadata of the version."""
        assert self.version.stored is not None, "a version that can't be read has no record"
        return self.version.stored.certificate


EffectHandler = Callable[[OpenRevocation], Awaitable[None]]


@attrs.define(kw_only=True, eq=False, repr=False)
class PendingRevocations:
    """The open revocations. Runs on the leader. Methods raise StorageUnavailable, StorageDenied, NotLeader, NoQuorum.

    Several tasks may ask for the same version at once, because CAs accept a second revocation.
    """

    deps: NodeDeps
    revoker: Revoker
    copies: UnrevokedCertificates
    statuses: RevocationStatuses
    effect_handlers: dict[RevocationEffect, EffectHandler] = attrs.field(factory=dict, init=False)
    # Called when a new leader has listed the records, and before that leader resumes any order:
    converters: list[Callable[[], Awaitable[None]]] = attrs.field(factory=list, init=False)
    wakeup: WakeupEvent = attrs.field(factory=WakeupEvent, init=False)
    _open: dict[str, OpenRevocation] = attrs.field(factory=dict, init=False)  # by key
    _refused_keys: set[str] = attrs.field(factory=set, init=False)
    _ca_down_until: dict[str, float] = attrs.field(factory=dict, init=False)  # by issuer, on Trio's clock

    def register_metrics(self) -> None:
        """Register the metric, which is 0 on all nodes but the leader."""
        gauge = Gauge(
            "acme_manager_certificates_unrevoked",
            "Number of certificates that are still valid because the CA did not answer or refused their revocation; "
            "reported by the leader only",
            ["state"],
            registry=self.deps.context.registry,
        )
        is_leader = self.deps.ring.is_leader
        gauge.labels("unanswered").set_function(lambda: self.count_unanswered() if is_leader() else 0)
        gauge.labels("refused").set_function(lambda: self._count_refused() if is_leader() else 0)

    def count_unanswered(self, skipped_certificates: Container[str] = ()) -> int:
        """Count the revocations that only wait for their CA. A copy that is yet to be read may be one."""
        return len(self.copies.unread_keys) + sum(
            not revocation.needs_person and revocation.certificate.key not in skipped_certificates
            for revocation in self._open.values()
        )

    def _count_refused(self) -> int:
        refused = sum(map(self.copies.has_copy, self._refused_keys))
        return refused + sum(revocation.needs_person for revocation in self._open.values())

    def is_open(self, id: CertificateId, serial: str) -> bool:
        """Return True if the revocation of a version is pending, or if a new leader can't rule that out yet."""
        key = keys.UNREVOKED.build_key(id, serial)
        return key in self._open or key in self.copies.unread_keys

    async def read_record(self, id: CertificateId, serial: str) -> OpenRevocation | None:
        """Return the open revocation of a version. A new leader reads the record first."""
        key = keys.UNREVOKED.build_key(id, serial)
        if key in self.copies.unread_keys:
            await self._review(key)
        return self._open.get(key)

    def is_awaiting_deletion(self, certificate: Certificate) -> bool:
        """Return True if a certificate may be deleted as soon as its current version is revoked."""
        if keys.UNREVOKED.build_key(certificate.id, certificate.serial_number) in self.copies.unread_keys:
            return True
        return any(
            revocation.request.effect is RevocationEffect.DELETE
            and revocation.version.info.serial == certificate.serial_number
            and revocation.version.info.issuer == certificate.actual_issuer
            for revocation in self._open.values()
        )

    def is_ca_down(self, issuer: str) -> bool:
        """Return True if an issuer's CA has just failed to respond to a revocation."""
        return self._ca_down_until.get(issuer, 0.0) > trio.current_time()

    def build_request(
        self,
        reason: RevocationReason | None,
        effect: RevocationEffect = RevocationEffect.NONE,
        *,
        key_compromised: bool = False,
    ) -> RevocationRequest:
        """Return a request on behalf of the actor of the current task."""
        return RevocationRequest(
            at=to_unix_milliseconds(self.deps.clock.now()),
            origin=get_current_origin(),
            reason=reason,
            effect=effect,
            key_compromised=key_compromised,
        )

    async def load(self) -> None:
        """As a new leader, list the records. The next run reads them."""
        self._open.clear()
        self._refused_keys.clear()
        await self.copies.load()
        for convert in self.converters:
            await convert()
        self.wakeup.notify()

    async def open(self, version: LoadedVersion, request: RevocationRequest) -> OpenRevocation:
        """Store a request, or merge it with the version's open request. The caller then uses `ask_ca` and `close`."""
        revocation = OpenRevocation(version=version, request=request)
        earlier = await self.read_record(revocation.certificate.id, version.info.serial)
        if earlier is not None:
            revocation = attrs.evolve(earlier, request=earlier.request.merge(request))
            if version.stored is not None and version.stored.private_key:
                revocation.version = version
        revocation.retry_at = trio.current_time() + _RETRY_BACKOFF.initial_delay  # in case the caller fails
        await self._save(revocation)
        self._open[revocation.key] = revocation
        self._refused_keys.discard(revocation.key)
        self._publish(revocation)
        return revocation

    async def ask_ca(self, revocation: OpenRevocation) -> bool:
        """Have the CA revoke a version, and return whether the version was valid until then.

        Raises RevocationPending if the request will be repeated, and IssuanceFailed if the CA has refused for good.
        RevocationNotStored means that the CA has revoked the version.
        """
        stored = revocation.version.stored
        assert stored is not None, "see OpenRevocation.certificate"
        request = revocation.request
        issuer = revocation.version.info.issuer
        revocation.retry_at = math.inf
        delay = 0.0  # after a failure of storage, the next run tries again
        try:
            was_valid = await self.revoker.revoke(stored, request.reason, key_compromised=request.key_compromised)
        except REVOCATION_ERRORS as error:
            failure = error
            delay = _RETRY_BACKOFF.get_delay(revocation.failures)
            revocation.failures += 1
        except AcmeManagerError as error:
            revocation.error = truncate_text(str(error), _MAX_ERROR_CHARACTERS)
            self._publish(revocation)
            raise
        else:
            delay = _RETRY_BACKOFF.initial_delay  # in case the caller fails before `close`
            self._ca_down_until.pop(issuer, None)
            return was_valid
        finally:
            revocation.retry_at = trio.current_time() + delay
        if isinstance(failure, IssuerUnavailable):
            self._ca_down_until[issuer] = trio.current_time() + _CA_DOWN_SECONDS
        if self._is_refused_for_good(failure, issuer):
            await self._close_as_refused(revocation, failure)
            raise failure
        await self.postpone(revocation, failure)
        raise RevocationPending(failure) from failure

    def _is_refused_for_good(self, error: AcmeManagerError, issuer: str) -> bool:
        """Return True if an external CA has answered no to this request.

        The subclasses of IssuanceFailed are rate limits and faults of the account. An administrator can fix those, and
        every fault of a private CA.
        """
        return type(error) is IssuanceFailed and not self.deps.issuers.is_private_ca(issuer)

    async def postpone(self, revocation: OpenRevocation, cause: AcmeManagerError) -> None:
        """Record why a version is not revoked yet."""
        message = truncate_text(str(cause), _MAX_ERROR_CHARACTERS)
        revocation.needs_person = not isinstance(cause, IssuerUnavailable | IssuerRateLimited)
        if isinstance(cause, IssuerRateLimited) and cause.retry_after:
            permitted_at = trio.current_time() + min(cause.retry_after, _MAX_RETRY_AFTER_SECONDS)
            revocation.retry_at = max(revocation.retry_at, permitted_at)
        if message != revocation.error and self._open.get(revocation.key) is revocation:
            revocation.error = message
            _log.warning(
                "certificate not revoked yet and still valid; the revocation will be retried until it expires. If this "
                "persists, revoke the certificate directly at the CA",
                key=revocation.certificate.key,
                serial=revocation.version.info.serial,
                error=message,
                alerted_as="revocation",
            )
            self._publish(revocation)
            with suppress(Unavailable):  # storage has the request, and only lacks the reason
                await self._save(revocation)

    async def close(self, revocation: OpenRevocation, *, done: RevocationEffect = RevocationEffect.NONE) -> None:
        """End the record of a revoked version. If a request needs another effect than `done`, the next run does."""
        latest = self._open.get(revocation.key, revocation)
        if latest.request.effect not in {RevocationEffect.NONE, done}:
            self.retry_now(latest)
            return
        with suppress(Unavailable):  # the revocation is done, and a later run removes the record
            await self._remove(latest)

    def retry_now(self, revocation: OpenRevocation) -> None:
        """Leave a revocation to the worker, and wake the worker."""
        revocation.retry_at = trio.current_time()
        self.wakeup.notify()

    async def run_once(self) -> Mapping[str, int]:
        """Remove the expired copies, and retry the revocations that are due."""
        await self.deps.jobs.wait_until_admitted()  # a new leader has loaded the records by then
        await map_concurrently(self._review, self.copies.list_due_keys(), max_concurrency=_MAX_CONCURRENT_READS)
        await self.statuses.records.tidy(lambda key, _status: key not in self._open)
        due_by_issuer = defaultdict[str, list[OpenRevocation]](list)
        for revocation in sorted(filter(self._is_due, self._open.values()), key=attrgetter("retry_at")):
            due_by_issuer[revocation.version.info.issuer].append(revocation)
        revoked = 0
        for issuer, due in due_by_issuer.items():
            revoked += await self._retry_at_issuer(issuer, due)
        return {"revoked": revoked, "left": len(self._open)}

    def _is_due(self, revocation: OpenRevocation) -> bool:
        return revocation.retry_at <= trio.current_time() and self._open.get(revocation.key) is revocation

    async def _retry_at_issuer(self, issuer: str, due: Sequence[OpenRevocation]) -> int:
        """Retry an issuer's revocations, concurrently for different certificates. Return how many have succeeded.

        The first certificate goes alone, so that a CA that is still down gets only one request.
        """
        revoked = 0
        is_ca_down = False
        errors: list[AcmeManagerError] = []

        async def retry_versions(versions: Sequence[OpenRevocation]) -> None:
            nonlocal revoked, is_ca_down
            for revocation in versions:
                if errors or not self._is_due(revocation) or (is_ca_down and not self._is_expired(revocation)):
                    continue
                try:
                    with acting_for(revocation.request.origin):
                        is_revoked = await self._retry(revocation)
                except AcmeManagerError as error:  # raising it now would cancel the requests that the CA already has
                    errors.append(error)
                else:
                    revoked += is_revoked
                    is_ca_down |= self.is_ca_down(issuer)

        by_certificate = defaultdict[str, list[OpenRevocation]](list)
        for revocation in due:
            by_certificate[revocation.certificate.key].append(revocation)
        first, *others = by_certificate.values()
        await retry_versions(first)
        max_concurrency = self.deps.issuers.get_max_concurrent_revocations(issuer)
        await map_concurrently(retry_versions, others, max_concurrency=max_concurrency)
        if errors:
            raise errors[0]
        return revoked

    async def _retry(self, revocation: OpenRevocation) -> bool:
        """Try to finish a revocation, and return True if its version is revoked."""
        revocation.retry_at = trio.current_time() + _RETRY_BACKOFF.initial_delay
        if not self.copies.has_copy(revocation.key):
            self._forget(revocation)
            return False
        is_expired = self._is_expired(revocation)
        if not (is_expired or await self._confirm(revocation)):
            return False
        effect = revocation.request.effect
        if effect is not RevocationEffect.NONE:
            try:
                await self.effect_handlers[effect](revocation)
            except (OperationInProgress, RevocationNotStored):
                return False
        await self.close(revocation, done=effect)
        _log.info(
            "certificate expired before its revocation succeeded; retries have stopped. No action is needed"
            if is_expired
            else "certificate revoked on retry",
            key=revocation.certificate.key,
            serial=revocation.version.info.serial,
        )
        return not is_expired

    async def _confirm(self, revocation: OpenRevocation) -> bool:
        """Ask the CA again, and return True if the version is revoked. A CRL can confirm what the CA's API can't."""
        not_after = revocation.version.info.not_after
        if not_after is not None and not_after <= self.deps.clock.now():  # if the clock is right, no CA revokes it
            return False
        try:
            await self.ask_ca(revocation)
        except RevocationNotStored:  # the collections report errors that last
            return False
        except RevocationPending:
            info = revocation.version.info
            return self.deps.state.serials.look_up(info.serial, [info.issuer], stored_only=True).is_revoked
        except IssuanceFailed:
            return False
        return True

    def _is_expired(self, revocation: OpenRevocation) -> bool:
        not_after = revocation.version.info.not_after
        return not_after is not None and not_after <= self.deps.clock.certainly_passed_time()

    async def _review(self, key: str) -> None:
        """Read a copy, and take over its revocation if an earlier leader has stored one."""
        copy = await self.copies.review(key)
        if copy is None or not copy.error or key in self._open:
            return
        if copy.is_refused:
            self._refused_keys.add(key)
            return
        now = self.deps.clock.now()
        revocation = OpenRevocation(
            version=copy.to_version(now),
            request=copy.request or RevocationRequest(at=to_unix_milliseconds(now), reason=copy.reason),
            error="" if copy.error == IN_PROGRESS else copy.error,
        )
        self._open[key] = revocation
        self._publish(revocation)

    async def _save(self, revocation: OpenRevocation) -> None:
        await self.copies.save_request(revocation.version, revocation.request, revocation.error or IN_PROGRESS)

    async def _close_as_refused(self, revocation: OpenRevocation, error: AcmeManagerError) -> None:
        """Hand a revocation over to a person. The copy stays, without the key, so that the request can be repeated."""
        info = revocation.version.info
        if revocation.key not in self._open:  # another task has ended the record
            return
        message = truncate_text(str(error), _MAX_ERROR_CHARACTERS)
        _log.error(
            "the CA has refused to revoke a certificate, which is still valid; revoke it directly at the CA",
            key=revocation.certificate.key,
            serial=info.serial,
            error=message,
            alerted_as="manual_revocation",
        )
        await self.deps.follow_ups.record(
            FollowUpKind.MANUAL_REVOCATION,
            _describe_version(revocation),
            f"The CA has refused to revoke the version with the serial number {info.serial}: {message}",
            expires_at=info.not_after,
        )
        await self.copies.save_request(revocation.version, revocation.request, message, is_refused=True)
        self._refused_keys.add(revocation.key)
        self._forget(revocation)

    async def _remove(self, revocation: OpenRevocation) -> None:
        await self.deps.follow_ups.resolve(FollowUpKind.MANUAL_REVOCATION, _describe_version(revocation))
        await self.copies.remove_copy(revocation.certificate.id, revocation.version.info.serial)
        self._forget(revocation)

    def _forget(self, revocation: OpenRevocation) -> None:
        self._open.pop(revocation.key, None)
        with suppress(NotLeader, NoQuorum):  # the next leader removes the entry
            self.statuses.records.remove(revocation.key)

    def _publish(self, revocation: OpenRevocation) -> None:
        status = RevocationStatus(
            certificate=revocation.certificate.key,
            uid=revocation.certificate.ref.uid,
            serial=revocation.version.info.serial,
            issuer=revocation.version.info.issuer,
            since=from_unix_milliseconds(revocation.request.at),
            error=revocation.error,
            is_key_leaked=revocation.request.is_key_leaked,
            deletes=revocation.request.effect is RevocationEffect.DELETE,
        )
        if self._open.get(revocation.key) is revocation and self.statuses.records.get(revocation.key) != status:
            with suppress(NotLeader, NoQuorum):  # the next leader publishes the entry
                self.statuses.records.put(revocation.key, status)


def _describe_version(revocation: OpenRevocation) -> Certificate:
    """Return a version's metadata with its serial number, which the metadata may lack."""
    return replace(revocation.certificate, serial=revocation.version.info.serial)
