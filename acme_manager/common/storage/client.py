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

from acme_manager.common.config.model import VaultConfig
from acme_manager.common.errors import StorageDenied, StorageUnavailable
from acme_manager.common.storage.errors import (
    RequiredPermission,
    VaultNoResponseError,
    VaultResponseError,
    compute_retry_delay,
    is_transient_error,
    translate_vault_error,
)
from acme_manager.common.storage.login import VaultLoginManager
from acme_manager.common.storage.metrics import StorageMetrics
from acme_manager.common.storage.transport import RequestBuilder, VaultTransport
from acme_manager.domain.alerts.runbook import load_runbook_entries

_log = structlog.get_logger(__name__)

VaultResponse = Mapping[str, Any]
_STANDBY_LAG_BACKOFF_SECONDS = (0.05, 0.1, 0.2, 0.4, 0.8, 1.6)  # a standby usually lags by milliseconds
_ENGINE_DENIED_ADVICE = (
    "Vault denies all access to this engine. If the policy is correct, check token_policies and token_bound_cidrs of "
    "the AppRole, and storage.vault.secret_engine"
)
_MAX_URGENT_DELAY_SECONDS = 0.5  # between attempts at a request on which leadership depends
_DENIAL_EXPIRY_SECONDS = 600.0
_ENGINE_RECHECK_SECONDS = 60.0  # after the server did not report the engine type


class VaultClient:
    """Sends requests to one secrets engine. `config` defines the backoff, and can be replaced."""

    def __init__(
        self,
        config: VaultConfig,
        transport: VaultTransport,
        login: VaultLoginManager,
        metrics: StorageMetrics,
        engine: str,
    ) -> None:
        self.config = config
        self._transport = transport
        self._login = login
        self._metrics = metrics
        self._engine = engine
        self._logged_errors = set[str]()  # since Vault last responded
        self._is_unreachable = False  # all attempts at a request failed, and none has succeeded since
        self._was_disk_full = False  # Vault has reported a full disk since the last success
        self._build_mount_request = partial(transport.adapter.get, f"/v1/sys/internal/ui/mounts/{engine}")
        self._next_engine_check_at = -math.inf
        self._last_denial: tuple[float, RequiredPermission] | None = None  # until the policy allows the request
        self._is_engine_denied = False  # the last denial covered the whole engine
        self._response_waiters = trio.lowlevel.ParkingLot()  # tasks that wait for the next successful response
        self.rate_limit_queue = RateLimitQueue()

    async def send_request(
        self,
        permission: RequiredPermission,
        request: RequestBuilder,
        *,
        abandon_on_cancel: bool = False,
        single_attempt: bool = False,
        urgent: bool = False,
        is_optional: bool = False,
        is_permanent_error: Callable[[VaultResponseError], bool] = lambda _: False,
    ) -> VaultResponse:
        """Send a request, retrying temporary failures unless `single_attempt` is set.

        Logs in again once after a 403. Raises StorageUnavailable and StorageDenied, and VaultResponseError for statuses
        that only the caller can judge (400, 404). `is_permanent_error` selects further responses that are raised
        unchanged, although their status suggests a retry. Repeating writes is safe, because check-and-set lets only one
        attempt succeed. If the policy denies a request that `is_optional`, the response is empty, and nothing alerts.
        """
        # With `wake_on_response`, the first response to another request ends the retry delay.
        may_have_succeeded = False
        wake_on_response = urgent
        backoff = _RequestBackoff(
            self.config, single_attempt=single_attempt, is_unreachable=self._is_unreachable, urgent=urgent
        )
        ticket = self.rate_limit_queue.issue_ticket(urgent=urgent)
        while True:
            try:
                async with self.rate_limit_queue.acquire_request_slot(ticket, self.config, may_wait=not single_attempt):
                    with _unwrap_login_errors():
                        response = await self._send_authenticated(permission, request, abandon_on_cancel, is_optional)
            except (VaultNoResponseError, VaultResponseError) as error:
                if isinstance(error, VaultResponseError):
                    if (
                        error.is_rate_limited
                        and not single_attempt
                        and self.rate_limit_queue.opens_before_deadline(ticket)
                    ):
                        self._metrics.retries.inc()
                        continue  # giving up would only cost more, as callers start anew
                    if not is_transient_error(error) or is_permanent_error(error):
                        error.may_have_succeeded = may_have_succeeded
                        raise
                is_disk_full = isinstance(error, VaultResponseError) and error.is_disk_full
                self._was_disk_full = self._was_disk_full or is_disk_full
                delay = backoff.next_retry_delay(error)
                if delay is None and isinstance(error, VaultResponseError) and error.is_standby_lagging:
                    self._transport.consistency.mark_index_unreliable()
                # One failure, as in `health`, proves little.
                self._is_unreachable = self._is_unreachable or (delay is None and may_have_succeeded)
                seconds_left = trio.current_effective_deadline() - trio.current_time()
                if delay is None or 0 < seconds_left <= delay:  # this says more than the caller's timeout would
                    self._log_request_failure("storage request failed", permission, error)
                    storage_error = translate_vault_error(error, permission)
                    raise self._add_disk_full_hint(storage_error, is_disk_full=is_disk_full) from error
                may_have_succeeded = True
                self._log_request_failure("storage request will be retried", permission, error, retry_in=delay)
            else:
                self._is_unreachable = self._was_disk_full = False
                self._logged_errors.clear()
                self._response_waiters.unpark_all()
                return response
            self._metrics.retries.inc()
            if wake_on_response:
                with trio.move_on_after(delay) as scope:
                    await self._response_waiters.park()
                wake_on_response = scope.cancelled_caught
            else:
                await trio.sleep(delay)
            ticket = self.rate_limit_queue.issue_ticket(urgent=urgent)

    def _add_disk_full_hint(self, error: Exception, *, is_disk_full: bool) -> Exception:
        """Return the error, with a hint if Vault reported a full disk earlier but not in this response."""
        if self._was_disk_full and not is_disk_full:
            return StorageUnavailable(f"{error}. The storage disk was full earlier: check its free space")
        return error

    def _log_request_failure(
        self, event: str, permission: RequiredPermission, error: Exception, **log_fields: float
    ) -> None:
        """Log a failure. Each reason is a warning only once, until Vault responds again."""
        log = _log.debug if str(error) in self._logged_errors else _log.warning
        log(event, request=str(permission), reason=str(error), alerted_as="storage", **log_fields)
        self._logged_errors.add(str(error))

    async def _send_authenticated(
        self, permission: RequiredPermission, request: RequestBuilder, abandon_on_cancel: bool, is_optional: bool
    ) -> VaultResponse:
        send = partial(
            self._transport.send_request, request, abandon_on_cancel=abandon_on_cancel, is_read=permission.is_read
        )
        token = await self._login.get_token()
        await self._require_kv_v2_engine()
        try:
            return await send()
        except VaultResponseError as error:
            if error.status != 403:
                raise
            denied = translate_vault_error(error, permission)
        if is_optional and await self._is_token_valid(token):  # a needless login may spend a use of the secret ID
            return {}
        if await self._login.replace_rejected_token(token):
            try:
                return await send()
            except VaultResponseError as error:
                if error.status != 403:
                    raise
            if is_optional:
                return {}
            if self._login.max_token_uses:
                reason = "the Vault token has reached its use limit, or lacks this permission"
                raise VaultResponseError(503, [f"{reason}. {load_runbook_entries()['token uses'].advice}"], {})
            self._login.record_policy_denial()
            self._last_denial = trio.current_time(), permission
            self._is_engine_denied = await self._is_engine_access_denied()
        raise StorageDenied(f"{denied}. {_ENGINE_DENIED_ADVICE}") if self._is_engine_denied else denied

    async def check_permissions(self) -> Mapping[str, str | None]:
        """Return the `rights` and `token uses` entries of `/ready`, each only if action is needed."""
        problems = dict[str, str | None]()
        if self._login.max_token_uses:
            problems["token uses"] = f"each Vault token allows only {self._login.max_token_uses} requests"
        if self._last_denial is not None and await self._is_still_denied(*self._last_denial):
            problems["rights"] = f"storage denies {self._last_denial[1]}"
        else:
            self._last_denial = None
        return problems

    async def _is_still_denied(self, denied_at: float, permission: RequiredPermission) -> bool:
        """Return whether Vault would still deny the permission. If that is unknown, a denial counts for ten minutes."""
        is_allowed = await self._query_policy_allows(permission)
        return trio.current_time() < denied_at + _DENIAL_EXPIRY_SECONDS if is_allowed is None else not is_allowed

    async def _is_token_valid(self, token: str) -> bool:
        """Return whether Vault still accepts a token for the mount lookup, which needs no rule in the policy."""
        try:
            await self._transport.send_request(self._build_mount_request, abandon_on_cancel=True)
        except VaultResponseError as error:
            if is_transient_error(error):
                raise
            return False
        return token == self._transport.adapter.token  # another task may have logged in meanwhile

    async def _query_policy_allows(self, permission: RequiredPermission) -> bool | None:
        """Return whether the policy allows a request, or None if Vault does not report that."""
        build_request = partial(
            self._transport.adapter.post, "/v1/sys/capabilities-self", json={"paths": [permission.path]}
        )
        try:
            capabilities = (await self._transport.send_request(build_request, abandon_on_cancel=True))["data"][
                permission.path
            ]
            return "root" in capabilities or set(permission.capability.split(", ")) <= set(capabilities)
        except (VaultNoResponseError, VaultResponseError, KeyError, TypeError):
            return None

    async def _is_engine_access_denied(self) -> bool:
        """Return whether Vault denies even the mount lookup, which any token with access to the engine may do."""
        try:
            await self._transport.send_request(self._build_mount_request, abandon_on_cancel=True)
        except VaultResponseError as error:
            return error.status == 403 and error.backend_name == "Vault"
        return False

    async def _require_kv_v2_engine(self) -> None:
        """Raise StorageUnavailable if the engine is not KV version 2.

        Version 1 accepts the writes, but keeps no versions. Any token that may use the engine may look it up, whatever
        else its policy says. Raises VaultNoResponseError or VaultResponseError if the lookup fails temporarily.
        """
        if trio.current_time() < self._next_engine_check_at:
            return
        try:
            response = await self._transport.send_request(self._build_mount_request, abandon_on_cancel=True)
        except VaultResponseError as error:
            if is_transient_error(error):
                raise
            # The request itself will show what is wrong.
            self._next_engine_check_at = trio.current_time() + _ENGINE_RECHECK_SECONDS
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
            health = await self._transport.get_unauthenticated("sys/health?standbyok=true")
            version = str(health.get("version"))  # old versions include their edition; OpenBao began with 2
            if health.get("enterprise") is False or (version.startswith("1.") and "+ent" not in version):
                message = "this Vault edition has no namespaces, so the configured namespace has no effect"
                _log.warning(message, set=self.config.namespace)
        self._next_engine_check_at = math.inf


@contextmanager
def _unwrap_login_errors() -> Iterator[None]:
    """Re-raise the Vault response behind a temporary login failure, so that the login is retried like a request.

    Vault rejects logins like other requests, for example while its active node changes.
    """
    try:
        yield
    except StorageUnavailable as failure:
        if isinstance(failure.__cause__, VaultResponseError):
            raise failure.__cause__ from None
        raise


class _RequestBackoff:
    """The retry delays of one request. An unreachable server gets further attempts only if it responds."""

    def __init__(self, config: VaultConfig, *, single_attempt: bool, is_unreachable: bool, urgent: bool) -> None:
        delays = islice(config.backoff, 0 if single_attempt or is_unreachable else config.retry_max)
        self._failure_delays = _split_into_short_delays(delays) if urgent else delays
        self._lag_delays = iter(_STANDBY_LAG_BACKOFF_SECONDS)

    def next_retry_delay(self, error: VaultNoResponseError | VaultResponseError) -> float | None:
        """Return the seconds to wait before the next attempt; None if there is none."""
        if isinstance(error, VaultResponseError) and error.is_rate_limited:
            return None  # the request has already waited in the rate limit queue
        delay = next(
            self._lag_delays
            if isinstance(error, VaultResponseError) and error.is_standby_lagging
            else self._failure_delays,
            None,
        )
        return None if delay is None else compute_retry_delay(error, delay)


def _split_into_short_delays(delays: Iterator[float]) -> Iterator[float]:
    """Split each delay into short delays with the same total duration."""
    for delay in delays:
        parts = math.ceil(delay / _MAX_URGENT_DELAY_SECONDS) or 1
        yield from [delay / parts] * parts


_MAX_QUEUE_WAIT_SECONDS = 180.0
_RATE_LIMIT_MEMORY_SECONDS = 60.0  # how long a rate limit error counts as recent
_ResponseErrorArgs = tuple[int, Sequence[str], Mapping[str, Any], float | None]


class RateLimitQueueTicket(NamedTuple):
    """A request's position in the rate limit queue, which it keeps however often it is rate limited."""

    is_low_priority: bool  # sorts after urgent requests
    number: int
    deadline: float


class RateLimitQueue:
    """Queues requests while a Vault rate limit quota is exceeded, so that they don't all retry independently.

    Every request passes until one is rate limited. Then no request is sent for a while. After that, one request is
    sent, and the concurrency limit grows with each response. Urgent requests ignore the concurrency limit, because the
    requests in flight may take long.
    """

    def __init__(self) -> None:
        self._waiters: list[tuple[RateLimitQueueTicket, trio.Event]] = []  # a heap
        self._numbers = count()
        self._in_flight = 0
        self._max_in_flight = math.inf
        self._opens_at = -math.inf
        self._last_error_args: _ResponseErrorArgs = 429, (), {}, None
        self._rate_limited_at = -math.inf

    @property
    def was_recently_limited(self) -> bool:
        """Whether a request was rate limited recently."""
        return trio.current_time() < self._rate_limited_at + _RATE_LIMIT_MEMORY_SECONDS

    def issue_ticket(self, *, urgent: bool) -> RateLimitQueueTicket:
        """Return a ticket behind all earlier ones. An urgent ticket is only behind other urgent ones."""
        return RateLimitQueueTicket(not urgent, next(self._numbers), trio.current_time() + _MAX_QUEUE_WAIT_SECONDS)

    def opens_before_deadline(self, ticket: RateLimitQueueTicket) -> bool:
        """Return whether the queue reopens before the ticket or the caller times out."""
        return self._opens_at < min(ticket.deadline, trio.current_effective_deadline())

    @asynccontextmanager
    async def acquire_request_slot(
        self, ticket: RateLimitQueueTicket, config: VaultConfig, *, may_wait: bool
    ) -> AsyncIterator[None]:
        """Wait for the ticket's turn, then adjust the limit to the outcome of the request that the block sends.

        Raises the last rate limit error if the turn does not come in time, or, without `may_wait`, immediately.
        """
        can_send_now = not self._waiters and self._has_free_slot(ticket) and not self._seconds_until_open()
        if not can_send_now and not (may_wait and self.opens_before_deadline(ticket)):
            raise VaultResponseError(*self._last_error_args)
        if can_send_now:
            self._in_flight += 1
        else:
            await self._wait_for_open_slot(ticket)
        try:
            yield
        except VaultResponseError as error:
            if error.is_rate_limited:
                self._throttle_after_rate_limit(error, config)
            else:
                self._raise_concurrency_limit()
            raise
        except (VaultNoResponseError, StorageUnavailable):
            self._max_in_flight = math.inf  # otherwise queued requests would discover the outage one at a time
            raise
        else:
            self._raise_concurrency_limit()
        finally:
            self._release_slot()

    def _has_free_slot(self, ticket: RateLimitQueueTicket) -> bool:
        return not ticket.is_low_priority or self._in_flight + 1 <= self._max_in_flight

    def _seconds_until_open(self) -> float:
        return max(0.0, self._opens_at - trio.current_time())

    async def _wait_for_open_slot(self, ticket: RateLimitQueueTicket) -> None:
        """Wait until the ticket has a slot and the queue is open. Until then, the first ticket may be overtaken."""
        with trio.move_on_at(ticket.deadline):
            await self._enqueue_and_wait(ticket)
            while closed_seconds := self._seconds_until_open():
                try:
                    await trio.sleep(closed_seconds)
                except trio.Cancelled:
                    self._release_slot()
                    raise
                self._in_flight -= 1
                await self._enqueue_and_wait(ticket)
            return
        raise VaultResponseError(*self._last_error_args)

    async def _enqueue_and_wait(self, ticket: RateLimitQueueTicket) -> None:
        admitted = trio.Event()
        waiter = ticket, admitted
        heapq.heappush(self._waiters, waiter)
        self._admit_waiters()
        if admitted.is_set():
            return
        try:
            await admitted.wait()
        except trio.Cancelled:
            if admitted.is_set():  # after the cancellation
                self._release_slot()
            else:
                self._waiters.remove(waiter)
                heapq.heapify(self._waiters)
            raise

    def _release_slot(self) -> None:
        self._in_flight -= 1
        self._admit_waiters()

    def _admit_waiters(self) -> None:
        while self._waiters and self._has_free_slot(self._waiters[0][0]):
            self._in_flight += 1
            heapq.heappop(self._waiters)[1].set()

    def _raise_concurrency_limit(self) -> None:
        self._max_in_flight = self._max_in_flight + 1 / self._max_in_flight if self._waiters else math.inf

    def _throttle_after_rate_limit(self, error: VaultResponseError, config: VaultConfig) -> None:
        if not self.was_recently_limited:
            _log.warning(
                "requests to storage are delayed, because a Vault rate limit quota is exceeded. If this recurs, "
                "raise the quota in Vault",
                reason=str(error),
            )
        now = trio.current_time()
        self._last_error_args = error.status, error.errors, error.body, error.retry_after
        self._rate_limited_at = now
        self._max_in_flight = 1
        if now >= self._opens_at:  # otherwise the request was sent before the last rate limit error
            # The delay applies always: refused requests don't count.
            self._opens_at = now + compute_retry_delay(error, config.retry_wait_min)
