"""Keeps secrets out of `config.yml` when a command edits the file, by writing them to files of their own."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Mapping
from itertools import count
from pathlib import Path
from typing import Any

import attrs

from acme_manager.common.config.document import (
    KeyPath,
    format_key_path,
    load_yaml_text,
    read_yaml_document,
)
from acme_manager.common.config.secret_references import (
    FROM_ENV,
    FROM_FILE,
    REFERENCE_SETTINGS,
    RING_KEYS,
    SecretReference,
    find_secret_settings,
    list_secret_references,
)
from acme_manager.common.config.yaml_text import set_yaml_value
from acme_manager.common.errors import InvalidRequest
from acme_manager.common.installation.files import ServerInstallationPaths

SECRET_FILE_SUFFIX = ".secret"  # noqa: S105 not a secret
_NAME_BY_LAST_KEY = {"hash": "api-key-hash", "secret": "tls"}
_OMITTED_KEYS = {"common", "storage", "ui", "env"}  # they would only make a file's name longer
_RECEIVER_REFERENCE_PREFIXES = ("env:", "file:", "vault:")


@attrs.frozen
class ConfigEdit:
    """The new text of `config.yml`, and the content of the secret files that have to be written before it."""

    text: str = attrs.field(repr=False)
    secret_files: Mapping[Path, bytes] = attrs.field(repr=False)


def separate_secrets(old_text: str, new_text: str, config_dir: Path, *, move_all: bool = False) -> ConfigEdit:
    """Return an edit of the configuration in which no secret replaces a reference.

    A secret that was set in place of a reference goes to the reference's file. Other new secrets get a file if the
    configuration refers to any file. With `move_all`, every secret gets a file. Raises InvalidRequest.
    """
    old_values = dict(find_secret_settings(load_yaml_text(old_text), REFERENCE_SETTINGS))
    uses_files = any(isinstance(value, dict) and FROM_FILE in value for value in old_values.values())
    content = load_yaml_text(new_text)
    secret_files: dict[Path, bytes] = {}
    for key_path, value in find_secret_settings(content, REFERENCE_SETTINGS):
        old_value = old_values.get(key_path)
        if isinstance(old_value, dict) and isinstance(value, str):
            file = _require_file(SecretReference.parse(key_path, old_value, config_dir))
            secret_files[file] = f"{value}\n".encode()
            new_text = set_yaml_value(new_text, key_path, old_value)
    for key_path, value in _find_inline_secrets(content):
        old_value = old_values.get(key_path)
        if not isinstance(old_value, dict) and (move_all or (uses_files and value != old_value)):
            file = _choose_unused_file(config_dir, key_path, secret_files)
            secret_files[file] = _format_file_content(key_path, value)
            new_text = set_yaml_value(new_text, key_path, {FROM_FILE: file.name})
    return ConfigEdit(new_text, secret_files)


def list_referenced_secret_files(places: ServerInstallationPaths) -> list[Path]:
    """Return the secret files that the installed configuration refers to. Raises ConfigInvalid."""
    if not places.config.exists():
        return []
    content = read_yaml_document(places.config, "config-path").content
    return [reference.file for reference in list_secret_references(content, places.config_dir) if reference.file]


def _require_file(reference: SecretReference) -> Path:
    if reference.file is None:
        raise InvalidRequest(
            f"comes from {reference}, which this command can't change. Set the variable to the new value yourself, or "
            f"replace '{FROM_ENV}' with '{FROM_FILE}' and run the command again",
            format_key_path(reference.key_path),
        )
    return reference.file


def _find_inline_secrets(content: Any) -> Iterator[tuple[KeyPath, str | list[str]]]:
    """Yield the secrets that are written in a configuration.

    The ring keys are one secret, unless some are references.
    """
    settings = dict(find_secret_settings(content))
    ring_keys = settings.get(RING_KEYS)
    has_inline_ring_keys = isinstance(ring_keys, list) and all(isinstance(key, str) for key in ring_keys)
    for key_path, value in settings.items():
        if has_inline_ring_keys and key_path[:2] == RING_KEYS:
            if key_path == RING_KEYS and value:
                yield key_path, value
        elif isinstance(value, str) and value.strip() and not _is_receiver_reference(key_path, value):
            yield key_path, value


def _is_receiver_reference(key_path: KeyPath, value: str) -> bool:
    return key_path[1] == "notifications" and value.startswith(_RECEIVER_REFERENCE_PREFIXES)


def _format_file_content(key_path: KeyPath, value: str | list[str]) -> bytes:
    text = value if isinstance(value, str) else "\n".join(value)
    if "env" in key_path and text.rstrip("\n") != text.strip():
        raise InvalidRequest(
            "begins or ends with a space, which is ignored in a file: remove the space, then run the command again",
            format_key_path(key_path),
        )
    return f"{text.strip()}\n".encode()


def _choose_unused_file(config_dir: Path, key_path: KeyPath, planned_files: Collection[Path]) -> Path:
    """Return a file that is named after a setting. An existing file is never overwritten."""
    words = [step for step in key_path if isinstance(step, str) and step not in _OMITTED_KEYS]
    name = _NAME_BY_LAST_KEY.get(words[-1], "") if "env" not in key_path else ""
    name = name or re.sub("[^a-z0-9]+", "-", "-".join(words).lower())
    names = (name if number == 1 else f"{name}-{number}" for number in count(1))
    files = (config_dir / f"{candidate}{SECRET_FILE_SUFFIX}" for candidate in names)
    return next(file for file in files if file not in planned_files and not file.exists())
