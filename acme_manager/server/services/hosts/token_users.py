"""Answers which hosts and ACME accounts use a token, and which tokens a host uses.

The name of an enrolled host is fixed in its token. Every other host name comes from a report, and is only a claim.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

import attrs

from acme_manager.common.util.concurrency import CooperativeIterator
from acme_manager.domain.access.token import Token, has_token_expired
from acme_manager.domain.relations import Relation
from acme_manager.server.services.hosts.reports.machines import Agent
from acme_manager.server.services.hosts.reports.record import HostReport
from acme_manager.server.services.hosts.reports.registry import HostReportRegistry
from acme_manager.server.services.runtime.dependencies import NodeDeps


@attrs.frozen(kw_only=True, eq=False, repr=False)
class TokenUsers:
    """Combines the provenance of tokens with accepted reports and ACME accounts. Works on every node."""

    deps: NodeDeps
    reports: HostReportRegistry

    def list_reports(self, token: Token) -> list[HostReport]:
        """Return the hosts that report with a token, or have done so before they moved to another token."""
        return [host for host in self.reports.list_reports_sent_with_token(token.id) if host.owner == token.username]

    def list_current_reports(self, token: Token) -> list[HostReport]:
        """Return the hosts that have reported with a token, and have not moved to another token."""
        return [host for host in self.list_reports(token) if token.id not in host.former_senders]

    def list_hosts(self, token: Token) -> list[str]:
        """Return the sorted names under which a token has reported; without a report, its enrolled host."""
        names = [host.report.host for host in self.list_reports(token)]
        if not names and token.rules.is_enrolled:
            return [token.enrolled_host]
        return names

    def get_host_names_by_key(self, token: Token) -> dict[str, str]:
        """Return the names of the hosts that have reported with a token, by the keys of their reports."""
        return {host.key: host.report.host for host in self.list_reports(token)}

    def list_other_online_hosts(self, host_name: str, tokens: Iterable[Token]) -> list[str]:
        """Return the other hosts that still report with a host's tokens, such as a clone."""
        hosts = (host for token in tokens for host in self.list_current_reports(token))
        return sorted({host.report.host for host in hosts if not self.reports.is_offline(host)} - {host_name})

    def list_own_tokens(self, host: HostReport) -> list[Token]:
        """Return a host's tokens. The token that a clone had before it got its own token belongs to the original."""
        return [token for token in self.list_tokens(host) if not self._is_left_to_other_host(host, token.id)]

    def may_be_cloned(self, token: Token, host_name: str, machine_id: str) -> bool:
        """Return True if an enrolled host's token may be in use on another machine than the one that is described."""
        if self.reports.machines.may_share_token(Agent(token.username, token.id, host_name, machine_id)):
            return True
        names = {host.report.delivering_host or host.report.host for host in self.list_current_reports(token)}
        return host_name != token.enrolled_host and (names != {host_name} or self._has_row_without_senders(token))

    def has_listed_host(self, token: Token) -> bool:
        """Return True if a host on the Hosts page uses a token."""
        return bool(self.list_current_reports(token)) or self._has_row_without_senders(token)

    def _has_row_without_senders(self, token: Token) -> bool:
        namesakes = self.reports.reports_of_host(token.username, token.enrolled_host)
        return any(not host.senders for host in namesakes)

    def is_enrolled_host(self, owner: str, host_name: str) -> bool:
        """Return True if a machine was enrolled under a name, and its token has not expired."""
        now = self.deps.clock.now()
        return any(not has_token_expired(token, now) for token in self._list_tokens_enrolled_as(owner, host_name))

    def is_first_to_claim(self, token: Token, host_name: str) -> bool:
        """Return True if a token is the first of the unexpired tokens that have reported under a name."""
        hosts = self.reports.reports_of_host(token.username, host_name)
        claimants = [claimant for host in hosts for claimant in self.list_valid_tokens(host)]
        return bool(claimants) and claimants[0].id == token.id

    async def list_account_ids(self, token: Token) -> Sequence[str]:
        """Return the IDs of the ACME accounts that were registered with a token, including ended accounts."""
        return await self.deps.references.find_keys(Relation.ACCOUNT_BOUND_TO_TOKEN, token.id)

    def list_tokens(self, host: HostReport) -> list[Token]:
        """Return the tokens with which a host has reported, in the order of their first reports."""
        if not host.senders:  # the senders are unknown
            return self._list_tokens_enrolled_as(host.owner, host.report.host)
        tokens = filter(None, map(self.deps.state.tokens.get, host.senders))
        return [token for token in tokens if token.username == host.owner]

    def list_valid_tokens(self, host: HostReport) -> list[Token]:
        """Return the unexpired tokens with which a host has reported, in the order of their first reports."""
        now = self.deps.clock.now()
        return [token for token in self.list_tokens(host) if not has_token_expired(token, now)]

    def list_enrolled_tokens(self, host: HostReport) -> list[Token]:
        """Return the own tokens of all enrolled machines that report under one host name."""
        return [token for token in self.list_own_tokens(host) if token.rules.is_enrolled]

    def list_token_ids(self, owner: str, host_name: str) -> list[str]:
        """Return the IDs of a host's tokens, including revoked tokens, but without a former clone's copied token."""
        return [
            token_id
            for host in self.reports.reports_of_host(owner, host_name)
            for token_id in host.senders
            if not self._is_left_to_other_host(host, token_id)
        ]

    def _is_left_to_other_host(self, host: HostReport, token_id: str) -> bool:
        """Return True for a token from an install command that a host has replaced, and another host still uses."""
        token = self.deps.state.tokens.get(token_id) if token_id in host.former_senders else None
        return token is not None and token.rules.is_enrolled and bool(self.list_current_reports(token))

    def get_enrolled_name(self, host: HostReport) -> str:
        """Return the name under which a row's agent was enrolled; without an enrollment, the reported name."""
        tokens = self.list_enrolled_tokens(host)
        return tokens[-1].enrolled_host if tokens else host.report.host

    def _list_tokens_enrolled_as(self, owner: str, host_name: str) -> list[Token]:
        """Return the tokens of the machines that were enrolled under a name, whatever name they report."""
        tokens = self.deps.state.token_index.list_tokens_of_host(host_name)
        return [token for token in tokens if token.username == owner]

    async def list_tokens_without_host(self) -> list[Token]:
        """Return the tokens of agents, and the tokens that never expire, that no listed host uses, sorted by ID."""
        state = self.deps.state
        state.require_loaded()
        lasting_ids = state.token_index.lasting_token_ids
        replaced_ids = {token_id for host in self.reports.all_reports().values() for token_id in host.former_senders}
        token_ids = (lasting_ids - self.reports.sender_ids) | (lasting_ids & replaced_ids)
        tokens = filter(None, map(state.tokens.get, sorted(token_ids)))
        return [token async for token in CooperativeIterator(tokens) if not self.has_listed_host(token)]

    async def list_tokens_of_unreported_hosts(self) -> list[Token]:
        """Return the tokens of the enrolled hosts that have never reported, or were removed from the list."""
        tokens = CooperativeIterator(await self.list_tokens_without_host())
        return [token async for token in tokens if token.rules.is_enrolled and token.id not in self.reports.sender_ids]
