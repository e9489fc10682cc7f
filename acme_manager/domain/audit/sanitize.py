"""Makes text from users, hosts and remote servers safe to store and to show, as in the audit log."""

from __future__ import annotations

import re

from acme_manager.domain.limits.sizes import truncate_text
from acme_manager.domain.text.sanitize import remove_private_keys

MAX_AUDIT_TEXT_CHARACTERS = 256
_PEM_TO_END = re.compile(r"-----BEGIN .*", re.DOTALL)
_REDACTED = "[cut out]"


def sanitize_audit_text(text: object) -> str:
    """Return a text that is safe for an audit entry: limited in length, on one line, and without PEM."""
    return sanitize_line(str(text), MAX_AUDIT_TEXT_CHARACTERS) if text != "" else ""


def sanitize_line(text: str, max_characters: int) -> str:
    """Return a text on one line, without PEM or private keys, and truncated to `max_characters`."""
    # PEM and each form of a private key have capital letters. Most texts are IDs and names, which have none.
    if len(text) <= max_characters and text.isprintable() and text == text.lower():
        return text
    sanitized = remove_private_keys(_PEM_TO_END.sub(_REDACTED, text[: 4 * max_characters]))
    if not sanitized.isprintable():
        sanitized = "".join(character if character.isprintable() else " " for character in sanitized)
    return truncate_text(sanitized, max_characters)
