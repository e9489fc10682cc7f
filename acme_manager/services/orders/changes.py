"""Pure functions that compare a request with a certificate, and merge their fields."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from msgspec.structs import replace

from acme_manager.domain.audit import difference
from acme_manager.domain.bulk_operation import Demands
from acme_manager.domain.certificate import ASKED_FOR, EDITED, MADE_OF, Certificate, quoted
from acme_manager.domain.keys import DEFAULT_KEY_TYPE, csr_content, same_key
from acme_manager.errors import ChangedField

_SETTINGS = ("domain", *MADE_OF, "san", "key_type", *EDITED)


def made_otherwise(present: Certificate, wanted: Certificate) -> Sequence[str]:
    """Return the changed fields that require another certificate; none if only metadata changes."""
    fields = ["domain"] if present.identifiers[0] != wanted.identifiers[0] else []
    fields += [field for field in MADE_OF if getattr(present, field) != getattr(wanted, field)]
    if not (present.csr or wanted.csr) and _key_type(present) != _key_type(wanted):
        fields.append("key_type")
    return fields if _same_names(present, wanted) or "domain" in fields else [*fields, "san"]


def differences(present: Certificate, wanted: Certificate) -> Iterator[ChangedField]:
    """Yield every user-settable field that differs, with its current value."""
    for field in _SETTINGS:
        if field == "san" and _same_names(present, wanted):
            continue
        current_value = getattr(present, field)
        if current_value != getattr(wanted, field):
            yield ChangedField(field=field, now=str(current_value))


def with_facts_of(wanted: Certificate, one: Certificate) -> Certificate:
    """Return `target` with the fields of `source` that can change without a reissue."""
    return replace(one, **{name: getattr(wanted, name) for name in EDITED})


def comparable(wanted: Certificate) -> Certificate:
    """Normalize a request, so that equivalent requests are equal even if the caller has signed the CSR again.

    An ACME client may even have another key: the CA gets the latest CSR.
    """
    content = "" if wanted.acme_account else csr_content(wanted.csr)
    return replace(
        wanted, quoted_csr=quoted(content), acme_order="", acme_client="", acme_replaces="", acme_not_after=0
    )


def only_edited(before: Certificate, wanted: Certificate) -> bool:
    """Return True if two requests differ at most in fields that don't require a reissue."""
    return comparable(with_edits(before, before, wanted)) == comparable(wanted)


def with_edits(wanted: Certificate, before: Certificate, now: Certificate) -> Certificate:
    """Return a request with the metadata changes that users made between `before` and `after`."""
    changed = {name: getattr(now, name) for name in EDITED if getattr(now, name) != getattr(before, name)}
    return replace(wanted, **changed)


def with_edits_since(wanted: Certificate, before: Certificate, now: Certificate) -> Certificate:
    """Return a request in which metadata that equals `before` is taken from `current`. Its own changes stay.

    `before` is from memory and may be older than storage, so a difference between the two can predate the request.
    """
    refreshed = {name: getattr(now, name) for name in EDITED if getattr(wanted, name) == getattr(before, name)}
    return replace(wanted, **refreshed)


def in_words(present: Certificate, wanted: Certificate) -> str:
    """Describe the changes of an update, for the audit log."""
    return difference(_facts(present), _facts(wanted)) + ("; key: another CSR" if present.csr != wanted.csr else "")


def _facts(one: Certificate) -> Mapping[str, Any]:
    fields = {name: getattr(one, name) for name in ASKED_FOR}
    names = (fields.pop("domain"), *fields.pop("san").split(","))
    labels = fields.pop("labels").split(",")
    days = fields.pop("days")
    return {
        "names": [name.strip() for name in names if name.strip()],
        "labels": [label.strip() for label in labels if label.strip()],
        "lifetime": f"{days} days" if days else "",
        **{name.replace("_", " "): "yes" if value is True else value for name, value in fields.items()},
    }


def at_its_ca(wanted: Certificate, present: Certificate, demands: Demands) -> Certificate:
    """Direct a request to the issuer that the certificate was or is being moved to, unless it names a new issuer."""
    return wanted.moved(demands.move_to or present.next_issuer) if wanted.issuer == present.issuer else wanted


def with_new_key(wanted: Certificate, present: Certificate, demands: Demands) -> Certificate:
    """Apply the key type that a bulk operation requires, unless the request has a CSR or changes the type itself."""
    keeps_key_type = not wanted.csr and _key_type(wanted) == _key_type(present)
    return replace(wanted, key_type=demands.new_key_type) if keeps_key_type and demands.new_key_type else wanted


def request_again(present: Certificate) -> Certificate:
    """Return the request that reissues the same certificate."""
    return replace(
        present,
        expires="",
        renewal_date="",
        fingerprint="",
        leaf_sha256="",
        serial="",
        encryption="",
        issued_by="",
        issued_at=0,
        updated_at=0,
        revoked_at=0,
        others="",
        renewal_count=present.renewal_count + 1,
    )


def asks_for_same(present: Certificate, wanted: Certificate) -> bool:
    """Return True if an ACME client requests the current certificate again: same names, issuer, profile and key."""
    has_same_settings = (present.issuer, present.profile) == (wanted.issuer, wanted.profile) and _same_names(
        present, wanted
    )
    return has_same_settings and bool(present.csr) and same_key(present.csr, wanted.csr)


def _same_names(present: Certificate, wanted: Certificate) -> bool:
    return set(present.identifiers) == set(wanted.identifiers)


def _key_type(one: Certificate) -> str:
    return (one.key_type or DEFAULT_KEY_TYPE).upper()
