"""Deletes a team, in an order that leaves nobody with more rights if the deletion is cut off."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import attrs

from acme_manager.domain.access.token import Token
from acme_manager.errors import TokenNotFound
from acme_manager.services.access.approvals import Approvals
from acme_manager.services.access.install_commands import InstallCommands
from acme_manager.services.access.teams import TeamStore
from acme_manager.services.access.tokens import Tokens


@attrs.frozen(kw_only=True, eq=False, repr=False)
class TeamDeletion:
    """Removes a team with its approvals and install commands and, on request, its tokens. Certificates stay."""

    teams: TeamStore
    tokens: Tokens
    approvals: Approvals
    install_commands: InstallCommands

    def list_team_tokens(self, owner: str) -> Sequence[Token]:
        """Return the tokens that would lose the team's limits, including those of hosts and ACME clients."""
        return [token for token in self.tokens.list_tokens() if token.username == owner]

    async def delete_team(self, owner: str, *, revoke_tokens: bool, on_revoked: Callable[[Token], None]) -> None:
        """Delete a team. Its record goes last, so its limits apply until then, and a failed deletion can be repeated.

        Raises NotFound, StorageUnavailable, StorageDenied, OutcomeUnknown.
        """
        self.teams.get_team(owner)
        await self.install_commands.cancel_commands_of_owner(owner, "the deletion of its team")
        if revoke_tokens:
            await self._revoke_tokens(owner, on_revoked)
        await self.approvals.remove_owner_requests(owner)
        await self.teams.remove_team(owner)
        if revoke_tokens:
            await self._revoke_tokens(owner, on_revoked)  # a member may have created one meanwhile

    async def _revoke_tokens(self, owner: str, on_revoked: Callable[[Token], None]) -> None:
        listing = self.tokens.create_path_listing()
        for token in self.list_team_tokens(owner):
            try:
                await self.tokens.revoke_token(token.id, listing=listing)
            except TokenNotFound:  # already revoked by another request
                continue
            on_revoked(token)
