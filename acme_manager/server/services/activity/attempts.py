"""Records each certificate's latest attempts: steps, DNS records, name server responses and the CA's last response.

The leader writes them to the shared map when an order ends, and earlier for slow orders, so that every node can show
them. They contain no secrets: the values of TXT records were public for a while.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from datetime import timedelta
from itertools import dropwhile, takewhile
from typing import Any

import attrs
import msgspec
import structlog
import trio
from typing_extensions import override

from acme_manager.common.errors import LEADER_LOG_HINT, AcmeManagerError, DnsFailed, IssuanceFailed, Unavailable
from acme_manager.common.ports.challenges import ChallengeSolver
from acme_manager.common.ports.clock import Clock
from acme_manager.common.ports.cluster import SharedMap
from acme_manager.common.ports.issuance import IssuanceStep
from acme_manager.common.util.concurrency import CooperativeIterator, WakeupEvent, temporarily_append
from acme_manager.domain.certificates.certificate import (
    Certificate,
    CertificateId,
    certificate_to_json,
    strip_pasted_private_keys,
)
from acme_manager.domain.health.condition import (
    REQUEST_REASON,
    REVOKE_AND_DELETE_REASON,
    CsrWait,
    IssuanceAttempt,
    attempt_from_json,
)
from acme_manager.domain.limits.sizes import truncate_keeping_final_link, truncate_text
from acme_manager.domain.orders.causes import classify_issuance_error
from acme_manager.domain.renewal.plan import get_validity_period
from acme_manager.domain.times import format_rfc3339
from acme_manager.server.dns.challenge import TxtQueryResult, TxtRecord
from acme_manager.server.dns.solver import Dns01Solver, DnsProgressObserver
from acme_manager.server.services.state.tables import ReplicatedTable, SharedMapRecords
from acme_manager.server.storage_upgrade.records.attempts import convert_attempts

_log = structlog.get_logger(__name__)
StepListener = Callable[[CertificateId, IssuanceStep], None]


class IssuanceStepPublisher:
    """Passes each issuance step to its listeners, immediately and in order. Listeners must neither block nor raise."""

    def __init__(self) -> None:
        self._listeners: dict[CertificateId | None, list[StepListener]] = {}  # None: of all certificates

    @contextmanager
    def watch_steps(self, listener: StepListener, id: CertificateId | None = None) -> Iterator[None]:
        """Call `listener` for every step, or for those of one certificate, while the block runs."""
        listeners = self._listeners.setdefault(id, [])
        try:
            with temporarily_append(listener, listeners):
                yield
        finally:
            if not listeners:
                self._listeners.pop(id, None)

    def publish_step(self, id: CertificateId, step: IssuanceStep) -> None:
        """Log a step, and notify the listeners."""
        _log.debug("certificate " + step, key=id.key)
        for listener in (*self._listeners.get(None, ()), *self._listeners.get(id, ())):
            listener(id, step)


PREFIX = "attempt/"  # followed by the certificate's key
_MAX_ATTEMPTS_PER_CERTIFICATE = 3
# Limits for each attempt:
_MAX_DNS_RECORDS = 20
_MAX_NAME_SERVERS = 8
_MAX_TEXT_CHARS = 500
_MAX_ENTRY_BYTES = 16 * 1024  # for all attempts at a certificate
_STEP_PUBLISH_DELAY_SECONDS = 0.25  # a step is published only if it lasts this long; most don't
_DNS_PUBLISH_INTERVAL_SECONDS = 2.0  # while an attempt is in progress
_RETENTION = timedelta(days=14)
_ENTRY_START = b'[{"began":"'  # an entry starts with the latest attempt

RUNNING = "running"
ISSUED = "issued"
DELETED = "deleted"
FAILED = "failed"
INTERRUPTED = "interrupted"
REMOVED = "removed"  # not an attempt: records that the certificate was manually removed from storage

PREVIOUS_SERIAL = "previous_serial"
"""The field with the certificate's serial number at the start of an attempt; empty if there was no certificate.

Only the leader needs the field (certificates/abandoned_attempts.py), so the API does not show it.
"""
_UNSUCCESSFUL_OUTCOMES = (RUNNING, FAILED, INTERRUPTED, REMOVED)
_UNSUCCESSFUL_MARKERS = tuple(f'"{outcome}"'.encode() for outcome in _UNSUCCESSFUL_OUTCOMES)


class _ActiveAttempt(msgspec.Struct):
    """An attempt in progress."""

    record: dict[str, Any]
    earlier: list[dict[str, Any]]
    written_at: float  # trio.current_time() of the last write
    written_step_count: int = -1  # -1 before the first write


class IssuanceAttemptLog:
    """The latest attempts of each certificate, written by the leader and read by all nodes."""

    def __init__(self, shared: SharedMap, progress: IssuanceStepPublisher, clock: Clock) -> None:
        self._shared = shared
        self._progress = progress
        self._clock = clock
        self._entries = SharedMapRecords(shared, PREFIX, _decode_attempts)
        self._active: dict[str, _ActiveAttempt] = {}
        self._unpublished_step_counts: dict[str, int] = {}  # by key, as of the attempt's last step
        self._wakeup = WakeupEvent()

    def has_written_dns_records(self, certificate: Certificate) -> bool:
        """Return True if one of a certificate's latest attempts has written a TXT record."""
        return any(attempt.get("records") for attempt in self.latest_attempts(certificate.id))

    def latest_attempts(self, id: CertificateId) -> Sequence[Mapping[str, Any]]:
        """Return the latest attempts, newest first. The node that runs one knows it before the shared map does."""
        attempt = self._active.get(id.key)
        if attempt is None:
            records = self._entries.get(id.key) or []
        else:
            records = [_strip_pasted_private_keys(record) for record in (attempt.record, *attempt.earlier)]
        return [{name: value for name, value in record.items() if name != PREVIOUS_SERIAL} for record in records]

    def subscribed(self) -> AbstractContextManager[None]:
        """Record the steps of attempts while the block runs."""
        return self._progress.watch_steps(self._record_step)

    async def publish_slow_steps_forever(self) -> None:
        """Publish the steps of slow attempts to the other nodes. Never returns."""
        while True:
            await self._wakeup.wait()
            step_counts = self._unpublished_step_counts
            self._unpublished_step_counts = {}
            await trio.sleep(_STEP_PUBLISH_DELAY_SECONDS)
            for key, steps in step_counts.items():
                attempt = self._active.get(key)
                if attempt is not None and attempt.written_step_count < len(attempt.record["steps"]) == steps:
                    self._publish_attempt(key, attempt)

    def announce_attempt(self, id: CertificateId, reason: str, *, previous: Certificate | None = None) -> None:
        """Publish an attempt before `record_attempt` starts, for callers that do not wait for the result."""
        self._publish_attempt(id.key, self._start_attempt(id, reason, previous))

    @contextmanager
    def record_attempt(
        self,
        id: CertificateId,
        reason: str,
        success_outcome: str = ISSUED,
        *,
        previous: Certificate | None = None,
        request: Certificate | None = None,
    ) -> Iterator[None]:
        """Record the attempt in the block and its outcome. A certificate has only one attempt at a time.

        `previous` is the certificate that the attempt replaces. `request` describes the requested certificate if none
        exists yet, and is kept until one is issued.
        """
        attempt = self._active[id.key] = self._start_attempt(id, reason, previous)
        record = attempt.record
        outcome = INTERRUPTED
        if request is not None:
            record |= _request_fields_if_small(request)
            # All other attempts belong to a deleted certificate that had the ID.
            attempt.earlier[:] = takewhile(_is_unsuccessful_first_order, attempt.earlier)
        try:
            yield
            outcome = success_outcome
            record.pop("request", None)
        except Exception as error:
            outcome = FAILED
            if isinstance(error, AcmeManagerError):
                cause = classify_issuance_error(error)
                record |= {"error": truncate_keeping_final_link(str(error), _MAX_TEXT_CHARS), "cause": cause.name}
                if cause.runbook_key:
                    record["runbook_key"] = cause.runbook_key
            else:
                record["error"] = f"internal error; {LEADER_LOG_HINT}"
            if isinstance(error, IssuanceFailed) and error.problem is not None:
                record["problem"] = truncate_text(str(error.problem), _MAX_TEXT_CHARS)
            raise
        finally:
            del self._active[id.key]
            record |= {"ended": self.now_rfc3339(), "outcome": outcome}
            self._publish_attempt(id.key, attempt)

    def record_already_stored(self, id: CertificateId) -> None:
        """Record that the current attempt only finishes an order whose certificate an earlier attempt has stored."""
        self._record_step(id, IssuanceStep.STORED)

    def record_manual_removal(self, certificate: Certificate) -> None:
        """Record that a certificate was manually removed from storage, unless it had expired anyway."""
        validity = get_validity_period(certificate)
        if validity is None or self._clock.now() < validity.end:
            removal = self._start_attempt(certificate.id, "no longer in storage", certificate)
            removal.record |= {"ended": self.now_rfc3339(), "outcome": REMOVED, **_request_fields_if_small(certificate)}
            self._publish_attempt(certificate.id.key, removal)

    def record_refusal(self, certificate: Certificate, error: str) -> None:
        """Record that an ACME client's renewal was refused before an order began, unless another order is running."""
        if certificate.key not in self._active:
            attempt = self._start_attempt(certificate.id, "ordered by an ACME client", certificate)
            error = truncate_keeping_final_link(error, _MAX_TEXT_CHARS)
            attempt.record |= {"ended": self.now_rfc3339(), "outcome": FAILED, "error": error}
            self._publish_attempt(certificate.key, attempt)

    def observe_solver(self, id: CertificateId, issuer: str, solver: ChallengeSolver) -> None:
        """From now on, record what the solver does for the current attempt, and the issuer that has the order."""
        if (attempt := self._active.get(id.key)) is None:
            return
        attempt.record["issuer"] = issuer
        attempt.written_at = trio.current_time()  # the attempt may have waited in a queue
        self._unpublished_step_counts[id.key] = len(attempt.record["steps"])  # the CA may be silent from the start
        self._wakeup.notify()
        if isinstance(solver, Dns01Solver):
            solver.observer = _AttemptDnsRecorder(self, id.key, attempt)

    @contextmanager
    def record_dns_wait(self, id: CertificateId, seconds: float) -> Iterator[None]:
        """Show during the block that the current attempt waits this long for its DNS records to spread."""
        attempt = self._active[id.key]
        attempt.record["dns_wait_seconds"] = round(seconds)
        self._publish_attempt(id.key, attempt)
        try:
            yield
        finally:
            del attempt.record["dns_wait_seconds"]  # the next step or the outcome publishes this

    @contextmanager
    def record_csr_wait(self, id: CertificateId, wait: CsrWait) -> Iterator[None]:
        """Show during the block that the current attempt waits for a host's CSR."""
        attempt = self._active[id.key]
        self.update_csr_wait(id, wait)
        try:
            yield
        finally:
            del attempt.record["csr_wait"]  # the CSR's arrival or the outcome publishes this

    def update_csr_wait(self, id: CertificateId, wait: CsrWait) -> None:
        """Change what the current attempt shows inside `record_csr_wait`."""
        attempt = self._active[id.key]
        attempt.record["csr_wait"] = msgspec.to_builtins(wait)
        self._publish_attempt(id.key, attempt)

    def record_csr_received(self, id: CertificateId) -> None:
        """Record that the host has sent the CSR for the current attempt."""
        attempt = self._active[id.key]
        attempt.record["csr_received_at"] = self.now_rfc3339()
        self._publish_attempt(id.key, attempt)

    async def remove_pasted_private_keys(self) -> None:
        """As a new leader, remove the private keys that the first release left in requests."""
        async for entry, value in CooperativeIterator(self._shared.items(PREFIX)):
            if b'"request"' in value:
                key = entry.removeprefix(PREFIX)
                attempts = self._entries.get(key) or []
                if msgspec.json.encode(attempts) != value:
                    with suppress(Unavailable):  # no longer the leader
                        self._entries.put(key, attempts)

    def watch_entries(self, listener: Callable[[str], None]) -> AbstractContextManager[None]:
        """Call `listener` with the certificate's key for every existing or changed entry while the block runs."""
        return self._shared.watch(PREFIX, lambda entry, _value: listener(entry.removeprefix(PREFIX)))

    def get_unsuccessful_attempt(self, key: str) -> Mapping[str, Any] | None:
        """Return a certificate's latest attempt, unless that has succeeded or this node is running it."""
        value = self._shared.get(PREFIX + key)
        if value is None or key in self._active or not _may_have_unsuccessful_attempt(value):
            return None  # there may be an entry for each certificate, and decoding them all would take long
        latest = next(iter(self._entries.get(key) or ()), {})
        try:
            return latest if attempt_from_json(latest).outcome in _UNSUCCESSFUL_OUTCOMES else None
        except ValueError:  # written by a node of another version
            return None

    def mark_as_interrupted(self, id: CertificateId) -> None:
        """As the leader, record that no node runs the latest attempt any more. Raises NotLeader, NoQuorum."""
        attempts = self._entries.get(id.key) or []
        if _mark_running_as_interrupted(attempts):
            self._entries.put(id.key, attempts)

    def mark_as_issued(self, certificate: Certificate) -> None:
        """As the leader, record the issuance of a certificate whose attempt did not report its success.

        Complete the latest attempt if it has no result. Otherwise add the later attempt that was lost entirely.
        """
        id = certificate.id
        latest, *earlier = self._entries.get(id.key) or [{}]
        if latest.get("outcome") in {RUNNING, INTERRUPTED}:
            attempt = _ActiveAttempt(latest, earlier, trio.current_time())
        else:
            attempt = self._start_attempt(id, "completed by an earlier leader", None)
        record = attempt.record
        now = self.now_rfc3339()
        if all(step.get("step") != IssuanceStep.STORED for step in record.setdefault("steps", [])):
            record["steps"].append({"step": IssuanceStep.STORED.value, "at": now})
        record.pop("request", None)
        record |= {"ended": record.get("ended") or now, "outcome": ISSUED}
        self._publish_attempt(id.key, attempt)

    def record_deletion(self, id: CertificateId) -> None:
        """As the leader, record that a certificate was revoked and deleted, which ends its failed attempts."""
        attempt = self._start_attempt(id, REVOKE_AND_DELETE_REASON, None)
        now = self.now_rfc3339()
        attempt.record |= {"steps": [{"step": IssuanceStep.REVOKED.value, "at": now}], "ended": now, "outcome": DELETED}
        self._publish_attempt(id.key, attempt)

    def delete_attempts(self, id: CertificateId) -> None:
        """As the leader, delete the attempts at a certificate. Raises NotLeader, NoQuorum."""
        self._entries.remove(id.key)

    def copy_attempts(self, old_id: CertificateId, new_id: CertificateId) -> None:
        """As the leader, copy a certificate's attempts to its new ID. Raises NotLeader, NoQuorum."""
        attempts = self._entries.get(old_id.key)
        if attempts:
            self._entries.put(new_id.key, attempts)

    def was_challenge_skipped(self, id: CertificateId) -> bool:
        """Return True if the latest attempt has succeeded because the CA has reused an earlier validation."""
        latest = next(iter(self.latest_attempts(id)), {})
        steps = {step.get("step") for step in latest.get("steps", ())}
        return (
            latest.get("outcome") == ISSUED and IssuanceStep.VALIDATED in steps and IssuanceStep.PRESENTED not in steps
        )

    def has_failed_request(self, id: CertificateId) -> bool:
        """Return True if the latest attempt is a failed request to create or edit the certificate."""
        return _is_failed_request(self.get_unsuccessful_attempt(id.key) or {})

    def delete_failed_requests(self, id: CertificateId) -> None:
        """As the leader, delete the failed requests since the last other attempt. Raises NotLeader, NoQuorum."""
        self._delete_latest_attempts(id, _is_failed_request)

    def delete_interrupted_attempts(self, id: CertificateId) -> None:
        """As the leader, delete the latest attempts if they were ended on purpose. Raises NotLeader, NoQuorum."""
        self._delete_latest_attempts(id, lambda attempt: attempt.get("outcome") == INTERRUPTED)

    def _delete_latest_attempts(self, id: CertificateId, is_selected: Callable[[Mapping[str, Any]], bool]) -> None:
        remaining = list(dropwhile(is_selected, self._entries.get(id.key) or ()))
        if remaining:
            self._entries.put(id.key, remaining)
        else:
            self._entries.remove(id.key)

    async def delete_expired_attempts(self) -> None:
        """As the leader, delete attempts older than two weeks. Raises NotLeader, NoQuorum."""
        cutoff = format_rfc3339(self._clock.certainly_passed_time() - _RETENTION)
        cutoff_prefix = _ENTRY_START + cutoff.encode()
        async for entry, value in CooperativeIterator(self._shared.items(PREFIX)):
            if value.startswith(_ENTRY_START) and value >= cutoff_prefix:
                continue  # there may be one for each certificate, and reading them all would take long
            key = entry.removeprefix(PREFIX)
            attempts = self._entries.get(key)
            if not attempts or attempts[0].get("began", "") < cutoff:
                self._entries.remove(key)

    def publish_progress_throttled(self, key: str, attempt: _ActiveAttempt) -> None:
        """Publish an attempt's progress, unless it was published just now."""
        if trio.current_time() - attempt.written_at >= _DNS_PUBLISH_INTERVAL_SECONDS:
            self._publish_attempt(key, attempt)

    def set_retry_error(self, key: str, attempt: _ActiveAttempt, error: str) -> None:
        """Record the temporary error that delays an attempt. An empty `error` ends the delay."""
        previous_error = attempt.record.pop("retry_error", "")
        if error:
            attempt.record["retry_error"] = error
        if bool(error) != bool(previous_error):
            self._publish_attempt(key, attempt)
        elif error != previous_error:
            self.publish_progress_throttled(key, attempt)

    def _start_attempt(self, id: CertificateId, reason: str, previous: Certificate | None) -> _ActiveAttempt:
        earlier = self._entries.get(id.key) or []
        latest = earlier[0] if earlier else {}
        if latest.get("outcome") == RUNNING and not (latest.get("steps") or latest.get("records")):
            del earlier[0]  # the announcement of this attempt
        _mark_running_as_interrupted(earlier)
        for earlier_attempt in earlier:
            earlier_attempt.pop("request", None)
        record: dict[str, Any] = {
            "began": self.now_rfc3339(),
            "outcome": RUNNING,
            "reason": reason,
            "steps": [],
            "records": [],
            PREVIOUS_SERIAL: previous.serial if previous else "",
        }
        return _ActiveAttempt(record, earlier[: _MAX_ATTEMPTS_PER_CERTIFICATE - 1], trio.current_time())

    def _record_step(self, id: CertificateId, step: IssuanceStep) -> None:
        if (attempt := self._active.get(id.key)) is None:
            return
        attempt.record["steps"].append({"step": step.value, "at": self.now_rfc3339()})
        self._unpublished_step_counts[id.key] = len(attempt.record["steps"])
        self._wakeup.notify()

    def _publish_attempt(self, key: str, attempt: _ActiveAttempt) -> None:
        record = attempt.record
        attempt.written_at = trio.current_time()
        attempt.written_step_count = len(record["steps"])
        value = msgspec.json.encode([record, *attempt.earlier])
        while len(value) > _MAX_ENTRY_BYTES:
            if attempt.earlier:
                attempt.earlier.pop()
            else:
                record = record | {"records": record["records"][: len(record["records"]) // 2]}
            value = msgspec.json.encode([record, *attempt.earlier])
        with suppress(Unavailable):  # no longer the leader
            self._shared.put(PREFIX + key, value)

    def now_rfc3339(self) -> str:
        """Return the current time as it is recorded: RFC 3339."""
        return format_rfc3339(self._clock.now())


@attrs.frozen
class _AttemptDnsRecorder(DnsProgressObserver):
    """Records what happens to an order's DNS records."""

    attempts: IssuanceAttemptLog
    key: str
    attempt: _ActiveAttempt
    _retry_errors: dict[TxtRecord, str] = attrs.field(factory=dict, init=False)

    @override
    def on_write_delayed(self, record: TxtRecord, error: DnsFailed) -> None:
        """Record why the order is waiting."""
        self._retry_errors[record] = truncate_keeping_final_link(str(error), _MAX_TEXT_CHARS)
        self._update_retry_error()

    @override
    def on_write_ended(self, record: TxtRecord) -> None:
        """Remove the record's temporary error."""
        if self._retry_errors.pop(record, None) is not None:
            self._update_retry_error()

    def _update_retry_error(self) -> None:
        self.attempts.set_retry_error(self.key, self.attempt, next(iter(self._retry_errors.values()), ""))

    @override
    def on_record_written(self, record: TxtRecord) -> None:
        """Record a written TXT value, only once even if it is written again."""
        records = self.attempt.record["records"]
        entry = {"name": record.name, "value": record.value, "provider": record.provider, "servers": []}
        if record.credentials:
            entry["credentials"] = record.credentials
        if len(records) < _MAX_DNS_RECORDS and not any(existing | {"servers": []} == entry for existing in records):
            records.append(entry)
        self.attempts.publish_progress_throttled(self.key, self.attempt)

    @override
    def on_server_queried(self, name: str, server: object, result: TxtQueryResult) -> None:
        """Record a name server's response. If a name has two values, its servers are recorded only with the first."""
        record = next((entry for entry in self.attempt.record["records"] if entry["name"] == name), None)
        if record is None:
            return
        servers = record["servers"]
        text = str(server)
        server_entry = next((entry for entry in servers if entry["server"] == text), None)
        if server_entry is None:
            if len(servers) >= _MAX_NAME_SERVERS:
                return
            server_entry = {"server": text}
            servers.append(server_entry)
        if server_entry.get("words") != result.description:
            server_entry |= {
                "complete": result.has_all_values,
                "words": truncate_text(result.description, _MAX_TEXT_CHARS),
                "since": self.attempts.now_rfc3339(),
            }
            self.attempts.publish_progress_throttled(self.key, self.attempt)


def _request_fields_if_small(certificate: Certificate) -> dict[str, Any]:
    """Return the attempt's `request` field for a certificate, or nothing if it would be too large."""
    request = certificate_to_json(certificate)
    return {"request": request} if len(msgspec.json.encode([request])) < _MAX_ENTRY_BYTES // 2 else {}


def _is_unsuccessful_first_order(attempt: Mapping[str, Any]) -> bool:
    return attempt.get("outcome") in {FAILED, INTERRUPTED} and not attempt.get(PREVIOUS_SERIAL)


def _is_failed_request(attempt: Mapping[str, Any]) -> bool:
    return attempt.get("reason") == REQUEST_REASON and attempt.get("outcome") in {FAILED, INTERRUPTED}


def _mark_running_as_interrupted(attempts: Sequence[dict[str, Any]]) -> bool:
    """Mark running attempts as interrupted, and return whether there were any."""
    running = [attempt for attempt in attempts if attempt.get("outcome") == RUNNING]
    for attempt in running:
        attempt["outcome"] = INTERRUPTED
        attempt.pop("retry_error", None)
        attempt.pop("csr_wait", None)
    return bool(running)


def _strip_pasted_private_keys(attempt: dict[str, Any]) -> dict[str, Any]:
    request = attempt.get("request")
    return attempt | {"request": strip_pasted_private_keys(request)} if isinstance(request, dict) else attempt


def _decode_attempts(_key: str, value: bytes) -> list[dict[str, Any]]:
    attempts = convert_attempts(json.loads(value))
    return [_strip_pasted_private_keys(attempt) for attempt in attempts if isinstance(attempt, dict)]


def make_unsuccessful_attempts_table(shared: SharedMap) -> ReplicatedTable[IssuanceAttempt]:
    """Return a table of each certificate's latest attempt, by key, if that is running or has failed.

    A successful attempt is evident from the certificate itself.
    """
    return ReplicatedTable(SharedMapRecords(shared, PREFIX, _decode_latest_unsuccessful_attempt))


def _may_have_unsuccessful_attempt(value: bytes) -> bool:
    return any(marker in value for marker in _UNSUCCESSFUL_MARKERS)


def _decode_latest_unsuccessful_attempt(_key: str, value: bytes) -> IssuanceAttempt | None:
    """Return the latest attempt of an entry, if it is running or has failed."""
    if not _may_have_unsuccessful_attempt(value):
        return None
    attempts = convert_attempts(json.loads(value))
    attempt = attempt_from_json(attempts[0]) if attempts else None
    return attempt if attempt is not None and attempt.failed_at is not None else None
