"""Makes sure that this node's copy of a token or team is current before the copy authorizes a request.

A copy counts as current if one of these sources confirms it. They are tried in this order:

1. This node is the leader, and has loaded the changes of earlier terms.
2. Such a leader has confirmed this node's copy of the shared map (ring/confirmation.py).
3. Storage has the same record as this node. This source doesn't count on a node that is cut off from a working leader,
   because the certificates in its shared map are outdated too, and agents must move to another node.
4. Storage is unavailable, and a majority of the nodes has no leader, so that nothing can change. This source never
   counts for private keys, or for refusing a credential.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial

import trio

from acme_manager.common.errors import NotAuthenticated, StateNotCurrent, Unavailable
from acme_manager.common.ports.cluster import has_responsive_leader
from acme_manager.common.storage import keys
from acme_manager.common.util.coalesced_call import CoalescedCall
from acme_manager.domain.access.token import Token, decode_bearer_token
from acme_manager.server.services.access.teams.store import TeamStore
from acme_manager.server.services.access.tokens.service import Tokens
from acme_manager.server.services.access.users.store import UserDirectory
from acme_manager.server.services.runtime.dependencies import NodeDeps

MAX_STALENESS_SECONDS = 8.0
"""For how long a confirmation is used. The manual promises 10 s, which leaves time to answer the request."""

_REFRESH_AGE_SECONDS = 2.0  # a confirmation is renewed early, so that it lasts through an election
_PEER_TIMEOUT_SECONDS = 1.5
_STORAGE_TIMEOUT_SECONDS = 2.0
_STRICT_STORAGE_TIMEOUT_SECONDS = 8.0  # storage may be electing its own leader, and no other source is left
_NO_LEADER_MESSAGE = (
    "no leader has confirmed this node's data yet, and the credential or the requested object may have been "
    "created or changed meanwhile: retry in a few seconds, or use another node"
)

_MatchesStorage = Callable[[], Awaitable[bool]]
_GetLoadedStamp = Callable[[int], str | None]  # returns the version at which the leader of a term had loaded records


class AccessFreshness:
    """Confirms tokens and teams on any node. Methods raise StateNotCurrent if no source confirms the record.

    With `strict`, the confirmation covers every change that was acknowledged before the call. Otherwise, it may be
    `MAX_STALENESS_SECONDS` old.
    """

    def __init__(self, deps: NodeDeps, tokens: Tokens, teams: TeamStore) -> None:
        self._cluster = deps.ring
        self._state = deps.state
        self._tokens = tokens
        self._teams = teams
        self._users = UserDirectory(deps)
        self._confirmed_at = -math.inf  # the start of the last confirmation by a leader
        self._refresh_started_at = -math.inf
        self._outage_confirmed_at = -math.inf  # the start of the last confirmation by a majority
        self._sync_with_majority = CoalescedCall(deps.ring.sync_with_majority)
        fence_path = keys.FENCE.build_path(deps.certificate_prefix)
        self.catch_up_with_storage = CoalescedCall(partial(deps.storage.get_consistent, fence_path))
        """Makes the writes of all nodes visible to this node's following reads, even through a standby of Vault."""

    def is_ready_leader(self) -> bool:
        """Return True if this node leads, and has loaded everything that authorizes and validates writes."""
        term = self._cluster.leader_term()
        return term is not None and self._state.get_access_loaded_stamp(term) is not None

    def is_fully_loaded_leader(self) -> bool:
        """Return True if this node leads, and has loaded the certificates too."""
        term = self._cluster.leader_term()
        return term is not None and self._state.get_load_complete_stamp(term) is not None

    async def confirm_bearer(self, bearer: str, *, strict: bool = False) -> Token:
        """Return the current token of a bearer value. Raises NotAuthenticated only after a strict confirmation."""
        token_id, _ = decode_bearer_token(bearer)
        if not strict:
            with suppress(NotAuthenticated):
                self._tokens.authenticate(bearer)
                await self.confirm_token(token_id)
                return self._tokens.authenticate(bearer)
        await self.confirm_token(token_id, strict=True)
        return self._tokens.authenticate(bearer)

    async def confirm_token(self, token_id: str, *, strict: bool = False) -> None:
        """Return once this node's copy of a token, or the token's absence, is confirmed."""
        if self._state.tokens.get(token_id) is not None:
            await self.confirm(partial(self._tokens.matches_storage, token_id), strict=strict)
        else:  # storage can't help, because a token's path depends on its owner
            await self.confirm_shared_map()

    async def confirm_shared_map(self) -> None:
        """Return once a leader has confirmed that this node has all earlier changes, except those of certificates."""
        if not await self._confirm_with_leader():
            raise StateNotCurrent(_NO_LEADER_MESSAGE)

    async def confirm_certificate(self, matches_storage: _MatchesStorage) -> None:
        """Return once this node knows whether a certificate exists. A new leader loads the certificates last."""
        if not await self._confirm_with_leader(self._state.get_load_complete_stamp):
            await self._confirm_without_leader(matches_storage, self._state.get_load_complete_stamp, strict=True)

    async def confirm_team(self, owner: str, *, strict: bool = False) -> None:
        """Return once this node's copy of a team, or the team's absence, is confirmed."""
        await self.confirm(partial(self._teams.matches_storage, owner), strict=strict)

    async def confirm_user(self, uid: str, *, strict: bool = False) -> None:
        """Return once this node's copy of a user, or the user's absence, is confirmed. An empty UID needs nothing.

        No earlier confirmation is reused, so that a removal applies to the next request on every node.
        """
        if uid and not await self._confirm_with_leader():
            is_strict = strict or self._users.get_api_key(uid) is None
            matches_storage = partial(self._users.matches_storage, uid)
            await self._confirm_without_leader(matches_storage, self._state.get_access_loaded_stamp, strict=is_strict)

    async def confirm(self, matches_storage: _MatchesStorage, *, strict: bool) -> None:
        """Return once the shared map is confirmed, or `matches_storage` has compared the needed records."""
        started_at = trio.current_time()
        if not strict and not self.is_ready_leader() and await self._has_recent_confirmation(started_at):
            return
        if not await self._confirm_with_leader():
            await self._confirm_without_leader(matches_storage, self._state.get_access_loaded_stamp, strict=strict)

    async def _confirm_without_leader(
        self, matches_storage: _MatchesStorage, get_loaded_stamp: _GetLoadedStamp, *, strict: bool
    ) -> None:
        """Ask storage. If that fails, a leader may have become available meanwhile."""
        leader = self._cluster.get_unreachable_leader()
        if leader is not None:
            raise StateNotCurrent(
                f"this node's data may be outdated, because it can't reach the leader '{leader}': use another node"
            )
        try:
            with trio.fail_after(_STRICT_STORAGE_TIMEOUT_SECONDS if strict else _STORAGE_TIMEOUT_SECONDS):
                await self.catch_up_with_storage()
                is_current = await matches_storage()
        except (Unavailable, trio.TooSlowError) as error:
            if await self._confirm_with_leader(get_loaded_stamp):  # noqa: ASYNC120
                return
            if not strict and await self._confirm_outage():  # noqa: ASYNC120
                return
            raise StateNotCurrent(
                "this node can't check whether the credential is still valid, because it reaches neither a leader nor "
                f"storage ({str(error) or 'no response in time'}): retry in a few seconds, or use another node"
            ) from error
        if not is_current and not await self._confirm_with_leader(get_loaded_stamp):
            raise StateNotCurrent(_NO_LEADER_MESSAGE)

    async def is_in_contact_with_cluster(self) -> bool:
        """Return True if a leader or a majority confirms this node's shared map. Call this after storage has failed."""
        if self.is_ready_leader() or await self._has_recent_confirmation(trio.current_time()):
            return True
        return await self._confirm_with_leader() or await self._confirm_outage()

    async def _has_recent_confirmation(self, now: float) -> bool:
        """Return True if the last confirmation still counts. One request in a while renews the confirmation early."""
        if now - max(self._confirmed_at, self._outage_confirmed_at) > MAX_STALENESS_SECONDS:
            return False
        if now - max(self._confirmed_at, self._refresh_started_at) > _REFRESH_AGE_SECONDS:
            self._refresh_started_at = now
            await self._confirm_with_leader()
        return True

    async def _confirm_with_leader(self, get_loaded_stamp: _GetLoadedStamp | None = None) -> bool:
        """Return True if this node has all changes of a leader that has loaded its records, by default the tokens."""
        get_loaded_stamp = get_loaded_stamp or self._state.get_access_loaded_stamp
        started_at = trio.current_time()
        own_term = self._cluster.leader_term()
        is_confirmed = own_term is not None and get_loaded_stamp(own_term) is not None
        if not is_confirmed:
            with trio.move_on_after(_PEER_TIMEOUT_SECONDS):
                term = await self._cluster.confirm_with_leader()
                loaded_stamp = None if term is None else get_loaded_stamp(term)
                if loaded_stamp is not None:
                    await self._cluster.wait_for_stamp(loaded_stamp)  # the leader may have answered just before
                    is_confirmed = True
        if is_confirmed:
            self._confirmed_at = max(self._confirmed_at, started_at)
        return is_confirmed

    async def _confirm_outage(self) -> bool:
        started_at = trio.current_time()
        with trio.move_on_after(_PEER_TIMEOUT_SECONDS):
            if await self._sync_with_majority() and not has_responsive_leader(self._cluster):
                self._outage_confirmed_at = started_at
                return True
        return False
