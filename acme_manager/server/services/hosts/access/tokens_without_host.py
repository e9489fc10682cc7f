"""Finds the access that the list of hosts does not show: the tokens that no listed host uses."""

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
        lasting_ids = self.state.token_index.lasting_token_ids
        replaced_ids = {token_id for host in self.reports.all_reports().values() for token_id in host.former_senders}
        token_ids = (lasting_ids - self.reports.sender_ids) | (lasting_ids & replaced_ids)
        tokens = filter(None, map(self.state.tokens.get, sorted(token_ids)))
        return [token async for token in CooperativeIterator(tokens) if not self._has_listed_host(token)]

    async def list_enrolled(self) -> list[Token]:
        """Return the tokens of the enrolled hosts that have never reported, or were removed from the list."""
        tokens = CooperativeIterator(await self.list_all())
        return [token async for token in tokens if token.host and token.id not in self.reports.sender_ids]

    def _has_listed_host(self, token: Token) -> bool:
        if any(token.id in host.current_senders for host in self.reports.list_reports_sent_with_token(token.id)):
            return True
        # Earlier releases did not record the senders of reports.
        reports = self.reports.reports_of_host(token.username, token.host) if token.host else ()
        return any(not report.senders for report in reports)
