"""A root certificate of a private CA that hosts must no longer trust."""

from __future__ import annotations

from datetime import datetime

import attrs


@attrs.frozen(kw_only=True)
class RetiredRoot:
    """A root that an administrator has retired, by its SHA-256 `fingerprint` in hex.

    `not_before` is the start of the root's validity. It is null for a root that was lost in a restore.
    """

    fingerprint: str
    not_before: datetime | None = None
