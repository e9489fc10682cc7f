"""Corrects the server's URL and key pin that an earlier install command has written."""

from __future__ import annotations

from collections.abc import Iterator

import attrs

from acme_manager.agent.setup.agent_files import AgentInstallation, ServerAddress, list_undoable_setups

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

    def apply(self, places: AgentInstallation) -> None:
        """Write the new address, also to the undo records, so that no undo disconnects the agent. Raises OSError."""
        installations = [places]
        for setup in list_undoable_setups(places.undo_records):
            installations += setup.list_saved_installations(places)
        for installation in installations:
            if installation.read_server_address() == self.old:
                installation.write_server_address(self.new)


def plan_server_address_change(places: AgentInstallation, new: ServerAddress) -> ServerAddressChange | None:
    """Return the correction; None if the address is unchanged, or no install command wrote it. Raises Conflict."""
    old = places.read_server_address()
    if old is None or old == new or not places.token.exists():  # a new host has the package's example URL
        return None
    return ServerAddressChange(old=old, new=new)
