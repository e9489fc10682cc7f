"""Locates, reads and writes the agent's files for `acme-manager-client setup`."""

from __future__ import annotations

import os
import re
import shlex
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import lru_cache
from pathlib import Path
from typing import Any

import attrs
import msgspec
import yaml

from acme_manager.agent.config.model import AgentConfig, CommonSection
from acme_manager.agent.config_file.load import load_agent_settings
from acme_manager.agent.files.layout import AUTOMATIC_SYNC_SETTINGS_FILE_NAME, SETUP_RECORDS_FOLDER_NAME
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
from acme_manager.common.util.files import (
    ChildPathDescriptor,
    open_for_atomic_replace,
    read_text_file,
    write_text_atomically,
)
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
PIN_FLAG = "client.tls-pinned-key"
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
    journal = ChildPathDescriptor(f"etc/acme-manager/{SETUP_RECORDS_FOLDER_NAME}")
    last_written_config = ChildPathDescriptor(f"etc/acme-manager/{SETUP_RECORDS_FOLDER_NAME}/last-written-config")

    @property
    def has_systemd_service(self) -> bool:
        """Whether this host has the agent's service, and systemd runs."""
        return (
            any((self.path / unit_file).exists() for unit_file in _AGENT_UNIT_FILES)
            and (self.path / "run/systemd/system").is_dir()
        )

    @property
    def has_automatic_sync(self) -> bool:
        """Whether automatic sync is on."""
        return self.config.with_name(AUTOMATIC_SYNC_SETTINGS_FILE_NAME).exists()

    def require_writable(self) -> None:
        """Raise Conflict unless the agent's configuration directory is writable or can be created."""
        existing_dir = next(folder for folder in self.config.parents if folder.exists())
        if not os.access(existing_dir, os.W_OK):
            raise Conflict(f"{existing_dir} {NOT_WRITABLE_MESSAGE}")

    def write_config(self, text: str) -> None:
        """Replace the agent's configuration. Raises OSError.

        The journal first gets a copy, with which the next command can tell a killed command's lines from later edits.
        """
        content = text.encode("utf-8", "surrogateescape")
        if self.journal.is_dir():
            with open_for_atomic_replace(self.last_written_config) as file:
                file.write(content)
        write_config_file_atomically(self.config, content)

    def write_own_file(self, path: Path, text: str | None) -> None:
        """Give one of the agent's files a text. None deletes the file. Raises OSError."""
        if text is None:
            path.unlink(missing_ok=True)
        elif path.absolute() == self.config.absolute():
            self.write_config(text)
        else:
            write_config_file_atomically(path, text.encode("utf-8", "surrogateescape"))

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
        pin = settings.get(PIN_FLAG, "")
        has_several_values = re.search(r"[\s,;]", url + pin)
        if not url or has_several_values or settings.keys() & _MANUAL_CONNECTION_SETTINGS:
            return None
        return ServerAddress(url.removesuffix(API_PATH), pin)

    def write_server_address(self, address: ServerAddress) -> None:
        """Set the server's URL and key pin for the service."""
        self._update_service_variables({_URL_VARIABLE: f"{address.url}{API_PATH}"})
        self._update_service_flags({PIN_FLAG: address.pinned_key})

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
            return _split_service_flags(self._read_service_variables())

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
        try:
            content = self.config.read_bytes()
        except OSError:  # the loader explains the error
            return load_agent_settings(self.config, os.environ, pull=pull_only)
        return _load_config_once(self.config, content, pull_only=pull_only)

    def load_common_section(self) -> CommonSection:
        """Return the section `common`, which has its defaults on a new host. Raises ConfigInvalid."""
        return self._load_common_settings() or CommonSection()

    def has_request_entries(self) -> bool:
        """Return True if the agent's configuration has an entry without `install`. Raises ConfigInvalid."""
        return any(not entry.install for entry in self.load_config(pull_only=False).certificates)

    def has_pull_only_flag(self) -> bool:
        """Return True if the service's flags include `--client.pull-only`. Raises Conflict."""
        return any(name == _PULL_FLAG for name, _ in self._read_service_flags())

    def will_have_pull_only_flag(self, defaults_text: str) -> bool:
        """Return True if the service has `--client.pull-only` once its defaults file has this text. Raises Conflict."""
        with self._reporting_unreadable_defaults():
            flags = _split_service_flags(dotenv.parse_literal_dotenv(defaults_text.removeprefix("\ufeff")))
        return any(name == _PULL_FLAG for name, _ in flags)

    def _load_common_settings(self) -> CommonSection | None:
        """Return the `common` section of the agent's configuration, or None if there is no configuration yet."""
        return self.load_config(pull_only=True).common if self.config.exists() else None


def _split_service_flags(variables: Mapping[str, str]) -> Sequence[tuple[str, list[str]]]:
    """Return the name of each flag in the service's variables, and its one or two words. Raises ValueError."""
    flags: list[tuple[str, list[str]]] = []
    for word in shlex.split(variables.get(FLAGS_VARIABLE, "")):
        if word.startswith("-") or not flags:
            flags.append((word.lstrip("-").partition("=")[0], []))
        flags[-1][1].append(word)
    return flags


@lru_cache(maxsize=2)
def _load_config_once(path: Path, _content: bytes, *, pull_only: bool) -> AgentConfig:
    """Load the file once for each content, because a plan needs the configuration often for each certificate."""
    return load_agent_settings(path, os.environ, pull=pull_only)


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
