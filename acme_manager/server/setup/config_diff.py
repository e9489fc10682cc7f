"""Describes the difference between two versions of `config.yml`, without showing secrets."""

from __future__ import annotations

import json
from collections.abc import Iterator

from acme_manager.common.config.document import KeyPath, format_key_path, load_yaml_text
from acme_manager.common.config.secret_references import find_secret_settings


def describe_config_changes(old_text: str, new_text: str) -> Iterator[str]:
    """Yield one line for each setting that is added, changed or removed."""
    old_content = load_yaml_text(old_text) or {}
    new_content = load_yaml_text(new_text) or {}
    secret_paths = {key_path for content in (old_content, new_content) for key_path, _ in find_secret_settings(content)}
    old_values = dict(_walk_settings(old_content))
    new_values = dict(_walk_settings(new_content))
    for key_path in {**old_values, **new_values}:
        values = (old_values.get(key_path), new_values.get(key_path))
        if values[0] != values[1]:
            change = " -> ".join(_format_value(value, is_secret=key_path in secret_paths) for value in values)
            yield f"{format_key_path(key_path)}: {change}"


def _walk_settings(value: object, key_path: KeyPath = ()) -> Iterator[tuple[KeyPath, object]]:
    if isinstance(value, dict):
        for key, child in value.items():
            yield from _walk_settings(child, (*key_path, str(key)))
    elif isinstance(value, list):
        for index, entry in enumerate(value):
            yield from _walk_settings(entry, (*key_path, index))
    else:
        yield key_path, value


def _format_value(value: object, *, is_secret: bool) -> str:
    if value is None:
        return "(none)"
    return "(secret)" if is_secret else json.dumps(value, ensure_ascii=False, default=str)
