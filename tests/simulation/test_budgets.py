"""Simulates weeks under Let's Encrypt's rate limits: paced orders are rarely refused, and use nearly all capacity."""

from __future__ import annotations

import heapq
import itertools
from collections.abc import Callable
from contextlib import ExitStack, suppress
from datetime import UTC, datetime, timedelta
from random import Random

import attrs

from acme_manager.common.config.model import CommonConfig, Config, IssuerConfig, VaultConfig
from acme_manager.common.errors import AcmeProblemDocument, IssuanceFailed, IssuerRateLimited
from acme_manager.domain.certificates.names import Identifier, parse_identifier
from acme_manager.domain.limits.ca_budget import PlannedOrder
from acme_manager.domain.limits.ca_rate_limits import RATE_LIMIT_PRESETS
from acme_manager.server.services.limits.ca_budgets import CaRateLimitBudgets
from acme_manager.server.services.settings import Settings
from tests.fakes.limits import DAY, HOUR, LetsEncrypt, list_excessive_refusals
from tests.fakes.single_node import SingleNode

START = datetime(2026, 11, 24, 12, tzinfo=UTC)
SECOND = timedelta(seconds=1)
CONFIG = Config(
    common=CommonConfig(),
    issuers={
        "le": IssuerConfig(name="le", ca_dir_url="https://ca.example/dir", limits=RATE_LIMIT_PRESETS["letsencrypt"])
    },
    vault=VaultConfig(
        url="https://vault.example", role_id="r", secret_id="s", secret_engine="k", certificate_prefix="c"
    ),
)


@attrs.define(eq=False, repr=False)
class Job:
    """Somebody who wants certificates for the same names again and again."""

    names: tuple[str, ...]
    pause: timedelta  # from one certificate to the request for the next
    works: bool = True
    max_retry_jitter: timedelta = timedelta()  # maximum extra delay after a Retry-After
    tries: int = 0
    issued: list[datetime] = attrs.field(factory=list)

    @property
    def identifiers(self) -> tuple[Identifier, ...]:
        return tuple(map(parse_identifier, self.names))

    @property
    def renewal(self) -> bool:
        return bool(self.issued)

    @property
    def ari(self) -> bool:
        return len(self.issued) % 2 == 1  # every other renewal, so that the CA sees both kinds


class Harness:
    """Nodes that lead one after the other, each with a clock a little off, and the CA."""

    def __init__(self, *, obedient: bool = True) -> None:
        self.ca, self.rng, self.at = LetsEncrypt(), Random(20), START
        self._obedient, self._skew = obedient, timedelta()
        self._shared, self._stack = SingleNode(), ExitStack()
        self._events: list[tuple[datetime, int, Callable[[], None]]] = []
        self._numbers = itertools.count()
        self._elect()

    def now(self) -> datetime:
        """The leader's clock."""
        return self.at + self._skew

    def certainly_passed_time(self) -> datetime:
        return self.now() - DAY

    def after(self, pause: timedelta, act: Callable[[], None]) -> None:
        heapq.heappush(self._events, (self.at + pause, next(self._numbers), act))

    def run(self, jobs: list[Job], length: timedelta) -> None:
        for job in jobs:
            self.after(HOUR * self.rng.random(), lambda job=job: self._request_order(job))  # type: ignore[misc]
        for number in range(1, length // (3 * DAY)):
            self.after(number * 3 * DAY, self._elect)
        while self._events and self._events[0][0] < START + length:
            self.at, _, act = heapq.heappop(self._events)
            act()

    def _elect(self) -> None:
        self._stack.close()
        self._skew = 60 * SECOND * (self.rng.random() - 0.5)
        self._budgets = CaRateLimitBudgets(Settings(CONFIG), self._shared, self)
        self._stack.enter_context(self._budgets.subscribed())

    def _request_order(self, job: Job) -> None:
        order = ExitStack()
        on_placed: Callable[[], None] | None = None
        if self._obedient:
            planned_order = PlannedOrder(identifiers=tuple(job.identifiers), renewal=job.renewal, ari=job.ari)
            seconds, _ = self._budgets.forecast_delay("le", planned_order)
            if seconds:
                self.after(
                    seconds * SECOND + job.max_retry_jitter * self.rng.random(), lambda: self._request_order(job)
                )
                return
            on_placed = order.enter_context(self._budgets.tracking_order(job.names[0], "le", planned_order))
        job.tries += 1
        self.after(2 * SECOND * self.rng.random(), lambda: self._arrive(job, order, on_placed))

    def _arrive(self, job: Job, order: ExitStack, on_placed: Callable[[], None] | None) -> None:
        try:
            self.ca.new_order(job.names, self.at, replaces=job.ari)
        except IssuerRateLimited as error:
            self._end(job, order, error)
            return
        if on_placed:
            on_placed()
        outcome = self._issue if job.works else self._fail
        self.after((5 + 175 * self.rng.random()) * SECOND, lambda: outcome(job, order))

    def _issue(self, job: Job, order: ExitStack) -> None:
        self.ca.issued(job.names, self.at)
        order.close()
        job.issued.append(self.at)
        self.after(job.pause, lambda: self._request_order(job))

    def _fail(self, job: Job, order: ExitStack) -> None:
        self.ca.failed(job.names[0], self.at)
        problem = AcmeProblemDocument("urn:ietf:params:acme:error:dns", "no such name", 400, job.names[0])
        self.after(3 * SECOND, lambda: self._end(job, order, IssuanceFailed("failed", problem)))

    def _end(self, job: Job, order: ExitStack, error: IssuanceFailed) -> None:
        with suppress(IssuanceFailed), order:
            raise error
        self.after(SECOND, lambda: self._request_order(job))


def fleet() -> list[Job]:
    return [Job((f"h{n}.t{n % 50}.example",), 5 * DAY, max_retry_jitter=2 * HOUR) for n in range(1000)]


def crowd() -> list[Job]:
    return [Job((f"h{n}.crowd.example", f"*.h{n}.crowd.example"), 60 * DAY, max_retry_jitter=HOUR) for n in range(120)]


def test_weeks_of_thousands_of_names_pass_with_few_refusals() -> None:
    harness, short_lived, one_domain = Harness(), fleet(), crowd()
    greedy = Job(("greedy.example",), SECOND)
    broken = [Job((f"broken{n}.example",), DAY, works=False) for n in range(2)]
    harness.run([*short_lived, *one_domain, greedy, *broken], 21 * DAY)

    assert list_excessive_refusals(harness.ca.refusals) == []
    assert min(len(job.issued) for job in short_lived) >= 3
    # Nor is much given away: what the limits allow is used.
    first_hours = sum(job.issued[0] < START + 3 * HOUR for job in [*short_lived, *one_domain])
    assert 500 <= first_hours <= 600  # a full bucket, and what comes back meanwhile
    assert sorted(job.issued[0] for job in one_domain)[100] < START + 8 * DAY  # at best 7.1 days
    assert len(greedy.issued) >= 19  # at best 5 + 15, plus some orders that are not throttled
    assert [1152 <= job.tries <= 1152 + 21 for job in broken] == [True, True]


def test_client_without_budgets_is_refused() -> None:
    harness = Harness(obedient=False)
    harness.run(crowd(), HOUR / 2)
    assert len(harness.ca.refusals) > 10
