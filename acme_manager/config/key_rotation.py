"""The rules of API key rotation: which keys are valid, given the configured keys and their replacements."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from datetime import datetime

import attrs
import msgspec

from acme_manager.config.model import ApiKey
from acme_manager.domain.times import milliseconds


# Storage says which API keys were replaced. Every node goes by that, whichever of them its own file has.
class Replacement(msgspec.Struct, frozen=True):
    """What took the place of a key, and until when that one goes on (Unix milliseconds). Keys are hashes."""

    new: str
    until: int


Replaced = Mapping[str, Replacement]
"""Replacements by the old key."""


def valid_keys(configured: Sequence[ApiKey], replaced: Replaced, at: datetime) -> tuple[ApiKey, ...]:
    """Return the keys that open the API: of each in the configuration the newest, and what still goes on beside it."""
    if not replaced:
        return tuple(configured)
    found = []
    for key in configured:
        newest = newest_of(key.hash, replaced)
        older = (
            old for old, one in replaced.items() if one.until > milliseconds(at) and newest_of(old, replaced) == newest
        )
        found += [attrs.evolve(key, hash=hash) for hash in (newest, *older)]
    return tuple(found)


def newest_of(hash: str, replaced: Replaced) -> str:
    """Return what a key was replaced by in the end."""
    seen = {hash}
    while hash in replaced and replaced[hash].new not in seen:
        hash = replaced[hash].new
        seen.add(hash)
    return hash


def with_replacement(replaced: Replaced, *, old: str, new: str, until: datetime | None) -> Replaced:
    """Return the replacements with one more; without `until`, the old key ends at once.

    Of a key that is replaced again, only the last one goes on.
    """
    newest = newest_of(old, replaced)
    before = {
        hash: Replacement(new, 0) if newest_of(hash, replaced) == newest else one for hash, one in replaced.items()
    }
    return {**before, newest: Replacement(new, milliseconds(until) if until else 0)}


def ended(replaced: Replaced) -> Replaced:
    """Return the replacements without any key that still goes on."""
    return {old: Replacement(one.new, 0) for old, one in replaced.items()}
