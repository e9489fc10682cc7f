"""Puts entries into an audit log without the requests that would cause them."""

from __future__ import annotations

from typing import Any

import attrs

from acme_manager.domain.audit.entries import TYPED_FIELDS
from acme_manager.domain.audit.subjects import build_requested_subject
from acme_manager.server.services.audit.log import AuditLog


def plant_entry(log: AuditLog, *, action: str, object: str = "", **fields: Any) -> None:
    """Record an entry as the releases before format 28 did: with texts, and without typed fields."""
    entry = log.build_entry(action=action, subject=build_requested_subject(action, object), **fields)
    blank: dict[str, Any] = dict.fromkeys(TYPED_FIELDS, "")
    log.record_entry(attrs.evolve(entry, **blank))
