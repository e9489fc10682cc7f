"""The rules of API key rotation: which keys are valid, given the configured keys and their replacements."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from datetime import datetime

import attrs
import msgspec

from acme_manager.config.model import ApiKey
from acme_manager.domain.times import milliseconds


# Storage records which API keys were replaced. Every node applies these records, whichever key its own file contains.
class Replacement(msgspec.Struct, frozen=True):
    """The hash of the key that replaced an API key, and until when the old key stays valid (Unix milliseconds)."""

    new: str
    until: int


Replaced = Mapping[str, Replacement]
"""Replacements by the hash of the old key."""


def valid_keys(configured: Sequence[ApiKey], replaced: Replaced, at: datetime) -> tuple[ApiKey, ...]:
    """Return the valid API keys: the newest successor of each configured key, and old keys in their grace period."""
    if not replaced:
        return tuple(configured)
    keys = []
    for key in configured:
        newest = newest_of(key.hash, replaced)
        older = (
            old
            for old, replacement in replaced.items()
            if replacement.until > milliseconds(at) and newest_of(old, replaced) == newest
        )
        keys += [attrs.evolve(key, hash=hash) for hash in (newest, *older)]
    return tuple(keys)


def newest_of(hash: str, replaced: Replaced) -> str:
    """Return the hash of the last successor of a key, or its own hash if the key was never replaced."""
    seen = {hash}
    while hash in replaced and replaced[hash].new not in seen:
        hash = replaced[hash].new
        seen.add(hash)
    return hash


def with_replacement(replaced: Replaced, *, old: str, new: str, until: datetime | None) -> Replaced:
    """Return the replacements with one added. Without `until`, the old key expires immediately.

    If a key is replaced repeatedly, only its latest predecessor keeps a grace period.
    """
    newest = newest_of(old, replaced)
    before = {
        hash: Replacement(new, 0) if newest_of(hash, replaced) == newest else replacement
        for hash, replacement in replaced.items()
    }
    return {**before, newest: Replacement(new, milliseconds(until) if until else 0)}


def ended(replaced: Replaced) -> Replaced:
    """Return the replacements with all old keys expired."""
    return {old: Replacement(replacement.new, 0) for old, replacement in replaced.items()}
