"""Deletes a team, in an order that leaves nobody with more rights if the deletion is cut off."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from functools import partial

import attrs
import msgspec
import structlog

from acme_manager.common.errors import TokenNotFound
from acme_manager.domain.access.token import Token
from acme_manager.domain.audit.entries import SYSTEM_ACTOR
from acme_manager.domain.refs import ObjectKind, Ref
from acme_manager.server.services.access.install_commands import InstallCommands
from acme_manager.server.services.access.teams.store import PendingTeamDeletion, TeamStore
from acme_manager.server.services.access.tokens.service import Tokens
from acme_manager.server.services.audit.log import AuditLog
from acme_manager.server.services.state.references import RelationIndex
from acme_manager.server.services.state.state import ClusterState

_log = structlog.get_logger(__name__)


@attrs.frozen(kw_only=True, eq=False, repr=False)
class TeamDeletion:
    """Removes a team with its approvals and install commands and, on request, its tokens. Certificates stay."""

    state: ClusterState
    token_ids_by_team: RelationIndex[Token]
    teams: TeamStore
    tokens: Tokens
    remove_approval_requests: Callable[[str], Awaitable[None]]  # by owner
    install_commands: InstallCommands
    audit: AuditLog

    def list_team_tokens(self, owner: str) -> Sequence[Token]:
        """Return the tokens that would lose the team's limits, including those of hosts and ACME clients."""
        self.state.require_loaded()
        return list(filter(None, map(self.state.tokens.get, sorted(self.token_ids_by_team.get_keys(owner)))))

    async def delete_team(self, owner: str, *, revoke_tokens: bool, on_revoked: Callable[[Token], None]) -> None:
        """Delete a team. Its record goes last, so its limits apply until then.

        Raises NotFound, StorageUnavailable, StorageDenied, OutcomeUnknown.
        """
        team = self.teams.get_team(owner)
        token_ids = tuple(token.id for token in self.list_team_tokens(owner)) if revoke_tokens else None
        deletion = PendingTeamDeletion(owner=owner, team=team, token_ids=token_ids)
        async with self.teams.pending_deletions.record(owner, deletion):
            await self.teams.pending_deletions.replace(owner, msgspec.structs.replace(deletion, has_started=True))
            await self._end_credentials(deletion, on_revoked)
            await self._remove_team(owner)
            if revoke_tokens:  # a member may have created a token meanwhile
                await self._revoke_tokens(self.list_team_tokens(owner), on_revoked)

    async def finish_interrupted(self) -> None:
        """As the leader, finish the deletions that were interrupted. Raises the errors of storage."""
        await self.teams.pending_deletions.finish_all(self._finish)

    async def _finish(self, deletion: PendingTeamDeletion) -> None:
        owner = deletion.owner
        if not deletion.has_started:
            return
        if self.teams.list_teams().get(owner) != deletion.team:  # already deleted, or edited since
            return
        record = partial(self.audit.record_action, actor=SYSTEM_ACTOR, owner=owner, detail="interrupted team deletion")
        await self._end_credentials(deletion, lambda token: record(action="token.revoke", subject=token))
        if deletion.token_ids is not None and self.list_team_tokens(owner):
            _log.warning(
                "an interrupted team deletion was not finished, because the team has new tokens, which would lose the "
                "team's limits. Delete the team again",
                owner=owner,
            )
            return
        await self._remove_team(owner)
        record(action="team.remove", subject=Ref(kind=ObjectKind.TEAM, name=owner))

    async def _end_credentials(self, deletion: PendingTeamDeletion, on_revoked: Callable[[Token], None]) -> None:
        await self.install_commands.cancel_commands_of_owner(deletion.owner, "the deletion of its team")
        confirmed_ids = set(deletion.token_ids or ())
        tokens = [token for token in self.list_team_tokens(deletion.owner) if token.id in confirmed_ids]
        await self._revoke_tokens(tokens, on_revoked)

    async def _remove_team(self, owner: str) -> None:
        await self.remove_approval_requests(owner)
        await self.teams.remove_team(owner)

    async def _revoke_tokens(self, tokens: Sequence[Token], on_revoked: Callable[[Token], None]) -> None:
        listing = self.tokens.create_path_listing()
        await self.tokens.record_revocations(tokens)
        for token in tokens:
            try:
                await self.tokens.revoke_token(token.id, listing=listing, recorded=token)
            except TokenNotFound:  # already revoked by another request
                continue
            on_revoked(token)
