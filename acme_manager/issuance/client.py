"""Talks to a CA: directory, nonces, signed requests, and its errors converted to ours (RFC 8555 section 6)."""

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
_DIRECTORY_LIFETIME = 3600.0  # seconds
_NONCE_TRIES = 20  # test CAs refuse every second nonce; even then only one order in a million fails
_ENOUGH = 32  # CAs forget old ones; with more, a larger share would be refused
_SHAPE = re.compile(r"[A-Za-z0-9_-]{1,512}={0,2}")
_ADDRESS = f"its ca_dir_url {IN_FILE}"
_GLANCE = 20.0  # seconds for the directory of a CA that is not configured yet
LONGEST_WAIT = 120.0  # seconds; an order that waits longer blocks others
_GONE, _BUSY = frozenset({404, 410}), frozenset({429, 503})


class VagueRefusal(IssuanceFailed):
    """A refusal that may say nothing about the request: a replica that lags answers 404, a proxy with a page."""


@attrs.define(eq=False)
class _Known:
    """The CA's directory, once it has been read, and whether something before the CA refuses HEAD."""

    directory: messages.Directory | None = None
    stale_at: float = 0.0
    refuses_head: bool = False
    asking: trio.Lock = attrs.field(factory=trio.Lock)


class AcmeClient:
    """All methods raise only IssuanceFailed, IssuerRateLimited or IssuerUnavailable.

    `doing` describes the request in errors: `new order`.
    """

    def __init__(self, transport: CaTransport, rules: RetryRules) -> None:
        self.issuer = transport.issuer
        self.rules = rules
        self.transport = transport
        self._nonces = deque[str](maxlen=_ENOUGH)  # the newest is used first, as old ones expire
        self._known = _Known()

    def within(self, until: float) -> AcmeClient:
        """Return the client for requests that are not repeated after `until`, a monotonic time."""
        client = copy(self)
        client.rules = replace(self.rules, until=until)
        return client

    async def directory(self, *, fresh: bool = False) -> messages.Directory:
        """Return the CA's directory, which is fetched again after an hour or if `fresh` is set."""
        known = self._known
        async with known.asking:
            if known.directory is None or fresh or trio.current_time() >= known.stale_at:
                known.directory = await self._read_directory()
                known.stale_at = trio.current_time() + _DIRECTORY_LIFETIME
            return known.directory

    async def url_of(self, resource: str) -> str:
        """Return a resource's URL by its name in the directory: `newOrder`."""
        url = await self.find_url(resource)
        if not url:
            raise IssuanceFailed(
                f"issuer '{self.issuer}': the CA does not support the ACME operation '{resource}', which is missing "
                "from its ACME directory. Check the issuer's ca_dir_url, or ask the CA's operator"
            )
        return url

    async def find_url(self, resource: str) -> str:
        """Return the URL of a resource that not every CA has; empty if this one does not."""
        url = (await self.directory()).to_partial_json().get(resource)
        return url if isinstance(url, str) else ""

    async def get(self, doing: str, url: str) -> CaResponse | None:
        """Fetch something that requires no signature. Return None if the CA does not have it (404)."""
        answer = await self._patiently(doing, self.rules, partial(self.transport.send, "GET", url))
        if answer.status == 404:
            return None
        if not answer.ok:
            raise self._refused(doing, answer)
        return answer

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
        """Send a signed request and return its successful response. With `payload` None it is a POST-as-GET.

        Each retry is signed again, with a new nonce; `most` replaces the configured number of them.
        `lagging`: it is about something that the CA has, but maybe not yet all of its replicas. Then a 404 will pass,
        and what says nothing about that thing is raised as IssuerUnavailable.
        `done` is asked before a retry if the CA may have carried out the request although its answer got lost: what it
        returns is the response.
        """
        statuses = self.rules.statuses | {404} if lagging else self.rules.statuses
        rules = replace(self.rules, most=self.rules.most if most is None else most, statuses=statuses)
        content = b"" if payload is None else msgspec.json.encode(payload)
        signed = partial(self._signed, url, content, payload, account, accept, once=rules.most == 0)
        try:
            answer = await self._patiently(doing, rules, signed, done)
            if answer.ok:
                return answer
            raise self._refused(doing, answer)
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
        """Repeat an attempt until its response needs no retry, and return that response.

        If the rules don't allow the next wait, the failure is raised immediately, with the CA's Retry-After.
        """
        retry, reconnected, in_doubt = 0, False, False
        while True:
            error: AcmeManagerError
            if in_doubt and done is not None and (found := await done()) is not None:
                return found
            try:
                answer = await attempt()
            except CaUnreachable as unreachable:
                if unreachable.hopeless:
                    raise
                error, asked, in_doubt = unreachable, None, in_doubt or unreachable.sent
                if unreachable.stale and not reconnected and rules.most:
                    reconnected = True
                    continue
            else:
                if not rules.apply_to(answer.status):
                    return answer
                error, asked = self.error(doing, answer), answer.retry_after
                in_doubt = answer.status >= 500 and answer.status not in _BUSY
            if retry >= rules.most or (isinstance(error, IssuanceFailed) and paused_names(error.problem)):
                raise error
            wait = Pauses(rules.wait_min, rules.wait_max).after(retry) if asked is None else asked
            if not rules.allow(wait):
                raise error
            await trio.sleep(wait)
            retry += 1

    def error(self, doing: str, answer: CaResponse) -> AcmeManagerError:
        """Return the error to raise for an unsuccessful response."""
        problem = read_problem(answer.body, answer.status)
        found = error_for(self.issuer, doing, answer.status, problem, answer.retry_after, answer.page)
        vague = type(found) is IssuanceFailed and (problem is None or answer.status in _GONE)
        return VagueRefusal(str(found), problem) if vague else found

    def read(
        self,
        doing: str,
        answer: CaResponse,
        convert: Callable[Concatenate[Mapping[str, Any], P], T],
        *args: P.args,
        **kwargs: P.kwargs,
    ) -> T:
        """Return what `convert` makes of the JSON object in a response, or raises ValueError for."""
        try:
            return convert(self._document(doing, answer), *args, **kwargs)
        except ValueError as error:
            told = f"issuer '{self.issuer}': {doing}: the CA's response can't be read: {error}"
            raise IssuerUnavailable(told, answer.retry_after or 5.0) from error

    def _document(self, doing: str, answer: CaResponse) -> Mapping[str, Any]:
        found = object_in(answer.body)
        if found is None:
            what = answer.page or "not a JSON object"
            raise IssuerUnavailable(f"issuer '{self.issuer}': {doing}: the CA's response is {what}")
        return found

    def _refused(self, doing: str, answer: CaResponse) -> AcmeManagerError:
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
        """Send one attempt. Refused nonces don't count as retries, as each refusal contains the next nonce.

        If the CA has no nonce for us, its answer to that is returned: it is as busy for the request itself. With
        `once`, a request that the CA may have accepted is not sent again.
        """
        nonce = self._nonces.pop() if self._nonces else None
        kept = nonce is not None and not once
        tries = 0
        while True:
            tries += 1
            if nonce is None:
                answer = await self._ask_for_nonce()
                nonce = answer.headers.get("replay-nonce")
                if nonce is None and self.rules.apply_to(answer.status):
                    return answer
                if nonce is None:
                    raise IssuerUnavailable(
                        f"issuer '{self.issuer}': the CA returned no nonce (HTTP {answer.status}); if this persists, "
                        "check the CA's status, and that no proxy removes the Replay-Nonce header"
                    )
            body = account.key.sign(url, content, nonce=nonce, kid=account.url)
            answer = await self.transport.send("POST", url, body, accept=accept, payload=payload)
            nonce = answer.headers.get("replay-nonce")
            if kept and _may_mean_bad_nonce(answer):
                self._nonces.clear()  # the others are as old
                nonce, kept = None, False
            elif not _is_bad_nonce(answer):
                if nonce and _SHAPE.fullmatch(nonce):  # invalid ones are ignored (RFC 8555 section 6.5.1)
                    self._nonces.append(nonce)
                return answer
            if tries == _NONCE_TRIES:
                return answer

    async def _ask_for_nonce(self) -> CaResponse:
        """Ask with HEAD, and with GET where something before the CA refuses that (RFC 8555 section 7.2 has both)."""
        url = await self.url_of("newNonce")
        if not self._known.refuses_head:
            answer = await self.transport.send("HEAD", url)
            if "replay-nonce" in answer.headers or self.rules.apply_to(answer.status):
                return answer
        answer = await self.transport.send("GET", url)
        self._known.refuses_head = "replay-nonce" in answer.headers
        return answer

    async def _read_directory(self) -> messages.Directory:
        url = str(self.transport.directory_url)
        answer = await self.get("directory", url)
        if answer is None:
            told = f"no ACME directory at {url} (404); enable ACME at the CA, or correct {_ADDRESS}"
            raise IssuanceFailed(f"issuer '{self.issuer}': {told}")
        try:
            document = dict(self._document("directory", answer))
        except IssuerUnavailable as error:  # a page: of the CA, or of a proxy while the CA is away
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
    """Return the error for a refusal that will pass."""
    return IssuerUnavailable(str(error), error.retry_after or 5.0)


def _is_bad_nonce(answer: CaResponse) -> bool:
    problem = None if answer.ok else read_problem(answer.body, answer.status)
    return problem is not None and problem.code == "badNonce"


def _may_mean_bad_nonce(answer: CaResponse) -> bool:
    """Return whether a CA may have refused an old nonce in other words than the RFC's.

    Dogtag answers 500 with a page and without a new nonce; others say `malformed`, and name the nonce only in the text.
    """
    if answer.ok or answer.status in _BUSY or _is_bad_nonce(answer):
        return False
    return "replay-nonce" not in answer.headers or b"nonce" in answer.body.lower()


class RetryRules(msgspec.Struct, frozen=True, kw_only=True):
    """At most `most` retries, `wait_min` seconds before the first, then twice as long each time, up to `wait_max`."""

    most: int
    wait_min: float
    wait_max: float
    statuses: frozenset[int] = frozenset()  # in addition to 429 and 5xx except 501
    until: float = math.inf  # when whoever needs the answer has no more time

    @classmethod
    def of(cls, common: Common) -> RetryRules:
        """Return the configured rules."""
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
        """Return whether there is time for a wait of that many seconds."""
        return wait <= LONGEST_WAIT and trio.current_time() + wait < self.until


async def needs_binding(issuer: IssuerConfig, environ: Mapping[str, str]) -> bool:
    """Read the directory of a CA, and return whether it requires an external account binding.

    Raises IssuerUnavailable, IssuanceFailed and ConfigInvalid.
    """
    common, metrics = Common(http_client_retry_max=1), IssuanceMetrics.on(CollectorRegistry())
    with trio.move_on_after(_GLANCE) as scope:
        async with open_transport(issuer, common, environ, metrics, SystemClock()) as transport:
            directory = await AcmeClient(transport, RetryRules.of(common)).within(scope.deadline).directory()
            return bool(directory["meta"].external_account_required)
    raise IssuerUnavailable(
        f"{issuer.ca_dir_url} did not answer within {_GLANCE:g} s; check that this URL is correct and reachable from "
        "this host"
    )
