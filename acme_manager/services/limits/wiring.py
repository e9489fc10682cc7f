"""Creates the rate limits and CA budgets, and registers the background tasks."""

from __future__ import annotations

import attrs

from acme_manager.services.activity.attempts import IssuanceProgress
from acme_manager.services.limits.budgets import BudgetCollector, Budgets
from acme_manager.services.limits.rate_limits import PREFIX, RateLimits
from acme_manager.services.runtime.dependencies import Base


@attrs.frozen(kw_only=True, eq=False, repr=False)
class LimitServices:
    """The services that limit how many certificates may be ordered."""

    budgets: Budgets  # the rate limits of the CAs
    rate_limits: RateLimits  # the rate limits of this server's API


def make_limits(base: Base, progress: IssuanceProgress) -> LimitServices:
    """Create the CA budgets and the API rate limits, and register their background tasks."""
    context = base.context
    ring = base.ring
    tasks = base.duties
    budgets = Budgets(context.settings, ring, context.clock)
    context.registry.register(BudgetCollector(budgets))
    rate_limits = RateLimits(base, progress)

    tasks.follow(budgets.following)
    tasks.upkeep.append(rate_limits.forget_expired)
    tasks.kept.append(PREFIX)
    return LimitServices(budgets=budgets, rate_limits=rate_limits)
