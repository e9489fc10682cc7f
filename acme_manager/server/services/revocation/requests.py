"""Describes a request to revoke a version."""

from __future__ import annotations

import enum

import msgspec
from msgspec.structs import replace

from acme_manager.domain.audit.entries import SYSTEM_ORIGIN, AuditOrigin
from acme_manager.domain.request_bodies import RevocationReason


class RevocationEffect(enum.StrEnum):
    """What happens to a certificate if the revoked version is still its current version."""

    NONE = "none"
    WITHDRAW = "withdraw"  # for ACME clients: the next version in use takes its place
    DELETE = "delete"


class RevocationRequest(msgspec.Struct, frozen=True, kw_only=True):
    """Who has asked for the revocation of a version, and why."""

    at: int  # in Unix milliseconds
    origin: AuditOrigin = SYSTEM_ORIGIN
    reason: RevocationReason | None = None
    key_compromised: bool = False  # whatever `reason` says
    effect: RevocationEffect = RevocationEffect.NONE

    @property
    def is_key_leaked(self) -> bool:
        """Whether the version's private key must never be used again."""
        return self.key_compromised or self.reason == RevocationReason.keyCompromise

    def merge(self, later: RevocationRequest) -> RevocationRequest:
        """Return the request that fulfills this request and a later request for the same version."""
        keeps_reason = self.reason == RevocationReason.keyCompromise or later.reason is None
        return replace(
            self,
            origin=self.origin if later.origin == SYSTEM_ORIGIN else later.origin,
            reason=self.reason if keeps_reason else later.reason,
            key_compromised=self.key_compromised or later.key_compromised,
            effect=max(self.effect, later.effect, key=list(RevocationEffect).index),
        )
