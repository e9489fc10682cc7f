"""Adapts the configuration in a backup to this machine, and writes its files."""

from __future__ import annotations

import os
from base64 import b64encode
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path

import attrs
import yaml

from acme_manager.common.config import dotenv
from acme_manager.common.config.document import KeyPath, load_yaml_text
from acme_manager.common.config.embedded import SECRET_VARIABLE, StorageSecret
from acme_manager.common.config.warnings import walk_strings
from acme_manager.common.config.writing import write_config_file_atomically
from acme_manager.common.config.yaml_text import format_block_yaml, remove_yaml_key, set_yaml_value
from acme_manager.common.errors import BackupInvalid, Conflict, InvalidRequest
from acme_manager.common.installation.files import ServerInstallationPaths
from acme_manager.common.installation.referenced_files import FILE_REFERENCE_PREFIX
from acme_manager.common.portable.text_files import TextEncodingError, decode_text
from acme_manager.server.services.backup.configuration import BackupConfiguration, is_restorable_file_name

_EMBEDDED = ("storage", "embedded")
_SECRET_FILE = (*_EMBEDDED, "secret_file")
_SETTINGS_OF_LOST_CLUSTER = (
    ("common", "ring_members"),
    (*_EMBEDDED, "members"),
    (*_EMBEDDED, "kubernetes"),
    (*_EMBEDDED, "previous_secret_file"),
)


@attrs.frozen(kw_only=True, eq=False, repr=False)
class RestorePlan:
    """The files that a restore creates, in the order of writing, and how `config.yml` differs from the backup's."""

    files: Mapping[Path, bytes]
    removed_settings: Sequence[KeyPath]
    is_config_adapted: bool  # False if the file was already invalid when the backup was made

    def write_files(self) -> None:
        """Create the files. `config.yml` comes last, so an interrupted restore can be repeated. Raises OSError."""
        for path, content in self.files.items():
            write_config_file_atomically(path, content)


@attrs.frozen(kw_only=True, eq=False, repr=False)
class ConfigRestorer:
    """Plans the files for the configuration of a backup that `secret` has authenticated."""

    saved: BackupConfiguration
    places: ServerInstallationPaths
    secret: StorageSecret
    as_test_copy: bool

    def plan(self) -> RestorePlan:
        """Return the files to create. Raises BackupInvalid, and Conflict if a file exists with other content."""
        places = self.places
        files = {}
        for name, content in self.saved.files.items():
            if not is_restorable_file_name(name):
                raise BackupInvalid(
                    f"the backup contains the file {name!r}, which a restore never writes. Nothing was changed. Use "
                    "another backup"
                )
            files[places.config_dir / name] = content
        if self.saved.env:
            files[places.env] = self.saved.env.replace(
                os.fsencode(f"{self.saved.config_dir}/"), os.fsencode(f"{places.config_dir}/")
            )
        if not self._is_secret_in_variable() and not self._is_secret_installed():
            files[places.storage_secret_file] = b64encode(self.secret.value) + b"\n"
        text = self._decode_config()
        removed_settings = [key_path for key_path in self._list_obsolete_settings() if _has_setting(text, key_path)]
        files[places.config] = self._adapt_config(text, removed_settings).encode() if text else self.saved.config
        return RestorePlan(
            files=_select_new_files(files), removed_settings=removed_settings, is_config_adapted=bool(text)
        )

    def list_missing_files(self) -> list[str]:
        """Return the files that the configuration refers to, and that neither the backup nor this machine has."""
        return [path for path in map(self._relocate, self.saved.omitted_files) if not os.path.lexists(path)]

    def list_missing_flags(self) -> list[str]:
        """Return the lost service's flags, unless this machine's service has them. Raises OSError and ValueError."""
        flags = [
            word.replace(f"{self.saved.config_dir}/", f"{self.places.config_dir}/") for word in self.saved.service_flags
        ]
        return [] if self.places.has_service_flags(flags) else flags

    def _decode_config(self) -> str:
        """Return the text of `config.yml`, or an empty string if the text lacks the sections that must be adapted."""
        try:
            text = decode_text(self.saved.config)
            sections = [_find_section(text, key_path) for key_path in (("common",), _EMBEDDED)]
        except (TextEncodingError, yaml.YAMLError):
            return ""
        return "" if None in sections else text

    def _list_obsolete_settings(self) -> list[KeyPath]:
        settings: list[KeyPath] = [*_SETTINGS_OF_LOST_CLUSTER]
        if self.as_test_copy:
            settings.append((*_EMBEDDED, "snapshot_path"))  # the copy's snapshots would displace production's
        if self._is_secret_in_variable():
            settings.append(_SECRET_FILE)
        return settings

    def _adapt_config(self, text: str, removed_settings: Sequence[KeyPath]) -> str:
        old_values = dict(walk_strings(load_yaml_text(text)))
        new_values: dict[KeyPath, object] = {key_path: self._relocate(value) for key_path, value in old_values.items()}
        if not self._is_secret_in_variable():
            new_values[_SECRET_FILE] = str(self.places.storage_secret_file)
        if self.as_test_copy:
            new_values["common", "test_copy"] = True
        for key_path, value in new_values.items():
            if value != old_values.get(key_path):
                text = _edit_yaml(text, partial(set_yaml_value, key_path=key_path, value=value))
        for key_path in removed_settings:
            text = _edit_yaml(text, partial(_remove_setting, key_path=key_path))
        return text

    def _relocate(self, value: str) -> str:
        """Return a value with a path in the lost server's directories changed to this machine's directories."""
        saved = self.saved
        prefix = FILE_REFERENCE_PREFIX if value.startswith(FILE_REFERENCE_PREFIX) else ""
        path = Path(value.removeprefix(prefix))
        # Without a package, one directory holds the configuration and the data.
        is_config_file = path.name in saved.files or str(path) in saved.omitted_files
        if is_config_file and path.is_relative_to(saved.config_dir):
            return f"{prefix}{self.places.config_dir / path.relative_to(saved.config_dir)}"
        if path.is_relative_to(saved.state_dir):
            return f"{prefix}{self.places.state_dir / path.relative_to(saved.state_dir)}"
        return value

    def _is_secret_in_variable(self) -> bool:
        """Return True if the server gets the storage secret from a variable, which excludes a secret file."""
        try:
            variables = dotenv.parse_dotenv(decode_text(self.saved.env))
        except ValueError:
            return False
        return bool(variables.get(SECRET_VARIABLE))

    def _is_secret_installed(self) -> bool:
        try:
            return StorageSecret.read(self.places.storage_secret_file.read_bytes()) == self.secret
        except (OSError, ValueError):
            return False


def _select_new_files(files: Mapping[Path, bytes]) -> dict[Path, bytes]:
    """Return the files that don't exist yet. Raises Conflict if any other file has different content."""
    existing_paths = [path for path in files if os.path.lexists(path)]
    conflicts = [str(path) for path in existing_paths if not path.is_file() or path.read_bytes() != files[path]]
    if conflicts:
        raise Conflict(
            f"a restore never overwrites a file, but these files differ from the backup: {', '.join(conflicts)}. "
            "Nothing was changed. Move the files away, and run the command again"
        )
    return {path: content for path, content in files.items() if path not in existing_paths}


def _find_section(text: str, key_path: KeyPath) -> Mapping[object, object] | None:
    section = load_yaml_text(text)
    for key in key_path:
        section = section.get(key) if isinstance(section, dict) else None
    return section if isinstance(section, dict) else None


def _has_setting(text: str, key_path: KeyPath) -> bool:
    return key_path[-1] in (_find_section(text, key_path[:-1]) or {})


def _remove_setting(text: str, key_path: KeyPath) -> str:
    if len(_find_section(text, key_path[:-1]) or {}) == 1:
        return set_yaml_value(text, key_path[:-1], {})
    return remove_yaml_key(text, key_path)


def _edit_yaml(text: str, edit: Callable[[str], str]) -> str:
    """Apply an edit. If the text's style prevents that, as an alias does, give up the comments and the layout."""
    try:
        return edit(text)
    except InvalidRequest:
        return edit(format_block_yaml(load_yaml_text(text)))
