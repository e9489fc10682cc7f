"""Removes the end date that releases before format 32 gave to the hosts from an administrator's install command."""

from __future__ import annotations

from contextlib import suppress
from datetime import timedelta

import attrs

from acme_manager.common.errors import TokenNotFound
from acme_manager.common.util.concurrency import CooperativeIterator
from acme_manager.domain.access.holder import MachineKind
from acme_manager.domain.access.origin import INSTALL_COMMAND_PARENT, CreatorRole
from acme_manager.domain.access.token import (
    NEVER_EXPIRES,
    Token,
    has_token_expired,
    parse_token_expiry,
    set_machine_kind,
)
from acme_manager.domain.times import from_unix_milliseconds
from acme_manager.server.services.access.tokens.lifetime import LEGACY_HOST_SECRET_DAYS, LIMITED_MACHINE_DAYS
from acme_manager.server.services.access.tokens.service import Tokens
from acme_manager.server.services.audit.change import record_system_change
from acme_manager.server.services.audit.log import AuditLog
from acme_manager.server.services.runtime.dependencies import NodeDeps

_AUDIT_DETAIL = "the default end date of the host's install command was removed"


@attrs.frozen(kw_only=True, eq=False, repr=False)
class HostTokenMigration:
    """Converts host tokens into agent tokens."""

    deps: NodeDeps
    tokens: Tokens
    audit: AuditLog

    async def remove_default_end_dates(self) -> None:
        """Convert every token that qualifies. Raises StillStarting, StaleVersion and storage errors."""
        async for token in CooperativeIterator(self.tokens.list_tokens()):
            if self._qualifies(token):
                with (
                    suppress(TokenNotFound),  # the token has just been revoked
                    record_system_change(self.audit, "token.extend", token, _AUDIT_DETAIL),
                ):
                    await self.tokens.change_keeping_secret(token.id, self._convert)

    def _qualifies(self, token: Token) -> bool:
        return (
            _has_default_end_date(token)
            and not has_token_expired(token, self.deps.clock.now())
            and self.tokens.lifetimes.may_create_lasting(token.username, token.origin)
        )

    def _convert(self, token: Token) -> Token:
        if not self._qualifies(token):  # changed since the listing
            return token
        return attrs.evolve(set_machine_kind(token, MachineKind.AGENT), expires=NEVER_EXPIRES, duration="")


def _has_default_end_date(token: Token) -> bool:
    """Return True if a token still has the lifetime that it got from an administrator's install command.

    Only a recorded origin has the command's ID: older records don't prove that an administrator acted. If a person has
    set exactly the default period again, the record shows that only until the agent's next renewal.
    """
    origin = token.origin
    if origin.role is not CreatorRole.ADMINISTRATOR or not origin.parent.startswith(f"{INSTALL_COMMAND_PARENT} "):
        return False
    if token.renewal is None or token.renewal.period != f"{LIMITED_MACHINE_DAYS}d":
        return False
    latest_default_end = from_unix_milliseconds(token.updated_at) + timedelta(days=LIMITED_MACHINE_DAYS)
    was_set_later = parse_token_expiry(token.renewal.until) > latest_default_end
    return token.duration == f"{LEGACY_HOST_SECRET_DAYS}d" and not was_set_later
