"""Finds and records the names that a person has decided to leave without a managed certificate."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from contextlib import contextmanager

from acme_manager.agent.setup.facts import HostFacts
from acme_manager.agent.setup.installation.agent_files import AgentInstallation
from acme_manager.agent.setup.journal.changes import list_bindings
from acme_manager.agent.setup.journal.store import Journal
from acme_manager.common.errors import AcmeManagerError
from acme_manager.domain.certificates.wildcards import is_name_covered


def list_left_out_names(facts: HostFacts, *, is_automatic: bool = False) -> Collection[str]:
    """Return the names that were proposed but not confirmed, and those whose certificate `service remove` has removed.

    The most recent decision about a name counts. The undo of one site is such a decision, and so is any undo while
    automatic sync is on. A migration's default is no decision: the plain HTTP sites that it has not selected are left
    out only until automatic sync is on. `is_automatic` assumes that it is, as for a dry run.
    """
    follows_sites = is_automatic or facts.places.has_automatic_sync
    names = set[str]()
    for request in reversed(list(facts.host_requests.values())):
        if request.selections or request.is_declined:
            proposed_names = {name for candidate in request.candidates.values() for name in candidate.names}
            names.update(proposed_names.difference(request.undecided_names if follows_sites else ()))
            names.difference_update(name for selection in request.selections.values() for name in selection.names)
    removed_identities = {record.metadata.removed_identity for record in facts.changes} - {""}
    for binding in list_bindings(facts.changes):
        if binding.identity in removed_identities:
            names.update(binding.names)
    return names | Journal(facts.places).read_undone_names()


def list_names_awaiting_automatic_sync(facts: HostFacts) -> Collection[str]:
    """Return the names that are left out only because automatic sync is off, and that no certificate covers."""
    names = set(list_left_out_names(facts)).difference(list_left_out_names(facts, is_automatic=True))
    return {name for name in names if not is_name_covered(facts.valid_names, name)}


@contextmanager
def leaving_out(places: AgentInstallation, names: Collection[str]) -> Iterator[None]:
    """Leave out the names whose changes the block undoes. They are stored first, because a kill may end the block."""
    journal = Journal(places)
    earlier_names = journal.read_undone_names()
    journal.save_undone_names(earlier_names.union(names))
    try:
        yield
    except AcmeManagerError:  # the sites were rolled back
        journal.save_undone_names(earlier_names)
        raise


def forget_undone_names(places: AgentInstallation, served_names: Collection[str]) -> None:
    """Stop leaving out the undone names that have a managed certificate. Raises AcmeManagerError and OSError."""
    journal = Journal(places)
    names = journal.read_undone_names()
    if not names.isdisjoint(served_names):
        journal.save_undone_names(names.difference(served_names))
