"""Converts a certificate's attempts in the shared map, which outlasts any number of rolling upgrades."""

from __future__ import annotations

from typing import Any

from acme_manager.domain.health.condition import REVOKE_AND_DELETE_REASON


def convert_attempts(attempts: list[Any]) -> list[Any]:
    """Drop the unfinished deletions of releases before 0.7.0. A pending revocation has its own record and alert."""
    converted = [attempt for attempt in attempts if not _is_unfinished_deletion(attempt)]
    return attempts if len(converted) == len(attempts) else converted


def _is_unfinished_deletion(attempt: object) -> bool:
    if not isinstance(attempt, dict):
        return False
    return attempt.get("reason") == REVOKE_AND_DELETE_REASON and attempt.get("outcome") != "deleted"
