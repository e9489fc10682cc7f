"""A comparison of sites, for tests that run no web server."""

from __future__ import annotations

from acme_manager.agent.setup.transaction.comparison import ComparisonResult


class FakeComparison:
    """Confirms a plan without connections. tests/integration/agent/test_install_transaction.py has a web server."""

    losses = ()

    def __init__(self, outcomes, *_, new_files, **_options):
        self.confirmed = {
            outcome: outcome.after[0].algorithm for outcome in outcomes if any(map(outcome.gets_file, new_files))
        }

    async def record_baseline(self):
        pass

    async def compare(self):
        return ComparisonResult(losses=self.losses, confirmed=self.confirmed)

    async def find_unrestored_sites(self):
        return []
