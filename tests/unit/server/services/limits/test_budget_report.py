from __future__ import annotations

import pytest
from prometheus_client import CollectorRegistry

from acme_manager.server.services.limits.ca_budgets import BudgetCollector, report_issuer_budgets
from tests.unit.server.services.limits.nodes import HOUR, issuance_error, open_node, order, rate_limit_error


def test_report_shows_full_budgets_before_any_order() -> None:
    with open_node() as node:
        registry = CollectorRegistry()
        registry.register(BudgetCollector(node.budgets))

        def left(limit: str) -> float | None:
            return registry.get_sample_value("acme_manager_issuer_budget_remaining", {"issuer": "le", "limit": limit})

        def paused() -> float | None:
            return registry.get_sample_value("acme_manager_issuer_paused_until_timestamp_seconds", {"issuer": "le"})

        assert (left("new_orders"), left("certificates_per_domain"), left("certificates_per_set")) == (300, 50, 5)
        assert (left("failed_authorizations"), left("consecutive_failures"), paused()) == (5, 1152, 0)
        for number in range(3):
            node.order(f"{number}.one.example")
        node.order("0.two.example")
        node.refused("0.two.example", error=issuance_error("dns", "0.two.example"))
        assert (left("new_orders"), left("certificates_per_domain"), left("certificates_per_set")) == (296, 47, 4)
        assert (left("failed_authorizations"), left("consecutive_failures")) == (4, 1151)
        node.refused("0.two.example", error=rate_limit_error("too many new orders", 60.0))
        assert paused() == node.clock.at.timestamp() + 60
        node.clock.forward(60)
        assert paused() == 0


@pytest.mark.exhaustive
def test_only_low_budgets_are_detailed_lowest_first() -> None:
    with open_node() as node:
        for number in range(150):
            names = (f"{number}.example", f"www.{number}.example")
            node.orders(4 if number % 2 else 5, *names)
        report = report_issuer_budgets(node.budgets)["le"]
        account, *low = report.levels
        assert (account.kind, account.about) == ("new_orders", "")
        assert len(low) == 100
        assert [budget.left for budget in low] == sorted(budget.left for budget in low)
        assert all(budget.about.endswith(".example and 1 more") for budget in low)
        assert {budget.kind for budget in low} == {"certificates_per_set"}


def test_name_set_is_shown_without_its_distinguishing_suffix() -> None:
    with open_node() as node:
        text = "too many certificates (5) already issued for this exact set of identifiers"
        node.refused("b.example", "a.example", error=rate_limit_error(text, HOUR))
        (pause,) = report_issuer_budgets(node.budgets)["le"].pauses
        assert pause.about == "a.example and 1 more"
        assert node.budgets.forecast_delay("le", order("a.example", "b.example", renewal=True))[1] == (
            "the CA asked this server to wait before ordering again (a.example and 1 more)"
        )
