"""Finds the names that a person has decided to leave without a managed certificate."""

from __future__ import annotations

from collections.abc import Collection

from acme_manager.agent.automatic_sync.state import load_state
from acme_manager.agent.setup.facts import HostFacts
from acme_manager.agent.setup.journal.changes import list_bindings


def list_left_out_names(facts: HostFacts) -> Collection[str]:
    """Return the names that were proposed but not confirmed, and those whose certificate `service remove` has removed.

    The most recent decision about a name counts. The undo of one site is such a decision, and so is any undo while
    automatic sync is on.
    """
    names = set[str]()
    for request in reversed(list(facts.host_requests.values())):
        if request.selections or request.is_declined:
            names.update(name for candidate in request.candidates.values() for name in candidate.names)
            names.difference_update(name for selection in request.selections.values() for name in selection.names)
    removed_identities = {record.metadata.removed_identity for record in facts.changes} - {""}
    for binding in list_bindings(facts.changes):
        if binding.identity in removed_identities:
            names.update(binding.names)
    if facts.common.certificate_dir:
        names.update(load_state(facts.common.certificate_dir).undone_names)
    return names
