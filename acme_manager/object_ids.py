"""Shortens the IDs of objects for messages, which don't name an owner that nobody has chosen."""

from __future__ import annotations

DEFAULT_OWNER = "default"  # the first owner, unless an administrator names another


def shorten_id(object_id: str) -> str:
    """Return only the name or domain in an ID of the owner `default`. Other IDs are unchanged."""
    return object_id.split("/", 2)[-1] if object_id.startswith(f"{DEFAULT_OWNER}/") else object_id


def append_owner(subject: str, owner: str) -> str:
    """Return `SUBJECT of OWNER`, or only the subject for the owner `default`."""
    return subject if owner == DEFAULT_OWNER else f"{subject} of {owner}"
