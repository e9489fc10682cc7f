"""Records each certificate's latest attempts: steps, DNS records, name server responses and the CA's last response.

The leader writes them to the shared map when an order ends, and earlier for slow orders, so that every node can show
them. They contain no secrets: the values of TXT records were public for a while.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from datetime import timedelta
from typing import Any

import attrs
import msgspec
import structlog
import trio
from typing_extensions import override

from acme_manager.dns.challenge import ServerAnswer, TxtRecord
from acme_manager.dns.solver import DnsObserver, DnsSolver
from acme_manager.domain.causes import classify
from acme_manager.domain.certificate import Certificate, CertificateId, certificate_to_json, without_pasted_keys
from acme_manager.domain.condition import Attempt, attempt_from_json
from acme_manager.domain.renewal_plan import life_of
from acme_manager.domain.sizes import shortened, shortened_but_links
from acme_manager.domain.times import rfc3339
from acme_manager.errors import LEADERS_LOG, AcmeManagerError, IssuanceFailed, Unavailable
from acme_manager.ports.challenges import Solver
from acme_manager.ports.clock import Clock
from acme_manager.ports.cluster import SharedMap
from acme_manager.ports.issuance import Step
from acme_manager.services.state.tables import Entries, SharedTable
from acme_manager.util.concurrency import Bell, Gently, included

_log = structlog.get_logger(__name__)
Listener = Callable[[CertificateId, Step], None]


class IssuanceProgress:
    """Passes each issuance step to its listeners, immediately and in order. Listeners must neither block nor raise."""

    def __init__(self) -> None:
        self._listeners: dict[CertificateId | None, list[Listener]] = {}  # None: of all certificates

    @contextmanager
    def watched_by(self, listener: Listener, id: CertificateId | None = None) -> Iterator[None]:
        """Call `listener` for every step, or for those of one certificate, while the block runs."""
        listeners = self._listeners.setdefault(id, [])
        try:
            with included(listener, listeners):
                yield
        finally:
            if not listeners:
                self._listeners.pop(id, None)

    def publish(self, id: CertificateId, step: Step) -> None:
        """Log a step, and notify the listeners."""
        _log.debug("certificate " + step, key=id.key)
        for listener in (*self._listeners.get(None, ()), *self._listeners.get(id, ())):
            listener(id, step)


PREFIX = "attempt/"  # followed by the certificate's key
_MOST = 3
# Limits for each attempt:
_MOST_RECORDS = 20
_MOST_SERVERS = 8
_LONGEST = 500
_MOST_BYTES = 16 * 1024  # for all attempts at a certificate
_MOMENT = 0.25  # a step is published only if it lasts this long; most don't
_PAUSE = 2.0  # while an attempt is in progress
_KEPT = timedelta(days=14)
_BEGAN = b'[{"began":"'  # an entry starts with the latest attempt

RUNNING = "running"
ISSUED = "issued"
DELETED = "deleted"
FAILED = "failed"
INTERRUPTED = "interrupted"
REMOVED = "removed"  # not an attempt: records that the certificate was manually removed from storage


class _Open(msgspec.Struct):
    """An attempt in progress."""

    record: dict[str, Any]
    earlier: list[dict[str, Any]]
    written: float  # trio.current_time() of the last write
    steps: int = -1  # -1 before the first write


class Attempts:
    """The latest attempts of each certificate, written by the leader and read by all nodes."""

    def __init__(self, shared: SharedMap, progress: IssuanceProgress, clock: Clock) -> None:
        self._shared = shared
        self._progress = progress
        self._clock = clock
        self._entries = Entries(shared, PREFIX, _read)
        self._open: dict[str, _Open] = {}
        self._stepped: dict[str, int] = {}  # by key, as of the attempt's last step
        self._news = Bell()

    def of(self, id: CertificateId) -> Sequence[Mapping[str, Any]]:
        """Return the latest attempts, newest first. The node that runs one knows it before the shared map does."""
        attempt = self._open.get(id.key)
        if attempt is None:
            return self._entries.get(id.key) or []
        return [_without_keys(record) for record in (attempt.record, *attempt.earlier)]

    def following(self) -> AbstractContextManager[None]:
        """Record the steps of attempts while the block runs."""
        return self._progress.watched_by(self._see_step)

    async def run(self) -> None:
        """Publish the steps of slow attempts to the other nodes. Never returns."""
        while True:
            await self._news.wait()
            step_counts = self._stepped
            self._stepped = {}
            await trio.sleep(_MOMENT)
            for key, steps in step_counts.items():
                attempt = self._open.get(key)
                if attempt is not None and attempt.steps < len(attempt.record["steps"]) == steps:
                    self._write(key, attempt)

    def announce(self, id: CertificateId, reason: str) -> None:
        """Publish an attempt before `record_attempt` starts, for callers that do not wait for the result."""
        self._write(id.key, self._new(id, reason))

    @contextmanager
    def noted(
        self, id: CertificateId, reason: str, success: str = ISSUED, *, request: Certificate | None = None
    ) -> Iterator[None]:
        """Record the attempt in the block and its outcome. A certificate has only one attempt at a time.

        `request` describes the requested certificate if none exists yet, and is kept until one is issued.
        """
        attempt = self._open[id.key] = self._new(id, reason)
        record = attempt.record
        outcome = INTERRUPTED
        if request is not None:
            record |= _request(request)
        try:
            yield
            outcome = success
            record.pop("request", None)
        except Exception as error:
            outcome = FAILED
            if isinstance(error, AcmeManagerError):
                cause = classify(error)
                record |= {"error": shortened_but_links(str(error), _LONGEST), "cause": cause.name}
                if cause.runbook_key:
                    record["runbook_key"] = cause.runbook_key
            else:
                record["error"] = f"internal error; {LEADERS_LOG}"
            if isinstance(error, IssuanceFailed) and error.problem is not None:
                record["problem"] = shortened(str(error.problem), _LONGEST)
            raise
        finally:
            del self._open[id.key]
            record |= {"ended": self.now(), "outcome": outcome}
            self._write(id.key, attempt)

    def note_removal(self, certificate: Certificate) -> None:
        """Record that a certificate was manually removed from storage, unless it had expired anyway."""
        validity = life_of(certificate)
        if validity is None or self._clock.now() < validity.end:
            removal = self._new(certificate.id, "no longer in storage")
            removal.record |= {"ended": self.now(), "outcome": REMOVED, **_request(certificate)}
            self._write(certificate.id.key, removal)

    def watch(self, id: CertificateId, issuer: str, solver: Solver) -> None:
        """From now on, record what the solver does for the current attempt, and the issuer that has the order."""
        if (attempt := self._open.get(id.key)) is None:
            return
        attempt.record["issuer"] = issuer
        attempt.written = trio.current_time()  # the attempt may have waited in a queue
        self._stepped[id.key] = len(attempt.record["steps"])  # the CA may be silent from the start
        self._news.ring()
        if isinstance(solver, DnsSolver):
            solver.observer = _Notes(self, id.key, attempt)

    async def interrupt(self, busy: Callable[[str], bool]) -> None:
        """As a new leader, mark earlier leaders' running attempts as interrupted, unless a job for the key is running.

        Also removes private keys that the first release left in requests.
        """
        async for entry, value in Gently(self._shared.items(PREFIX)):
            if b'"running"' in value or b'"request"' in value:
                key = entry.removeprefix(PREFIX)
                attempts = self._entries.get(key) or []
                interrupted = not busy(key) and _interrupt(attempts)
                if interrupted or msgspec.json.encode(attempts) != value:
                    with suppress(Unavailable):  # no longer the leader
                        self._entries.put(key, attempts)

    async def cut_off(self, reason: str, step: Step) -> Sequence[CertificateId]:
        """Return the certificates whose latest attempt has this reason, and was interrupted after this step."""
        ids = []
        async for entry, value in Gently(self._shared.items(PREFIX)):
            key = entry.removeprefix(PREFIX)
            latest = next(iter(self._entries.get(key) or ()), {}) if reason.encode() in value else {}
            steps = {step_record.get("step") for step_record in latest.get("steps", ())}
            if latest.get("reason") == reason and latest.get("outcome") in {RUNNING, INTERRUPTED} and step in steps:
                ids.append(CertificateId.from_key(key))
        return ids

    def forget(self, id: CertificateId) -> None:
        """As the leader, delete the attempts at a certificate. Raises NotLeader, NoQuorum."""
        self._entries.remove(id.key)

    async def forget_old(self) -> None:
        """As the leader, delete attempts older than two weeks. Raises NotLeader, NoQuorum."""
        cutoff = rfc3339(self._clock.passed() - _KEPT)
        cutoff_prefix = _BEGAN + cutoff.encode()
        async for entry, value in Gently(self._shared.items(PREFIX)):
            if value.startswith(_BEGAN) and value >= cutoff_prefix:
                continue  # there may be one for each certificate, and reading them all would take long
            key = entry.removeprefix(PREFIX)
            attempts = self._entries.get(key)
            if not attempts or attempts[0].get("began", "") < cutoff:
                self._entries.remove(key)

    def touch(self, key: str, attempt: _Open) -> None:
        """Publish an attempt's progress, unless it was published just now."""
        if trio.current_time() - attempt.written >= _PAUSE:
            self._write(key, attempt)

    def _new(self, id: CertificateId, reason: str) -> _Open:
        earlier = self._entries.get(id.key) or []
        latest = earlier[0] if earlier else {}
        if latest.get("outcome") == RUNNING and not (latest.get("steps") or latest.get("records")):
            del earlier[0]  # the announcement of this attempt
        _interrupt(earlier)
        for earlier_attempt in earlier:
            earlier_attempt.pop("request", None)
        record: dict[str, Any] = {"began": self.now(), "outcome": RUNNING, "reason": reason, "steps": [], "records": []}
        return _Open(record, earlier[: _MOST - 1], trio.current_time())

    def _see_step(self, id: CertificateId, step: Step) -> None:
        if (attempt := self._open.get(id.key)) is None:
            return
        attempt.record["steps"].append({"step": step.value, "at": self.now()})
        if step is Step.REVOKED:
            self._write(id.key, attempt)  # now: the next leader needs it (`find_interrupted_after_step`)
        else:
            self._stepped[id.key] = len(attempt.record["steps"])
            self._news.ring()

    def _write(self, key: str, attempt: _Open) -> None:
        record = attempt.record
        attempt.written = trio.current_time()
        attempt.steps = len(record["steps"])
        value = msgspec.json.encode([record, *attempt.earlier])
        while len(value) > _MOST_BYTES:
            if attempt.earlier:
                attempt.earlier.pop()
            else:
                record = record | {"records": record["records"][: len(record["records"]) // 2]}
            value = msgspec.json.encode([record, *attempt.earlier])
        with suppress(Unavailable):  # no longer the leader
            self._shared.put(PREFIX + key, value)

    def now(self) -> str:
        """Return the current time as it is recorded: RFC 3339."""
        return rfc3339(self._clock.now())


@attrs.frozen
class _Notes(DnsObserver):
    """Records what happens to an order's DNS records."""

    attempts: Attempts
    key: str
    attempt: _Open

    @override
    def written(self, record: TxtRecord) -> None:
        """Record a written TXT value, only once even if it is written again."""
        records = self.attempt.record["records"]
        entry = {"name": record.name, "value": record.value, "provider": record.provider, "servers": []}
        if record.credentials:
            entry["credentials"] = record.credentials
        if len(records) < _MOST_RECORDS and not any(existing | {"servers": []} == entry for existing in records):
            records.append(entry)
        self.attempts.touch(self.key, self.attempt)

    @override
    def seen(self, name: str, server: object, answer: ServerAnswer) -> None:
        """Record a name server's response. If a name has two values, its servers are recorded only with the first."""
        record = next((entry for entry in self.attempt.record["records"] if entry["name"] == name), None)
        if record is None:
            return
        servers = record["servers"]
        text = str(server)
        server_entry = next((entry for entry in servers if entry["server"] == text), None)
        if server_entry is None:
            if len(servers) >= _MOST_SERVERS:
                return
            server_entry = {"server": text}
            servers.append(server_entry)
        if server_entry.get("words") != answer.words:
            server_entry |= {
                "complete": answer.complete,
                "words": shortened(answer.words, _LONGEST),
                "since": self.attempts.now(),
            }
            self.attempts.touch(self.key, self.attempt)


def _request(certificate: Certificate) -> dict[str, Any]:
    """Return the attempt's `request` field for a certificate, or nothing if it would be too large."""
    request = certificate_to_json(certificate)
    return {"request": request} if len(msgspec.json.encode([request])) < _MOST_BYTES // 2 else {}


def _interrupt(attempts: Sequence[dict[str, Any]]) -> bool:
    """Mark running attempts as interrupted, and return whether there were any."""
    running = [attempt for attempt in attempts if attempt.get("outcome") == RUNNING]
    for attempt in running:
        attempt["outcome"] = INTERRUPTED
    return bool(running)


def _without_keys(attempt: dict[str, Any]) -> dict[str, Any]:
    request = attempt.get("request")
    return attempt | {"request": without_pasted_keys(request)} if isinstance(request, dict) else attempt


def _read(_key: str, value: bytes) -> list[dict[str, Any]]:
    return [_without_keys(attempt) for attempt in json.loads(value) if isinstance(attempt, dict)]


def open_attempts(shared: SharedMap) -> SharedTable[Attempt]:
    """Return a table of each certificate's latest attempt, by key, if that is running or has failed.

    A successful attempt is evident from the certificate itself.
    """
    return SharedTable(Entries(shared, PREFIX, _open_attempt))


def _open_attempt(_key: str, value: bytes) -> Attempt | None:
    """Return the latest attempt of an entry, if it is running or has failed."""
    attempts = json.loads(value)
    attempt = attempt_from_json(attempts[0]) if attempts else None
    return attempt if attempt is not None and attempt.failed_at is not None else None
