"""Keeps the requests of automatic sync from using up the rate limits of CAs and the weekly order limits of teams."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from datetime import datetime, timedelta

import msgspec

from acme_manager.common.errors import RateLimited
from acme_manager.domain.certificates.names import parse_identifier
from acme_manager.domain.hosts.migration import OrderState, ProposedCertificate
from acme_manager.domain.limits.automatic_reserve import AutomaticOrderBatch, compute_automatic_weekly_limit
from acme_manager.domain.limits.ca_budget import PlannedOrder
from acme_manager.server.services.features.migrations.record import Migration
from acme_manager.server.services.limits.wiring import LimitServices
from acme_manager.server.services.runtime.dependencies import NodeDeps

_CLAIM_LIFETIME = timedelta(minutes=15)  # for a host that has stopped between its request and its orders
_OPEN_ORDER_STATES = frozenset({OrderState.NOT_ORDERED, OrderState.ORDERING})


class _WantedOrder(msgspec.Struct, frozen=True, kw_only=True):
    """The order for a proposed certificate with this `key`."""

    key: str
    owner: str
    token_id: str
    issuer: str
    order: PlannedOrder

    @property
    def identity(self) -> object:
        """A value that is equal if a host repeats its request."""
        return self.token_id, frozenset(self.order.identifiers)


class _Claim(msgspec.Struct, frozen=True):
    """The orders of an admitted request that have not ended."""

    expires_at: datetime
    orders: list[_WantedOrder]


class AutomaticSyncBudget:
    """Admits automatic orders while they leave a reserve for renewals and people. Runs on the leader.

    A budget is charged only when an order is placed. Until then, the orders of admitted requests count as claims, so
    that many hosts can't pass with the same remainder. A new leader starts without claims.
    """

    def __init__(self, deps: NodeDeps, limits: LimitServices) -> None:
        self._state = deps.state
        self._clock = deps.clock
        self._budgets = limits.budgets
        self._rate_limits = limits.rate_limits
        self._claims: dict[str, _Claim] = {}  # by migration ID

    def find_refusals(self, draft: Migration, certificates: Iterable[ProposedCertificate]) -> dict[str, RateLimited]:
        """Return, by key, why a certificate has to wait if the certificates before it that fit are ordered."""
        return self._find_refusals(draft.owner, list(self._iter_orders(draft, certificates)))

    def admit(self, migration: Migration) -> None:
        """Claim the budget for all orders of a sync with the host's permission. Raises RateLimited."""
        ordered = (selection for selection in migration.selections if not selection.reused_uid)
        orders = list(self._iter_orders(migration, (migration.get_proposed(selection.key) for selection in ordered)))
        for refusal in self._find_refusals(migration.owner, orders).values():
            raise refusal
        self._claims[migration.id] = _Claim(self._clock.now() + _CLAIM_LIFETIME, orders)

    def release_ended_orders(self, migration_id: str, migration: Migration | None) -> None:
        """End the claims of the orders that a changed or deleted migration will no longer place."""
        claim = self._claims.get(migration_id)
        if claim is None:
            return
        open_keys = {
            selection.key
            for selection in (migration.selections if migration else ())
            if selection.order in _OPEN_ORDER_STATES and selection.outcome is None
        }
        claim.orders[:] = [wanted for wanted in claim.orders if wanted.key in open_keys]

    def _iter_orders(self, migration: Migration, certificates: Iterable[ProposedCertificate]) -> Iterator[_WantedOrder]:
        for proposed in certificates:
            identifiers = tuple(map(parse_identifier, proposed.names))
            changed = migration.find_changed(proposed.changed_uid)
            current = self._state.certificates.get(changed.key) if changed else None
            if current is not None and set(current.identifiers) == set(identifiers):
                continue
            issuer = self._state.get_renewal_issuer(current) if current else migration.issuer
            yield _WantedOrder(
                key=proposed.key,
                owner=migration.owner,
                token_id=migration.token_id,
                issuer=issuer,
                order=PlannedOrder(identifiers=identifiers),
            )

    def _list_other_claims(self, orders: Iterable[_WantedOrder]) -> list[_WantedOrder]:
        now = self._clock.now()
        self._claims = {
            migration_id: claim
            for migration_id, claim in self._claims.items()
            if claim.orders and now < claim.expires_at
        }
        claimed = {wanted.identity: wanted for claim in self._claims.values() for wanted in claim.orders}
        repeated = {wanted.identity for wanted in orders}
        return [wanted for identity, wanted in claimed.items() if identity not in repeated]

    def _find_refusals(self, owner: str, orders: list[_WantedOrder]) -> dict[str, RateLimited]:
        now = self._clock.now()
        claimed = self._list_other_claims(orders)
        batches = dict[str, AutomaticOrderBatch]()
        for issuer in {wanted.issuer for wanted in orders}:
            batches[issuer] = AutomaticOrderBatch(
                self._budgets.get_limits(issuer), self._budgets.get_ledger(issuer), now
            )
            batches[issuer].add(wanted.order for wanted in claimed if wanted.issuer == issuer)
        weekly_limit = self._state.get_team(owner).max_orders_per_week
        weekly_count = self._rate_limits.count_orders_this_week(owner) + sum(
            wanted.owner == owner for wanted in claimed
        )
        refusals = {}
        for wanted in orders:
            delay, reason = batches[wanted.issuer].compute_delay(wanted.order)
            if weekly_limit and weekly_count >= compute_automatic_weekly_limit(weekly_limit):
                budget = f"the team '{owner}' (its weekly order limit is {weekly_limit})"
                refusals[wanted.key] = self._build_refusal(
                    max(delay, self._rate_limits.get_week_end(owner) - now), budget
                )
            elif delay:
                refusals[wanted.key] = self._build_refusal(delay, f"the issuer '{wanted.issuer}' ({reason})")
            else:
                batches[wanted.issuer].add([wanted.order])
                weekly_count += 1
        return refusals

    def _build_refusal(self, delay: timedelta, budget: str) -> RateLimited:
        seconds = delay.total_seconds()
        return RateLimited(
            f"automatic sync leaves the remaining orders of {budget} to renewals and people, and continues after "
            f"{self._budgets.format_wait_end(seconds)}. To use that reserve now, run sync manually on the host",
            seconds,
        )
