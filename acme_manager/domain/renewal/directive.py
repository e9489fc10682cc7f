"""Directives: instructions to renew, replace, move or revoke certificates outside the renewal schedule."""

from __future__ import annotations

from typing import Protocol

import msgspec

from acme_manager.domain.audit.entries import AuditOrigin
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.renewal.plan import RenewalState
from acme_manager.domain.request_bodies import RevocationReason


class Directive(Protocol):
    """An instruction that applies to some certificates until each has been replaced or revoked."""

    @property
    def id(self) -> str:
        """The ID, which order records store."""

    @property
    def title(self) -> str:
        """The name of the directive in messages."""

    @property
    def origin(self) -> AuditOrigin:
        """The origin of the directive's work in the audit log."""

    @property
    def revokes(self) -> bool:
        """Whether the certificates are to be revoked."""

    @property
    def requires_new_keys(self) -> bool:
        """Whether the certificates' keys must not be reused."""

    @property
    def same_key(self) -> bool:
        """Whether hosts may keep using a compromised key."""

    @property
    def is_urgent(self) -> bool:
        """Whether the renewals take precedence over routine renewals."""

    def is_pending_for(self, certificate: Certificate, state: RenewalState) -> bool:
        """Return whether the directive still applies to a certificate."""


class RenewalRequirements(msgspec.Struct, frozen=True, kw_only=True):
    """The requirements of all open directives for one certificate."""

    force_reason: str = ""  # why the certificate must be renewed
    scheduled_at: int = 0  # of the forced renewal, in Unix milliseconds; 0: now
    respect_calendar: bool = False  # applies to the forced renewal
    hold_reason: str = ""  # why the certificate must not be renewed automatically
    is_scheduled_for_revocation: bool = False  # the certificate is going to be revoked and deleted
    held_by: str = ""  # the ID of the directive behind `hold_reason`
    new_key: str = ""  # the ID of the directive that waits for the host to create a new key
    revoke: RevocationReason | None = None  # the reason for revoking the old certificate after its replacement
    leak_reported_at: int = 0  # when the first directive for a compromised key started, in Unix milliseconds
    move_to: str = ""  # the issuer of this and all later renewals
    new_key_type: str = ""  # of the next key, if the server generates it

    def select_issuer(self, certificate: Certificate) -> str:
        """Return the target of a running move, or else the certificate's own next issuer."""
        return self.move_to or certificate.next_issuer


NO_REQUIREMENTS = RenewalRequirements()
