"""The ACME client: directory, nonces, signed requests, retries and error conversion (RFC 8555 section 6)."""

from __future__ import annotations

import math
import re
from collections import deque
from collections.abc import Awaitable, Callable, Mapping
from contextlib import nullcontext
from copy import copy
from functools import partial
from typing import Any, Concatenate, ParamSpec, TypeVar

import attrs
import msgspec
import trio
from acme import messages
from josepy.errors import DeserializationError
from msgspec.structs import replace
from prometheus_client import CollectorRegistry

from acme_manager.common.config.model import CommonConfig, IssuerConfig
from acme_manager.common.errors import (
    IN_CONFIG_FILE_HINT,
    AcmeManagerError,
    IssuanceFailed,
    IssuerRateLimited,
    IssuerUnavailable,
)
from acme_manager.common.util.backoff import Backoff
from acme_manager.common.util.clock import SystemClock
from acme_manager.domain.orders.causes import is_paused_names_problem
from acme_manager.domain.text.encoding import parse_json_object_or_none
from acme_manager.server.issuance.jws import CaAccount
from acme_manager.server.issuance.metrics import IssuanceMetrics
from acme_manager.server.issuance.responses import (
    CaResourceNotFound,
    NonAcmeResponse,
    build_response_error,
    find_acme_problem,
    is_acme_success,
)
from acme_manager.server.issuance.transport import CaResponse, CaTransport, CaUnreachable, open_ca_transport

P = ParamSpec("P")
T = TypeVar("T")
_DIRECTORY_CACHE_SECONDS = 3600.0
_MAX_NONCE_ATTEMPTS = 20  # test CAs reject every second nonce; even then only one order in a million fails
_MAX_CACHED_NONCES = 32  # CAs forget old nonces; with more, a larger share would be rejected
_NONCE_PATTERN = re.compile(r"[A-Za-z0-9_-]{1,512}={0,2}")
_DIRECTORY_PROBE_TIMEOUT_SECONDS = 20.0  # for a CA that is not configured yet
MAX_RETRY_WAIT_SECONDS = 120.0  # an order that waits longer blocks other orders
_BUSY_STATUSES = frozenset({429, 503})


@attrs.define(eq=False)
class _CaEndpointCache:
    """Caches the CA's directory, and whether a proxy in front of the CA rejects HEAD requests."""

    directory: messages.Directory | None = None
    stale_at: float = 0.0
    rejects_head: bool = False
    fetch_lock: trio.Lock = attrs.field(factory=trio.Lock)


class AcmeClient:
    """Sends ACME requests to one CA, with nonce handling and retries.

    All methods raise only IssuanceFailed, IssuerRateLimited or IssuerUnavailable. The parameter `action` describes the
    request in error messages, such as `new order`.
    """

    def __init__(self, transport: CaTransport, retry_policy: CaRetryPolicy) -> None:
        self.issuer = transport.issuer
        self.retry_policy = retry_policy
        self.transport = transport
        self._nonces = deque[str](maxlen=_MAX_CACHED_NONCES)  # the newest is used first, as old nonces expire
        self._cache = _CaEndpointCache()

    def with_deadline(self, deadline: float) -> AcmeClient:
        """Return a copy of the client that does not retry requests after `deadline`, a monotonic time."""
        client = copy(self)
        client.retry_policy = replace(self.retry_policy, deadline=deadline)
        return client

    async def get_directory(self, *, refresh: bool = False) -> messages.Directory:
        """Return the CA's directory, which is fetched again after an hour or if `refresh` is set."""
        cache = self._cache
        # A health check must not wait for the retries of another request.
        async with nullcontext() if refresh and cache.fetch_lock.locked() else cache.fetch_lock:
            if cache.directory is None or refresh or trio.current_time() >= cache.stale_at:
                cache.directory = await self._fetch_directory()
                cache.stale_at = trio.current_time() + _DIRECTORY_CACHE_SECONDS
            return cache.directory

    async def require_resource_url(self, resource: str) -> str:
        """Return the URL of a directory resource, such as `newOrder`. Raises IssuanceFailed if the CA lacks it."""
        url = await self.find_resource_url(resource)
        if not url:
            raise IssuanceFailed(
                f"issuer '{self.issuer}': the CA does not support the ACME operation '{resource}', which is missing "
                "from its ACME directory. Check the issuer's ca_dir_url, or ask the CA's operator"
            )
        return url

    async def find_resource_url(self, resource: str) -> str:
        """Return the URL of an optional directory resource, or "" if the CA lacks it."""
        url = (await self.get_directory()).to_partial_json().get(resource)
        return url if isinstance(url, str) else ""

    async def get_unsigned(self, action: str, url: str) -> CaResponse | None:
        """Fetch a resource that requires no signature. Return None if the CA reports that there is none."""
        response = await self._send_with_retries(
            action, self.retry_policy, partial(self.transport.send_request, "GET", url)
        )
        if response.status == 404 and find_acme_problem(response) is not None:
            return None
        if not response.ok:
            raise self._handle_error_response(action, response)
        return response

    async def post_signed(
        self,
        action: str,
        url: str,
        payload: Mapping[str, Any] | None,
        account: CaAccount,
        *,
        accept: str = "",
        max_retries: int | None = None,
        expect_replica_lag: bool = False,
        find_lost_response: Callable[[], Awaitable[CaResponse | None]] | None = None,
    ) -> CaResponse:
        """Send a signed request and return its successful response. With `payload` None, send a POST-as-GET.

        Each retry is signed again, with a new nonce. `max_retries` overrides the configured number of retries.

        Set `expect_replica_lag` for a resource that exists at the CA, but maybe not yet on all of its replicas. Then a
        404 is retried, and errors that are unrelated to the resource are raised as IssuerUnavailable.

        `find_lost_response` is called before a retry if the CA may have processed the request although the response was
        lost. Its result, unless None, is used as the response.
        """
        statuses = self.retry_policy.statuses | {404} if expect_replica_lag else self.retry_policy.statuses
        retry_limit = self.retry_policy.max_retries if max_retries is None else max_retries
        policy = replace(self.retry_policy, max_retries=retry_limit, statuses=statuses)
        content = b"" if payload is None else msgspec.json.encode(payload)
        send_attempt = partial(
            self._sign_and_send, url, content, payload, account, accept, at_most_once=policy.max_retries == 0
        )
        try:
            response = await self._send_with_retries(action, policy, send_attempt, find_lost_response)
            if is_acme_success(response):
                return response
            raise self._handle_error_response(action, response)
        except (CaResourceNotFound, IssuerRateLimited) as error:
            if not expect_replica_lag:
                raise
            raise to_transient_error(error) from error

    async def _send_with_retries(
        self,
        action: str,
        policy: CaRetryPolicy,
        send_attempt: Callable[[], Awaitable[CaResponse]],
        find_lost_response: Callable[[], Awaitable[CaResponse | None]] | None = None,
    ) -> CaResponse:
        """Repeat a request until its response needs no retry, and return that response.

        If the policy doesn't allow the next wait, the error is raised immediately, with the CA's Retry-After.
        """
        retries = 0
        reconnected = False
        may_have_succeeded = False
        while True:
            error: AcmeManagerError
            lost_response = (
                await find_lost_response() if may_have_succeeded and find_lost_response is not None else None
            )
            if lost_response is not None:
                return lost_response
            try:
                response = await send_attempt()
            except CaUnreachable as connection_error:
                if connection_error.permanent:
                    raise
                error = connection_error
                retry_after = None
                may_have_succeeded = may_have_succeeded or connection_error.maybe_sent
                if connection_error.stale_connection and not reconnected and policy.max_retries:
                    reconnected = True
                    continue
            else:
                if not policy.should_retry_status(response.status):
                    return response
                error = build_response_error(self.issuer, action, response)
                retry_after = response.retry_after
                may_have_succeeded = response.status >= 500 and response.status not in _BUSY_STATUSES
            if retries >= policy.max_retries or (
                isinstance(error, IssuanceFailed) and is_paused_names_problem(error.problem)
            ):
                raise error
            wait_seconds = (
                Backoff(policy.wait_min, policy.wait_max).get_delay(retries) if retry_after is None else retry_after
            )
            if not policy.can_wait(wait_seconds):
                raise error
            await trio.sleep(wait_seconds)
            retries += 1

    def parse_json_response(
        self,
        action: str,
        response: CaResponse,
        parser: Callable[Concatenate[Mapping[str, Any], P], T],
        *args: P.args,
        **kwargs: P.kwargs,
    ) -> T:
        """Apply `parser` to the JSON object in a response. Its ValueError is raised as IssuerUnavailable."""
        try:
            return parser(self._require_json_object(action, response), *args, **kwargs)
        except ValueError as error:
            if not response.has_nonce:
                raise NonAcmeResponse(self.issuer, action, response, f"unexpected content ({error})") from error
            message = f"issuer '{self.issuer}': {action}: the CA's response can't be read: {error}"
            raise IssuerUnavailable(message, response.retry_after or 5.0) from error

    def _require_json_object(self, action: str, response: CaResponse) -> Mapping[str, Any]:
        document = parse_json_object_or_none(response.body)
        if document is None:
            raise NonAcmeResponse(self.issuer, action, response)
        return document

    def _handle_error_response(self, action: str, response: CaResponse) -> IssuanceFailed | IssuerUnavailable:
        """Return the error for a final response, and expire the cached directory after a 404 or 405."""
        if response.status in {404, 405}:
            self._cache.stale_at = 0.0  # the CA may have moved its resources
        return build_response_error(self.issuer, action, response)

    async def _sign_and_send(
        self, url: str, content: bytes, payload: Any, account: CaAccount, accept: str, *, at_most_once: bool
    ) -> CaResponse:
        """Sign and send a request. Rejected nonces don't count as retries, as each rejection has the next nonce.

        If the CA is too busy to provide a nonce, that response is returned: the request itself would fare no better.
        With `at_most_once`, a request that the CA may have accepted is not sent again.
        """
        nonce = self._nonces.pop() if self._nonces else None
        nonce_may_be_stale = nonce is not None and not at_most_once
        attempts = 0
        while True:
            attempts += 1
            if nonce is None:
                response = await self._request_new_nonce()
                nonce = response.headers.get("replay-nonce")
                if nonce is None and self.retry_policy.should_retry_status(response.status):
                    return response
                if nonce is None:
                    raise self._build_missing_nonce_error(response)
            body = account.key.sign_jws(url, content, nonce=nonce, kid=account.url)
            response = await self.transport.send_request("POST", url, body, accept=accept, payload=payload)
            nonce = response.headers.get("replay-nonce")
            if nonce_may_be_stale and _may_be_stale_nonce_error(response):
                self._nonces.clear()  # the other cached nonces are at least as old
                nonce = None
                nonce_may_be_stale = False
            elif not _is_bad_nonce_error(response):
                if nonce and _NONCE_PATTERN.fullmatch(nonce):  # ignore invalid nonces (RFC 8555 section 6.5.1)
                    self._nonces.append(nonce)
                return response
            if attempts == _MAX_NONCE_ATTEMPTS:
                return response

    def _build_missing_nonce_error(self, response: CaResponse) -> IssuerUnavailable:
        """Return the error for a newNonce response without a nonce, which is no verdict on the request to be signed."""
        if response.ok:
            return NonAcmeResponse(self.issuer, "new nonce", response, "no Replay-Nonce header")
        error = self._handle_error_response("new nonce", response)
        return to_transient_error(error) if isinstance(error, IssuanceFailed) else error

    async def _request_new_nonce(self) -> CaResponse:
        """Request a nonce with HEAD, or with GET if a proxy rejects HEAD (RFC 8555 section 7.2 allows both)."""
        url = await self.require_resource_url("newNonce")
        if not self._cache.rejects_head:
            response = await self.transport.send_request("HEAD", url)
            if response.has_nonce or self.retry_policy.should_retry_status(response.status):
                return response
        response = await self.transport.send_request("GET", url)
        self._cache.rejects_head = response.has_nonce
        return response

    async def _fetch_directory(self) -> messages.Directory:
        """Fetch the directory. Raises only IssuerUnavailable: no error here is a verdict on an order or an account."""
        send_attempt = partial(self.transport.send_request, "GET", str(self.transport.directory_url))
        try:
            response = await self._send_with_retries("directory", self.retry_policy, send_attempt)
        except IssuanceFailed as error:
            raise to_transient_error(error) from error
        document = dict(parse_json_object_or_none(response.body) or {})
        if not response.ok or not isinstance(document.get("newOrder"), str):
            raise self._build_directory_error(response)
        try:
            self.transport.register_directory(document)
            return messages.Directory.from_json(document | {"meta": document.get("meta") or {}})
        except (DeserializationError, TypeError, AttributeError) as error:
            raise IssuerUnavailable(
                f"issuer '{self.issuer}': the CA's ACME directory can't be read: {error}; check the issuer's ca_dir_url"
            ) from error

    def _build_directory_error(self, response: CaResponse) -> IssuerUnavailable:
        error = build_response_error(self.issuer, "directory", response)
        setting = "its ca_dir_url" if self.transport.is_stored else f"its ca_dir_url {IN_CONFIG_FILE_HINT}"
        error.args = (f"{error}; check that the CA serves an ACME directory there, or correct {setting}",)
        return to_transient_error(error) if isinstance(error, IssuanceFailed) else error


def to_transient_error(error: IssuanceFailed) -> IssuerUnavailable:
    """Convert a rejection that is temporary, or is not about the order, to IssuerUnavailable."""
    return IssuerUnavailable(str(error), error.retry_after or 5.0)


def _is_bad_nonce_error(response: CaResponse) -> bool:
    problem = find_acme_problem(response)
    return problem is not None and problem.code == "badNonce"


def _may_be_stale_nonce_error(response: CaResponse) -> bool:
    """Return whether a CA may have rejected an old nonce without using the RFC's `badNonce` error.

    Dogtag answers 500 with a web page and without a new nonce. Other CAs answer `malformed`, and mention the nonce only
    in the text.
    """
    if response.ok or response.status in _BUSY_STATUSES or _is_bad_nonce_error(response):
        return False
    return not response.has_nonce or b"nonce" in response.body.lower()


class CaRetryPolicy(msgspec.Struct, frozen=True, kw_only=True):
    """Decides which requests to a CA are retried, how often, and with which exponential backoff.

    The first retry waits `wait_min` seconds, and each further retry twice as long, up to `wait_max`.
    """

    max_retries: int
    wait_min: float
    wait_max: float
    statuses: frozenset[int] = frozenset()  # in addition to 429 and 5xx except 501
    deadline: float = math.inf  # monotonic time at which the caller stops waiting

    @classmethod
    def from_config(cls, common: CommonConfig) -> CaRetryPolicy:
        """Return the retry policy that the `common` section configures."""
        return cls(
            max_retries=common.http_client_retry_max,
            wait_min=common.http_client_retry_wait_min,
            wait_max=common.http_client_retry_wait_max,
            statuses=frozenset(common.http_client_retry_status_code),
        )

    def should_retry_status(self, status: int) -> bool:
        """Return whether to retry after a response with this status."""
        return status == 429 or (status >= 500 and status != 501) or status in self.statuses

    def can_wait(self, seconds: float) -> bool:
        """Return whether a wait of this length is within the maximum and ends before the deadline."""
        return seconds <= MAX_RETRY_WAIT_SECONDS and trio.current_time() + seconds < self.deadline


async def ca_requires_eab(issuer: IssuerConfig, environ: Mapping[str, str]) -> bool:
    """Fetch a CA's directory, and return whether the CA requires External Account Binding (EAB).

    Raises IssuerUnavailable, IssuanceFailed and ConfigInvalid.
    """
    common = CommonConfig(http_client_retry_max=1)
    metrics = IssuanceMetrics.for_registry(CollectorRegistry())
    with trio.move_on_after(_DIRECTORY_PROBE_TIMEOUT_SECONDS) as scope:
        async with open_ca_transport(issuer, common, environ, metrics, SystemClock()) as transport:
            directory = (
                await AcmeClient(transport, CaRetryPolicy.from_config(common))
                .with_deadline(scope.deadline)
                .get_directory()
            )
            return bool(directory["meta"].external_account_required)
    raise IssuerUnavailable(
        f"{issuer.ca_dir_url} did not answer within {_DIRECTORY_PROBE_TIMEOUT_SECONDS:g} s; check that this URL is "
        "correct and reachable from this host"
    )
