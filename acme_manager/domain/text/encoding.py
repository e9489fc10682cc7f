"""Encodes base64url (RFC 7515 section 2), and leniently decodes base64 and JSON from other programs."""

from __future__ import annotations

import base64
import json
from typing import Any


def encode_base64url(data: bytes) -> str:
    """Encode as base64url without padding."""
    return base64.urlsafe_b64encode(data).rstrip(b"=").decode()


def decode_base64_or_empty(text: str) -> bytes:
    """Decode base64. Return empty bytes if the text is invalid."""
    try:
        return base64.b64decode(text, validate=True)
    except ValueError:
        return b""


def parse_json_or_none(text: bytes) -> Any:
    """Parse JSON. Return None if the text is invalid."""
    try:
        return json.loads(text)
    except (ValueError, RecursionError):
        return None


def parse_json_object_or_none(text: bytes) -> dict[str, Any] | None:
    """Parse a JSON object. Return None if the text is invalid or has another type of value."""
    value = parse_json_or_none(text)
    return value if isinstance(value, dict) else None
