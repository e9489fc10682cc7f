"""Writes the agent's files for `acme-manager-client setup`, and records the changes for `setup -undo`."""

from __future__ import annotations

import os
import re
import shlex
import shutil
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from difflib import SequenceMatcher
from pathlib import Path
from typing import Any

import attrs
import msgspec
import yaml

from acme_manager.agent.config.load import load_client
from acme_manager.agent.config.model import CommonSection
from acme_manager.config import dotenv
from acme_manager.config.document import Steps
from acme_manager.domain.sanitize import unwrapped
from acme_manager.domain.service_snippets import FOLDER, ServerKind, entry_lines, identity_in, paths_for
from acme_manager.errors import Conflict, InvalidRequest
from acme_manager.net.proxy_config import proxy_for, variables_in
from acme_manager.setup.files import FLAGS, NOT_WRITABLE, with_variable, write
from acme_manager.setup.web_servers.change import Edit, text_of
from acme_manager.setup.yaml_text import with_block_item, with_item, with_value, without_key
from acme_manager.util.files import Inside, read_text, replace_text

_PLAIN = re.compile(r"[\w./*@:+-]+")
_UNITS = [f"{prefix}/systemd/system/acme-manager-client.service" for prefix in ("usr/lib", "etc")]
_SERVED_SUFFIXES = (".fullchain.pem", ".combined.pem", ".crt")
_PIN_FLAG = "client.tls-pinned-key"
_PULL_FLAG = "client.pull-only"
CERT_FLAG = "client.tls-cert-file"
KEY_FLAG = "client.tls-key-file"


@attrs.frozen
class AgentPlaces:
    """Locates, reads and edits the agent's files below a root directory, which is `/` except for testing."""

    path: Path
    config = Inside("etc/acme-manager/client-config.yml")
    token = Inside("etc/acme-manager/token")
    defaults = Inside("etc/default/acme-manager-client")  # the variables and flags of the service
    kept = Inside("etc/acme-manager/set-ups")  # records for `-undo`; root only, as they contain tokens

    @property
    def has_service(self) -> bool:
        """Whether this host has the agent's service, and systemd runs."""
        return (
            any((self.path / unit_file).exists() for unit_file in _UNITS)
            and (self.path / "run/systemd/system").is_dir()
        )

    def require_writable(self) -> None:
        """Raise Conflict unless the agent's configuration directory is writable or can be created."""
        existing_dir = next(folder for folder in self.config.parents if folder.exists())
        if not os.access(existing_dir, os.W_OK):
            raise Conflict(f"{existing_dir} {NOT_WRITABLE}")

    def given_token(self) -> str:
        """Return the agent's existing API token, or an empty string if there is none yet. Raises Conflict."""
        if not self.token.exists():
            if self.config.exists():
                raise Conflict(
                    f"{self.config} exists, but {self.token} has no token. Put the existing agent's API token in "
                    "that file, or move the configuration away if it is unused. Then run the install command again"
                )
            return ""
        return unwrapped(read_text(self.token))

    def write_access(self, url: str, pin: str, token: str, environ: Mapping[str, str]) -> None:
        """Write the server URL, key pin, API token and proxy settings. Only root can read the token and passwords."""
        self.token.parent.mkdir(parents=True, exist_ok=True)
        self._set_variables({"ACME_MANAGER_URL": f"{url}/api/v1"})
        self._set_flags({_PULL_FLAG: True, _PIN_FLAG: pin})
        proxy = proxy_for(url, environ)
        if proxy:
            self._set_variables(variables_in(environ))
        if proxy and proxy.has_password:
            self.defaults.chmod(0o600)
        replace_text(self.token, f"{token}\n")

    def client_certificate(self) -> tuple[str, str]:
        """Return the files of the client certificate and its key in the service's flags; empty if there are none."""
        values = {name: words[-1].rpartition("=")[2] for name, words in self._flags()}
        return values.get(CERT_FLAG, ""), values.get(KEY_FLAG, "")

    def write_client_certificate(self, certificate_file: str, key_file: str) -> None:
        """Configure the service to authenticate with a client certificate."""
        self._set_flags({CERT_FLAG: certificate_file, KEY_FLAG: key_file})

    def _flags(self) -> Sequence[tuple[str, list[str]]]:
        """Return the service's flags: the name of each, and its one or two words. Raises Conflict."""
        try:
            variables = dotenv.read(self.defaults, literal=True) if self.defaults.exists() else {}
            words = shlex.split(variables.get(FLAGS, ""))
        except ValueError as error:
            raise Conflict(
                f"{self.defaults} can't be read: {error}. Fix the file, and run this command again"
            ) from None
        flags: list[tuple[str, list[str]]] = []
        for word in words:
            if word.startswith("-") or not flags:
                flags.append((word.lstrip("-").partition("=")[0], []))
            flags[-1][1].append(word)
        return flags

    def _set_flags(self, values: Mapping[str, str | bool]) -> None:
        """Set some of the service's flags, and keep the others. An empty value removes a flag."""
        words = [word for name, flag_words in self._flags() if name not in values for word in flag_words]
        words += [f"-{name}" if value is True else f"-{name}={value}" for name, value in values.items() if value]
        self._set_variables({FLAGS: shlex.join(words)})

    def _set_variables(self, variables: Mapping[str, str]) -> None:
        self.defaults.parent.mkdir(parents=True, exist_ok=True)
        text = read_text(self.defaults) if self.defaults.exists() else ""
        for name, value in variables.items():
            text = with_variable(text, name, value)
        write(self.defaults, text.lstrip("\n").encode())

    def is_of(self, url: str) -> bool:
        """Return True if the agent is configured for the server at this URL."""
        return self.defaults.exists() and f"{url}/api/v1" in read_text(self.defaults)

    def certificates(self) -> Path:
        """Return the agent's certificate directory, or the default.

        Raises ConfigInvalid for an invalid configuration.
        """
        common = self._common()
        return (common and common.certificate_dir) or self.path / FOLDER.strip("/")

    def paths_for(self, server: ServerKind, entry: Mapping[str, Any]) -> Sequence[str]:
        """Return the certificate and key files for a web server.

        Raises Conflict if a path contains characters that are special in a web server's configuration.
        """
        common = self._common()
        default_key_suffix = ".key"
        paths = paths_for(server, entry, f"{self.certificates()}/")
        unsafe_path = next((path for path in paths if not _PLAIN.fullmatch(path)), "")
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

    def with_entry(self, entry: Mapping[str, Any], more: Mapping[str, Any]) -> str:
        """Return the configuration text with a certificate entry, and with `common_settings` in `common`.

        Existing settings are not changed. Raises Conflict if the entry has a command and commands are disabled.
        """
        common = self._common()
        if common is None:
            content = {"common": {"certificate_dir": f"{self.certificates()}/", "cmd_enabled": True, **more}}
            return f"{yaml.safe_dump(content, sort_keys=False)}certificate:\n{entry_lines(entry)}"
        if "post_cmd_run" in entry and not common.cmd_enabled:
            raise Conflict(
                f"the agent can't reload the web server: set 'cmd_enabled: true' in 'common' of {self.config}"
            )
        text = read_text(self.config)
        existing_config = yaml.safe_load(text) or {}
        try:
            for name, value in more.items():
                if name not in existing_config["common"]:
                    text = with_value(text, ("common", name), value)
            for index, existing_entry in enumerate(existing_config.get("certificate") or ()):
                if identity_in(existing_entry) == identity_in(entry):
                    existing_command = existing_entry.get("post_cmd_run")  # may reload another web server
                    if (
                        existing_command
                        and existing_command != entry.get("post_cmd_run", existing_command)
                        and "reload" not in existing_config["common"]
                    ):
                        text = with_value(text, ("common", "reload"), True)
                    return _completed(text, ("certificate", index), existing_entry, entry)
            return with_block_item(text, ("certificate",), dict(entry))
        except InvalidRequest as error:
            raise Conflict(f"'{error.where}' in {self.config} {error}") from None

    def without_check(self, text: str, check: str, files: Collection[Path]) -> str:
        """Return the configuration text without `check_address` in the entries for these certificate files.

        The entries themselves stay, because other services may use their files. Raises Conflict.
        """
        stems = {str(file).removesuffix(suffix) for file in files for suffix in _SERVED_SUFFIXES}
        for index, entry in enumerate(yaml.safe_load(text).get("certificate") or ()):
            configured_checks = entry.get("check") or []
            checks = (
                configured_checks
                if isinstance(configured_checks, list)
                else configured_checks.replace(",", " ").split()
            )
            if check not in checks or str(self.certificates() / identity_in(entry)) not in stems:
                continue
            remaining = [address for address in checks if address != check]
            key_path = ("certificate", index, "check")
            try:
                text = with_value(text, key_path, remaining) if remaining else without_key(text, key_path)
            except InvalidRequest as error:
                raise Conflict(f"'{error.where}' in {self.config} {error}") from None
        return text

    def _common(self) -> CommonSection | None:
        """Return the `common` section of the agent's configuration, or None if there is no configuration yet."""
        return load_client(self.config, os.environ, pull=True).config.common if self.config.exists() else None


def _completed(text: str, at: Steps, there: Mapping[str, Any], entry: Mapping[str, Any]) -> str:
    """Return the configuration text with the settings and formats of `entry` that the existing entry lacks."""
    for name, value in entry.items():
        if name not in there:
            text = with_value(text, (*at, name), value)
        elif name == "formats":
            for file_format in set(value) - set(there[name] or ()):
                text = with_item(text, (*at, name), file_format)
    return text


# Undo records: copies of the files that `setup` changed, from before and after the setup. Only the lines that differ
# between the two copies are reverted, so later edits are kept.

_FACTS = "set-up.json"
_BEFORE = "before"
_AFTER = "after"
_MODULES = Path("/etc/apache2/mods-enabled")


class SetUpFacts(msgspec.Struct, frozen=True, kw_only=True):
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


class KeptSetUp(msgspec.Struct, frozen=True, kw_only=True):
    """A recorded setup that can be undone, and the directory with its file copies."""

    folder: Path
    facts: SetUpFacts

    def edits(self) -> Sequence[Edit]:
        """Return the edits that revert the changes to the web server's files.

        Raises Conflict if the same lines were edited after the setup, unless the file no longer refers to the
        certificate files.
        """
        edits = []
        for path in map(Path, self.facts.edited):
            current_text = text_of(path) if path.exists() else ""
            reverted_text = without(text_of(self._copy(_BEFORE, path)), self._text(_AFTER, path) or "", current_text)
            if reverted_text is None and any(certificate_file in current_text for certificate_file in self.facts.uses):
                raise Conflict(
                    f"setup can't undo its changes to {path}, because those lines were edited afterwards. "
                    f"Revert them manually (see `diff '{self._copy(_BEFORE, path)}' '{path}'`), "
                    "then run this command again"
                )
            if reverted_text not in {None, current_text}:
                edits.append(Edit(path=path, before=current_text, after=reverted_text or ""))
        return edits

    def own(self) -> dict[Path, str | None] | None:
        """Return the content to restore for each of the agent's files; a value of None means to delete the file.

        Returns None if later changes to the files prevent the undo.
        """
        contents = dict[Path, str | None]()
        for path in map(Path, self.facts.own):
            before = self._text(_BEFORE, path)
            after = self._text(_AFTER, path)
            current_text = text_of(path) if path.exists() else None
            if current_text == after:
                contents[path] = before
            elif current_text is not None and (before is None or after is None):
                return None
            elif current_text is not None:
                reverted_text = without(before or "", after or "", current_text)
                if reverted_text is None:
                    return None
                contents[path] = reverted_text
        return contents

    def forget(self) -> None:
        """Delete the file copies and the metadata of this setup."""
        shutil.rmtree(self.folder)
        with suppress(OSError):  # other records remain
            self.folder.parent.rmdir()

    def _text(self, when: str, path: Path) -> str | None:
        copy = self._copy(when, path)
        return text_of(copy) if copy.exists() else None

    def _copy(self, when: str, path: Path) -> Path:
        return self.folder / when / path.relative_to("/")


@contextmanager
def kept(place: Path, facts: SetUpFacts) -> Iterator[None]:
    """Save copies of the files before and after the block, for `setup -undo`. Only root can read the copies."""
    place.mkdir(parents=True, exist_ok=True)
    place.chmod(0o700)
    number = max((int(child.name) for child in place.iterdir() if child.name.isdecimal()), default=0) + 1
    folder = place / str(number)
    paths = (*facts.own, *facts.edited)
    previous_modules = _modules()
    before = _keep(paths, folder / _BEFORE)
    try:
        (folder / _FACTS).write_bytes(msgspec.json.encode(facts))
        yield
    finally:
        if _keep(paths, folder / _AFTER) == before:
            shutil.rmtree(folder)
        else:
            facts = msgspec.structs.replace(facts, modules=sorted(_modules() - previous_modules))
            (folder / _FACTS).write_bytes(msgspec.json.encode(facts))


def latest(place: Path) -> Sequence[KeptSetUp]:
    """Return the setups that can be undone, most recent first."""
    folders = (folder for folder in place.glob("*") if folder.name.isdecimal() and (folder / _FACTS).exists())
    return [
        KeptSetUp(folder=folder, facts=msgspec.json.decode((folder / _FACTS).read_bytes(), type=SetUpFacts))
        for folder in sorted(folders, key=lambda folder: -int(folder.name))
    ]


def without(before: str, after: str, now: str) -> str | None:
    """Return `current` without the change from `before` to `after`.

    Returns None if the changed lines, or the lines next to them, were edited afterwards.
    """
    before_lines = before.splitlines(keepends=True)
    after_lines = after.splitlines(keepends=True)
    current_lines = now.splitlines(keepends=True)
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


def _keep(paths: Sequence[str], folder: Path) -> Mapping[Path, bytes]:
    """Copy the files that exist into a directory, and return their contents."""
    contents = {path: path.read_bytes() for path in map(Path, paths) if path.exists()}
    folder.mkdir(parents=True)
    for path in contents:
        copy = folder / path.relative_to("/")
        copy.parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(path, copy)  # with its mode
    return contents


def _modules() -> set[str]:
    return {load_file.stem for load_file in _MODULES.glob("*.load")}
