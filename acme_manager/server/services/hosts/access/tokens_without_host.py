"""Finds the access that the list of hosts does not show: the tokens with which no listed host has reported."""

from __future__ import annotations

import attrs

from acme_manager.common.util.concurrency import CooperativeIterator
from acme_manager.domain.access.token import Token
from acme_manager.server.services.hosts.reports.registry import HostReportRegistry
from acme_manager.server.services.state.state import ClusterState


@attrs.frozen(kw_only=True, eq=False, repr=False)
class TokensWithoutHost:
    """Compares the tokens with the hosts' reports. Its lists are sorted by ID."""

    state: ClusterState
    reports: HostReportRegistry

    async def list_all(self) -> list[Token]:
        """Return the tokens of agents, and the tokens that never expire, that no listed host uses."""
        self.state.require_loaded()
        token_ids = self.state.token_index.lasting_token_ids - self.reports.sender_ids
        tokens = filter(None, map(self.state.tokens.get, sorted(token_ids)))
        return [token async for token in CooperativeIterator(tokens) if not self._is_listed_by_name(token)]

    async def list_enrolled(self) -> list[Token]:
        """Return the tokens of the enrolled hosts that have never reported, or were removed from the list."""
        return [token async for token in CooperativeIterator(await self.list_all()) if token.host]

    def _is_listed_by_name(self, token: Token) -> bool:
        """Return True if a token's host last reported to an earlier release, which did not record the senders."""
        reports = self.reports.reports_of_host(token.username, token.host) if token.host else ()
        return any(not report.senders for report in reports)
