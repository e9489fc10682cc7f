"""A destination that is not configured yet: its name, its login files, and its entry in the agent's configuration."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager
from itertools import chain, count
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import attrs

from acme_manager.agent.config.destination_checks import find_catalogue_entry, get_certificate_slots
from acme_manager.agent.config.model import FILE_REFERENCE_PREFIX, AgentConfig, Destination
from acme_manager.common.config.document import load_yaml_text
from acme_manager.common.config.yaml_text import append_yaml_block_item, append_yaml_list_item, remove_yaml_list_item
from acme_manager.common.errors import Conflict, InvalidRequest
from acme_manager.common.util.files import write_text_atomically
from acme_manager.domain.hosts.service_snippets import get_entry_file_stem

KNOWN_HOSTS_VARIABLE = "SSH_KNOWN_HOSTS"
_MAX_DEFAULT_NAME_LENGTH = 60


@attrs.frozen(kw_only=True, repr=False)
class DestinationDraft:
    """A destination whose `env` has plain values. The `secret_variables` and the host key will be stored in files."""

    destination: Destination
    secret_variables: Collection[str]
    known_hosts: str = ""
    apply_within: str  # as the configuration spells it

    def list_files(self, folder: Path) -> Mapping[Path, str]:
        """Return the content of each login file in a folder."""
        contents = {name: value for name, value in self.destination.env.items() if name in self.secret_variables}
        if self.known_hosts:
            contents[KNOWN_HOSTS_VARIABLE] = self.known_hosts
        return {self._locate_file(folder, variable): f"{text}\n" for variable, text in contents.items()}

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

    def add_to_config(self, text: str, identity: str, folder: Path) -> str:
        """Return the configuration text in which an entry has this destination. Raises Conflict."""
        name = self.destination.name
        settings: dict[str, Any] = {"name": name, "program": self.destination.program, "env": self._build_env(folder)}
        if self.destination.check:
            settings["check"] = self.destination.check
        if self.apply_within:
            settings["apply_within"] = self.apply_within
        content = load_yaml_text(text)
        try:
            text = append_yaml_block_item(text, ("destinations",), settings)
            for index, existing in enumerate(content.get("destinations") or ()):
                if existing["name"] == name:
                    text = remove_yaml_list_item(text, ("destinations",), index)
            for index, entry in enumerate(content["certificate"]):
                if get_entry_file_stem(entry) == identity and name not in (entry.get("destinations") or ()):
                    text = append_yaml_list_item(text, ("certificate", index, "destinations"), name)
        except InvalidRequest as error:
            raise Conflict(f"'{error.where}' in the agent's configuration {error}") from None
        return text

    def _build_env(self, folder: Path) -> Mapping[str, str]:
        env = dict(self.destination.env)
        for variable in env.keys() & self.secret_variables:
            env[variable] = f"{FILE_REFERENCE_PREFIX}{self._locate_file(folder, variable)}"
        if self.known_hosts:
            env[KNOWN_HOSTS_VARIABLE] = str(self._locate_file(folder, KNOWN_HOSTS_VARIABLE))
        return env

    def _locate_file(self, folder: Path, variable: str) -> Path:
        return folder.absolute() / f"{self.destination.name}.{variable}"


def choose_destination_name(config: AgentConfig, identity: str, new: Destination, suggestion: str) -> str:
    """Return the name of the entry's destination for the same place, or else an unused name."""
    entry = config.certificates_by_identity.get(identity)
    for name in entry.destinations if entry else ():
        if _is_same_place(config.destinations[name], new):
            return name
    stem = re.sub(r"[^a-z0-9.]+", "-", suggestion.replace("*.", ""))[:_MAX_DEFAULT_NAME_LENGTH].strip("-.")
    candidates = chain([stem], (f"{stem}-{number}" for number in count(2)))
    return next(name for name in candidates if name not in config.destinations)


def require_no_other_certificate(config: AgentConfig, identity: str, new: Destination) -> None:
    """Raise Conflict if another certificate uses the new destination's name, or is delivered to the same slot."""
    for entry in config.certificates:
        if entry.identity == identity:
            continue
        for name in entry.destinations:
            if _share_slot(config.destinations[name], new):
                raise Conflict(
                    f"the destination '{name}' already delivers {entry.identity} to the same place, so the "
                    "certificates would overwrite each other. Choose another place, or remove that destination from "
                    "the agent's configuration"
                )
            if name == new.name:
                raise Conflict(f"the destination '{name}' already delivers {entry.identity}: choose another -name")


def _share_slot(first: Destination, second: Destination) -> bool:
    return not set(get_certificate_slots(first).values()).isdisjoint(get_certificate_slots(second).values())


def _is_same_place(existing: Destination, new: Destination) -> bool:
    """Return True if two destinations share a slot, or differ in none of the catalogue's variables except secrets."""
    target = find_catalogue_entry(new)
    if target is None or target != find_catalogue_entry(existing):
        return False
    public_variables = target.env.keys() - target.secret_variables
    return _share_slot(existing, new) or all(existing.env.get(name) == new.env.get(name) for name in public_variables)
