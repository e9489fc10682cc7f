"""The latest attempts at each certificate: steps, DNS records, what servers showed, the CA's last answer.

The leader writes them to the shared map when an order ends, and before that if it takes longer than a moment, so that
every node can show them. They contain no secrets: the values of TXT records were public for a while.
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
    """A publisher of every step to its listeners, immediately and in order. They must neither block nor raise."""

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
        """Log a step, and tell the listeners about it."""
        _log.debug("certificate " + step, key=id.key)
        for listener in (*self._listeners.get(None, ()), *self._listeners.get(id, ())):
            listener(id, step)


PREFIX = "attempt/"  # followed by the certificate's key
_MOST = 3  # attempts per certificate
_MOST_RECORDS, _MOST_SERVERS, _LONGEST = 20, 8, 500  # per attempt; the last is the maximum length of a text
_MOST_BYTES = 16 * 1024  # for all attempts at a certificate
_MOMENT = 0.25  # seconds that an attempt stays at a step until others see it: most orders never do
_PAUSE = 2.0  # seconds between writes about DNS records while an attempt is in progress
_KEPT = timedelta(days=14)
_BEGAN = b'[{"began":"'  # how an entry starts: with the latest attempt

RUNNING, ISSUED, DELETED, FAILED, INTERRUPTED = "running", "issued", "deleted", "failed", "interrupted"
REMOVED = "removed"  # not an attempt, but why there is no certificate: somebody has removed it from storage


class _Open(msgspec.Struct):
    """An attempt in progress."""

    record: dict[str, Any]
    earlier: list[dict[str, Any]]
    written: float  # trio.current_time() of the last write
    steps: int = -1  # that it had; -1: there was none


class Attempts:
    """Written by the leader, read by all nodes."""

    def __init__(self, shared: SharedMap, progress: IssuanceProgress, clock: Clock) -> None:
        self._shared, self._progress, self._clock = shared, progress, clock
        self._entries = Entries(shared, PREFIX, _read)
        self._open: dict[str, _Open] = {}
        self._stepped: dict[str, int] = {}  # how many steps an attempt had after its last one
        self._news = Bell()

    def of(self, id: CertificateId) -> Sequence[Mapping[str, Any]]:
        """Return the latest attempts, newest first. The node that runs one knows it before the shared map does."""
        attempt = self._open.get(id.key)
        if attempt is None:
            return self._entries.get(id.key) or []
        return [_without_keys(one) for one in (attempt.record, *attempt.earlier)]

    def following(self) -> AbstractContextManager[None]:
        """Record the steps of attempts while the block runs."""
        return self._progress.watched_by(self._see_step)

    async def run(self) -> None:
        """Show other nodes the steps of attempts in progress, forever."""
        while True:
            await self._news.wait()
            stepped, self._stepped = self._stepped, {}
            await trio.sleep(_MOMENT)
            for key, steps in stepped.items():
                attempt = self._open.get(key)
                if attempt is not None and attempt.steps < len(attempt.record["steps"]) == steps:
                    self._write(key, attempt)

    def announce(self, id: CertificateId, reason: str) -> None:
        """Show an attempt before `noted` records it, for callers that do not wait for the result."""
        self._write(id.key, self._new(id, reason))

    @contextmanager
    def noted(
        self, id: CertificateId, reason: str, success: str = ISSUED, *, request: Certificate | None = None
    ) -> Iterator[None]:
        """Record what happens in the block, and how it ends. A certificate has only one attempt at a time.

        `request` is what was requested, if there is no certificate that shows it: it is kept until there is one.
        """
        attempt = self._open[id.key] = self._new(id, reason)
        record, outcome = attempt.record, INTERRUPTED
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
        """Record that a certificate was removed from storage by hand, unless it had expired anyway."""
        life = life_of(certificate)
        if life is None or self._clock.now() < life.end:
            gone = self._new(certificate.id, "no longer in storage")
            gone.record |= {"ended": self.now(), "outcome": REMOVED, **_request(certificate)}
            self._write(certificate.id.key, gone)

    def watch(self, id: CertificateId, issuer: str, solver: Solver) -> None:
        """From now on, record what the solver does for the current attempt, and the issuer that has the order."""
        if (attempt := self._open.get(id.key)) is None:
            return
        attempt.record["issuer"], attempt.written = issuer, trio.current_time()  # it may have waited for its turn
        self._stepped[id.key] = len(attempt.record["steps"])  # the CA may be silent from the start
        self._news.ring()
        if isinstance(solver, DnsSolver):
            solver.observer = _Notes(self, id.key, attempt)

    async def interrupt(self, busy: Callable[[str], bool]) -> None:
        """As a new leader, mark attempts left running by earlier leaders as interrupted, unless their key is `busy`.

        Private keys that the first release left in requests are removed, too.
        """
        async for entry, value in Gently(self._shared.items(PREFIX)):
            if b'"running"' in value or b'"request"' in value:
                key = entry.removeprefix(PREFIX)
                found = self._entries.get(key) or []
                interrupted = not busy(key) and _interrupt(found)
                if interrupted or msgspec.json.encode(found) != value:
                    with suppress(Unavailable):  # no longer the leader
                        self._entries.put(key, found)

    async def cut_off(self, reason: str, step: Step) -> Sequence[CertificateId]:
        """Return the certificates whose latest attempt had that reason, and ended with its leader after that step."""
        found = []
        async for entry, value in Gently(self._shared.items(PREFIX)):
            key = entry.removeprefix(PREFIX)
            latest = next(iter(self._entries.get(key) or ()), {}) if reason.encode() in value else {}
            steps = {one.get("step") for one in latest.get("steps", ())}
            if latest.get("reason") == reason and latest.get("outcome") in {RUNNING, INTERRUPTED} and step in steps:
                found.append(CertificateId.from_key(key))
        return found

    def forget(self, id: CertificateId) -> None:
        """As the leader, delete the attempts at a certificate. Raises NotLeader, NoQuorum."""
        self._entries.remove(id.key)

    async def forget_old(self) -> None:
        """As the leader, delete attempts older than two weeks. Raises NotLeader, NoQuorum."""
        before = rfc3339(self._clock.passed() - _KEPT)
        old = _BEGAN + before.encode()
        async for entry, value in Gently(self._shared.items(PREFIX)):
            if value.startswith(_BEGAN) and value >= old:
                continue  # there may be one for each certificate, and reading them all would take long
            key = entry.removeprefix(PREFIX)
            found = self._entries.get(key)
            if not found or found[0].get("began", "") < before:
                self._entries.remove(key)

    def touch(self, key: str, attempt: _Open) -> None:
        """Show other nodes the progress so far, unless they received an update just now."""
        if trio.current_time() - attempt.written >= _PAUSE:
            self._write(key, attempt)

    def _new(self, id: CertificateId, reason: str) -> _Open:
        earlier = self._entries.get(id.key) or []
        latest = earlier[0] if earlier else {}
        if latest.get("outcome") == RUNNING and not (latest.get("steps") or latest.get("records")):
            del earlier[0]  # the announcement of this attempt
        _interrupt(earlier)
        for one in earlier:
            one.pop("request", None)
        record: dict[str, Any] = {"began": self.now(), "outcome": RUNNING, "reason": reason, "steps": [], "records": []}
        return _Open(record, earlier[: _MOST - 1], trio.current_time())

    def _see_step(self, id: CertificateId, step: Step) -> None:
        if (attempt := self._open.get(id.key)) is None:
            return
        attempt.record["steps"].append({"step": step.value, "at": self.now()})
        if step is Step.REVOKED:
            self._write(id.key, attempt)  # at once: the next leader goes on from there, see `cut_off`
        else:
            self._stepped[id.key] = len(attempt.record["steps"])
            self._news.ring()

    def _write(self, key: str, attempt: _Open) -> None:
        record = attempt.record
        attempt.written, attempt.steps = trio.current_time(), len(record["steps"])
        while len(value := msgspec.json.encode([record, *attempt.earlier])) > _MOST_BYTES:
            if attempt.earlier:
                attempt.earlier.pop()
            else:
                record = record | {"records": record["records"][: len(record["records"]) // 2]}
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
        """A value that takes another turn is recorded only once."""
        records = self.attempt.record["records"]
        noted = {"name": record.name, "value": record.value, "provider": record.provider, "servers": []}
        noted |= {"credentials": record.credentials} if record.credentials else {}
        if len(records) < _MOST_RECORDS and not any(one | {"servers": []} == noted for one in records):
            records.append(noted)
        self.attempts.touch(self.key, self.attempt)

    @override
    def seen(self, name: str, server: object, answer: ServerAnswer) -> None:
        """If a name has two values, its servers are recorded only once, with the first."""
        record = next((one for one in self.attempt.record["records"] if one["name"] == name), None)
        if record is None:
            return
        servers, text = record["servers"], str(server)
        noted = next((one for one in servers if one["server"] == text), None)
        if noted is None:
            if len(servers) >= _MOST_SERVERS:
                return
            servers.append(noted := {"server": text})
        if noted.get("words") != answer.words:
            noted |= {
                "complete": answer.complete,
                "words": shortened(answer.words, _LONGEST),
                "since": self.attempts.now(),
            }
            self.attempts.touch(self.key, self.attempt)


def _request(certificate: Certificate) -> dict[str, Any]:
    """Return what an attempt has of the certificate that it is about."""
    facts = certificate_to_json(certificate)
    return {"request": facts} if len(msgspec.json.encode([facts])) < _MOST_BYTES // 2 else {}


def _interrupt(attempts: Sequence[dict[str, Any]]) -> bool:
    """Mark running attempts as interrupted, and return whether there were any."""
    running = [one for one in attempts if one.get("outcome") == RUNNING]
    for one in running:
        one["outcome"] = INTERRUPTED
    return bool(running)


def _without_keys(attempt: dict[str, Any]) -> dict[str, Any]:
    request = attempt.get("request")
    return attempt | {"request": without_pasted_keys(request)} if isinstance(request, dict) else attempt


def _read(_key: str, value: bytes) -> list[dict[str, Any]]:
    return [_without_keys(one) for one in json.loads(value) if isinstance(one, dict)]


def open_attempts(shared: SharedMap) -> SharedTable[Attempt]:
    """Return a table of the latest attempts, by the certificate's key, except for successful ones.

    A certificate shows those.
    """
    return SharedTable(Entries(shared, PREFIX, _open_attempt))


def _open_attempt(_key: str, value: bytes) -> Attempt | None:
    """Return the latest attempt of an entry, if it is running or has failed."""
    found = json.loads(value)
    attempt = attempt_from_json(found[0]) if found else None
    return attempt if attempt is not None and attempt.failed_at is not None else None
