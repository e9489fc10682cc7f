"""A new or changed destination before it is saved: its name, its login files, and its configuration."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager
from itertools import chain, count
from pathlib import Path
from tempfile import TemporaryDirectory

import attrs

from acme_manager.agent.config.model import FILE_REFERENCE_PREFIX, AgentConfig, Destination
from acme_manager.agent.setup.installation.config_editor import ConfigEditor
from acme_manager.agent.setup.targets.remote.existing import share_slot
from acme_manager.common.errors import Conflict
from acme_manager.common.util.files import write_text_atomically

KNOWN_HOSTS_VARIABLE = "SSH_KNOWN_HOSTS"
_MAX_DEFAULT_NAME_LENGTH = 60


@attrs.frozen(kw_only=True, repr=False)
class DestinationDraft:
    """A destination whose new secrets, the `secret_variables`, and whose host key have yet to be stored in files."""

    destination: Destination
    secret_variables: Collection[str]
    known_hosts: str = ""
    apply_within: str  # as the configuration spells it
    existing: Destination | None = None

    def list_files(self, folder: Path) -> Mapping[Path, str]:
        """Return the content of each login file in a folder."""
        contents = {name: value for name, value in self.destination.env.items() if name in self.secret_variables}
        if self.known_hosts:
            contents[KNOWN_HOSTS_VARIABLE] = self.known_hosts
        return {self._locate_file(folder, variable): f"{text}\n" for variable, text in contents.items()}

    def list_obsolete_files(self, config: AgentConfig, folder: Path) -> Collection[Path]:
        """Return the login files that only the destination's previous settings need."""
        saved = attrs.evolve(self.destination, env=self._build_env(folder))
        remaining = {**config.destinations, saved.name: saved}
        return list_login_files(config.destinations.values(), folder) - list_login_files(remaining.values(), folder)

    def write_files(self, folder: Path) -> None:
        """Write the login files, which only their owner can read. Raises OSError."""
        for path, text in self.list_files(folder).items():
            folder.mkdir(mode=0o700, exist_ok=True)
            write_text_atomically(path, text)

    @contextmanager
    def open_for_trial(self) -> Iterator[Destination]:
        """Yield the destination with temporary login files, so that a rejected login is never stored."""
        with TemporaryDirectory(prefix="acme-manager-login-") as folder:
            self.write_files(Path(folder))
            yield attrs.evolve(self.destination, env=self._build_env(Path(folder)))

    def add_to_config(self, editor: ConfigEditor, identity: str, folder: Path) -> None:
        """Add or update the destination, and list the destination in an entry. Raises Conflict."""
        destination = self.destination
        existing = self.existing
        env = self._build_env(folder)
        if existing:
            path = editor.locate_destination(destination.name)
            editor.update((*path, "env"), existing.env, env)
            editor.update(path, self._serialize(existing), self._serialize(destination))
        else:
            editor.append_item(("destinations",), {**self._serialize(destination), "env": env})
        editor.attach_destination(identity, destination.name)

    def _serialize(self, destination: Destination) -> Mapping[str, str]:
        settings = {"name": destination.name, "program": destination.program}
        if destination.check:
            settings["check"] = destination.check
        if destination.apply_within:  # an existing value is kept or removed, but never rewritten
            settings["apply_within"] = self.apply_within
        return settings

    def _build_env(self, folder: Path) -> Mapping[str, str]:
        env = dict(self.destination.env)
        for variable in env.keys() & self.secret_variables:
            env[variable] = f"{FILE_REFERENCE_PREFIX}{self._locate_file(folder, variable)}"
        if self.known_hosts:
            env[KNOWN_HOSTS_VARIABLE] = str(self._locate_file(folder, KNOWN_HOSTS_VARIABLE))
        return env

    def _locate_file(self, folder: Path, variable: str) -> Path:
        return folder.absolute() / f"{self.destination.name}.{variable}"


def list_login_files(destinations: Iterable[Destination], folder: Path) -> set[Path]:
    """Return the files in the folder of the logins to which these destinations refer."""
    values = (value for destination in destinations for value in destination.env.values())
    paths = (Path(value.removeprefix(FILE_REFERENCE_PREFIX)) for value in values)
    return {path for path in paths if path.parent == folder.absolute()}


def choose_destination_name(config: AgentConfig, suggestion: str) -> str:
    """Return an unused name for a new destination."""
    stem = re.sub(r"[^a-z0-9.]+", "-", suggestion.replace("*.", ""))[:_MAX_DEFAULT_NAME_LENGTH].strip("-.")
    candidates = chain([stem], (f"{stem}-{number}" for number in count(2)))
    return next(name for name in candidates if name not in config.destinations)


def require_free_slot(config: AgentConfig, identity: str, new: Destination) -> None:
    """Raise Conflict if another destination delivers another certificate to the same slot."""
    for entry in config.certificates:
        for name in entry.destinations:
            if entry.identity != identity and name != new.name and share_slot(config.destinations[name], new):
                raise Conflict(
                    f"the destination '{name}' already delivers {entry.identity} to the same place, so the "
                    "certificates would overwrite each other: choose another place"
                )
