"""Writes the agent's files for `acme-manager-client setup`, and records the changes for `setup --undo`."""

from __future__ import annotations

import os
import re
import shlex
import shutil
from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from difflib import SequenceMatcher
from functools import lru_cache
from pathlib import Path
from typing import Any

import attrs
import msgspec
import yaml

from acme_manager.agent.config.model import AgentConfig, CommonSection
from acme_manager.agent.config_file.load import load_agent_config
from acme_manager.agent.files.layout import SETUP_RECORDS_FOLDER_NAME
from acme_manager.agent.setup.service_permissions import ServicePermissions
from acme_manager.agent.setup.web_servers.apache_modules import list_enabled_apache_modules
from acme_manager.agent.setup.web_servers.change import ConfigFileEdit, is_any_file_mentioned, read_text_losslessly
from acme_manager.common.config import dotenv
from acme_manager.common.config.document import KeyPath, load_yaml_text
from acme_manager.common.config.writing import write_config_file_atomically
from acme_manager.common.config.yaml_text import (
    append_yaml_block_item,
    append_yaml_list_item,
    remove_yaml_key,
    set_yaml_value,
)
from acme_manager.common.errors import Conflict, InvalidRequest
from acme_manager.common.installation.files import (
    FLAGS_VARIABLE,
    NOT_WRITABLE_MESSAGE,
    set_variable_in_env_text,
)
from acme_manager.common.net.proxy_config import get_proxy_variables, select_proxy_for_url
from acme_manager.common.portable.server_url import API_PATH, normalize_server_url
from acme_manager.common.util.files import ChildPathDescriptor, read_text_file, write_text_atomically
from acme_manager.domain.hosts.service_snippets import (
    AGENT_CERTIFICATE_FOLDER,
    WebServerSnippet,
    format_config_entry_as_yaml,
    get_entry_file_stem,
    list_certificate_file_paths,
)
from acme_manager.domain.text.sanitize import clean_pasted_secret

_SAFE_PATH_PATTERN = re.compile(r"[\w./*@:+-]+")
_AGENT_UNIT_FILES = [f"{prefix}/systemd/system/acme-manager-client.service" for prefix in ("usr/lib", "etc")]
_SERVED_SUFFIXES = (".fullchain.pem", ".combined.pem", ".crt")
_PIN_FLAG = "client.tls-pinned-key"
_URL_VARIABLE = "ACME_MANAGER_URL"
_MANUAL_CONNECTION_SETTINGS = frozenset(
    {"client.manager-url", "client.tls-ca-file", "ACME_MANAGER_CA_FILE", "ACME_MANAGER_PINNED_KEY"}
)
_PULL_FLAG = "client.pull-only"
AGENT_SERVICE = "acme-manager-client"
"""The name of the agent's systemd service, and of its package."""
CERT_FLAG = "client.tls-cert-file"
KEY_FLAG = "client.tls-key-file"


class ServerAddress(msgspec.Struct, frozen=True):
    """The server's URL without the API's path, and its key pin. Without a pin, the system's CAs verify the server."""

    url: str
    pinned_key: str


@attrs.frozen
class AgentInstallation:
    """Locates, reads and edits the agent's files below a root directory, which is `/` except for testing."""

    path: Path
    config = ChildPathDescriptor("etc/acme-manager/client-config.yml")
    token = ChildPathDescriptor("etc/acme-manager/token")
    defaults = ChildPathDescriptor("etc/default/acme-manager-client")  # the variables and flags of the service
    destination_logins = ChildPathDescriptor("etc/acme-manager/destinations")  # passwords and host keys; root only
    undo_records = ChildPathDescriptor(
        f"etc/acme-manager/{SETUP_RECORDS_FOLDER_NAME}"
    )  # for `--undo`; root only, as they contain tokens
    unfinished_setup = ChildPathDescriptor("etc/acme-manager/set-ups/unfinished.json")  # for `--retry`
    migrations = ChildPathDescriptor("etc/acme-manager/set-ups/migrations")  # root only, as they contain secrets

    @property
    def has_systemd_service(self) -> bool:
        """Whether this host has the agent's service, and systemd runs."""
        return (
            any((self.path / unit_file).exists() for unit_file in _AGENT_UNIT_FILES)
            and (self.path / "run/systemd/system").is_dir()
        )

    def require_writable(self) -> None:
        """Raise Conflict unless the agent's configuration directory is writable or can be created."""
        existing_dir = next(folder for folder in self.config.parents if folder.exists())
        if not os.access(existing_dir, os.W_OK):
            raise Conflict(f"{existing_dir} {NOT_WRITABLE_MESSAGE}")

    def read_existing_api_token(self) -> str:
        """Return the agent's existing API token, or an empty string if there is none yet. Raises Conflict."""
        if not self.token.exists():
            if self.config.exists():
                raise Conflict(
                    f"{self.config} exists, but {self.token} has no token. Put the existing agent's API token in "
                    "that file, or move the configuration away if it is unused. Then run the install command again"
                )
            return ""
        return clean_pasted_secret(read_text_file(self.token))

    def read_server_address(self) -> ServerAddress | None:
        """Return the address that an install command has written. Raises Conflict.

        Returns None on a new host, and if an administrator has configured the connection, as with several URLs.
        """
        settings = {**self._read_service_variables(), **self._read_service_flag_values()}
        url = settings.get(_URL_VARIABLE, "")
        pin = settings.get(_PIN_FLAG, "")
        has_several_values = re.search(r"[\s,;]", url + pin)
        if not url or has_several_values or settings.keys() & _MANUAL_CONNECTION_SETTINGS:
            return None
        return ServerAddress(url.removesuffix(API_PATH), pin)

    def write_server_address(self, address: ServerAddress) -> None:
        """Set the server's URL and key pin for the service."""
        self._update_service_variables({_URL_VARIABLE: f"{address.url}{API_PATH}"})
        self._update_service_flags({_PIN_FLAG: address.pinned_key})

    def write_server_connection_settings(self, url: str, pin: str, token: str, environ: Mapping[str, str]) -> None:
        """Write the server URL, key pin, API token and proxy settings. Only root can read the token and passwords."""
        self.token.parent.mkdir(parents=True, exist_ok=True)
        self.write_server_address(ServerAddress(url, pin))
        if self.has_request_entries():  # the token of an install command can't request certificates
            self._update_service_flags({_PULL_FLAG: True})
        proxy = select_proxy_for_url(url, environ)
        if proxy:
            self._update_service_variables(get_proxy_variables(environ))
        if proxy and proxy.has_password:
            self.defaults.chmod(0o600)
        write_text_atomically(self.token, f"{token}\n")

    def read_client_certificate_paths(self) -> tuple[str, str]:
        """Return the files of the client certificate and its key in the service's flags; empty if there are none."""
        values = self._read_service_flag_values()
        return values.get(CERT_FLAG, ""), values.get(KEY_FLAG, "")

    def write_client_certificate_flags(self, certificate_file: str, key_file: str) -> None:
        """Configure the service to authenticate with a client certificate."""
        self._update_service_flags({CERT_FLAG: certificate_file, KEY_FLAG: key_file})

    @contextmanager
    def _reporting_unreadable_defaults(self) -> Iterator[None]:
        try:
            yield
        except ValueError as error:
            raise Conflict(
                f"{self.defaults} can't be read: {error}. Fix the file, and run this command again"
            ) from None

    def _read_service_variables(self) -> Mapping[str, str]:
        with self._reporting_unreadable_defaults():
            return dotenv.read_dotenv(self.defaults, literal=True) if self.defaults.exists() else {}

    def _read_service_flag_values(self) -> Mapping[str, str]:
        return {name: "=".join(words).partition("=")[2] for name, words in self._read_service_flags()}

    def _read_service_flags(self) -> Sequence[tuple[str, list[str]]]:
        """Return the service's flags: the name of each, and its one or two words. Raises Conflict."""
        with self._reporting_unreadable_defaults():
            words = shlex.split(self._read_service_variables().get(FLAGS_VARIABLE, ""))
        flags: list[tuple[str, list[str]]] = []
        for word in words:
            if word.startswith("-") or not flags:
                flags.append((word.lstrip("-").partition("=")[0], []))
            flags[-1][1].append(word)
        return flags

    def _update_service_flags(self, values: Mapping[str, str | bool]) -> None:
        """Set some of the service's flags, and keep the others. An empty value removes a flag."""
        words = [word for name, flag_words in self._read_service_flags() if name not in values for word in flag_words]
        words += [f"--{name}" if value is True else f"--{name}={value}" for name, value in values.items() if value]
        self._update_service_variables({FLAGS_VARIABLE: shlex.join(words)})

    def _update_service_variables(self, variables: Mapping[str, str]) -> None:
        self.defaults.parent.mkdir(parents=True, exist_ok=True)
        text = read_text_file(self.defaults) if self.defaults.exists() else ""
        for name, value in variables.items():
            text = set_variable_in_env_text(text, name, value)
        write_config_file_atomically(self.defaults, text.lstrip("\n").encode())

    def is_configured_for_server(self, url: str) -> bool:
        """Return True if the agent is configured for the server at this URL."""
        text = read_text_file(self.defaults) if self.defaults.exists() else ""
        for word in re.split(r"""[\s=,"']+""", text):  # the URL can be in a variable or in a flag
            with suppress(ValueError):
                if normalize_server_url(word) == normalize_server_url(url):
                    return True
        return False

    def get_certificate_dir(self) -> Path:
        """Return the agent's certificate directory, or the default.

        Raises ConfigInvalid for an invalid configuration.
        """
        common = self._load_common_settings()
        if common and common.certificate_dir:
            return common.certificate_dir
        return self.path / AGENT_CERTIFICATE_FOLDER.strip("/")

    def get_web_server_certificate_paths(self, server: WebServerSnippet, entry: Mapping[str, Any]) -> Sequence[str]:
        """Return the certificate and key files for a web server.

        Raises Conflict if a path contains characters that are special in a web server's configuration.
        """
        common = self._load_common_settings()
        default_key_suffix = ".key"
        paths = list_certificate_file_paths(server, entry, f"{self.get_certificate_dir()}/")
        unsafe_path = next((path for path in paths if not _SAFE_PATH_PATTERN.fullmatch(path)), "")
        if unsafe_path:
            raise Conflict(
                f"the file name {unsafe_path!r} is unsafe for a web server configuration, because it contains special "
                "characters. Request a certificate with a simpler name"
            )
        key_suffix = common.certificate_keyfile_ext if common else default_key_suffix
        return [
            f"{path.removesuffix(default_key_suffix)}{key_suffix}" if path.endswith(default_key_suffix) else path
            for path in paths
        ]

    def render_new_config(self, common_settings: Mapping[str, Any]) -> str:
        """Return the configuration text of a new host, which has only the section `common`."""
        common = {"certificate_dir": f"{self.get_certificate_dir()}/", "cmd_enabled": True, **common_settings}
        return yaml.safe_dump({"common": common}, sort_keys=False)

    def require_commands_enabled(self) -> None:
        """Raise Conflict if the agent would not run a service's hook."""
        common = self._load_common_settings()
        if common and not common.cmd_enabled:
            raise Conflict(f"the agent can't reload the service: set 'cmd_enabled: true' in 'common' of {self.config}")

    def render_config_with_certificates(
        self,
        entries: Sequence[Mapping[str, Any]],
        common_settings: Mapping[str, Any],
        *,
        replaced_hooks: Collection[str] = (),
    ) -> str:
        """Return the configuration text with certificate entries, and with `common_settings` in `common`.

        Existing settings are not changed, except for the `post_cmd_run` of the identities in `replaced_hooks`. Raises
        Conflict if an entry has a command and commands are disabled.
        """
        common = self._load_common_settings()
        if common is None:
            text = f"{self.render_new_config(common_settings)}certificate:\n{format_config_entry_as_yaml(entries[0])}"
        elif not common.cmd_enabled and any("post_cmd_run" in entry for entry in entries):
            raise Conflict(
                f"the agent can't reload the web server: set 'cmd_enabled: true' in 'common' of {self.config}"
            )
        else:
            text = read_text_file(self.config)
        existing_config = load_yaml_text(text) or {}
        try:
            for name, value in common_settings.items():
                if name not in existing_config["common"]:
                    text = set_yaml_value(text, ("common", name), value)
            return _add_entries(text, entries, replaced_hooks)
        except InvalidRequest as error:
            raise Conflict(f"'{error.where}' in {self.config} {error}") from None

    def remove_deployment_check(self, config_text: str, check_address: str, files: Collection[Path]) -> str:
        """Return the configuration text without `check_address` in the entries for these certificate files.

        The entries themselves stay, because other services may use their files. Raises Conflict.
        """
        stems = {str(file).removesuffix(suffix) for file in files for suffix in _SERVED_SUFFIXES}
        for index, entry in enumerate(load_yaml_text(config_text).get("certificate") or ()):
            configured_checks = entry.get("check") or []
            checks = (
                configured_checks
                if isinstance(configured_checks, list)
                else configured_checks.replace(",", " ").split()
            )
            if check_address not in checks or str(self.get_certificate_dir() / get_entry_file_stem(entry)) not in stems:
                continue
            remaining = [address for address in checks if address != check_address]
            key_path = ("certificate", index, "check")
            try:
                config_text = (
                    set_yaml_value(config_text, key_path, remaining)
                    if remaining
                    else remove_yaml_key(config_text, key_path)
                )
            except InvalidRequest as error:
                raise Conflict(f"'{error.where}' in {self.config} {error}") from None
        return config_text

    def is_verification_enabled(self) -> bool:
        """Return True unless the agent's configuration turns off the verification of this host's services."""
        common = self._load_common_settings()
        return common is None or common.verify

    def load_config(self, *, pull_only: bool) -> AgentConfig:
        """Return the agent's configuration, which is empty on a new host. Raises ConfigInvalid."""
        if not self.config.exists():
            return AgentConfig()
        return load_agent_config(self.config, os.environ, pull=pull_only).config

    def has_request_entries(self) -> bool:
        """Return True if the agent's configuration has an entry without `install`. Raises ConfigInvalid."""
        return any(not entry.install for entry in self.load_config(pull_only=False).certificates)

    def has_pull_only_flag(self) -> bool:
        """Return True if the service's flags include `--client.pull-only`. Raises Conflict."""
        return any(name == _PULL_FLAG for name, _ in self._read_service_flags())

    def _load_common_settings(self) -> CommonSection | None:
        """Return the `common` section of the agent's configuration, or None if there is no configuration yet."""
        return _load_common_section(self, self.config.read_bytes()) if self.config.exists() else None


@lru_cache(maxsize=1)
def _load_common_section(places: AgentInstallation, _content: bytes) -> CommonSection:
    """Load the section once for each content of the file, because a plan needs it often for each certificate."""
    return places.load_config(pull_only=True).common


def _add_entries(text: str, entries: Sequence[Mapping[str, Any]], replaced_hooks: Collection[str]) -> str:
    """Append the new entries with one edit, because each edit parses the whole text, and complete the other entries."""
    stems = list(map(get_entry_file_stem, (load_yaml_text(text) or {}).get("certificate") or ()))
    new_entries = []
    for entry in entries:
        if get_entry_file_stem(entry) not in stems:
            stems.append(get_entry_file_stem(entry))
            new_entries.append(dict(entry))
    if new_entries:
        text = append_yaml_block_item(text, ("certificate",), *new_entries)
    load = lru_cache(maxsize=1)(load_yaml_text)
    for entry in entries:
        config = load(text)
        index = stems.index(get_entry_file_stem(entry))
        existing_entry = config["certificate"][index]
        existing_command = existing_entry.get("post_cmd_run")  # may reload another web server
        has_other_command = existing_command and existing_command != entry.get("post_cmd_run", existing_command)
        if stems[index] in replaced_hooks:
            text = set_yaml_value(text, ("certificate", index, "post_cmd_run"), entry["post_cmd_run"])
        elif has_other_command and "reload" not in config["common"]:
            text = set_yaml_value(text, ("common", "reload"), True)
        text = _add_missing_entry_settings(text, ("certificate", index), existing_entry, entry)
    return text


def _add_missing_entry_settings(
    config_text: str, entry_path: KeyPath, existing_entry: Mapping[str, Any], entry: Mapping[str, Any]
) -> str:
    """Return the configuration text with the settings and formats of `entry` that the existing entry lacks."""
    for name, value in entry.items():
        if name == "install":  # an existing entry keeps its kind
            continue
        if name not in existing_entry:
            config_text = set_yaml_value(config_text, (*entry_path, name), value)
        elif name == "formats":
            for file_format in set(value) - set(existing_entry[name] or ()):
                config_text = append_yaml_list_item(config_text, (*entry_path, name), file_format)
    return config_text


# Undo records: copies of the files that `setup` changed, from before and after the setup. In the agent's files, only
# the lines that differ between the two copies are reverted. The package `sites` reverts the files of web servers.

_METADATA_FILE = "set-up.json"
_BEFORE_DIR = "before"
_AFTER_DIR = "after"


class InstalledRoute(msgspec.Struct, frozen=True, kw_only=True):
    """The names for which an entry's certificate needs the challenge route."""

    identity: str
    names: tuple[str, ...]
    web_server: str = ""  # empty: the command has added no route, but the certificate may use another one


class HostSetupMetadata(msgspec.Struct, frozen=True, kw_only=True):
    """The stored description of one run of `setup`.

    `name` is the certificate's name. `edited` lists the web server's changed files, `uses` the certificate files that
    the web server reads since the setup, and `modules` the Apache modules that the setup enabled.
    """

    name: str
    web_server: str
    own: Sequence[str]  # the agent's files
    edited: Sequence[str]
    uses: Sequence[str]
    was_enabled: bool  # whether the agent's service was enabled before the setup
    modules: Sequence[str] = ()
    permissions: ServicePermissions = {}  # before the setup
    description: str = ""  # of a change that is no install command, without secrets
    removed_identity: str = ""  # of the entry from which `service remove` has removed a local service
    changed_service: str = ""  # the key that a local service had before `service change`
    renewal_files: Sequence[str] = ()  # of the other ACME clients' certificates that an undo needs again
    migration: str = ""  # the ID of a host migration, whose consecutive records are undone together
    route: InstalledRoute | None = None  # a migration stores its routes itself


class UndoableHostSetup(msgspec.Struct, frozen=True, kw_only=True):
    """A recorded setup that can be undone, and the directory with its file copies."""

    folder: Path
    metadata: HostSetupMetadata

    @property
    def is_complete(self) -> bool:
        """Whether the record has the copies from after the setup, which a killed command lacks."""
        return (self.folder / _AFTER_DIR).exists()

    def read_saved_copies(self, path: Path) -> tuple[str | None, str | None]:
        """Return a file's text before and after this setup. None stands for a missing file."""
        return self._read_saved_copy(_BEFORE_DIR, path), self._read_saved_copy(_AFTER_DIR, path)

    def list_saved_web_server_files(self) -> Iterator[Mapping[Path, Path]]:
        """Yield the copies from before this setup, and those from afterwards, by the web server's file."""
        for stage in (_BEFORE_DIR, _AFTER_DIR):
            copies = {path: self._get_saved_copy_path(stage, path) for path in map(Path, self.metadata.edited)}
            yield {path: copy for path, copy in copies.items() if copy.exists()}

    def list_saved_installations(self, places: AgentInstallation) -> Sequence[AgentInstallation]:
        """Return the copies of the agent's files from before and after this setup."""
        root = places.path.absolute()
        return [AgentInstallation(self._get_saved_copy_path(stage, root)) for stage in (_BEFORE_DIR, _AFTER_DIR)]

    def delete_undo_record(self) -> None:
        """Delete the file copies and the metadata of this setup."""
        shutil.rmtree(self.folder)
        with suppress(OSError):  # other records remain
            self.folder.parent.rmdir()

    def _read_saved_copy(self, stage: str, path: Path) -> str | None:
        copy = self._get_saved_copy_path(stage, path)
        return read_text_losslessly(copy) if copy.exists() else None

    def _get_saved_copy_path(self, stage: str, path: Path) -> Path:
        return self.folder / stage / path.relative_to("/")


@contextmanager
def record_changes_for_undo(undo_dir: Path, metadata: HostSetupMetadata) -> Iterator[None]:
    """Save copies of the files before and after the block, for `setup --undo`. Only root can read the copies.

    The first record of a migration or a route stays even if no file changes, because its undo removes the routes.
    """
    earlier = [setup.metadata for setup in list_undoable_setups(undo_dir)]
    starts_migration = metadata.migration and all(other.migration != metadata.migration for other in earlier)
    adds_route = metadata.route and all(other.route != metadata.route for other in earlier)
    folder = _choose_record_folder(undo_dir)
    paths = (*metadata.own, *metadata.edited)
    before = _copy_existing_files(paths, folder / _BEFORE_DIR)
    try:
        with _saving_metadata(folder, metadata):
            yield
    finally:
        if _copy_existing_files(paths, folder / _AFTER_DIR) == before and not (starts_migration or adds_route):
            shutil.rmtree(folder)


@contextmanager
def record_edits_for_undo(
    undo_dir: Path, metadata: HostSetupMetadata, edits: Sequence[ConfigFileEdit]
) -> Iterator[None]:
    """Record the planned edits of one certificate, which the block makes together with those of other certificates."""
    folder = _choose_record_folder(undo_dir)
    (folder / _AFTER_DIR).mkdir(parents=True)
    for edit in edits:
        for stage, text in ((_BEFORE_DIR, edit.before), (_AFTER_DIR, edit.after)):
            copy = folder / stage / edit.path.relative_to("/")
            copy.parent.mkdir(parents=True, exist_ok=True)
            write_config_file_atomically(copy, text.encode("utf-8", "surrogateescape"))
    try:
        with _saving_metadata(
            folder, msgspec.structs.replace(metadata, own=(), edited=[str(edit.path) for edit in edits])
        ):
            yield
    finally:
        if not is_any_file_mentioned(metadata.uses, edits):
            shutil.rmtree(folder)


def save_undo_record(undo_dir: Path, metadata: HostSetupMetadata) -> None:
    """Record a change whose undo needs no copies of files."""
    folder = _choose_record_folder(undo_dir)
    folder.mkdir()
    write_config_file_atomically(folder / _METADATA_FILE, msgspec.json.encode(metadata))


def close_interrupted_records(undo_dir: Path) -> None:
    """Complete the records of a killed migration with the files as they are now. No migration may be running."""
    for setup in list_undoable_setups(undo_dir):
        if setup.metadata.migration and not setup.is_complete:
            _copy_existing_files(setup.metadata.own, setup.folder / _AFTER_DIR)


def _choose_record_folder(undo_dir: Path) -> Path:
    undo_dir.mkdir(parents=True, exist_ok=True)
    undo_dir.chmod(0o700)
    number = max((int(child.name) for child in undo_dir.iterdir() if child.name.isdecimal()), default=0) + 1
    return undo_dir / str(number)


@contextmanager
def _saving_metadata(folder: Path, metadata: HostSetupMetadata) -> Iterator[None]:
    """Save a record's metadata before the block, and add the Apache modules that the block has enabled."""
    previous_modules = list_enabled_apache_modules()
    write_config_file_atomically(folder / _METADATA_FILE, msgspec.json.encode(metadata))
    try:
        yield
    finally:
        modules = sorted(list_enabled_apache_modules() - previous_modules)
        if modules:
            metadata = msgspec.structs.replace(metadata, modules=modules)
            write_config_file_atomically(folder / _METADATA_FILE, msgspec.json.encode(metadata))


def list_undoable_setups(undo_dir: Path) -> Sequence[UndoableHostSetup]:
    """Return the setups that can be undone, most recent first."""
    folders = (
        folder for folder in undo_dir.glob("*") if folder.name.isdecimal() and (folder / _METADATA_FILE).exists()
    )
    return [
        UndoableHostSetup(
            folder=folder, metadata=msgspec.json.decode((folder / _METADATA_FILE).read_bytes(), type=HostSetupMetadata)
        )
        for folder in sorted(folders, key=lambda folder: -int(folder.name))
    ]


def compute_reverted_agent_files(setups: Sequence[UndoableHostSetup]) -> dict[Path, str | None] | None:
    """Return the content of the agent's files without these setups, most recent first. None deletes a file.

    Returns None if later changes to the files prevent the undo.
    """
    contents = dict[Path, str | None]()
    own_files = dict.fromkeys(file for setup in setups for file in setup.metadata.own)
    for path in map(Path, own_files):
        copies = [setup.read_saved_copies(path) for setup in setups if str(path) in setup.metadata.own]
        if not path.exists():
            was_deleted_by_setup = copies[0][1] is None
            if was_deleted_by_setup and copies[-1][0] is not None:
                contents[path] = copies[-1][0]
            continue
        text = read_text_losslessly(path)
        if _differs_only_by_setup_lines(text, copies):
            contents[path] = copies[-1][0]
            continue
        reverted_text: str | None = text
        for before, after in copies:
            if reverted_text == after:
                reverted_text = before
            elif reverted_text is not None:
                if before is None or after is None:
                    return None
                reverted_text = revert_text_change(before, after, reverted_text)
                if reverted_text is None:
                    return None
        contents[path] = reverted_text
    return contents


def _differs_only_by_setup_lines(text: str, copies: Sequence[tuple[str | None, str | None]]) -> bool:
    """Return True if a text is the oldest copy plus lines that setups added, as after `delete --remove-entry`."""
    added_lines = Counter[str]()
    for before, after in copies:
        added_lines += Counter((after or "").splitlines()) - Counter((before or "").splitlines())
    original_lines = (copies[-1][0] or "").splitlines()
    remaining_lines = iter(text.splitlines())
    has_original_in_order = all(line in remaining_lines for line in original_lines)
    return has_original_in_order and Counter(text.splitlines()) <= Counter(original_lines) + added_lines


def revert_text_change(before: str, after: str, current: str) -> str | None:
    """Return `current` without the change from `before` to `after`.

    Returns None if the changed lines, or the lines next to them, were edited afterwards.
    """
    before_lines = before.splitlines(keepends=True)
    after_lines = after.splitlines(keepends=True)
    current_lines = current.splitlines(keepends=True)
    current_index = dict[int, int]()  # by index in `after_lines`, for the lines that still exist
    unchanged_blocks = SequenceMatcher(None, after_lines, current_lines, autojunk=False).get_matching_blocks()
    for after_start, current_start, size in unchanged_blocks:
        for offset in range(size):
            current_index[after_start + offset] = current_start + offset
    opcodes = SequenceMatcher(None, after_lines, before_lines, autojunk=False).get_opcodes()
    for kind, after_start, after_end, before_start, before_end in reversed(opcodes):
        if kind != "equal":
            context = range(max(after_start - 1, 0), min(after_end + 1, len(after_lines)))
            indexes = [current_index.get(index, -1) for index in context]
            if not indexes or indexes != list(range(indexes[0], indexes[0] + len(indexes))) or indexes[0] < 0:
                return None
            start = indexes[0] + after_start - context[0]
            current_lines[start : start + after_end - after_start] = before_lines[before_start:before_end]
    return "".join(current_lines)


def _copy_existing_files(paths: Sequence[str], folder: Path) -> Mapping[Path, bytes]:
    """Copy the files that exist into a directory, and return their contents."""
    contents = {path: path.read_bytes() for path in map(Path, paths) if path.exists()}
    folder.mkdir(parents=True)
    for path in contents:
        copy = folder / path.relative_to("/")
        copy.parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(path, copy)  # with its mode
    return contents
