"""Creates the rate limits and CA budgets, and registers the background tasks."""

from __future__ import annotations

import attrs

from acme_manager.services.activity.attempts import IssuanceProgress
from acme_manager.services.limits.budgets import BudgetCollector, Budgets
from acme_manager.services.limits.rate_limits import PREFIX, RateLimits
from acme_manager.services.runtime.dependencies import Base


@attrs.frozen(kw_only=True, eq=False, repr=False)
class LimitServices:
    """How much may be ordered."""

    budgets: Budgets  # what the CAs allow
    rate_limits: RateLimits  # what we allow


def make_limits(base: Base, progress: IssuanceProgress) -> LimitServices:
    """Make what counts orders."""
    context = base.context
    ring = base.ring
    duties = base.duties
    budgets = Budgets(context.settings, ring, context.clock)
    context.registry.register(BudgetCollector(budgets))
    rate_limits = RateLimits(base, progress)

    duties.follow(budgets.following)
    duties.upkeep.append(rate_limits.forget_expired)
    duties.kept.append(PREFIX)
    return LimitServices(budgets=budgets, rate_limits=rate_limits)
