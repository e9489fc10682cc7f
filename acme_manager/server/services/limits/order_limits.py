"""Rate limits of this server's API: how often each owner may order the same certificate (`common.rate_limit_*`).

Only requests that cause work at a CA count. A request is counted in advance, atomically, and refunded if it fails
before the CA validates or issues anything.
"""

from __future__ import annotations

import math
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from datetime import datetime, timedelta

import msgspec
from msgspec.structs import replace
from prometheus_client import Counter

from acme_manager.common.errors import IssuanceFailed, RateLimited, Unavailable
from acme_manager.common.ports.issuance import IssuanceStep
from acme_manager.common.storage import keys
from acme_manager.common.util.concurrency import CooperativeIterator
from acme_manager.common.util.paging import SortKey
from acme_manager.domain.access.filter import ALL_CERTIFICATES, CertificateAccessFilter
from acme_manager.domain.access.token import Token
from acme_manager.domain.certificates.certificate import Certificate, CertificateId
from acme_manager.domain.clock_skew import is_recorded_in_future
from acme_manager.domain.orders.causes import REFUSED_KEY
from acme_manager.domain.relations import HISTORY
from acme_manager.domain.renewal.plan import get_validity_period
from acme_manager.domain.times import from_unix_milliseconds, parse_go_duration, to_unix_milliseconds
from acme_manager.server.services.activity.attempts import IssuanceStepPublisher
from acme_manager.server.services.collections.batch import WriteBatch, write_batch
from acme_manager.server.services.collections.declaration import Declaration, Retention, ShareValues
from acme_manager.server.services.collections.layouts import GrowingShards
from acme_manager.server.services.collections.registry import CollectionRegistry
from acme_manager.server.services.runtime.dependencies import NodeDeps

_PREFIX = "ratelimit/"  # the Go original's name for these keys
_WEEK_SECONDS = 7 * 86400.0
_MIN_LIFETIME_SHARE_FOR_UNCOUNTED_DROP = 1 / 3  # renewals usually start after half of the lifetime or more


class RequestLimit(msgspec.Struct, frozen=True):
    """At most `max_requests` orders in `window` seconds."""

    window: float
    max_requests: int


class Usage(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """An owner's orders for one certificate, and the limit that applied last. `window_start_at` is Unix milliseconds.

    The first five fields have the same names as in the Go original's message.
    """

    owner: str
    issuer: str = ""
    domain: str = ""
    window_start_at: int
    request_count: int
    name: str = ""
    window: float
    max_requests: int

    @property
    def id(self) -> CertificateId:
        """The certificate that was ordered."""
        return CertificateId(self.owner, self.issuer, self.domain, self.name)

    @property
    def start(self) -> datetime:
        """When the window started."""
        return from_unix_milliseconds(self.window_start_at)

    def end(self, window: float | None = None) -> datetime:
        """Return when the window ends, or would end if it had another length."""
        return self.start + timedelta(seconds=self.window if window is None else window)

    def is_expired(self, window: float, at: datetime) -> bool:
        """Return True if a window of that length has ended, or if its start is unreliable because a clock was ahead."""
        return at > self.end(window) or is_recorded_in_future(self.start.timestamp(), at.timestamp())

    @property
    def sort_key(self) -> SortKey:
        """The place in a list: the fullest window first."""
        return -self.request_count / max(1, self.max_requests), self.id.key


ORDER_COUNTS = Declaration[Usage](
    kind=keys.ORDER_COUNTS,
    title="Order counts",
    entry_type=Usage,
    layout=GrowingShards(),
    sharing=ShareValues(_PREFIX),
    retention=Retention("Until the longest rate limit window of the owner's tokens has ended"),
    references=HISTORY,
    allows_batches=True,
)


def effective_limit_for_token(token: Token, default_limit: RequestLimit) -> RequestLimit:
    """Return the limit for a token: each value that it has itself replaces the general one."""
    window = default_limit.window
    if token.rate_limit_window:
        try:
            window = parse_go_duration(token.rate_limit_window)
        except ValueError:  # in a record that another program wrote; ours are checked
            window = default_limit.window
    return RequestLimit(
        window, token.rate_limit_max_requests if token.rate_limit_max_requests > 0 else default_limit.max_requests
    )


def counts_towards_weekly_limit(current: Certificate | None, requested: Certificate, at: datetime) -> bool:
    """Return True if an order counts towards its team's weekly order limit.

    Renewals by any caller don't count, because ACME clients order their own. An order that only drops names
    doesn't count either, because a dead name fails every renewal. That exception needs a version that is a week old, or
    has used a third of its lifetime. Otherwise a team could get an uncounted certificate for each name that it drops.
    """
    if current is None:
        return True
    current_names = set(current.identifiers)
    requested_names = set(requested.identifiers)
    if requested_names == current_names:
        return False
    validity = get_validity_period(current)
    if validity is None or not requested_names < current_names:
        return True
    min_age = min(timedelta(seconds=_WEEK_SECONDS), validity.length * _MIN_LIFETIME_SHARE_FOR_UNCOUNTED_DROP)
    return at - validity.start < min_age


def count_order(usage: Usage | None, id: CertificateId, limit: RequestLimit, at: datetime) -> Usage:
    """Count one more order. Raises RateLimited if the window is full."""
    if usage is None or usage.is_expired(limit.window, at):
        start = to_unix_milliseconds(at)
        count = 0
    else:
        start = usage.window_start_at
        count = usage.request_count
        if count >= limit.max_requests:
            seconds = max(1, math.ceil((usage.end(limit.window) - at).total_seconds()))
            team_detail = (
                ""
                if id.issuer or id.name
                else f" (the team '{id.owner}' has a weekly order limit of {limit.max_requests})"
            )
            raise RateLimited(f"rate limit exceeded{team_detail}, retry after {seconds}s", seconds)
    return Usage(
        owner=id.owner,
        issuer=id.issuer,
        domain=id.domain,
        name=id.name,
        window_start_at=start,
        request_count=count + 1,
        window=limit.window,
        max_requests=limit.max_requests,
    )


def refund_order(usage: Usage | None, spent: Usage) -> Usage | None:
    """Count one order less in the window in which `spent` was counted; None if none is left."""
    if usage is None or usage.window_start_at != spent.window_start_at:
        return usage
    return replace(usage, request_count=usage.request_count - 1) if usage.request_count > 1 else None


def reset_order_count(batch: WriteBatch, collections: CollectionRegistry, id: CertificateId) -> None:
    """As the leader, reset the count of orders for one certificate. Raises NotLeader, NoQuorum."""
    counts = collections.open(ORDER_COUNTS)
    if counts.table.get(id.key) is not None:
        batch.remove(counts, id.key)


class OrderRateLimiter:
    """Limits orders per certificate and per team. The leader writes the counts; every node can read them."""

    def __init__(self, deps: NodeDeps, progress: IssuanceStepPublisher) -> None:
        context = deps.context
        self._counts = deps.collections.open(ORDER_COUNTS)
        self._state = deps.state
        self._progress = progress
        self._clock = context.clock
        self._settings = context.settings
        self._blocked = Counter(
            "acme_manager_rate_limit_blocked",
            "Number of requests that this node rejected as the leader because of common.rate_limit_*, a token's rate "
            "limit or a team's weekly order limit",
            ["issuer", "owner", "operation"],
            registry=context.registry,
        )

    @asynccontextmanager
    async def counting_order(self, caller: Token, requested: Certificate) -> AsyncIterator[None]:
        """Count the order that is placed in the block, if any.

        Raises RateLimited at once if there have been too many, and NotLeader or NoQuorum if the count can't be shared.
        The end of the block waits for storage, but a failed write does not fail a finished order.
        """
        spent = self._compute_usage_after_order(caller, requested)
        async with write_batch(is_best_effort=True) as batch:
            for usage in spent:
                batch.put(self._counts, usage.id.key, usage)
                self._counts.request_early_flush()  # an order can take minutes, and is resumed after a crash
            steps = set[IssuanceStep]()
            refused = False
            try:
                with self._progress.watch_steps(lambda _, step: steps.add(step), requested.id):
                    yield
            except IssuanceFailed as error:
                refused = error.problem is not None and IssuanceStep.ORDERED in steps  # after the CA accepted the order
                raise
            finally:
                if steps <= {IssuanceStep.ORDERED} and not refused:
                    for usage in spent:
                        self._refund_usage(batch, usage)

    def check(self, caller: Token, requested: Certificate) -> None:
        """Raise RateLimited if another order would exceed a limit, without counting anything."""
        self._compute_usage_after_order(caller, requested)

    def seconds_until_renewal(self, caller: Token, certificate: Certificate) -> float:
        """Return how long the caller has to wait before renewing a certificate; 0 if the limit allows it now."""
        if not self._settings.common.rate_limit_enabled:
            return 0.0
        try:
            count_order(
                self._counts.table.get(certificate.key),
                certificate.id,
                effective_limit_for_token(caller, self._default_limit()),
                self._clock.now(),
            )
        except RateLimited as error:
            return error.retry_after
        return 0.0

    def count_orders_this_week(self, owner: str) -> int:
        """Return how many orders an owner has placed in the present week of the limit for its team."""
        usage = self._counts.table.get(CertificateId(owner).key)
        return 0 if usage is None or usage.is_expired(_WEEK_SECONDS, self._clock.now()) else usage.request_count

    def get_week_end(self, owner: str) -> datetime:
        """Return when the present week of the limit for an owner's team ends, or a week that starts now."""
        now = self._clock.now()
        usage = self._counts.table.get(CertificateId(owner).key)
        if usage is None or usage.is_expired(_WEEK_SECONDS, now):
            return now + timedelta(seconds=_WEEK_SECONDS)
        return usage.end(_WEEK_SECONDS)

    def list(self, access: CertificateAccessFilter = ALL_CERTIFICATES) -> Sequence[Usage]:
        """Return the counts for visible certificates, sorted by key."""
        table = self._counts.table
        counts = table.records() if access.owner is None else table.records_of_owner(access.owner)
        return [usage for usage in counts if usage.issuer and access.covers(self._certificate_for_usage(usage))]

    def _certificate_for_usage(self, usage: Usage) -> Certificate:
        ordered = Certificate(owner=usage.owner, issuer=usage.issuer, domain=usage.domain)
        return self._state.certificates.get(usage.id.key) or ordered

    async def remove_expired_counts(self) -> None:
        """As the leader, remove counts that no longer limit any token of their owner. Raises NotLeader, NoQuorum."""
        now = self._clock.now()
        default_limit = self._default_limit()
        max_window: dict[str, float] = {}  # among each owner's tokens, in seconds
        async for token in self._state.tokens.iter_records_cooperatively():
            max_window[token.username] = max(
                effective_limit_for_token(token, default_limit).window, max_window.get(token.username, 0)
            )
        async with write_batch(is_best_effort=True) as batch:
            async for key in CooperativeIterator(tuple(self._counts.table.keys())):
                usage = self._counts.table.get(key)
                if usage is not None and usage.is_expired(max(usage.window, max_window.get(usage.owner, 0)), now):
                    batch.remove(self._counts, key)

    def _compute_usage_after_order(self, caller: Token, requested: Certificate) -> Sequence[Usage]:
        """Return the counts with one more order: for the certificate, and for its owner if that is a limited team.

        An order that replaces a leaked key is never delayed by the limit for the certificate.
        """
        current = self._state.certificates.get(requested.id.key)
        weekly_limit = self._state.get_team(requested.owner).max_orders_per_week
        limits = dict[CertificateId, RequestLimit]()
        if self._settings.common.rate_limit_enabled and not (current and self._needs_new_key(current)):
            limits[requested.id] = effective_limit_for_token(caller, self._default_limit())
        if weekly_limit and counts_towards_weekly_limit(current, requested, self._clock.now()):
            limits[CertificateId(requested.owner)] = RequestLimit(_WEEK_SECONDS, weekly_limit)
        try:
            return [
                count_order(self._counts.table.get(id.key), id, limit, self._clock.now())
                for id, limit in limits.items()
            ]
        except RateLimited:
            self._blocked.labels(requested.issuer, requested.owner, "update" if current else "create").inc()
            raise

    def _needs_new_key(self, certificate: Certificate) -> bool:
        refused = self._state.get_renewal_state(certificate).cause == REFUSED_KEY
        return bool(refused or certificate.revoked_at or self._state.directives.get_requirements(certificate).new_key)

    def _refund_usage(self, batch: WriteBatch, spent: Usage) -> None:
        key = spent.id.key
        remaining = refund_order(self._counts.table.get(key), spent)
        with suppress(Unavailable):  # no longer the leader: the request stays counted until the window ends
            if remaining is None:
                batch.remove(self._counts, key)
            else:
                batch.put(self._counts, key, remaining)

    def _default_limit(self) -> RequestLimit:
        common = self._settings.common
        return RequestLimit(common.rate_limit_window, common.rate_limit_max_requests)
