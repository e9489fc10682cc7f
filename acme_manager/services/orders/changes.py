"""The difference between a request and a certificate, and what it takes to apply it. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from msgspec.structs import replace

from acme_manager.domain.audit import difference
from acme_manager.domain.bulk_operation import Demands
from acme_manager.domain.certificate import ASKED_FOR, EDITED, MADE_OF, Certificate, quoted
from acme_manager.domain.keys import DEFAULT_KEY_TYPE, csr_content, same_key
from acme_manager.errors import ChangedField

_SETTINGS = ("domain", *MADE_OF, "san", "key_type", *EDITED)  # what people can change


def made_otherwise(present: Certificate, wanted: Certificate) -> Sequence[str]:
    """Return the changed fields that require another certificate; none if only metadata changes."""
    found = ["domain"] if present.identifiers[0] != wanted.identifiers[0] else []
    found += [field for field in MADE_OF if getattr(present, field) != getattr(wanted, field)]
    if not (present.csr or wanted.csr) and _key_type(present) != _key_type(wanted):
        found.append("key_type")
    return found if _same_names(present, wanted) or "domain" in found else [*found, "san"]


def differences(present: Certificate, wanted: Certificate) -> Iterator[ChangedField]:
    """Yield every field that people can change, and that differs, with its present value."""
    for field in _SETTINGS:
        if field == "san" and _same_names(present, wanted):
            continue
        if (now := getattr(present, field)) != getattr(wanted, field):
            yield ChangedField(field=field, now=str(now))


def with_facts_of(wanted: Certificate, one: Certificate) -> Certificate:
    """Return a certificate with what a request sets without a new one."""
    return replace(one, **{name: getattr(wanted, name) for name in EDITED})


def comparable(wanted: Certificate) -> Certificate:
    """Return a request such that those for the same are equal, even if the caller has signed the CSR again.

    An ACME client may also have another key: the CA gets the latest CSR.
    """
    content = "" if wanted.acme_account else csr_content(wanted.csr)
    return replace(
        wanted, quoted_csr=quoted(content), acme_order="", acme_client="", acme_replaces="", acme_not_after=0
    )


def only_edited(before: Certificate, wanted: Certificate) -> bool:
    """Return whether two requests differ at most in what does not require another certificate."""
    return comparable(with_edits(before, before, wanted)) == comparable(wanted)


def with_edits(wanted: Certificate, before: Certificate, now: Certificate) -> Certificate:
    """Return a request with what people have changed from `before` to `now` without a new certificate."""
    changed = {name: getattr(now, name) for name in EDITED if getattr(now, name) != getattr(before, name)}
    return replace(wanted, **changed)


def with_edits_since(wanted: Certificate, before: Certificate, now: Certificate) -> Certificate:
    """Return a request with what it has from `before` as that is `now`. What it changes itself stays.

    `before` is from memory, and may be older than storage: so a difference between the two can be older than a request.
    """
    kept = {name: getattr(now, name) for name in EDITED if getattr(wanted, name) == getattr(before, name)}
    return replace(wanted, **kept)


def in_words(present: Certificate, wanted: Certificate) -> str:
    """Return what an update changes, for the audit log."""
    return difference(_facts(present), _facts(wanted)) + ("; key: another CSR" if present.csr != wanted.csr else "")


def _facts(one: Certificate) -> Mapping[str, Any]:
    others = {name: getattr(one, name) for name in ASKED_FOR}
    return {
        "names": [name.strip() for name in (others.pop("domain"), *others.pop("san").split(",")) if name.strip()],
        "labels": [label.strip() for label in others.pop("labels").split(",") if label.strip()],
        "lifetime": f"{days} days" if (days := others.pop("days")) else "",
        **{name.replace("_", " "): "yes" if value is True else value for name, value in others.items()},
    }


def at_its_ca(wanted: Certificate, present: Certificate, demands: Demands) -> Certificate:
    """Return a request for the CA that the certificate was moved to, or is to be, unless it names a new one itself."""
    return wanted.moved(demands.move_to or present.next_issuer) if wanted.issuer == present.issuer else wanted


def with_new_key(wanted: Certificate, present: Certificate, demands: Demands) -> Certificate:
    """Return a request for a key of the type that an operation wants, unless its host makes that, or names another."""
    same = not wanted.csr and _key_type(wanted) == _key_type(present)
    return replace(wanted, key_type=demands.new_key_type) if same and demands.new_key_type else wanted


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
    """Return whether an ACME client asks for the certificate that is there: same names, issuer, profile and key."""
    same = (present.issuer, present.profile) == (wanted.issuer, wanted.profile) and _same_names(present, wanted)
    return same and bool(present.csr) and same_key(present.csr, wanted.csr)


def _same_names(present: Certificate, wanted: Certificate) -> bool:
    return set(present.identifiers) == set(wanted.identifiers)


def _key_type(one: Certificate) -> str:
    return (one.key_type or DEFAULT_KEY_TYPE).upper()
