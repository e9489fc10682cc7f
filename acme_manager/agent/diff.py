"""How a certificate on the server compares with the one that the configuration asks for, or that is installed. Pure."""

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
    """Return the fields in which the server's certificate is not what the configuration asks for."""
    edited = [name for name in AGENT_EDITS if getattr(wanted, name) != getattr(present, name)]
    return [*remade_for(common, wanted, present), *edited]


def wish_of(common: CommonSection, wanted: WantedCertificate) -> str:
    """Return something that is another once the configuration asks for another certificate."""
    asked = common.cert_days, *(getattr(wanted, name) for name in AGENT_SETTINGS)
    return hashlib.sha256(repr(asked).encode()).hexdigest()[:16]


def remade_for(common: CommonSection, wanted: WantedCertificate, present: Certificate) -> list[str]:
    """Return the fields that differ from the existing certificate and require a new one."""
    asked = attrs.evolve(wanted, days=wanted.days or common.cert_days)
    changed = [
        field for field in MADE_OF if field in AGENT_SETTINGS and getattr(asked, field) != getattr(present, field)
    ]
    changed += [one for one in ("domain", "san") if names_in(getattr(wanted, one)) != names_in(getattr(present, one))]
    # A certificate requested without the agent may have no key type on record: then nobody has asked for another one.
    if present.key_type and present.key_type.lower() != key_type_of(wanted):
        changed.append("key_type")
    return changed


def key_type_of(wanted: WantedCertificate) -> str:
    """Return the type of key that the configuration asks for."""
    return (wanted.key_type or DEFAULT_KEY_TYPE).lower()


def is_older(stored: StoredCertificate, installed: str, entry: KnownCertificate | None, now: datetime) -> bool:
    """Return whether the server's version must not replace the one that is installed (PEM).

    An older version may have been revoked, which the server no longer knows. Both the server's clock and the CA's dates
    have to say that it is older: a clock may have been wrong, and some CAs let certificates begin at midnight.
    """
    try:
        ours, theirs = describe(installed), describe(stored.cert)
    except ValueError:
        return False
    if ours.not_after <= now:
        return False
    if theirs.not_after <= now:
        return True
    known = entry.issued_at if entry and entry.fingerprint == fingerprint(installed) else 0
    ours_issued = known or ours.not_before.timestamp() * 1000
    # The Go program does not say when it has issued a certificate.
    return theirs.not_before <= ours.not_before and 0 < stored.certificate.issued_at < ours_issued


def has_gone_back(present: Certificate, entry: KnownCertificate | None, now: float) -> bool:
    """Return whether the server has an older version than it had before, of what only a device has.

    Only the server's dates can tell. One that is yet to come, in Unix seconds, is from a clock that was ahead.
    """
    if entry is None or is_ahead(entry.issued_at / 1000, now):
        return False
    return 0 < present.issued_at < entry.issued_at
