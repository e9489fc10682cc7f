"""Corrects the server's URL and key pin that an earlier install command has written."""

from __future__ import annotations

from collections.abc import Iterator

import attrs

from acme_manager.agent.setup.enrollment.enroller import HostEnroller
from acme_manager.agent.setup.installation.agent_files import ServerAddress
from acme_manager.agent.setup.journal.store import Journal
from acme_manager.common.portable.server_url import API_PATH

_NO_PIN = "none (the system's CAs verify the server)"


@attrs.frozen(kw_only=True)
class ServerAddressChange:
    """The address that the agent uses, and the address at which the install command has reached the server."""

    old: ServerAddress
    new: ServerAddress

    def describe(self) -> Iterator[str]:
        """Yield the old and new values, for the plan."""
        yield "\nThe agent's connection to the server changes:"
        if self.old.url != self.new.url:
            yield f"  URL: {self.old.url} -> {self.new.url}"
        if self.old.pinned_key != self.new.pinned_key:
            yield f"  Pinned key: {self.old.pinned_key or _NO_PIN} -> {self.new.pinned_key or _NO_PIN}"

    def apply(self, host: HostEnroller) -> None:
        """Write the new address, also in the journal, so that no undo disconnects the agent. Raises OSError."""
        places = host.places
        installations = [places]
        for record in Journal(places).list_changes():
            installations += record.list_saved_installations(places)
        for installation in installations:
            if installation.read_server_address() == self.old:
                installation.write_server_address(self.new)
        host.save_node_urls()


def plan_server_address_change(host: HostEnroller) -> ServerAddressChange | None:
    """Return the correction; None if the agent's address is right, or no install command wrote it. Raises Conflict."""
    places = host.places
    old = places.read_server_address()
    new = ServerAddress(host.url, host.tls.tls_pinned_key)
    if old is None or old == new or not places.token.exists():  # a new host has the package's example URL
        return None
    are_nodes_of_one_cluster = {old.url + API_PATH, new.url + API_PATH}.issubset(host.nodes.announced_urls or ())
    if are_nodes_of_one_cluster and old.pinned_key == new.pinned_key:
        return None
    return ServerAddressChange(old=old, new=new)
