"""Summarizes a token's state, to detect concurrent changes and to audit changes."""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from typing import Any

from acme_manager.domain.access.sync_permission import SyncPermission
from acme_manager.domain.access.token import (
    Token,
)


def compute_secret_version(token: Token) -> str:
    """Return a digest that changes whenever a token gets a new secret, and reveals nothing about the secret."""
    return hashlib.sha256(token.token_hash.encode()).hexdigest()[:16]


def compute_token_version(token: Token) -> str:
    """Return a digest that changes with a token's secret or any of its editable settings."""
    fields_digest = hashlib.sha256(repr(get_token_audit_fields(token)).encode()).hexdigest()[:16]
    return f"{compute_secret_version(token)}{fields_digest}"


def get_token_audit_fields(token: Token) -> Mapping[str, Any]:
    """Return a token's editable settings, for the audit log."""
    return {
        "owner": token.username,
        **({"token name": token.token_name} if token.token_name else {}),  # the ETags of other tokens stay the same
        **({"machine": token.machine, "expires": token.expires} if token.machine else {}),
        "purpose": token.purpose,
        "scope": token.scope,
        "names": token.domains,
        "issuers": token.issuers,
        "installs" if token.has_read_only_bindings else "certificates": token.certificates,
        **_get_permission_audit_fields(token.sync_permission),
        "valid for": token.duration,
        "rate limit": f"{token.rate_limit_max_requests or ''} {token.rate_limit_window}".strip(),
        "renewable until": token.renewal.until if token.renewal else "",
    }


def _get_permission_audit_fields(permission: SyncPermission | None) -> Mapping[str, Any]:
    if permission is None:
        return {}
    fields = {
        "sync issuer": "" if permission.only_grants else permission.issuer,
        "issuer of grants": permission.issuer if permission.grants else "",
        "granted names": permission.names,
        "granted zones": permission.zones,
    }
    return {name: value for name, value in fields.items() if value}
