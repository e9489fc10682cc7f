"""A node that tracks rate limit budgets, and sample orders and errors."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta

import attrs

from acme_manager.common.config.model import CommonConfig, Config, IssuerConfig, VaultConfig
from acme_manager.common.errors import AcmeProblemDocument, IssuanceFailed, IssuerRateLimited
from acme_manager.domain.certificates.names import Identifier, parse_identifier
from acme_manager.domain.limits.ca_budget import PlannedOrder
from acme_manager.domain.limits.ca_rate_limits import RATE_LIMIT_PRESETS, CaRateLimits
from acme_manager.server.services.limits.ca_budgets import CaRateLimitBudgets
from acme_manager.server.services.settings import Settings
from tests.fakes.single_node import SingleNode
from tests.unit.server.services.harness import MovableClock

HOUR, DAY = 3600.0, 86400.0
VAULT = VaultConfig(
    url="https://vault.example", role_id="r", secret_id="s", secret_engine="secret", certificate_prefix="certificates"
)


@attrs.define
class ManualClock(MovableClock):
    """A clock that a test moves."""

    at: datetime = datetime(2026, 11, 24, 12, tzinfo=UTC)

    def forward(self, seconds: float) -> None:
        self.at += timedelta(seconds=seconds)


@attrs.define
class Node:
    budgets: CaRateLimitBudgets
    shared: SingleNode
    clock: ManualClock
    settings: Settings

    def wait(self, *names: str, renewal: bool = False, ari: bool = False, urgent: bool = False) -> tuple[float, str]:
        can_wait = renewal and not urgent
        return self.budgets.forecast_delay("le", order(*names, renewal=renewal, ari=ari, can_wait=can_wait))

    def order(self, *names: str, renewal: bool = False, ari: bool = False) -> None:
        record_issuance(self.budgets, "le", order(*names, renewal=renewal, ari=ari))

    def orders(self, number: int, *names: str, renewal: bool = False) -> None:
        """Place this many orders in a row, each as soon as the budget allows."""
        for _ in range(number):
            self.clock.forward(self.wait(*names, renewal=renewal)[0])
            self.order(*names, renewal=renewal)

    def refused(self, *names: str, error: IssuanceFailed) -> None:
        self.budgets.record_failure("le", ids(*names), error)


def record_issuance(budgets: CaRateLimitBudgets, issuer: str, planned_order: PlannedOrder) -> None:
    """Record that the CA has accepted an order, and has issued its certificate."""
    with budgets.tracking_order("certificate", issuer, planned_order) as on_placed:
        on_placed()


def pause_new_orders(budgets: CaRateLimitBudgets, issuer: str, seconds: float) -> None:
    """Record that the CA refuses the account's new orders for some time."""
    budgets.record_failure(issuer, ids("a.example"), rate_limit_error("too many new orders", seconds))


def ids(*names: str) -> tuple[Identifier, ...]:
    return tuple(parse_identifier(name) for name in names)


def order(*names: str, **how: bool) -> PlannedOrder:
    return PlannedOrder(identifiers=ids(*names), **how)


def settings(limits: CaRateLimits) -> Settings:
    issuer = IssuerConfig(name="le", ca_dir_url="https://ca.example/dir", limits=limits)
    return Settings(Config(common=CommonConfig(), issuers={"le": issuer}, vault=VAULT))


@contextmanager
def open_node(
    limits: CaRateLimits = RATE_LIMIT_PRESETS["letsencrypt"], shared: SingleNode | None = None
) -> Iterator[Node]:
    node = Node(None, shared or SingleNode(), ManualClock(), settings(limits))  # type: ignore[arg-type]
    node.budgets = CaRateLimitBudgets(node.settings, node.shared, node.clock)
    with node.budgets.subscribed():
        yield node


def rate_limit_error(detail: str, retry_after: float | None = None, **problem: object) -> IssuerRateLimited:
    document = AcmeProblemDocument("urn:ietf:params:acme:error:rateLimited", detail, 429, **problem)  # type: ignore[arg-type]
    return IssuerRateLimited(detail, document, retry_after)


def issuance_error(code: str, identifier: str = "", *more: AcmeProblemDocument) -> IssuanceFailed:
    return IssuanceFailed(
        "failed", AcmeProblemDocument(f"urn:ietf:params:acme:error:{code}", "", 403, identifier, more)
    )
