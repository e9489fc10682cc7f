"""The rules of API key rotation: which keys are valid, given the configured keys and their replacements."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from datetime import datetime

import attrs
import msgspec

from acme_manager.common.config.model import ApiKey
from acme_manager.domain.times import to_unix_milliseconds


# Storage records which API keys were replaced. Every node applies these records, whichever key its own file contains.
class ApiKeyReplacement(msgspec.Struct, frozen=True):
    """The hash of the key that replaced an API key, and until when the old key stays valid (Unix milliseconds)."""

    new: str
    until: int


ApiKeyReplacements = Mapping[str, ApiKeyReplacement]
"""Replacements by the hash of the old key."""


def list_valid_api_keys(
    configured: Sequence[ApiKey], replacements: ApiKeyReplacements, at: datetime
) -> tuple[ApiKey, ...]:
    """Return the valid API keys: the newest successor of each configured key, and old keys in their grace period."""
    if not replacements:
        return tuple(configured)
    keys = []
    for key in configured:
        newest = find_newest_key_hash(key.hash, replacements)
        older = (
            old
            for old, replacement in replacements.items()
            if replacement.until > to_unix_milliseconds(at) and find_newest_key_hash(old, replacements) == newest
        )
        keys += [attrs.evolve(key, hash=hash) for hash in (newest, *older)]
    return tuple(keys)


def find_newest_key_hash(hash: str, replacements: ApiKeyReplacements) -> str:
    """Return the hash of the last successor of a key, or its own hash if the key was never replaced."""
    seen = {hash}
    while hash in replacements and replacements[hash].new not in seen:
        hash = replacements[hash].new
        seen.add(hash)
    return hash


def add_key_replacement(
    replacements: ApiKeyReplacements, *, old: str, new: str, until: datetime | None
) -> ApiKeyReplacements:
    """Return the replacements with one added. Without `until`, the old key expires immediately.

    If a key is replaced repeatedly, only its latest predecessor keeps a grace period.
    """
    newest = find_newest_key_hash(old, replacements)
    before = {
        hash: ApiKeyReplacement(new, 0) if find_newest_key_hash(hash, replacements) == newest else replacement
        for hash, replacement in replacements.items()
    }
    return {**before, newest: ApiKeyReplacement(new, to_unix_milliseconds(until) if until else 0)}


def end_grace_periods(replacements: ApiKeyReplacements) -> ApiKeyReplacements:
    """Return the replacements with all old keys expired."""
    return {old: ApiKeyReplacement(replacement.new, 0) for old, replacement in replacements.items()}


def merge_key_replacements(stored: ApiKeyReplacements, other: ApiKeyReplacements) -> ApiKeyReplacements:
    """Return the union of two copies, in which no replaced key and no ended grace period is valid again.

    If a key was rotated again right after a restore, the copies have unrelated successors. The stored successor wins.
    """
    merged = {**other, **stored}
    for old in sorted(stored.keys() & other.keys()):
        merged[old] = ApiKeyReplacement(stored[old].new, min(stored[old].until, other[old].until))
        newest = find_newest_key_hash(old, merged)
        other_newest = find_newest_key_hash(other[old].new, merged)
        if other_newest != newest:
            merged.setdefault(other_newest, ApiKeyReplacement(newest, 0))
    return merged
