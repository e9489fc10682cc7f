"""Encodes base64url (RFC 7515 section 2), and leniently decodes base64 and JSON from other programs."""

from __future__ import annotations

import base64
import json
from typing import Any


def b64(data: bytes) -> str:
    """Encode as base64url without padding."""
    return base64.urlsafe_b64encode(data).rstrip(b"=").decode()


def from_base64(text: str) -> bytes:
    """Decode base64. Return empty bytes if the text is invalid."""
    try:
        return base64.b64decode(text, validate=True)
    except ValueError:
        return b""


def from_json(text: bytes) -> Any:
    """Parse JSON. Return None if the text is invalid."""
    try:
        return json.loads(text)
    except (ValueError, RecursionError):
        return None


def object_in(text: bytes) -> dict[str, Any] | None:
    """Parse a JSON object. Return None if the text is invalid or has another type of value."""
    value = from_json(text)
    return value if isinstance(value, dict) else None
