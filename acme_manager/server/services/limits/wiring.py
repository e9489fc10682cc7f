"""Creates the rate limits and CA budgets, and registers the background tasks."""

from __future__ import annotations

import attrs

from acme_manager.server.services.activity.attempts import IssuanceStepPublisher
from acme_manager.server.services.limits.ca_budgets import BudgetCollector, CaRateLimitBudgets
from acme_manager.server.services.limits.order_limits import OrderRateLimiter
from acme_manager.server.services.runtime.dependencies import NodeDeps


@attrs.frozen(kw_only=True, eq=False, repr=False)
class LimitServices:
    """The services that limit how many certificates may be ordered."""

    budgets: CaRateLimitBudgets  # the rate limits of the CAs
    rate_limits: OrderRateLimiter  # the rate limits of this server's API


def build_limit_services(deps: NodeDeps, progress: IssuanceStepPublisher) -> LimitServices:
    """Create the CA budgets and the API rate limits, and register their background tasks."""
    context = deps.context
    ring = deps.ring
    tasks = deps.tasks
    budgets = CaRateLimitBudgets(context.settings, ring, context.clock)
    context.registry.register(BudgetCollector(budgets))
    rate_limits = OrderRateLimiter(deps, progress)

    tasks.add_subscriptions(budgets.subscribed)
    tasks.map_cleanups.append(rate_limits.remove_expired_counts)
    return LimitServices(budgets=budgets, rate_limits=rate_limits)
