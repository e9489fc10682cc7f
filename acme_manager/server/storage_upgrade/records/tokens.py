"""Converts token records. This converter is permanent, because the Go program may write tokens at any time.

Some missing fields are rights, and stay missing. A token without `limits_reading` sees all certificates of its owner,
and its agent would take hidden certificates for deleted ones. A host's token without `machine` has expiring secrets.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import msgspec

from acme_manager.domain.access.origin import INSTALL_COMMAND_PARENT, CredentialOrigin
from acme_manager.domain.access.token import HOST_PURPOSE_PREFIX, Scope, TokenProvenance, parse_member_purpose
from acme_manager.domain.certificates.identity import derive_uid


def convert_token(record: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return a token's record with its provenance (from format 20) and its bindings (from format 28)."""
    try:
        changes = _compute_changes(record)
    except (TypeError, AttributeError):  # the record is damaged
        return record
    return {**record, **changes} if changes else record


def _compute_changes(record: Mapping[str, Any]) -> dict[str, Any]:
    changes: dict[str, Any] = {}
    provenance = record.get("provenance")
    if provenance is None:
        changes["provenance"] = msgspec.json.decode(msgspec.json.encode(_infer_provenance(record)))  # without tuples
    elif _is_view_only(record) and provenance.get("host"):
        # Up to release 0.4.0, a description that started with "host " was stored as a host.
        changes["provenance"] = {name: value for name, value in provenance.items() if name != "host"}
    if not record.get("bindings"):
        # The key `OWNER/` stands for no certificate, and keeps a token without bindings limited.
        bound_keys = [key for key in record.get("certificates") or () if not key.endswith("/")]
        if bound_keys:
            changes["bindings"] = [{"key": key, "uid": derive_uid(key)} for key in bound_keys]
    return changes


def _infer_provenance(record: Mapping[str, Any]) -> TokenProvenance:
    """Read the purpose, which alone marked the tokens of members and of hosts. The next change stores the result."""
    purpose = str(record.get("purpose") or "")
    created_by = str(record.get("created_by") or "")
    host = ""
    if purpose.startswith(HOST_PURPOSE_PREFIX) and not _is_view_only(record):
        host = purpose.removeprefix(HOST_PURPOSE_PREFIX)
    member = parse_member_purpose(purpose)
    if not member:
        origin = CredentialOrigin.for_administrator(created_by)
        if host and record.get("certificates"):
            origin = origin.with_parent(INSTALL_COMMAND_PARENT)
        return TokenProvenance(origin=origin, granted_issuers=tuple(map(str, record.get("issuers") or ())), host=host)
    origin = CredentialOrigin.for_member(member, str(record.get("username")))
    if created_by not in {"", origin.creator}:  # an administrator has rotated the member's token
        origin = CredentialOrigin.for_administrator(created_by)
    return TokenProvenance(origin=origin, host=host)


def _is_view_only(record: Mapping[str, Any]) -> bool:
    return set(record.get("scope") or ()) == {Scope.VIEW}
