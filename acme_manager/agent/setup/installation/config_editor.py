"""Edits services and destinations in the text of the agent's configuration, and keeps everything else as written."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import reduce
from operator import getitem
from pathlib import Path
from typing import Any

import attrs

from acme_manager.agent.config.model import OWNERSHIP_SETTINGS, TrustExport
from acme_manager.agent.config.services import LocalService
from acme_manager.agent.files.permissions import FileOwnership
from acme_manager.agent.setup.installation.agent_files import AgentInstallation
from acme_manager.common.config.document import KeyPath, load_yaml_text
from acme_manager.common.config.yaml_text import (
    append_yaml_block_item,
    append_yaml_list_item,
    remove_yaml_key,
    remove_yaml_list_item,
    set_yaml_value,
)
from acme_manager.common.errors import Conflict, InvalidRequest
from acme_manager.common.util.files import read_text_file


@attrs.define(eq=False, repr=False)
class ConfigEditor:
    """The `text` of the configuration during an edit. Methods raise Conflict if the YAML style prevents an edit."""

    text: str
    identities: Sequence[str]  # of the entries, in their order

    @classmethod
    def load(cls, places: AgentInstallation, identity: str = "") -> ConfigEditor:
        """Read the configuration, and add an entry for `identity` if there is none. Raises ConfigInvalid."""
        identities = list(places.load_config(pull_only=True).certificates_by_identity)
        if identity and identity not in identities:
            return cls(places.render_config_with_certificates([{"install": identity}], {}), [*identities, identity])
        return cls(
            read_text_file(places.config) if places.config.exists() else places.render_new_config({}), identities
        )

    def locate_entry(self, identity: str) -> KeyPath:
        """Return the path of a certificate's entry."""
        return list(self._read_items(("certificate",)))[self.identities.index(identity)]

    def locate_service(self, service: LocalService) -> KeyPath:
        """Return the path of a service's export or entry."""
        entry_path = self.locate_entry(service.identity)
        if service.export is None:
            return entry_path
        exports = self._read_items((*entry_path, "exports"))
        return next(path for path, export in exports.items() if Path(export["folder"]) == service.export.folder)

    def locate_trust_export(self, export: TrustExport) -> KeyPath:
        """Return the path of a service that checks client certificates."""
        items = self._read_items(("trust_exports",))
        return next(path for path, item in items.items() if Path(item["folder"]) == export.folder)

    def locate_destination(self, name: str) -> KeyPath:
        """Return the path of a destination's definition."""
        return next(path for path, item in self._read_items(("destinations",)).items() if str(item["name"]) == name)

    def update(self, path: KeyPath, old: Mapping[str, Any], new: Mapping[str, Any]) -> None:
        """Write the settings that differ between two mappings, and remove the settings that only `old` has."""
        if any(old.get(name) != new.get(name) for name in OWNERSHIP_SETTINGS):
            written = reduce(getitem, path, load_yaml_text(self.text))
            if FileOwnership.parse(str(written.get("owner"))).group:  # one line holds both settings
                old = {name: value for name, value in old.items() if name not in OWNERSHIP_SETTINGS}
                old |= {name: written[name] for name in OWNERSHIP_SETTINGS if name in written}
        for name, value in new.items():
            if value != old.get(name):
                self._edit(set_yaml_value, (*path, name), value)
        for name in old.keys() - new.keys():
            self._edit(remove_yaml_key, (*path, name))

    def append_item(self, list_path: KeyPath, settings: Mapping[str, Any]) -> None:
        """Append a mapping to a list, which need not exist."""
        self._edit(append_yaml_block_item, list_path, dict(settings))

    def remove_item(self, path: KeyPath) -> None:
        """Remove an item from its list, and the list with its last item."""
        list_path = path[:-1]
        self._edit(remove_yaml_list_item, list_path, path[-1])
        if len(list_path) > 1 and not self._read_items(list_path):
            self._edit(remove_yaml_key, list_path)

    def attach_destination(self, identity: str, name: str) -> None:
        """List a destination in an entry. A destination that is listed keeps its place in the order of deliveries."""
        list_path = (*self.locate_entry(identity), "destinations")
        if name not in self._read_items(list_path).values():
            self._edit(append_yaml_list_item, list_path, name)

    def detach_destination(self, identity: str, name: str) -> None:
        """Remove a destination from an entry's list."""
        for path, listed_name in reversed(self._read_items((*self.locate_entry(identity), "destinations")).items()):
            if listed_name == name:
                self.remove_item(path)

    def _read_items(self, list_path: KeyPath) -> dict[KeyPath, Any]:
        """Return the items of a list by path, without the empty items, which the agent ignores too."""
        parent = load_yaml_text(self.text)
        for step in list_path[:-1]:
            parent = parent[step]
        return {(*list_path, index): item for index, item in enumerate(parent.get(list_path[-1]) or ()) if item}

    def _edit(self, edit: Callable[..., str], *arguments: object) -> None:
        try:
            self.text = edit(self.text, *arguments)
        except InvalidRequest as error:
            raise Conflict(f"'{error.where}' in the agent's configuration {error}") from None
