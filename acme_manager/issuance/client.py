"""The ACME client: directory, nonces, signed requests, retries and error conversion (RFC 8555 section 6)."""

from __future__ import annotations

import math
import re
from collections import deque
from collections.abc import Awaitable, Callable, Mapping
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

from acme_manager.config.model import Common, IssuerConfig
from acme_manager.domain.causes import paused_names
from acme_manager.domain.encoding import object_in
from acme_manager.errors import IN_FILE, AcmeManagerError, IssuanceFailed, IssuerRateLimited, IssuerUnavailable
from acme_manager.issuance.documents import error_for, read_problem
from acme_manager.issuance.jws import Account
from acme_manager.issuance.metrics import IssuanceMetrics
from acme_manager.issuance.transport import CaResponse, CaTransport, CaUnreachable, open_transport
from acme_manager.util.backoff import Pauses
from acme_manager.util.clock import SystemClock

P = ParamSpec("P")
T = TypeVar("T")
_DIRECTORY_LIFETIME = 3600.0
_NONCE_TRIES = 20  # test CAs reject every second nonce; even then only one order in a million fails
_ENOUGH = 32  # CAs forget old nonces; with more, a larger share would be rejected
_SHAPE = re.compile(r"[A-Za-z0-9_-]{1,512}={0,2}")
_ADDRESS = f"its ca_dir_url {IN_FILE}"
_GLANCE = 20.0  # for a CA that is not configured yet
LONGEST_WAIT = 120.0  # an order that waits longer blocks other orders
_GONE = frozenset({404, 410})
_BUSY = frozenset({429, 503})


class VagueRefusal(IssuanceFailed):
    """An error that may be unrelated to the request, such as a 404 from a lagging replica or a proxy's page."""


@attrs.define(eq=False)
class _Known:
    """Caches the CA's directory, and whether a proxy in front of the CA rejects HEAD requests."""

    directory: messages.Directory | None = None
    stale_at: float = 0.0
    refuses_head: bool = False
    asking: trio.Lock = attrs.field(factory=trio.Lock)


class AcmeClient:
    """Sends ACME requests to one CA, with nonce handling and retries.

    All methods raise only IssuanceFailed, IssuerRateLimited or IssuerUnavailable. The parameter `action` describes the
    request in error messages, such as `new order`.
    """

    def __init__(self, transport: CaTransport, rules: RetryRules) -> None:
        self.issuer = transport.issuer
        self.rules = rules
        self.transport = transport
        self._nonces = deque[str](maxlen=_ENOUGH)  # the newest is used first, as old nonces expire
        self._known = _Known()

    def within(self, until: float) -> AcmeClient:
        """Return a copy of the client that does not retry requests after `deadline`, a monotonic time."""
        client = copy(self)
        client.rules = replace(self.rules, until=until)
        return client

    async def directory(self, *, fresh: bool = False) -> messages.Directory:
        """Return the CA's directory, which is fetched again after an hour or if `refresh` is set."""
        cache = self._known
        async with cache.asking:
            if cache.directory is None or fresh or trio.current_time() >= cache.stale_at:
                cache.directory = await self._read_directory()
                cache.stale_at = trio.current_time() + _DIRECTORY_LIFETIME
            return cache.directory

    async def url_of(self, resource: str) -> str:
        """Return the URL of a directory resource, such as `newOrder`. Raises IssuanceFailed if the CA lacks it."""
        url = await self.find_url(resource)
        if not url:
            raise IssuanceFailed(
                f"issuer '{self.issuer}': the CA does not support the ACME operation '{resource}', which is missing "
                "from its ACME directory. Check the issuer's ca_dir_url, or ask the CA's operator"
            )
        return url

    async def find_url(self, resource: str) -> str:
        """Return the URL of an optional directory resource, or "" if the CA lacks it."""
        url = (await self.directory()).to_partial_json().get(resource)
        return url if isinstance(url, str) else ""

    async def get(self, doing: str, url: str) -> CaResponse | None:
        """Fetch a resource that requires no signature. Return None if the CA answers 404."""
        response = await self._patiently(doing, self.rules, partial(self.transport.send, "GET", url))
        if response.status == 404:
            return None
        if not response.ok:
            raise self._refused(doing, response)
        return response

    async def post(
        self,
        doing: str,
        url: str,
        payload: Mapping[str, Any] | None,
        account: Account,
        *,
        accept: str = "",
        most: int | None = None,
        lagging: bool = False,
        done: Callable[[], Awaitable[CaResponse | None]] | None = None,
    ) -> CaResponse:
        """Send a signed request and return its successful response. With `payload` None, send a POST-as-GET.

        Each retry is signed again, with a new nonce. `max_retries` overrides the configured number of retries.

        Set `expect_replica_lag` for a resource that exists at the CA, but maybe not yet on all of its replicas. Then a
        404 is retried, and errors that are unrelated to the resource are raised as IssuerUnavailable.

        `find_lost_response` is called before a retry if the CA may have processed the request although the response was
        lost. Its result, unless None, is used as the response.
        """
        statuses = self.rules.statuses | {404} if lagging else self.rules.statuses
        retry_limit = self.rules.most if most is None else most
        policy = replace(self.rules, most=retry_limit, statuses=statuses)
        content = b"" if payload is None else msgspec.json.encode(payload)
        send_attempt = partial(self._signed, url, content, payload, account, accept, once=policy.most == 0)
        try:
            response = await self._patiently(doing, policy, send_attempt, done)
            if response.ok:
                return response
            raise self._refused(doing, response)
        except (VagueRefusal, IssuerRateLimited) as error:
            if not lagging:
                raise
            raise will_pass(error) from error

    async def _patiently(
        self,
        doing: str,
        rules: RetryRules,
        attempt: Callable[[], Awaitable[CaResponse]],
        done: Callable[[], Awaitable[CaResponse | None]] | None = None,
    ) -> CaResponse:
        """Repeat a request until its response needs no retry, and return that response.

        If the policy doesn't allow the next wait, the error is raised immediately, with the CA's Retry-After.
        """
        retries = 0
        reconnected = False
        may_have_succeeded = False
        while True:
            error: AcmeManagerError
            lost_response = await done() if may_have_succeeded and done is not None else None
            if lost_response is not None:
                return lost_response
            try:
                response = await attempt()
            except CaUnreachable as connection_error:
                if connection_error.hopeless:
                    raise
                error = connection_error
                retry_after = None
                may_have_succeeded = may_have_succeeded or connection_error.sent
                if connection_error.stale and not reconnected and rules.most:
                    reconnected = True
                    continue
            else:
                if not rules.apply_to(response.status):
                    return response
                error = self.error(doing, response)
                retry_after = response.retry_after
                may_have_succeeded = response.status >= 500 and response.status not in _BUSY
            if retries >= rules.most or (isinstance(error, IssuanceFailed) and paused_names(error.problem)):
                raise error
            wait_seconds = Pauses(rules.wait_min, rules.wait_max).after(retries) if retry_after is None else retry_after
            if not rules.allow(wait_seconds):
                raise error
            await trio.sleep(wait_seconds)
            retries += 1

    def error(self, doing: str, answer: CaResponse) -> AcmeManagerError:
        """Return the error to raise for an unsuccessful response."""
        problem = read_problem(answer.body, answer.status)
        error = error_for(self.issuer, doing, answer.status, problem, answer.retry_after, answer.page)
        is_ambiguous = type(error) is IssuanceFailed and (problem is None or answer.status in _GONE)
        return VagueRefusal(str(error), problem) if is_ambiguous else error

    def read(
        self,
        doing: str,
        answer: CaResponse,
        convert: Callable[Concatenate[Mapping[str, Any], P], T],
        *args: P.args,
        **kwargs: P.kwargs,
    ) -> T:
        """Apply `parser` to the JSON object in a response. Its ValueError is raised as IssuerUnavailable."""
        try:
            return convert(self._document(doing, answer), *args, **kwargs)
        except ValueError as error:
            message = f"issuer '{self.issuer}': {doing}: the CA's response can't be read: {error}"
            raise IssuerUnavailable(message, answer.retry_after or 5.0) from error

    def _document(self, doing: str, answer: CaResponse) -> Mapping[str, Any]:
        document = object_in(answer.body)
        if document is None:
            description = answer.page or "not a JSON object"
            raise IssuerUnavailable(f"issuer '{self.issuer}': {doing}: the CA's response is {description}")
        return document

    def _refused(self, doing: str, answer: CaResponse) -> AcmeManagerError:
        """Return the error for a final response, and expire the cached directory after a 404 or 405."""
        if 300 <= answer.status < 400:
            return VagueRefusal(
                f"issuer '{self.issuer}': {doing}: the CA redirects to {answer.headers.get('location', 'nowhere')}; "
                "redirects are not followed, so check the issuer's ca_dir_url"
            )
        if answer.status in {404, 405}:
            self._known.stale_at = 0.0  # the CA may have moved its resources
        return self.error(doing, answer)

    async def _signed(
        self, url: str, content: bytes, payload: Any, account: Account, accept: str, *, once: bool
    ) -> CaResponse:
        """Sign and send a request. Rejected nonces don't count as retries, as each rejection has the next nonce.

        If the CA is too busy to provide a nonce, that response is returned: the request itself would fare no better.
        With `at_most_once`, a request that the CA may have accepted is not sent again.
        """
        nonce = self._nonces.pop() if self._nonces else None
        nonce_may_be_stale = nonce is not None and not once
        attempts = 0
        while True:
            attempts += 1
            if nonce is None:
                response = await self._ask_for_nonce()
                nonce = response.headers.get("replay-nonce")
                if nonce is None and self.rules.apply_to(response.status):
                    return response
                if nonce is None:
                    raise IssuerUnavailable(
                        f"issuer '{self.issuer}': the CA returned no nonce (HTTP {response.status}); if this persists, "
                        "check the CA's status, and that no proxy removes the Replay-Nonce header"
                    )
            body = account.key.sign(url, content, nonce=nonce, kid=account.url)
            response = await self.transport.send("POST", url, body, accept=accept, payload=payload)
            nonce = response.headers.get("replay-nonce")
            if nonce_may_be_stale and _may_mean_bad_nonce(response):
                self._nonces.clear()  # the other cached nonces are at least as old
                nonce = None
                nonce_may_be_stale = False
            elif not _is_bad_nonce(response):
                if nonce and _SHAPE.fullmatch(nonce):  # ignore invalid nonces (RFC 8555 section 6.5.1)
                    self._nonces.append(nonce)
                return response
            if attempts == _NONCE_TRIES:
                return response

    async def _ask_for_nonce(self) -> CaResponse:
        """Request a nonce with HEAD, or with GET if a proxy rejects HEAD (RFC 8555 section 7.2 allows both)."""
        url = await self.url_of("newNonce")
        if not self._known.refuses_head:
            response = await self.transport.send("HEAD", url)
            if "replay-nonce" in response.headers or self.rules.apply_to(response.status):
                return response
        response = await self.transport.send("GET", url)
        self._known.refuses_head = "replay-nonce" in response.headers
        return response

    async def _read_directory(self) -> messages.Directory:
        url = str(self.transport.directory_url)
        response = await self.get("directory", url)
        if response is None:
            message = f"no ACME directory at {url} (404); enable ACME at the CA, or correct {_ADDRESS}"
            raise IssuanceFailed(f"issuer '{self.issuer}': {message}")
        try:
            document = dict(self._document("directory", response))
        except IssuerUnavailable as error:  # a web page: from the CA, or from a proxy while the CA is down
            raise IssuerUnavailable(f"{error}; if this persists, correct {_ADDRESS} ({url})") from error
        if not isinstance(document.get("newOrder"), str):
            raise IssuanceFailed(f"issuer '{self.issuer}': {url} is not an ACME directory; correct {_ADDRESS}")
        try:
            self.transport.know(document)
            return messages.Directory.from_json(document | {"meta": document.get("meta") or {}})
        except (DeserializationError, TypeError, AttributeError) as error:
            raise IssuerUnavailable(
                f"issuer '{self.issuer}': the CA's ACME directory can't be read: {error}; check the issuer's ca_dir_url"
            ) from error


def will_pass(error: IssuanceFailed) -> IssuerUnavailable:
    """Convert a rejection that is known to be temporary to IssuerUnavailable."""
    return IssuerUnavailable(str(error), error.retry_after or 5.0)


def _is_bad_nonce(answer: CaResponse) -> bool:
    problem = None if answer.ok else read_problem(answer.body, answer.status)
    return problem is not None and problem.code == "badNonce"


def _may_mean_bad_nonce(answer: CaResponse) -> bool:
    """Return whether a CA may have rejected an old nonce without using the RFC's `badNonce` error.

    Dogtag answers 500 with a web page and without a new nonce. Other CAs answer `malformed`, and mention the nonce only
    in the text.
    """
    if answer.ok or answer.status in _BUSY or _is_bad_nonce(answer):
        return False
    return "replay-nonce" not in answer.headers or b"nonce" in answer.body.lower()


class RetryRules(msgspec.Struct, frozen=True, kw_only=True):
    """Decides which requests to a CA are retried, how often, and with which exponential backoff.

    The first retry waits `wait_min` seconds, and each further retry twice as long, up to `wait_max`.
    """

    most: int
    wait_min: float
    wait_max: float
    statuses: frozenset[int] = frozenset()  # in addition to 429 and 5xx except 501
    until: float = math.inf  # monotonic time at which the caller stops waiting

    @classmethod
    def of(cls, common: Common) -> RetryRules:
        """Return the retry policy that the `common` section configures."""
        return cls(
            most=common.http_client_retry_max,
            wait_min=common.http_client_retry_wait_min,
            wait_max=common.http_client_retry_wait_max,
            statuses=frozenset(common.http_client_retry_status_code),
        )

    def apply_to(self, status: int) -> bool:
        """Return whether to retry after a response with this status."""
        return status == 429 or (status >= 500 and status != 501) or status in self.statuses

    def allow(self, wait: float) -> bool:
        """Return whether a wait of this length is within the maximum and ends before the deadline."""
        return wait <= LONGEST_WAIT and trio.current_time() + wait < self.until


async def needs_binding(issuer: IssuerConfig, environ: Mapping[str, str]) -> bool:
    """Fetch a CA's directory, and return whether the CA requires External Account Binding (EAB).

    Raises IssuerUnavailable, IssuanceFailed and ConfigInvalid.
    """
    common = Common(http_client_retry_max=1)
    metrics = IssuanceMetrics.on(CollectorRegistry())
    with trio.move_on_after(_GLANCE) as scope:
        async with open_transport(issuer, common, environ, metrics, SystemClock()) as transport:
            directory = await AcmeClient(transport, RetryRules.of(common)).within(scope.deadline).directory()
            return bool(directory["meta"].external_account_required)
    raise IssuerUnavailable(
        f"{issuer.ca_dir_url} did not answer within {_GLANCE:g} s; check that this URL is correct and reachable from "
        "this host"
    )
