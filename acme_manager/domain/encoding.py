"""Bytes as text that others have written, and as our own: base64, base64url (RFC 7515 section 2) and JSON."""

from __future__ import annotations

import base64
import json
from typing import Any


def b64(data: bytes) -> str:
    """Encode as base64url without padding."""
    return base64.urlsafe_b64encode(data).rstrip(b"=").decode()


def from_base64(text: str) -> bytes:
    """Return what a text in base64 has; nothing if it isn't valid."""
    try:
        return base64.b64decode(text, validate=True)
    except ValueError:
        return b""


def from_json(text: bytes) -> Any:
    """Return what a JSON text has; None if it can't be read."""
    try:
        return json.loads(text)
    except (ValueError, RecursionError):
        return None


def object_in(text: bytes) -> dict[str, Any] | None:
    """Return the object in a JSON text; None if it can't be read, or has another value."""
    found = from_json(text)
    return found if isinstance(found, dict) else None
