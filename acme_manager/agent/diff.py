"""Compares a certificate on the server with its configuration and its installed version. Has no side effects."""

from __future__ import annotations

import hashlib
from datetime import datetime

import attrs

from acme_manager.agent.config.model import CommonSection, WantedCertificate
from acme_manager.agent.state.model import KnownCertificate
from acme_manager.domain.certificate import AGENT_EDITS, AGENT_SETTINGS, MADE_OF, Certificate, StoredCertificate
from acme_manager.domain.clock_skew import is_ahead
from acme_manager.domain.keys import describe, fingerprint
from acme_manager.domain.names import names_in

DEFAULT_KEY_TYPE = "ec256"


def differences(common: CommonSection, wanted: WantedCertificate, present: Certificate) -> list[str]:
    """Return the fields in which the server's certificate differs from the configuration."""
    edited_fields = [name for name in AGENT_EDITS if getattr(wanted, name) != getattr(present, name)]
    return [*remade_for(common, wanted, present), *edited_fields]


def wish_of(common: CommonSection, wanted: WantedCertificate) -> str:
    """Return a short digest that changes whenever the configuration asks for a different certificate."""
    settings = common.cert_days, *(getattr(wanted, name) for name in AGENT_SETTINGS)
    return hashlib.sha256(repr(settings).encode()).hexdigest()[:16]


def remade_for(common: CommonSection, wanted: WantedCertificate, present: Certificate) -> list[str]:
    """Return the fields that differ from the server's certificate and require a new certificate."""
    effective = attrs.evolve(wanted, days=wanted.days or common.cert_days)
    changed = [
        field for field in MADE_OF if field in AGENT_SETTINGS and getattr(effective, field) != getattr(present, field)
    ]
    changed += [
        field for field in ("domain", "san") if names_in(getattr(wanted, field)) != names_in(getattr(present, field))
    ]
    # A certificate requested without the agent may have no recorded key type, which does not count as a change.
    if present.key_type and present.key_type.lower() != key_type_of(wanted):
        changed.append("key_type")
    return changed


def key_type_of(wanted: WantedCertificate) -> str:
    """Return the key type that the configuration asks for, in lower case."""
    return (wanted.key_type or DEFAULT_KEY_TYPE).lower()


def is_older(stored: StoredCertificate, installed: str, entry: KnownCertificate | None, now: datetime) -> bool:
    """Return whether the server's version is older than the installed version, and so must not replace it.

    An older version may have been revoked, which a restored server no longer knows. Both the server's clock and the
    CA's dates must show that the version is older: a clock may have been wrong, and some CAs backdate certificates to
    midnight.
    """
    try:
        local = describe(installed)
        remote = describe(stored.cert)
    except ValueError:
        return False
    if local.not_after <= now:
        return False
    if remote.not_after <= now:
        return True
    recorded_issued_ms = entry.issued_at if entry and entry.fingerprint == fingerprint(installed) else 0
    local_issued_ms = recorded_issued_ms or local.not_before.timestamp() * 1000
    # The Go original does not report when it issued a certificate.
    return remote.not_before <= local.not_before and 0 < stored.certificate.issued_at < local_issued_ms


def has_gone_back(present: Certificate, entry: KnownCertificate | None, now: float) -> bool:
    """Return whether the server now has an older version of a device's certificate than the state file records.

    The certificate is only on the device, so only the server's issue times can be compared. A recorded time after `now`
    (Unix seconds) comes from a clock that was ahead, and is ignored.
    """
    if entry is None or is_ahead(entry.issued_at / 1000, now):
        return False
    return 0 < present.issued_at < entry.issued_at
