"""Gets the CSR of an order from the host that holds the certificate's key (`Certificate.key_token`).

A renewal uses a CSR that the host has supplied in advance, or else the last CSR. An order that needs another CSR is
stored, states its request, and waits for the answer. Like any order, it is visible, can be cancelled, and is resumed
by the next leader. Nothing is ordered for the key of a host that is gone. See docs/internals/host-keys.md.
"""

from __future__ import annotations

import math
import secrets
import shlex
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from datetime import timedelta
from functools import partial

import attrs
import trio
from msgspec.structs import replace

from acme_manager.common.errors import (
    AcmeManagerError,
    ChangePending,
    Conflict,
    HostCsrTimedOut,
    InvalidRequest,
    KeyHolderWithoutToken,
    NewKeyRequired,
    OrderCancelled,
    OrderInProgress,
    OrderWaitsForHost,
)
from acme_manager.common.portable.object_ids import shorten_id
from acme_manager.common.util.concurrency import run_in_background
from acme_manager.domain.access.token import Token
from acme_manager.domain.access.token_versions import compute_secret_version
from acme_manager.domain.certificates.certificate import Certificate, StoredCertificate
from acme_manager.domain.certificates.disclosure import hash_public_key
from acme_manager.domain.certificates.keys import (
    csrs_have_same_key,
    describe_public_key,
    encryption_to_key_type,
    load_der_csr,
    parse_csr,
    validate_csr_names,
)
from acme_manager.domain.certificates.names import Identifier, parse_identifier
from acme_manager.domain.health.condition import CsrWait
from acme_manager.domain.hosts.key_exchange import CsrRequest, HostCsrParams, describe_key_host, resolve_key_type
from acme_manager.domain.hosts.machine_id import is_same_machine
from acme_manager.domain.renewal.plan import get_validity_period
from acme_manager.domain.request_bodies import RevocationReason
from acme_manager.domain.text.name_lists import format_truncated_name_list
from acme_manager.server.services.activity.attempts import IssuanceAttemptLog
from acme_manager.server.services.certificate_store.host_csrs import AwaitedCsr, HostCsrStore, NextCsr, SubsetCsr
from acme_manager.server.services.hosts.key_holders import KeyHolders
from acme_manager.server.services.hosts.reports.machines import MAX_MACHINES_PER_TOKEN, Agent
from acme_manager.server.services.hosts.reports.record import HostReport
from acme_manager.server.services.hosts.reports.registry import HostReportRegistry
from acme_manager.server.services.orders.changes import list_dropped_changes
from acme_manager.server.services.orders.driver import ActiveOrder
from acme_manager.server.services.orders.key_reuse import KeyReusePolicy
from acme_manager.server.services.orders.omitted_names import OmittedNames
from acme_manager.server.services.orders.records import OrderRecord
from acme_manager.server.services.orders.request import IssuanceRequest
from acme_manager.server.services.runtime.dependencies import NodeDeps
from acme_manager.server.services.runtime.jobs import InterimJobResponse, Job

_CALLER_WAIT_SECONDS = 10.0  # a connected agent answers sooner
_RETRY_AFTER_SECONDS = 5.0
_MIN_WAIT_SECONDS = 60.0
_CLEANUP_TIMEOUT_SECONDS = 10.0
_REQUEST_ID_BYTES = 16
_NEW_KEY_MESSAGE = "the CSR must be for a new key: create a new key, and send a CSR for the new key"

_NameSubsets = tuple[tuple[str, ...], ...]


@attrs.define(kw_only=True, eq=False, repr=False)
class _WaitingOrder:
    """An order on this leader that waits for the answer to a request."""

    awaited: AwaitedCsr
    order: ActiveOrder
    wait: CsrWait
    csr: str = ""
    directive_ids: tuple[str, ...] = ()  # that have started during the wait, and before the key of `csr` was generated
    answered: trio.Event = attrs.field(factory=trio.Event)  # also set if the order can't continue

    @property
    def record(self) -> OrderRecord:
        """The order's record."""
        return self.order.record

    @property
    def job(self) -> Job[StoredCertificate]:
        """The order's job."""
        return self.order.job

    def release_callers(self) -> None:
        """Tell the order's callers what it waits for, so that they stop waiting."""
        message = (
            f"the order waits for {self.wait.describe()}, which the agent sends at its next run. The order continues, "
            "so repeat the same request to get the result"
        )
        if self.wait.refusal:
            message = f"the order waits for {self.wait.describe()}, but the last CSR was refused: {self.wait.refusal}"
        error = OrderWaitsForHost(message, _RETRY_AFTER_SECONDS, self.wait)
        conflict = ChangePending(
            f"nothing was changed, because an order still waits for {self.wait.describe()}. Run the agent there to "
            f"finish that order, or cancel it with {_format_cancel_command(self.job.key)}"
        )
        self.job.set_interim_response(InterimJobResponse(error, join_timeout=_RETRY_AFTER_SECONDS, conflict=conflict))


@attrs.define(kw_only=True, eq=False, repr=False)
class HostCsrExchange:
    """Decides which CSR the server wants next, on every node, and gives the answers to the orders, on the leader."""

    store: HostCsrStore
    _deps: NodeDeps
    _reports: HostReportRegistry
    _key_reuse: KeyReusePolicy
    _key_holders: KeyHolders
    _omitted_names: OmittedNames
    _attempts: IssuanceAttemptLog
    _waiting: dict[str, _WaitingOrder] = attrs.field(factory=dict, init=False)  # by UID
    request_stated: trio.Event = attrs.field(factory=trio.Event, init=False)  # set and replaced for each awaited CSR

    @contextmanager
    def subscribed(self) -> Iterator[None]:
        """End a waiting order when the token of its host or its requester is revoked, while the block runs."""
        with self._deps.state.tokens.watch_changes(self._end_waits_for_missing_token):
            yield

    def _end_waits_for_missing_token(self, token_id: str) -> None:
        if self._deps.state.tokens.get(token_id) is None:
            for waiting in self._waiting.values():
                if token_id in {waiting.awaited.token_id, waiting.record.origin.token_id}:
                    waiting.answered.set()

    def find_request(self, certificate: Certificate, token_id: str) -> CsrRequest | None:
        """Return the CSR that the server wants from a token for a certificate."""
        awaited = self.store.find_awaited(certificate)
        if awaited is not None:
            return self._get_current_request(awaited, certificate) if awaited.token_id == token_id else None
        if not token_id or certificate.key_token != token_id:
            return None
        if self._key_reuse.find_reason_to_replace_key(certificate):
            return None
        subsets = self._list_name_subsets(certificate)
        if subsets and self._is_key_needed(certificate, certificate):
            return self._find_current_key_request(certificate, subsets)
        if self._key_reuse.is_pinned(certificate):
            return None
        return self._find_next_request(certificate, subsets)

    def _list_name_subsets(self, certificate: Certificate) -> _NameSubsets:
        """Return the lists of names, other than all names, that the next renewal may order."""
        omitted = self._omitted_names.list_names_to_leave_out(certificate)
        announced = certificate.with_missing_names(_format_names(omitted))
        shortened = (version for version in (certificate, announced) if version.missing_names)
        subsets = (_format_names(version.issued_identifiers) for version in shortened)
        return tuple(dict.fromkeys(filter(None, subsets)))

    def _find_current_key_request(self, certificate: Certificate, subsets: _NameSubsets) -> CsrRequest | None:
        """Return the request for the CSRs with which a renewal keeps the key, and drops names or gets them back."""
        next_csr = self.store.find_next(certificate)
        if next_csr and _has_subsets(next_csr, subsets) and csrs_have_same_key(next_csr.csr, certificate.csr):
            return None
        return replace(_build_advance_request(f"current-{certificate.serial}", certificate, subsets), keeps_key=True)

    def _find_next_request(self, certificate: Certificate, subsets: _NameSubsets) -> CsrRequest | None:
        """Return the request for the next CSR. It stays after an answer, because the host may lose that key."""
        request = _build_advance_request(f"next-{certificate.serial}", certificate, subsets)
        next_csr = self.store.find_next(certificate)
        if next_csr is None:
            return request
        holder = self._key_holders.find_report(certificate.key_token)
        machine_id = holder.machine.id if holder and holder.machine else ""
        has_subsets = _has_subsets(next_csr, subsets)
        if self._reports.machines.may_share_token(Agent(certificate.owner, certificate.key_token, "", machine_id)):
            # A clone must not replace the original's next key with a key that the original lacks.
            return None if has_subsets else self._find_current_key_request(certificate, subsets)
        if not has_subsets:
            return request
        if machine_id and next_csr.machine_id and not is_same_machine(machine_id, next_csr.machine_id):
            return request  # no renewal uses the CSR of a former clone
        return replace(request, supplied_key_hashes=next_csr.key_hashes)

    def _get_current_request(self, awaited: AwaitedCsr, current: Certificate) -> CsrRequest:
        """Return an order's request. After a compromise, no key that the host has had for the request will do."""
        if awaited.replaces_key or not self._must_replace_key(current, None):
            return awaited.request
        directive_ids = (directive.id for directive in self._key_reuse.list_directives_replacing_key(current))
        request_id = "-".join((awaited.request.id, "replacement", *sorted(directive_ids)))
        return replace(awaited.request, id=request_id, keeps_key=False)

    def _list_fulfilled_directives(self, awaited: AwaitedCsr, current: Certificate) -> tuple[str, ...]:
        """Return the directives in the ID of the current request: the host has generated its key after their start.

        If the key had to be replaced before the wait, or needs another type, a later directive orders once more.
        """
        if awaited.replaces_key or self._deps.state.directives.get_requirements(current).new_key_type:
            return ()
        return tuple(directive.id for directive in self._key_reuse.list_directives_replacing_key(current))

    def choose_supplied_csr(
        self, requested: Certificate, current: Certificate | None, revoke: RevocationReason | None
    ) -> str:
        """Return the CSR with which an order needs no answer from the host; empty if there is none.

        Raises Conflict, and KeyHolderWithoutToken.
        """
        if current is None:
            raise Conflict(
                "the certificate needs a new key, and only its host can generate that key: run 'sudo "
                "acme-manager-client sync' on the host"
            )
        self.require_key_holder(requested)
        if not self._may_keep_key(requested, current, revoke):
            return ""
        names = requested.issued_identifiers
        last_csr = current.csr if names == current.issued_identifiers else ""
        next_csr = self.store.find_next(current)
        if next_csr is None:
            return last_csr
        is_key_needed = self._is_key_needed(requested, current, next_csr.machine_id)
        if is_key_needed and not csrs_have_same_key(next_csr.csr, current.csr):
            return last_csr
        if names == current.identifiers:
            return next_csr.csr
        return next_csr.find_subset_csr(_format_names(names)) or last_csr

    def is_csr_outdated(self, record: OrderRecord, current: Certificate, request: IssuanceRequest) -> bool:
        """Return True if a request must not resume an interrupted order with the CSR that the holder has sent."""
        csr = record.certificate.csr
        if not (csr and current.key_token) or record.certificate.key_token != current.key_token:
            return False
        if self._key_holders.has_lost_holder(current):
            return True
        if self._must_replace_key(current, request.revoke):
            directives = (directive for directive in self._deps.state.directives.open if directive.requires_new_keys)
            is_from_before = any(directive.id not in record.directive_ids for directive in directives)
            return is_from_before or self._has_known_key(csr, current)
        supplied = self.store.find_supplied(current)
        if supplied is not None and csrs_have_same_key(csr, supplied.csr) and self.store.find_next(current) is None:
            return True
        # A key that nobody has confirmed must not hold back the renewals with the pinned key.
        is_held_back = not record.order.url and self._key_reuse.is_pinned(current)
        return is_held_back and not (request.certificate.csr or request.confirmed_key)

    def reject_replaced_key(self, csr: str, current: Certificate) -> None:
        """Raise NewKeyRequired if the current key has to be replaced, and the CSR is not for a new key."""
        if self._must_replace_key(current, None) and self._has_known_key(csr, current):
            raise NewKeyRequired(_NEW_KEY_MESSAGE)

    def reject_dropped_changes(self, request: IssuanceRequest) -> None:
        """Raise ChangePending if a request lacks a change of the order that waits for the certificate's host.

        A host that sends its own CSR is exempt: it can't use the certificate before it gets a version for that CSR.
        """
        requested = request.certificate
        waiting = self._waiting.get(request.previous.ref.uid) if request.previous else None
        if waiting is None or (requested.key_token and requested.csr):
            return
        assert waiting.order.current is not None
        record = waiting.record
        dropped = list_dropped_changes(waiting.order.current.certificate, record.certificate, requested)
        if record.revoke is not None and request.revoke is None:
            dropped.append("revoke the old certificate")
        if dropped:
            raise ChangePending(
                f"nothing was ordered, because an earlier change ({format_truncated_name_list(dropped)}) still waits "
                f"for a CSR from {describe_key_host(waiting.wait.host)}. Run the agent there to finish that change, "
                f"include the change in an edit, or cancel it with {_format_cancel_command(requested.key)}"
            )

    def list_undeclared_changes(self, current: Certificate, declared: Certificate) -> list[str]:
        """Describe the changes of a pending edit that a declaration lacks. Works on any node.

        Only the names and the key type make an edit wait. A bulk operation's key type is no edit.
        """
        awaited = self.store.find_awaited(current)
        if awaited is None:
            return []
        domain, *other_names = awaited.wanted_names or awaited.request.names
        pending = replace(current, san=",".join(other_names))
        if domain != str(current.identifiers[0]):
            pending = replace(pending, domain=domain)
        required_key_type = self._deps.state.directives.get_requirements(current).new_key_type
        if awaited.request.key_type != resolve_key_type(required_key_type or current.key_type):
            pending = replace(pending, key_type=awaited.request.key_type)
        return list_dropped_changes(current, pending, declared)

    def require_key_holder(self, requested: Certificate) -> None:
        """Raise KeyHolderWithoutToken if a request brings no CSR, and the host that holds its key is gone."""
        if not requested.csr and self._key_holders.has_lost_holder(requested):
            raise self._build_missing_token_error(requested)

    def _has_lost_requester(self, record: OrderRecord) -> bool:
        state = self._deps.state
        token_id = record.origin.token_id
        return bool(token_id) and state.loaded.is_set() and state.tokens.get(token_id) is None

    def _build_missing_token_error(self, requested: Certificate) -> KeyHolderWithoutToken:
        host = describe_key_host(self._key_holders.find_host_name(requested.key_token))
        label = shorten_id(requested.key)
        return KeyHolderWithoutToken(
            f"nothing was ordered, because the key of {label} is on {host}, which was removed or "
            "no longer has a token for the certificate. First run a new install command (`acme-manager host add`) on "
            f"the site's host. If the site is retired, run `acme-manager certificate revoke {shlex.quote(label)}` "
            "instead, which also deletes the certificate"
        )

    def record_refused_answer(self, certificate: Certificate, reason: str) -> None:
        """Show why the host's answer has not ended an order's wait. The agent answers again at each run."""
        waiting = self._waiting.get(certificate.ref.uid)
        if waiting is None or waiting.answered.is_set() or waiting.wait.refusal == reason:
            return
        waiting.wait = replace(waiting.wait, refusal=reason)
        self._attempts.update_csr_wait(waiting.record.certificate.id, waiting.wait)
        waiting.release_callers()

    async def wait_for_csr(self, order: ActiveOrder) -> None:
        """Ask the host for an order's CSR, and add the answer to the order.

        Raises HostCsrTimedOut, KeyHolderWithoutToken, OrderCancelled, Unavailable.
        """
        assert order.current is not None
        current = order.current.certificate
        awaited = self._build_awaited(order, current)
        waiting = _WaitingOrder(awaited=awaited, order=order, wait=self._describe_wait(awaited))
        remaining_seconds = (waiting.awaited.expires_at - self._deps.clock.now()).total_seconds()
        await order.save_record()
        uid = current.ref.uid
        self._waiting[uid] = waiting
        try:
            await self.store.awaited.edit(uid, lambda _: waiting.awaited)
            self.request_stated.set()
            self.request_stated = trio.Event()
            with (
                self._attempts.record_csr_wait(order.record.certificate.id, waiting.wait),
                order.job.waiting_for_host(),
                trio.move_on_after(max(remaining_seconds, _MIN_WAIT_SECONDS)),
            ):
                await self._wait_for_answer(waiting)
        finally:
            del self._waiting[uid]
            if not _has_term_ended(order):
                # An entry that stays is removed when the host answers, or when the entry expires.
                with trio.move_on_after(_CLEANUP_TIMEOUT_SECONDS, shield=True), suppress(AcmeManagerError):
                    await self.store.awaited.delete(uid)
        if not waiting.csr or self._has_lost_requester(order.record):
            await order.discard_record()
            raise self._explain_ended_wait(waiting)
        self._attempts.record_csr_received(order.record.certificate.id)
        directive_ids = (*order.record.directive_ids, *waiting.directive_ids)
        order.record = attrs.evolve(order.record.with_host_csr(waiting.csr), directive_ids=directive_ids)
        await order.save_record()

    def _explain_ended_wait(self, waiting: _WaitingOrder) -> AcmeManagerError:
        record = waiting.record
        if self._key_holders.has_lost_holder(record.certificate):
            return self._build_missing_token_error(record.certificate)
        if self._has_lost_requester(record):
            return OrderCancelled(
                f"the order was cancelled, because the token {record.origin.token_id} that requested it no longer "
                "exists: repeat the request if you still want the change"
            )
        return HostCsrTimedOut(f"{describe_key_host(waiting.wait.host)} has not sent a CSR, so nothing was ordered")

    async def _wait_for_answer(self, waiting: _WaitingOrder) -> None:
        if self._key_holders.has_lost_holder(waiting.record.certificate) or self._has_lost_requester(waiting.record):
            return
        if not waiting.job.quiet:  # the scheduler's renewals release their slots at once
            with trio.move_on_after(_CALLER_WAIT_SECONDS):
                await waiting.answered.wait()
        if not waiting.answered.is_set():
            waiting.release_callers()
            await waiting.answered.wait()

    async def accept_answer(
        self, certificate: Certificate, request: CsrRequest, answer: HostCsrParams, token: Token
    ) -> Job[StoredCertificate] | None:
        """Accept the CSR for a current request, and return the job of the order that has waited for the CSR.

        Raises InvalidRequest, Conflict and storage errors.
        """
        csr = answer.csr
        validate_requested_csr(request, csr)
        _validate_subset_csrs(request, answer)
        if request.keeps_key and not csrs_have_same_key(csr, certificate.csr):
            raise InvalidRequest("the CSR must be for the certificate's current key: sign it with that key", "csr")
        if not request.keeps_key and self._has_known_key(csr, certificate, includes_next=request.is_awaited):
            raise NewKeyRequired(_NEW_KEY_MESSAGE)
        uid = certificate.ref.uid
        if not request.is_awaited:
            entry = self._build_next_csr(certificate, request, answer, token)
            await self.store.next.edit(uid, lambda _: entry)
            return None
        waiting = self._waiting.get(uid)
        if waiting is None or waiting.csr or self._get_current_request(waiting.awaited, certificate) != request:
            if self._deps.jobs.is_running(certificate.key):
                raise OrderInProgress("the order no longer waits for this CSR, and continues", _RETRY_AFTER_SECONDS)
            await self.store.awaited.delete(uid)
            return None
        waiting.csr = csr
        waiting.directive_ids = self._list_fulfilled_directives(waiting.awaited, certificate)
        waiting.job.set_interim_response(None)
        waiting.answered.set()
        return waiting.job

    async def wait_for_version(self, job: Job[StoredCertificate], uid: str) -> StoredCertificate | None:
        """Return the result of an answered order; None as soon as its job asks the host for a CSR with fewer names.

        Raises as `Job.wait_for_result`.
        """
        with trio.CancelScope() as scope:
            async with run_in_background(partial(self._cancel_at_further_request, uid, scope)):
                return await job.wait_for_result()
        return None

    async def _cancel_at_further_request(self, uid: str, scope: trio.CancelScope) -> None:
        while True:
            waiting = self._waiting.get(uid)
            if waiting and not waiting.answered.is_set() and self.store.awaited.table.get(uid) == waiting.awaited:
                scope.cancel()
            await self.request_stated.wait()

    def _build_next_csr(
        self, certificate: Certificate, request: CsrRequest, answer: HostCsrParams, token: Token
    ) -> NextCsr:
        validity = get_validity_period(certificate)
        key_hash = hash_public_key(parse_csr(answer.csr).public_key_info)
        earlier_hashes = (earlier for earlier in request.supplied_key_hashes if earlier != key_hash)
        return NextCsr(
            serial=certificate.serial,
            csr=answer.csr,
            subsets=tuple(
                SubsetCsr(names=names, csr=csr)
                for names, csr in zip(request.name_subsets, answer.subset_csrs, strict=True)
            ),
            machine_id=answer.machine_id,
            secret_version=compute_secret_version(token),
            key_hashes=(*earlier_hashes, key_hash)[-MAX_MACHINES_PER_TOKEN:],
            expires_at=validity.end if validity else self._deps.clock.now(),
        )

    def list_machines(self, certificate: Certificate) -> list[HostReport]:
        """Return the machines that install a certificate, and are not offline. A destination is no machine."""
        hosts = (host for host, _ in self._reports.list_holdings(certificate))
        return [host for host in hosts if not host.report.delivering_host and not self._reports.is_offline(host)]

    def has_other_machine(self, certificate: Certificate, machine_id: str) -> bool:
        """Return True if several machines install a certificate, or another machine than that with `machine_id`.

        A former clone that has got its own token no longer counts for a key that the original holds.
        """
        hosts = [host for host in self.list_machines(certificate) if certificate.key_token not in host.former_senders]
        reported_ids = [host.machine.id for host in hosts if host.machine and machine_id]
        return len(hosts) > 1 or not all(is_same_machine(reported_id, machine_id) for reported_id in reported_ids)

    def is_key_cloned(self, certificate: Certificate) -> bool:
        """Return True if a host key can't be replaced at present, because several machines install its certificate."""
        return bool(certificate.key_token) and self.has_other_machine(certificate, "")

    def _build_awaited(self, order: ActiveOrder, current: Certificate) -> AwaitedCsr:
        requested = order.record.certificate
        revoke = order.record.revoke
        keeps_key = self._may_keep_key(requested, current, revoke) and self._is_key_needed(requested, current)
        request = CsrRequest(
            id=secrets.token_hex(_REQUEST_ID_BYTES),
            names=_format_names(requested.issued_identifiers),
            key_type=resolve_key_type(requested.key_type),
            keeps_key=keeps_key,
            is_awaited=True,
        )
        now = self._deps.clock.now()
        expires_at = now + timedelta(seconds=self._compute_timeout(order, current))
        earlier = self.store.find_awaited(current)
        if earlier is not None and (earlier.request.names, earlier.request.key_type) == (
            request.names,
            request.key_type,
        ):
            expires_at = min(expires_at, earlier.expires_at)  # or frequent leader changes would prevent the renewal
        return AwaitedCsr(
            certificate_key=current.key,
            token_id=requested.key_token,
            request=request,
            asked_at=now,
            expires_at=expires_at,
            replaces_key=self._must_replace_key(current, revoke),
            wanted_names=_format_names(requested.identifiers),
        )

    def _may_keep_key(self, requested: Certificate, current: Certificate, revoke: RevocationReason | None) -> bool:
        return (
            requested.key_token == current.key_token
            and resolve_key_type(requested.key_type) == encryption_to_key_type(current.encryption)
            and not self._must_replace_key(current, revoke)
        )

    def _must_replace_key(self, current: Certificate, revoke: RevocationReason | None) -> bool:
        return revoke is RevocationReason.keyCompromise or bool(self._key_reuse.find_reason_to_replace_key(current))

    def _is_key_needed(self, requested: Certificate, current: Certificate, machine_id: str = "") -> bool:
        """Return True if the current key is pinned, or if a clone of the host would lack a new key."""
        is_pinned = requested.reuse_key or self._key_reuse.is_kept_by_host(current)
        return is_pinned or self.has_other_machine(current, machine_id)

    def _has_known_key(self, csr: str, current: Certificate, *, includes_next: bool = True) -> bool:
        """Return True for the current key, and for the next key, which has been on the same disk."""
        next_csr = self.store.find_supplied(current) if includes_next else None
        known_csrs = filter(None, (current.csr, next_csr.csr if next_csr else ""))
        return any(csrs_have_same_key(csr, known_csr) for known_csr in known_csrs)

    def _compute_timeout(self, order: ActiveOrder, current: Certificate) -> float:
        """Return how many seconds an order may wait, so that it leaves time for a renewal with the last CSR."""
        validity = get_validity_period(current)
        remaining_seconds = (validity.end - self._deps.clock.now()).total_seconds() if validity else 0.0
        if remaining_seconds <= 0:
            return order.max_background_seconds
        return max(_MIN_WAIT_SECONDS, min(order.max_background_seconds, remaining_seconds / 2))

    def _describe_wait(self, awaited: AwaitedCsr) -> CsrWait:
        return CsrWait(
            host=self._key_holders.find_host_name(awaited.token_id),
            names=format_truncated_name_list(awaited.request.names),
            key_type=awaited.request.key_type,
            until=awaited.expires_at.replace(microsecond=0),
        )


def _format_cancel_command(certificate_key: str) -> str:
    return f"`acme-manager certificate cancel-order {shlex.quote(certificate_key)}`"


def _has_term_ended(order: ActiveOrder) -> bool:
    """Return True if the order's task is cancelled although the order is still wanted: the next leader resumes it."""
    is_withdrawn = order.cancel_scope.cancel_called or order.job.scope.cancel_called
    return trio.current_effective_deadline() == -math.inf and not is_withdrawn


def _format_names(identifiers: Iterable[Identifier]) -> tuple[str, ...]:
    return tuple(map(str, identifiers))


def _build_advance_request(request_id: str, certificate: Certificate, subsets: _NameSubsets) -> CsrRequest:
    """Return a request for which no order waits. It has all names, so that missing names can return at any time."""
    return CsrRequest(
        id=request_id,
        names=_format_names(certificate.identifiers),
        name_subsets=subsets,
        key_type=resolve_key_type(certificate.key_type),
    )


def _has_subsets(next_csr: NextCsr, subsets: _NameSubsets) -> bool:
    return all(map(next_csr.find_subset_csr, subsets))


def _validate_subset_csrs(request: CsrRequest, answer: HostCsrParams) -> None:
    """Raise InvalidRequest unless an answer has a CSR for each subset of a request, and all CSRs have one key."""
    if len(answer.subset_csrs) != len(request.name_subsets):
        raise InvalidRequest(
            "send exactly one CSR for each of the `name_subsets` in the certificate's current `csr_request`",
            "subset_csrs",
        )
    for names, csr in zip(request.name_subsets, answer.subset_csrs, strict=True):
        validate_requested_csr(replace(request, names=names), csr)
        if not csrs_have_same_key(csr, answer.csr):
            raise InvalidRequest("all CSRs must be for one key: sign them with the key of `csr`", "subset_csrs")


def validate_requested_csr(request: CsrRequest, csr: str) -> None:
    """Raise InvalidRequest unless a CSR has the names and the key type of a request."""
    validate_csr_names(parse_csr(csr), [parse_identifier(name) for name in request.names])
    key_type = read_csr_key_type(csr)
    if key_type != request.key_type:
        raise InvalidRequest(f"the CSR has a key of the type '{key_type}': send one for '{request.key_type}'", "csr")


def read_csr_key_type(csr: str) -> str:
    """Return the type of a CSR's key, such as `ec256`. Raises InvalidRequest."""
    return encryption_to_key_type(describe_public_key(load_der_csr(parse_csr(csr).der).public_key()))
