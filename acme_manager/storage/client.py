"""Sends requests to Vault with authentication, an engine check, retries and rate limit handling."""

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
_CATCHING_UP = (0.05, 0.1, 0.2, 0.4, 0.8, 1.6)  # a standby usually lags by milliseconds
_SHUT_OUT = (
    "Vault denies all access to this engine. If the policy is correct, check token_policies and token_bound_cidrs of "
    "the AppRole, and storage.vault.secret_engine"
)
_URGENT = 0.5  # between attempts at a request on which leadership depends
_DENIED_FOR = 600.0
_ENGINE_AGAIN = 60.0  # after the server did not report the engine type


class VaultClient:
    """Sends requests to one secrets engine. `config` defines the backoff, and can be replaced."""

    def __init__(
        self, config: VaultConfig, transport: VaultTransport, login: Login, metrics: StorageMetrics, engine: str
    ) -> None:
        self.config = config
        self._transport = transport
        self._login = login
        self._metrics = metrics
        self._engine = engine
        self._told = set[str]()  # since Vault last responded
        self._away = False  # all attempts at a request failed, and none has succeeded since
        self._disk_full = False  # Vault has reported a full disk since the last success
        self._ask_engine = partial(transport.adapter.get, f"/v1/sys/internal/ui/mounts/{engine}")
        self._ask_engine_at = -math.inf
        self._denied: tuple[float, Need] | None = None  # until the policy allows the request
        self._shut_out = False  # the last denial covered the whole engine
        self._answered = trio.lowlevel.ParkingLot()  # tasks that wait for the next successful response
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
        """Send a request, retrying temporary failures unless `single_attempt` is set.

        Logs in again once after a 403. Raises StorageUnavailable and StorageDenied, and VaultResponseError for statuses
        that only the caller can judge (400, 404). `is_permanent_error` selects further responses that are raised
        unchanged, although their status suggests a retry. Repeating writes is safe, because check-and-set lets only one
        attempt succeed.
        """
        # With `wake_on_response`, the first response to another request ends the retry delay.
        may_have_succeeded = False
        wake_on_response = urgent
        backoff = _Pauses(self.config, once=once, away=self._away, urgent=urgent)
        ticket = self.quota.place(urgent=urgent)
        while True:
            try:
                async with self.quota.turn(ticket, self.config, patient=not once):
                    with _login_as_request():
                        response = await self._ask_with_token(need, request, abandon)
            except (NoResponse, ErrorResponse) as error:
                if isinstance(error, ErrorResponse):
                    if error.limited and not once and self.quota.opens_in_time(ticket):
                        self._metrics.retries.inc()
                        continue  # giving up would only cost more, as callers start anew
                    if not may_pass(error) or is_lasting(error):
                        error.doubtful = may_have_succeeded
                        raise
                is_disk_full = isinstance(error, ErrorResponse) and error.disk_full
                self._disk_full = self._disk_full or is_disk_full
                delay = backoff.after(error)
                if delay is None and isinstance(error, ErrorResponse) and error.behind:
                    self._transport.seen.doubt()
                self._away = self._away or (
                    delay is None and may_have_succeeded
                )  # one failure, as in `health`, proves little
                seconds_left = trio.current_effective_deadline() - trio.current_time()
                if delay is None or 0 < seconds_left <= delay:  # this says more than the caller's timeout would
                    self._tell("storage request failed", need, error)
                    storage_error = in_our_words(error, need)
                    raise self._add_disk_full_hint(storage_error, is_disk_full=is_disk_full) from error
                may_have_succeeded = True
                self._tell("storage request will be retried", need, error, retry_in=delay)
            else:
                self._away = self._disk_full = False
                self._told.clear()
                self._answered.unpark_all()
                return response
            self._metrics.retries.inc()
            if wake_on_response:
                with trio.move_on_after(delay) as scope:
                    await self._answered.park()
                wake_on_response = scope.cancelled_caught
            else:
                await trio.sleep(delay)
            ticket = self.quota.place(urgent=urgent)

    def _add_disk_full_hint(self, error: Exception, *, is_disk_full: bool) -> Exception:
        """Return the error, with a hint if Vault reported a full disk earlier but not in this response."""
        if self._disk_full and not is_disk_full:
            return StorageUnavailable(f"{error}. The storage disk was full earlier: check its free space")
        return error

    def _tell(self, event: str, need: Need, error: Exception, **more: float) -> None:
        """Log a failure. Each reason is a warning only once, until Vault responds again."""
        log = _log.debug if str(error) in self._told else _log.warning
        log(event, request=str(need), reason=str(error), told="storage", **more)
        self._told.add(str(error))

    async def _ask_with_token(self, need: Need, request: Draft, abandon: bool) -> Answer:
        token = await self._login.token()
        await self._check_engine()
        try:
            return await self._transport.run(request, abandon=abandon)
        except ErrorResponse as error:
            if error.status != 403:
                raise
            denied = in_our_words(error, need)
        if await self._login.replaced(token):
            try:
                return await self._transport.run(request, abandon=abandon)
            except ErrorResponse as error:
                if error.status != 403:
                    raise
            if self._login.uses:
                reason = "the Vault token has reached its use limit, or lacks this permission"
                raise ErrorResponse(503, [f"{reason}. {runbook()['token uses'].advice}"], {})
            self._login.note_denied()
            self._denied = trio.current_time(), need
            self._shut_out = await self._is_shut_out()
        raise StorageDenied(f"{denied}. {_SHUT_OUT}") if self._shut_out else denied

    async def look_at_rights(self) -> Mapping[str, str | None]:
        """Return the `rights` and `token uses` entries of `/ready`, each only if action is needed."""
        problems = dict[str, str | None]()
        if self._login.uses:
            problems["token uses"] = f"each Vault token allows only {self._login.uses} requests"
        if self._denied is not None and await self._is_denied(*self._denied):
            problems["rights"] = f"storage denies {self._denied[1]}"
        else:
            self._denied = None
        return problems

    async def _is_denied(self, at: float, need: Need) -> bool:
        """Return whether Vault would still deny the permission. If that is unknown, a denial counts for ten minutes."""
        is_allowed = await self._ask_policy(need)
        return trio.current_time() < at + _DENIED_FOR if is_allowed is None else not is_allowed

    async def is_allowed(self, need: Need) -> bool:
        """Return whether the policy certainly allows an optional request. Asking is not reported as a denial."""
        return bool(await self._ask_policy(need))

    async def _ask_policy(self, need: Need) -> bool | None:
        """Return whether the policy allows a request, or None if Vault does not report that."""
        build_request = partial(self._transport.adapter.post, "/v1/sys/capabilities-self", json={"paths": [need.path]})
        try:
            capabilities = (await self._transport.run(build_request, abandon=True))["data"][need.path]
            return "root" in capabilities or set(need.capability.split(", ")) <= set(capabilities)
        except (NoResponse, ErrorResponse, KeyError, TypeError):
            return None

    async def _is_shut_out(self) -> bool:
        """Return whether Vault denies even the mount lookup, which any token with access to the engine may do."""
        try:
            await self._transport.run(self._ask_engine, abandon=True)
        except ErrorResponse as error:
            return error.status == 403 and error.whose == "Vault"
        return False

    async def _check_engine(self) -> None:
        """Raise StorageUnavailable if the engine is not KV version 2.

        Version 1 accepts the writes, but keeps no versions. Any token that may use the engine may look it up, whatever
        else its policy says. Raises VaultNoResponseError or VaultResponseError if the lookup fails temporarily.
        """
        if trio.current_time() < self._ask_engine_at:
            return
        try:
            response = await self._transport.run(self._ask_engine, abandon=True)
        except ErrorResponse as error:
            if may_pass(error):
                raise
            self._ask_engine_at = trio.current_time() + _ENGINE_AGAIN  # the request itself will show what is wrong
            return
        mount = response.get("data") or {}
        kind = mount.get("type", "kv")
        version = (mount.get("options") or {}).get("version", "1")
        if (kind, version) != ("kv", "2"):
            description = f"KV version {version}" if kind in {"kv", "generic"} else f"of type '{kind}'"
            raise StorageUnavailable(
                f"the engine at storage.vault.secret_engine ('{self._engine}') is {description}, but must be KV "
                "version 2: set it to a KV version 2 engine, and restart the server"
            )
        if self.config.namespace:
            health = await self._transport.look("sys/health?standbyok=true")
            version = str(health.get("version"))  # old versions include their edition; OpenBao began with 2
            if health.get("enterprise") is False or (version.startswith("1.") and "+ent" not in version):
                message = "this Vault edition has no namespaces, so the configured namespace has no effect"
                _log.warning(message, set=self.config.namespace)
        self._ask_engine_at = math.inf


@contextmanager
def _login_as_request() -> Iterator[None]:
    """Re-raise the Vault response behind a temporary login failure, so that the login is retried like a request.

    Vault rejects logins like other requests, for example while its active node changes.
    """
    try:
        yield
    except StorageUnavailable as failure:
        if isinstance(failure.__cause__, ErrorResponse):
            raise failure.__cause__ from None
        raise


class _Pauses:
    """The retry delays of one request. An unreachable server gets further attempts only if it responds."""

    def __init__(self, config: VaultConfig, *, once: bool, away: bool, urgent: bool) -> None:
        delays = islice(config.pauses, 0 if once or away else config.retry_max)
        self._failed = _divided(delays) if urgent else delays
        self._behind = iter(_CATCHING_UP)

    def after(self, error: NoResponse | ErrorResponse) -> float | None:
        """Return the seconds to wait before the next attempt; None if there is none."""
        if isinstance(error, ErrorResponse) and error.limited:
            return None  # the request has already waited in the rate limit queue
        delay = next(self._behind if isinstance(error, ErrorResponse) and error.behind else self._failed, None)
        return None if delay is None else wait_after(error, delay)


def _divided(pauses: Iterator[float]) -> Iterator[float]:
    """Split each delay into short delays with the same total duration."""
    for delay in pauses:
        parts = math.ceil(delay / _URGENT) or 1
        yield from [delay / parts] * parts


_LONGEST = 180.0
_LATELY = 60.0  # how long a rate limit error counts as recent
_Refusal = tuple[int, Sequence[str], Mapping[str, Any], float | None]


class PlaceInLine(NamedTuple):
    """A request's position in the rate limit queue, which it keeps however often it is rate limited."""

    later: bool  # sorts after urgent requests
    number: int
    until: float


class Quota:
    """Queues requests while a Vault rate limit quota is exceeded, so that they don't all retry independently.

    Every request passes until one is rate limited. Then no request is sent for a while. After that, one request is
    sent, and the concurrency limit grows with each response. Urgent requests ignore the concurrency limit, because the
    requests in flight may take long.
    """

    def __init__(self) -> None:
        self._line: list[tuple[PlaceInLine, trio.Event]] = []  # a heap
        self._numbers = count()
        self._under_way = 0
        self._most = math.inf
        self._opens = -math.inf
        self._refusal: _Refusal = 429, (), {}, None
        self._refused_at = -math.inf

    @property
    def is_short(self) -> bool:
        """Whether a request was rate limited recently."""
        return trio.current_time() < self._refused_at + _LATELY

    def place(self, *, urgent: bool) -> PlaceInLine:
        """Return a ticket behind all earlier ones. An urgent ticket is only behind other urgent ones."""
        return PlaceInLine(not urgent, next(self._numbers), trio.current_time() + _LONGEST)

    def opens_in_time(self, place: PlaceInLine) -> bool:
        """Return whether the queue reopens before the ticket or the caller times out."""
        return self._opens < min(place.until, trio.current_effective_deadline())

    @asynccontextmanager
    async def turn(self, place: PlaceInLine, config: VaultConfig, *, patient: bool) -> AsyncIterator[None]:
        """Wait for the ticket's turn, then adjust the limit to the outcome of the request that the block sends.

        Raises the last rate limit error if the turn does not come in time, or, without `may_wait`, immediately.
        """
        can_send_now = not self._line and self._has_room(place) and not self._closed_for()
        if not can_send_now and not (patient and self.opens_in_time(place)):
            raise ErrorResponse(*self._refusal)
        if can_send_now:
            self._under_way += 1
        else:
            await self._wait(place)
        try:
            yield
        except ErrorResponse as error:
            if error.limited:
                self._refused(error, config)
            else:
                self._answered()
            raise
        except (NoResponse, StorageUnavailable):
            self._most = math.inf  # otherwise queued requests would discover the outage one at a time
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
        """Wait until the ticket has a slot and the queue is open. Until then, the first ticket may be overtaken."""
        with trio.move_on_at(place.until):
            await self._line_up(place)
            while closed_seconds := self._closed_for():
                try:
                    await trio.sleep(closed_seconds)
                except trio.Cancelled:
                    self._leave()
                    raise
                self._under_way -= 1
                await self._line_up(place)
            return
        raise ErrorResponse(*self._refusal)

    async def _line_up(self, place: PlaceInLine) -> None:
        admitted = trio.Event()
        waiter = place, admitted
        heapq.heappush(self._line, waiter)
        self._admit()
        if admitted.is_set():
            return
        try:
            await admitted.wait()
        except trio.Cancelled:
            if admitted.is_set():  # after the cancellation
                self._leave()
            else:
                self._line.remove(waiter)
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
        self._refused_at = now
        self._most = 1
        if now >= self._opens:  # otherwise the request was sent before the last rate limit error
            self._opens = now + wait_after(refusal, config.retry_wait_min)  # always: refused requests don't count
