"""Describes changed fields in the detail of an audit entry."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

CREATED_DETAIL_PREFIX = "created; "
EDITED_DETAIL_PREFIX = "edited; "


def describe_field_changes(before: Mapping[str, Any] | None, after: Mapping[str, Any]) -> str:
    """Describe the changes to text and unordered list fields, such as `labels: +cost=42; issuer: a → b`.

    `before` is None for a new object. A missing field counts as empty.
    """
    if before is None:
        return "; ".join(f"{name}: {_format_field_value(value)}" for name, value in after.items() if value)
    changed = {name: (before.get(name) or "", after.get(name) or "") for name in {**after, **before}}
    return "; ".join(
        f"{name}: {_describe_value_change(old, new)}" for name, (old, new) in changed.items() if old != new
    )


def describe_save(changes: str, *, is_new: bool) -> str:
    """Return the detail of an action that either creates or edits an object. The first word says which."""
    return f"{CREATED_DETAIL_PREFIX if is_new else EDITED_DETAIL_PREFIX}{changes}"


def _format_field_value(value: Any) -> str:
    return value if isinstance(value, str) else " ".join(sorted(value))


def _describe_value_change(old: Any, new: Any) -> str:
    if isinstance(old or new, str):
        return f"{old or 'none'} → {new or 'none'}"
    return describe_list_change(sorted(set(new) - set(old)), sorted(set(old) - set(new)))


def describe_list_change(added: Iterable[str], removed: Iterable[str]) -> str:
    """Describe the change to a list, such as `+cost=42 -test`."""
    return " ".join([*(f"+{item}" for item in added), *(f"-{item}" for item in removed)])
