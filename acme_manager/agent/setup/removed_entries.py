"""Ends the agent's responsibility for a certificate whose entry a command has removed on purpose."""

from __future__ import annotations

import trio

from acme_manager.agent.config.model import CommonSection
from acme_manager.agent.state.state_file import open_state_file


def forget_removed_entry(common: CommonSection, identity: str) -> None:
    """Keep the agent from deleting an entry's files, and from taking a site's older certificate for a use of them."""
    state_file = trio.run(open_state_file, common)
    trio.run(state_file.set_entry, identity, None)
