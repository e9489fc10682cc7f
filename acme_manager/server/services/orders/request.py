"""What a caller asks of an order."""

from __future__ import annotations

import msgspec

from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.request_bodies import RevocationReason
from acme_manager.domain.versions.model import FlawKind


class IssuanceRequest(msgspec.Struct, frozen=True, kw_only=True):
    """A validated request for a certificate, with the state against which it was validated."""

    certificate: Certificate
    reason: str  # for the log
    revoke: RevocationReason | None = None  # the reason for revoking the replaced certificate
    accepted_flaws: frozenset[FlawKind] = frozenset()
    confirmed_key: str = ""  # the SHA-256 hash of the key that may replace a pinned key
    previous: Certificate | None = None  # labels that were edited since are preserved, unless the request changes them
    directive_ids: tuple[str, ...] = ()  # of the open directives; only copied to the order's record
