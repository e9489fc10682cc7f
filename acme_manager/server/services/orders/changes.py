"""Pure functions that compare a request with a certificate, and merge their fields."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from msgspec.structs import replace

from acme_manager.common.errors import ChangedField
from acme_manager.domain.audit.changes import describe_field_changes
from acme_manager.domain.certificates.certificate import (
    METADATA_ONLY_FIELDS,
    REISSUE_FIELDS,
    REQUEST_FIELDS,
    Certificate,
    encode_quoted_text,
)
from acme_manager.domain.certificates.custody import Renewer
from acme_manager.domain.certificates.keys import DEFAULT_KEY_TYPE, csrs_have_same_key, extract_csr_signed_content
from acme_manager.domain.renewal.directive import RenewalRequirements
from acme_manager.domain.text.comma_lists import split_comma_list

_USER_SETTABLE_FIELDS = ("domain", *REISSUE_FIELDS, "san", "key_type", *METADATA_ONLY_FIELDS)


def fields_requiring_reissue(current: Certificate, requested: Certificate, move_to: str = "") -> Sequence[str]:
    """Return the changed fields that require another certificate; none if only metadata changes.

    `move_to` is the edit's parameter. `requested.moved_to` may come from a directive, which places its own order.
    """
    fields = ["domain"] if current.identifiers[0] != requested.identifiers[0] else []
    fields += [field for field in REISSUE_FIELDS if _is_field_changed(current, requested, field)]
    if is_move(current, move_to):
        fields.append("move_to")
    keeps_managed_key = current.has_managed_key and requested.has_managed_key
    if keeps_managed_key and _effective_key_type(current) != _effective_key_type(requested):
        fields.append("key_type")
    return fields if _has_same_names(current, requested) or "domain" in fields else [*fields, "san"]


def _is_field_changed(current: Certificate, requested: Certificate, field: str) -> bool:
    if field == "csr" and (current.key_token or requested.key_token):  # the order chooses the CSR of the key's holder
        return current.key_token != requested.key_token
    return bool(getattr(current, field) != getattr(requested, field))


def is_move(current: Certificate, move_to: str) -> bool:
    """Return True if an edit's `move_to` changes the issuer that renews a certificate."""
    return move_to not in {"", current.next_issuer}


def iter_changed_fields(current: Certificate, requested: Certificate) -> Iterator[ChangedField]:
    """Yield every user-settable field that differs, with its current value."""
    for field in _USER_SETTABLE_FIELDS:
        if field == "san" and _has_same_names(current, requested):
            continue
        if _is_field_changed(current, requested, field):
            yield ChangedField(field=field, now=str(getattr(current, field)))


def list_dropped_changes(before: Certificate, pending: Certificate, requested: Certificate) -> list[str]:
    """Describe the changes from `before` to `pending` that `requested` neither repeats nor overrides."""
    dropped = [
        f"add {name}"
        for name in pending.identifiers
        if name not in before.identifiers and name not in requested.identifiers
    ]
    dropped += [
        f"remove {name}"
        for name in before.identifiers
        if name not in pending.identifiers and name in requested.identifiers
    ]
    if before.key_token == requested.key_token != pending.key_token:
        dropped.append("move the key to the host")
    if before.next_issuer == requested.next_issuer != pending.next_issuer:
        dropped.append(f"move to the issuer '{pending.next_issuer}'")
    if _effective_key_type(before) == _effective_key_type(requested) != _effective_key_type(pending):
        dropped.append(f"change the key type to {_effective_key_type(pending).lower()}")
    dropped += [
        f"change '{field}'"
        for field in _USER_SETTABLE_FIELDS
        if field not in {"san", "key_type", "csr"}
        and getattr(before, field) == getattr(requested, field) != getattr(pending, field)
    ]
    return dropped


def copy_editable_metadata(source: Certificate, target: Certificate) -> Certificate:
    """Return `target` with the fields of `source` that can change without a reissue."""
    return replace(target, **{name: getattr(source, name) for name in METADATA_ONLY_FIELDS})


def normalize_for_comparison(requested: Certificate) -> Certificate:
    """Normalize a request, so that equivalent requests are equal even if the caller has signed the CSR again.

    An ACME client or an agent that holds the key may even have another key: the CA gets the latest CSR.
    """
    has_exchangeable_key = requested.renewer is Renewer.CLIENT or requested.key_token
    content = "" if has_exchangeable_key else extract_csr_signed_content(requested.csr)
    return replace(
        requested,
        quoted_csr=encode_quoted_text(content),
        acme_order="",
        acme_client="",
        acme_replaces="",
        acme_not_after=0,
        uid="",
        missing_names="",  # each order decides which names it leaves out
    )


def differs_only_in_metadata(before: Certificate, requested: Certificate) -> bool:
    """Return True if two requests differ at most in fields that don't require a reissue."""
    return normalize_for_comparison(apply_metadata_edits(before, before, requested)) == normalize_for_comparison(
        requested
    )


def apply_metadata_edits(requested: Certificate, before: Certificate, after: Certificate) -> Certificate:
    """Return a request with the metadata changes that users made between `before` and `after`."""
    changed = {
        name: getattr(after, name) for name in METADATA_ONLY_FIELDS if getattr(after, name) != getattr(before, name)
    }
    return replace(requested, **changed)


def refresh_unchanged_metadata(requested: Certificate, before: Certificate, current: Certificate) -> Certificate:
    """Return a request in which metadata that equals `before` is taken from `current`. Its own changes stay.

    `before` is from memory and may be older than storage, so a difference between the two can predate the request.
    """
    refreshed = {
        name: getattr(current, name)
        for name in METADATA_ONLY_FIELDS
        if getattr(requested, name) == getattr(before, name)
    }
    return replace(requested, **refreshed)


def describe_update(current: Certificate, requested: Certificate) -> str:
    """Describe the changes of an update, for the audit log."""
    return describe_field_changes(_fields_for_audit(current), _fields_for_audit(requested)) + (
        "; key: another CSR" if _is_field_changed(current, requested, "csr") else ""
    )


def _fields_for_audit(certificate: Certificate) -> Mapping[str, Any]:
    fields = {name: getattr(certificate, name) for name in REQUEST_FIELDS}
    fields["issuer"] = certificate.next_issuer
    names = split_comma_list(f"{fields.pop('domain')},{fields.pop('san')}")
    labels = fields.pop("labels").split(",")
    days = fields.pop("days")
    if certificate.key_token or not certificate.has_supplied_key:
        fields["key_type"] = _effective_key_type(certificate).lower()
    return {
        "names": names,
        "labels": [label.strip() for label in labels if label.strip()],
        "lifetime": f"{days} days" if days else "",
        **{name.replace("_", " "): "yes" if value is True else value for name, value in fields.items()},
    }


def apply_issuer_move(requested: Certificate, current: Certificate, requirements: RenewalRequirements) -> Certificate:
    """Direct a request to the issuer that the certificate was or is being moved to, unless it names a new issuer."""
    return (
        requested.with_renewal_issuer(requirements.select_issuer(current))
        if requested.issuer == current.issuer
        else requested
    )


def apply_required_key_type(
    requested: Certificate, current: Certificate, requirements: RenewalRequirements
) -> Certificate:
    """Apply the key type that a directive requires, unless the request has a CSR or changes the type itself."""
    keeps_key_type = requested.has_managed_key and _effective_key_type(requested) == _effective_key_type(current)
    return (
        replace(requested, key_type=requirements.new_key_type)
        if keeps_key_type and requirements.new_key_type
        else requested
    )


def build_reissue_request(current: Certificate) -> Certificate:
    """Return the request that reissues the same certificate."""
    return replace(
        current,
        quoted_csr=encode_quoted_text("") if current.key_token else current.quoted_csr,
        expires="",
        renewal_date="",
        fingerprint="",
        leaf_sha256="",
        serial="",
        encryption="",
        issued_by="",
        ca="",
        primary_ca="",
        issued_at=0,
        key_certified_at=0,
        updated_at=0,
        revoked_at=0,
        others="",
        missing_names="",
        imported=False,
        expires_with_ca=False,
        renewal_paused=False,
        renewal_count=current.renewal_count + 1,
    )


def is_same_client_request(current: Certificate, requested: Certificate) -> bool:
    """Return True if an ACME client requests the current certificate again: same names, issuer, profile and key."""
    has_same_settings = (current.issuer, current.profile) == (requested.issuer, requested.profile) and _has_same_names(
        current, requested
    )
    return has_same_settings and bool(current.csr) and csrs_have_same_key(current.csr, requested.csr)


def _has_same_names(current: Certificate, requested: Certificate) -> bool:
    return set(current.identifiers) == set(requested.identifiers)


def _effective_key_type(certificate: Certificate) -> str:
    return (certificate.key_type or DEFAULT_KEY_TYPE).upper()
