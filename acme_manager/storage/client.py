"""Requests to Vault with all that they take: a token, the right kind of engine, and further attempts."""

from __future__ import annotations

import heapq
import math
from collections.abc import AsyncIterator, Callable, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, contextmanager
from functools import partial
from itertools import count, islice
from typing import Any, NamedTuple

import structlog
import trio

from acme_manager.config.model import VaultConfig
from acme_manager.domain.runbook import runbook
from acme_manager.errors import StorageDenied, StorageUnavailable
from acme_manager.storage.errors import ErrorResponse, Need, NoResponse, in_our_words, may_pass, wait_after
from acme_manager.storage.login import Login
from acme_manager.storage.metrics import StorageMetrics
from acme_manager.storage.transport import Draft, VaultTransport

_log = structlog.get_logger(__name__)

Answer = Mapping[str, Any]
_CATCHING_UP = (0.05, 0.1, 0.2, 0.4, 0.8, 1.6)  # seconds; a standby is usually behind for some milliseconds
_SHUT_OUT = (
    "Vault denies all access to this engine. If the policy is correct, check token_policies and token_bound_cidrs of "
    "the AppRole, and storage.vault.secret_engine"
)
_URGENT = 0.5  # seconds, at most, until the next attempt at a request on which leadership depends
_DENIED_FOR = 600.0  # seconds
_ENGINE_AGAIN = 60.0  # seconds until a server that did not say what the engine is, is asked again


class VaultClient:
    """Sends requests to one engine. `config` has the pauses between attempts, and can be replaced."""

    def __init__(
        self, config: VaultConfig, transport: VaultTransport, login: Login, metrics: StorageMetrics, engine: str
    ) -> None:
        self.config = config
        self._transport, self._login, self._metrics, self._engine = transport, login, metrics, engine
        self._told = set[str]()  # what has been logged since Vault last answered
        self._away = False  # whether all attempts at a request have failed, and none has succeeded since
        self._disk_full = False  # whether it was when Vault last said why it refuses a request
        self._ask_engine = partial(transport.adapter.get, f"/v1/sys/internal/ui/mounts/{engine}")
        self._ask_engine_at = -math.inf
        self._denied: tuple[float, Need] | None = None  # the last denial, until somebody has allowed it
        self._shut_out = False  # whether the last denial was one of everything
        self._answered = trio.lowlevel.ParkingLot()  # for whoever waits for the next answer
        self.quota = Quota()

    async def ask(
        self,
        need: Need,
        request: Draft,
        *,
        abandon: bool = False,
        once: bool = False,
        urgent: bool = False,
        is_lasting: Callable[[ErrorResponse], bool] = lambda _: False,
    ) -> Answer:
        """Send a request. Retries temporary failures, unless `once` is set, and logs in again once after a 403.

        Raises StorageUnavailable and StorageDenied, and ErrorResponse for what only the operation can judge (400, 404).
        `is_lasting` names further responses that are raised as they are, although their status suggests a retry.
        Repeating writes is safe, because check-and-set lets only one attempt succeed.
        """
        doubtful, early = False, urgent  # early: the first answer to another request ends a pause
        pauses = _Pauses(self.config, once=once, away=self._away, urgent=urgent)
        place = self.quota.place(urgent=urgent)
        while True:
            try:
                async with self.quota.turn(place, self.config, patient=not once):
                    with _login_as_request():
                        answer = await self._ask_with_token(need, request, abandon)
            except (NoResponse, ErrorResponse) as error:
                if isinstance(error, ErrorResponse):
                    if error.limited and not once and self.quota.opens_in_time(place):
                        self._metrics.retries.inc()
                        continue  # giving up would only cost more, as callers start anew
                    if not may_pass(error) or is_lasting(error):
                        error.doubtful = doubtful
                        raise
                full = isinstance(error, ErrorResponse) and error.disk_full
                self._disk_full = self._disk_full or full
                pause = pauses.after(error)
                if pause is None and isinstance(error, ErrorResponse) and error.behind:
                    self._transport.seen.doubt()
                self._away = self._away or (pause is None and doubtful)  # one failure, as in `health`, proves little
                left = trio.current_effective_deadline() - trio.current_time()
                if pause is None or 0 < left <= pause:  # this says more than the caller's timeout would
                    self._tell("storage request failed", need, error)
                    said = in_our_words(error, need)
                    was_full = self._disk_full and not full
                    raise (
                        StorageUnavailable(f"{said}. The storage disk was full earlier: check its free space")
                        if was_full
                        else said
                    ) from error
                doubtful = True
                self._tell("storage request will be retried", need, error, retry_in=pause)
            else:
                self._away = self._disk_full = False
                self._told.clear()
                self._answered.unpark_all()
                return answer
            self._metrics.retries.inc()
            if early:
                with trio.move_on_after(pause) as scope:
                    await self._answered.park()
                early = scope.cancelled_caught
            else:
                await trio.sleep(pause)
            place = self.quota.place(urgent=urgent)

    def _tell(self, event: str, need: Need, error: Exception, **more: float) -> None:
        """Log a failure, each reason once until Vault answers again."""
        log = _log.debug if str(error) in self._told else _log.warning
        log(event, request=str(need), reason=str(error), told="storage", **more)
        self._told.add(str(error))

    async def _ask_with_token(self, need: Need, request: Draft, abandon: bool) -> Answer:
        token = await self._login.token()
        await self._check_engine()
        try:
            return await self._transport.run(request, abandon=abandon)
        except ErrorResponse as refusal:
            if refusal.status != 403:
                raise
            denied = in_our_words(refusal, need)
        if await self._login.replaced(token):
            try:
                return await self._transport.run(request, abandon=abandon)
            except ErrorResponse as refusal:
                if refusal.status != 403:
                    raise
            if self._login.uses:
                why = "the Vault token has reached its use limit, or lacks this permission"
                raise ErrorResponse(503, [f"{why}. {runbook()['token uses'].advice}"], {})
            self._login.note_denied()
            self._denied = trio.current_time(), need
            self._shut_out = await self._is_shut_out()
        raise StorageDenied(f"{denied}. {_SHUT_OUT}") if self._shut_out else denied

    async def look_at_rights(self) -> Mapping[str, str | None]:
        """Return the parts `rights` and `token uses` of `/ready`, each only if somebody has to do something."""
        found = dict[str, str | None]()
        if self._login.uses:
            found["token uses"] = f"each Vault token allows only {self._login.uses} requests"
        if self._denied is not None and await self._is_denied(*self._denied):
            found["rights"] = f"storage denies {self._denied[1]}"
        else:
            self._denied = None
        return found

    async def _is_denied(self, at: float, need: Need) -> bool:
        """Return whether Vault would deny that again. If it does not tell, a denial counts for ten minutes."""
        allowed = await self._ask_policy(need)
        return trio.current_time() < at + _DENIED_FOR if allowed is None else not allowed

    async def is_allowed(self, need: Need) -> bool:
        """Return whether the policy certainly allows an optional request. Asking is not reported as a denial."""
        return bool(await self._ask_policy(need))

    async def _ask_policy(self, need: Need) -> bool | None:
        """Return whether the policy allows a request; None if Vault does not tell."""
        ask = partial(self._transport.adapter.post, "/v1/sys/capabilities-self", json={"paths": [need.path]})
        try:
            allowed = (await self._transport.run(ask, abandon=True))["data"][need.path]
            return "root" in allowed or set(need.capability.split(", ")) <= set(allowed)
        except (NoResponse, ErrorResponse, KeyError, TypeError):
            return None

    async def _is_shut_out(self) -> bool:
        """Return whether even that is denied which any token may ask that has a right to the engine."""
        try:
            await self._transport.run(self._ask_engine, abandon=True)
        except ErrorResponse as refusal:
            return refusal.status == 403 and refusal.whose == "Vault"
        return False

    async def _check_engine(self) -> None:
        """Raise StorageUnavailable if the engine is not KV version 2; NoResponse, ErrorResponse if it does not tell.

        Version 1 carries out our writes, but keeps no versions. Any token that may use the engine may ask, whatever
        else its policy says.
        """
        if trio.current_time() < self._ask_engine_at:
            return
        try:
            answer = await self._transport.run(self._ask_engine, abandon=True)
        except ErrorResponse as refusal:
            if may_pass(refusal):
                raise
            self._ask_engine_at = trio.current_time() + _ENGINE_AGAIN  # the request itself will show what is wrong
            return
        found = answer.get("data") or {}
        kind, version = found.get("type", "kv"), (found.get("options") or {}).get("version", "1")
        if (kind, version) != ("kv", "2"):
            what = f"KV version {version}" if kind in {"kv", "generic"} else f"of type '{kind}'"
            raise StorageUnavailable(
                f"the engine at storage.vault.secret_engine ('{self._engine}') is {what}, but must be KV version 2: "
                "set it to a KV version 2 engine, and restart the server"
            )
        if self.config.namespace:
            health = await self._transport.look("sys/health?standbyok=true")
            version = str(health.get("version"))  # in which old ones show their edition; OpenBao began with 2
            if health.get("enterprise") is False or (version.startswith("1.") and "+ent" not in version):
                told = "this Vault edition has no namespaces, so the configured namespace has no effect"
                _log.warning(told, set=self.config.namespace)
        self._ask_engine_at = math.inf


@contextmanager
def _login_as_request() -> Iterator[None]:
    """Raise a login's refusal: Vault refuses it for the moment as other requests, as while its active node changes."""
    try:
        yield
    except StorageUnavailable as failure:
        if isinstance(failure.__cause__, ErrorResponse):
            raise failure.__cause__ from None
        raise


class _Pauses:
    """The pauses between the attempts at one request. A server that is `away` gets further ones only if it answers."""

    def __init__(self, config: VaultConfig, *, once: bool, away: bool, urgent: bool) -> None:
        planned = islice(config.pauses, 0 if once or away else config.retry_max)
        self._failed = _divided(planned) if urgent else planned
        self._behind = iter(_CATCHING_UP)

    def after(self, error: NoResponse | ErrorResponse) -> float | None:
        """Return the seconds to wait before the next attempt; None if there is none."""
        if isinstance(error, ErrorResponse) and error.limited:
            return None  # it has waited
        planned = next(self._behind if isinstance(error, ErrorResponse) and error.behind else self._failed, None)
        return None if planned is None else wait_after(error, planned)


def _divided(pauses: Iterator[float]) -> Iterator[float]:
    """Yield short pauses that take as long in all."""
    for pause in pauses:
        parts = math.ceil(pause / _URGENT) or 1
        yield from [pause / parts] * parts


_LONGEST = 180.0  # seconds that a request waits
_LATELY = 60.0  # seconds after a refusal in which the next one is no surprise
_Refusal = tuple[int, Sequence[str], Mapping[str, Any], float | None]  # what an ErrorResponse is made of


class PlaceInLine(NamedTuple):
    """A request's place in line, which it keeps however often it is refused."""

    later: bool  # than those that are urgent
    number: int
    until: float  # when it gives up


class Quota:
    """The line in which requests wait while a quota is used up, instead of each trying until it is lucky.

    Every request gets through until one is refused for a quota. Then nobody asks for a while. After that one request
    tries, and the more are answered, the more may be under way. Urgent ones don't count how many are, as those may take
    long.
    """

    def __init__(self) -> None:
        self._line: list[tuple[PlaceInLine, trio.Event]] = []  # a heap
        self._numbers = count()
        self._under_way, self._most = 0, math.inf
        self._opens = -math.inf
        self._refusal: _Refusal = 429, (), {}, None  # the last one
        self._refused_at = -math.inf

    @property
    def is_short(self) -> bool:
        """Whether a request was refused lately."""
        return trio.current_time() < self._refused_at + _LATELY

    def place(self, *, urgent: bool) -> PlaceInLine:
        """Return a place behind all that came before, or, if it is urgent, behind others that are."""
        return PlaceInLine(not urgent, next(self._numbers), trio.current_time() + _LONGEST)

    def opens_in_time(self, place: PlaceInLine) -> bool:
        """Return whether it makes sense to wait for the next attempt."""
        return self._opens < min(place.until, trio.current_effective_deadline())

    @asynccontextmanager
    async def turn(self, place: PlaceInLine, config: VaultConfig, *, patient: bool) -> AsyncIterator[None]:
        """Wait until it is this request's turn, and learn from its answer, which the block awaits.

        Raises the last refusal if there is no turn in time; without `patient`, if there is none at once.
        """
        at_once = not self._line and self._has_room(place) and not self._closed_for()
        if not at_once and not (patient and self.opens_in_time(place)):
            raise ErrorResponse(*self._refusal)
        if at_once:
            self._under_way += 1
        else:
            await self._wait(place)
        try:
            yield
        except ErrorResponse as refusal:
            if refusal.limited:
                self._refused(refusal, config)
            else:
                self._answered()
            raise
        except (NoResponse, StorageUnavailable):
            self._most = math.inf  # one after the other, it would take them long to find out
            raise
        else:
            self._answered()
        finally:
            self._leave()

    def _has_room(self, place: PlaceInLine) -> bool:
        return not place.later or self._under_way + 1 <= self._most

    def _closed_for(self) -> float:
        return max(0.0, self._opens - trio.current_time())

    async def _wait(self, place: PlaceInLine) -> None:
        """Wait for a turn while the quota is open. Whoever is first in line until then may be overtaken."""
        with trio.move_on_at(place.until):
            await self._line_up(place)
            while closed := self._closed_for():
                try:
                    await trio.sleep(closed)
                except trio.Cancelled:
                    self._leave()
                    raise
                self._under_way -= 1
                await self._line_up(place)
            return
        raise ErrorResponse(*self._refusal)

    async def _line_up(self, place: PlaceInLine) -> None:
        waiting = place, trio.Event()
        heapq.heappush(self._line, waiting)
        self._admit()
        if waiting[1].is_set():
            return
        try:
            await waiting[1].wait()
        except trio.Cancelled:
            if waiting[1].is_set():  # since the cancellation
                self._leave()
            else:
                self._line.remove(waiting)
                heapq.heapify(self._line)
            raise

    def _leave(self) -> None:
        self._under_way -= 1
        self._admit()

    def _admit(self) -> None:
        while self._line and self._has_room(self._line[0][0]):
            self._under_way += 1
            heapq.heappop(self._line)[1].set()

    def _answered(self) -> None:
        self._most = self._most + 1 / self._most if self._line else math.inf

    def _refused(self, refusal: ErrorResponse, config: VaultConfig) -> None:
        if not self.is_short:
            _log.warning(
                "requests to storage are delayed, because a Vault rate limit quota is exceeded. If this recurs, "
                "raise the quota in Vault",
                reason=str(refusal),
            )
        now = trio.current_time()
        self._refusal = refusal.status, refusal.errors, refusal.body, refusal.retry_after
        self._refused_at, self._most = now, 1
        if now >= self._opens:  # else it was sent before the last refusal came
            self._opens = now + wait_after(refusal, config.retry_wait_min)  # always: refused requests don't count
