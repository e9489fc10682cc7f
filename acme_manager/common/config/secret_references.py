"""Secrets of `config.yml` that are stored in files or variables: `{from_file: PATH}` and `{from_env: NAME}`.

References are replaced by their values before the configuration is parsed, so each value is validated as if it were in
the file. A reference is a mapping in a place where only text is valid, so no valid value can be mistaken for one.
"""

from __future__ import annotations

import os
import re
import stat
from collections.abc import Iterator, Mapping
from copy import copy
from pathlib import Path
from typing import Any

import attrs

from acme_manager.common.config.document import KeyPath, ParseContext
from acme_manager.common.util.files import describe_read_error, read_single_value_file

FROM_FILE = "from_file"
FROM_ENV = "from_env"

SECRET_SETTINGS = (
    "common.api_key_hash",
    "common.api_keys.[].hash",
    "common.ring_keys",
    "common.ring_keys.[]",
    "common.plugins.[].env.*",
    "common.notifications.[].to",
    "common.notifications.[].signing_secret",
    "common.heartbeat_url",
    "issuer.*.hmac",
    "storage.vault.role_id",
    "storage.vault.secret_id",
    "dns_credentials.*.env.*",
    "ui.oidc.client_secret",
    "tls.secret",
)
"""The settings that hold secrets. `*` stands for every key of a mapping, and `[]` for every entry of a list."""

REFERENCE_SETTINGS = (*SECRET_SETTINGS, "issuer.*.kid", "ui.oidc.client_id")
"""The settings that accept references: the secrets, and the IDs that are issued together with a secret."""

RING_KEYS = ("common", "ring_keys")
_VARIABLE_NAME = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")
_INVALID_REFERENCE_MESSAGE = f"must be a value, or one of {{{FROM_FILE}: PATH}} and {{{FROM_ENV}: NAME}}"


@attrs.frozen
class SecretReference:
    """The file or the variable that holds the value of a setting."""

    key_path: KeyPath
    file: Path | None = None
    variable: str = ""

    def __str__(self) -> str:
        return f"the file {self.file}" if self.file else f"the variable {self.variable}"

    @classmethod
    def parse(cls, key_path: KeyPath, raw: Mapping[Any, Any], config_dir: Path) -> SecretReference:
        """Parse a reference. A relative path starts at `config_dir`. Raises ValueError, which says what is valid."""
        if raw.keys() == {FROM_FILE}:
            path = raw[FROM_FILE]
            if not isinstance(path, str) or not path.strip() or not path.isprintable():
                raise ValueError(f"must have the path of a file after '{FROM_FILE}:'")
            return cls(key_path, file=config_dir.absolute() / path)
        if raw.keys() == {FROM_ENV}:
            name = raw[FROM_ENV]
            if not isinstance(name, str) or not _VARIABLE_NAME.fullmatch(name):
                raise ValueError(f"must have the name of a variable after '{FROM_ENV}:', without $, like TLS_SECRET")
            return cls(key_path, variable=name)
        raise ValueError(_INVALID_REFERENCE_MESSAGE)

    def read_value(self, environ: Mapping[str, str]) -> str:
        """Return the value without surrounding whitespace. Raises ValueError, which never contains the value.

        An empty value is an error. As an absent setting, it would turn off TLS or change the gossip key.
        """
        if self.file is None:
            value = environ.get(self.variable, "").strip()
            if not value:
                raise ValueError(f"comes from {self}, which is not set: set the variable for the server, or in .env")
            return value
        value = self._read_file(self.file)
        if not value:
            raise ValueError(f"comes from {self}, which is empty: write the secret to the file")
        return value

    def _read_file(self, file: Path) -> str:
        try:
            descriptor = os.open(file, os.O_RDONLY | os.O_NONBLOCK)  # opening a pipe would wait for a writer
        except OSError as error:
            raise ValueError(f"comes from {self}, which {describe_read_error(error)}") from None
        is_regular_file = stat.S_ISREG(os.fstat(descriptor).st_mode)
        os.close(descriptor)
        if not is_regular_file:
            raise ValueError(f"comes from {file}, which is not a regular file: write the secret to a file")
        try:
            return read_single_value_file(file)
        except ValueError as error:
            raise ValueError(f"comes from {self}, which can't be read: {error}") from None


def find_secret_settings(content: Any, patterns: tuple[str, ...] = SECRET_SETTINGS) -> Iterator[tuple[KeyPath, Any]]:
    """Yield the key path and the raw value of each secret setting in a configuration file's content."""
    for pattern in patterns:
        yield from _match_pattern(content, pattern.split("."), ())


def _match_pattern(value: Any, steps: list[str], key_path: KeyPath) -> Iterator[tuple[KeyPath, Any]]:
    if not steps:
        yield key_path, value
        return
    step, *remaining = steps
    if step == "[]" and isinstance(value, list):
        for index, entry in enumerate(value):
            yield from _match_pattern(entry, remaining, (*key_path, index))
    elif step != "[]" and isinstance(value, dict):
        for key, child in value.items():
            if step in {"*", key}:
                yield from _match_pattern(child, remaining, (*key_path, key))


def list_secret_references(content: Any, config_dir: Path) -> list[SecretReference]:
    """Return the references in the content of a valid configuration file."""
    settings = find_secret_settings(content, REFERENCE_SETTINGS)
    return [SecretReference.parse(key_path, raw, config_dir) for key_path, raw in settings if isinstance(raw, dict)]


def resolve_secret_references(
    context: ParseContext, config_dir: Path, environ: Mapping[str, str]
) -> tuple[Any, dict[SecretReference, str]]:
    """Return the document's content with each reference replaced by its value, and the values by reference.

    A reference that is invalid or can't be read is reported to `context`.
    """
    content = context.document.content
    values = {}
    for key_path, raw in find_secret_settings(context.document.content, REFERENCE_SETTINGS):
        if not isinstance(raw, dict):
            continue
        try:
            reference = SecretReference.parse(key_path, raw, config_dir)
            value = reference.read_value(environ)
            content = _replace_value(content, key_path, _split_ring_keys(value) if key_path == RING_KEYS else value)
        except ValueError as error:
            context.add_error(key_path, str(error))
            continue
        values[reference] = value
    return content, values


def _split_ring_keys(text: str) -> list[str]:
    keys = text.replace(",", " ").split()
    if not keys:
        raise ValueError("has no keys: write one key per line")
    return keys


def _replace_value(container: Any, key_path: KeyPath, value: Any) -> Any:
    """Return a copy with one value replaced. The original is cached, and YAML aliases share parts of it."""
    if not key_path:
        return value
    changed = copy(container)
    changed[key_path[0]] = _replace_value(container[key_path[0]], key_path[1:], value)
    return changed
