"""Carries the JSON fields of a later release through an edit by this release.

A field is unknown if decoding and encoding an entry loses the field. This needs no knowledge of the entry's type.
"""

from __future__ import annotations

import msgspec


def restore_unknown_fields(original: bytes, understood: bytes, edited: bytes) -> bytes:
    """Return `edited` with the fields that `original` has and its re-encoded form, `understood`, lacks."""
    if is_same_json(original, understood):
        return edited
    try:
        return msgspec.json.encode(_restore(*map(msgspec.json.decode, (original, understood, edited))))
    except msgspec.DecodeError:  # a codec may accept text that is not JSON
        return edited


def is_same_json(first: bytes | None, second: bytes | None) -> bool:
    """Compare two encoded entries, ignoring the order of fields, which Vault changes."""
    if first == second or first is None or second is None:
        return first == second
    try:
        return bool(msgspec.json.decode(first) == msgspec.json.decode(second))
    except ValueError:
        return False


def _restore(original: object, understood: object, edited: object) -> object:
    if isinstance(original, dict) and isinstance(understood, dict) and isinstance(edited, dict):
        unknown = {name: value for name, value in original.items() if name not in understood}
        known = {name: _restore(original.get(name), understood.get(name), value) for name, value in edited.items()}
        return unknown | known
    if isinstance(original, list) and isinstance(understood, list) and isinstance(edited, list):
        # Items have no identity, so only unchanged items keep their unknown fields.
        originals = dict(zip(map(msgspec.json.encode, understood), original, strict=False))
        return [originals.get(msgspec.json.encode(item), item) for item in edited]
    return edited
