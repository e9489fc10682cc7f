"""Has the server confirm removals and undos. Each stays in the journal until the server has confirmed it.

A command records its change before it writes the agent's files. The same code then sends the requests at the end of
that command, and at the start of each later command.
"""

from __future__ import annotations

import secrets
from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress

import attrs
import trio

from acme_manager.agent.operations.access_release import HostAccess, describe_remaining_access
from acme_manager.agent.server.errors import ServerUnavailable
from acme_manager.agent.setup.apply.model import Confirmation, Output
from acme_manager.agent.setup.apply.request_undo import abandon_undo, confirm_undo, list_undone_requests
from acme_manager.agent.setup.enrollment.enroller import HostEnroller
from acme_manager.agent.setup.facts import HostFacts
from acme_manager.agent.setup.host_request_client import HostRequestClient, has_request_ended
from acme_manager.agent.setup.installation.agent_files import AgentInstallation
from acme_manager.agent.setup.journal.pending import PendingChange, SavedConnection
from acme_manager.agent.setup.journal.requests import HostRequest
from acme_manager.agent.setup.journal.store import Journal
from acme_manager.agent.setup.plan.planner import HostPlan
from acme_manager.agent.setup.plan.retirement import plan_retirement
from acme_manager.agent.state.model import EntriesByIdentity
from acme_manager.agent.state.state_file import open_state_file
from acme_manager.common.errors import AcmeManagerError, Conflict
from acme_manager.domain.hosts.migration import HostProposal

_ID_BYTES = 8
_UNKNOWN_TOKEN_ID = "TOKEN"  # noqa: S105 a placeholder in advice


def record_pending_change(
    facts: HostFacts, plan: HostPlan, removal: HostRequest | None, output: Output
) -> PendingChange:
    """Record what a plan's removals need from the server, before the agent's files change. Raises OSError."""
    journal = Journal(facts.places)
    change = PendingChange(id=secrets.token_hex(_ID_BYTES))
    if removal and removal.removed_uids:
        journal.save_host_request(removal)
        change.removal_id = removal.id
    removed = plan.retirement.removed
    obstacle = plan.retirement.access_obstacle
    if _changes_connection(facts.places, plan):
        try:
            change.connection = _read_connection(facts)
        except AcmeManagerError as error:
            obstacle = obstacle or str(error)
    if removed and obstacle:
        output(["", describe_remaining_access(_find_token_id(facts, change), removed, obstacle)])
    elif removed:
        entries = _read_state_entries(facts)
        change.released_uids = {identity: entries[identity].uid if identity in entries else "" for identity in removed}
    undone_ids = {record.metadata.request_id for record in plan.desired.undone}
    for earlier in journal.list_pending_changes():
        earlier.connection = earlier.connection or change.connection
        if earlier.removal_id in undone_ids:
            earlier.removal_id = ""
        journal.save_pending_change(earlier)
    journal.save_pending_change(change)
    return change


def complete_pending_change(facts: HostFacts, plan: HostPlan, change: PendingChange) -> None:
    """Record that the host's part of a plan is done. `facts` are from before the plan. Raises OSError."""
    desired = plan.desired
    change.description = desired.command.description if desired.command else desired.undo_description
    change.undone_requests = list_undone_requests(facts, desired.undone)
    journal = Journal(facts.places)
    journal.save_pending_change(change)
    if desired.undone:  # an undo also fails for an earlier command's change
        for pending in journal.list_pending_changes():
            pending.holds_back_undo = True
            journal.save_pending_change(pending)


def confirm_pending_changes(places: AgentInstallation, output: Output) -> Confirmation:
    """Send the requests of all pending changes, the oldest first, while holding the journal's lock. Raises OSError."""
    confirmation = Confirmation()
    is_server_unavailable = False
    reason = ""
    for change in Journal(places).list_pending_changes():
        if not is_server_unavailable:
            try:
                _ChangeConfirmation(places, change, output, confirmation).run()
            except AcmeManagerError as error:
                is_server_unavailable = isinstance(error, ServerUnavailable)
                reason = str(error)
            else:
                continue
        confirmation.failures.append(f"The server has not confirmed {change.title}: {reason}")
    return confirmation


def describe_discarding(facts: HostFacts, changes: Sequence[PendingChange]) -> Iterator[str]:
    """Yield what may remain on the server without the requests of these changes."""
    for change in changes:
        yield f"\nThe server has not confirmed {change.title}."
        removal = facts.host_requests.get(change.removal_id)
        names = list(removal.removed_uids) if removal else []
        for undone in change.undone_requests:
            request = facts.host_requests.get(undone.id)
            names += [selection.names[0] for selection in request.selections.values()] if request else []
        if names:
            yield f"The server may keep the certificates for {', '.join(names)} as they are. Edit or delete them there."
        if change.released_uids:
            token_id = _find_token_id(facts, change)
            yield describe_remaining_access(token_id, change.released_uids, "the server will not be asked again")


def discard_pending_changes(places: AgentInstallation) -> None:
    """Remove all pending changes from the journal, without a request. Raises OSError."""
    journal = Journal(places)
    for change in journal.list_pending_changes():
        for undone in change.undone_requests:
            abandon_undo(places, undone)
        journal.save_pending_change(PendingChange(id=change.id))


@attrs.frozen(eq=False, repr=False)
class _ChangeConfirmation:
    """The requests of one pending change. Each request can be repeated. Raises AcmeManagerError and OSError."""

    places: AgentInstallation
    change: PendingChange
    output: Output
    confirmation: Confirmation

    def run(self) -> None:
        change = self.change
        journal = Journal(self.places)
        if change.removal_id:
            self._submit_removal()
            change.removal_id = ""
            journal.save_pending_change(change)
        printed = set[str]()
        while change.undone_requests:
            lines = confirm_undo(self.places, change.undone_requests[0], change.connection)
            self.output(line for line in lines if line not in printed)
            printed.update(lines)
            del change.undone_requests[0]
            journal.save_pending_change(change)
        if change.released_uids:  # last, because the server finds a request's certificates by their grants
            self._release_access()
            change.released_uids = {}
            journal.save_pending_change(change)

    def _submit_removal(self) -> None:
        facts = HostFacts(self.places)
        request = facts.host_requests.get(self.change.removal_id)
        if request is None or not request.removed_uids.keys().isdisjoint(_list_entries(facts)):
            return  # the command was killed before it removed the entries
        try:
            status = HostRequestClient.create(self.places, request).submit_sync(HostProposal())
        except AcmeManagerError as error:
            if not has_request_ended(error):
                raise
            self.output([f"Warning: the server has refused to delete the removed certificates: {error}"])
            return
        self.confirmation.deleted_uids.update(status.deleted_uids)
        self.output(f"Warning: {warning}" for warning in status.warnings)

    def _release_access(self) -> None:
        facts = HostFacts(self.places)
        remaining = _list_entries(facts)
        uids = {identity: uid for identity, uid in self.change.released_uids.items() if identity not in remaining}
        if uids:
            self.output(["", trio.run(_load_access(facts, self.change).release, uids, remaining)])


def _changes_connection(places: AgentInstallation, plan: HostPlan) -> bool:
    """Return True if the agent's files will no longer say how this host has reached the server."""
    files = plan.desired.agent_files
    deletes_config = places.config in files and files[places.config] is None
    return deletes_config or places.token in files or places.defaults in files


def _read_connection(facts: HostFacts) -> SavedConnection:
    flags = HostEnroller.for_enrolled_host(facts.places).tls
    return SavedConnection.from_settings(facts.load_access().credentials, flags)


def _read_state_entries(facts: HostFacts) -> EntriesByIdentity:
    with suppress(AcmeManagerError):  # the server's list then shows the certificate of an identity
        return trio.run(lambda: open_state_file(facts.common, read_only=True)).entries
    return {}


def _load_access(facts: HostFacts, change: PendingChange) -> HostAccess:
    if change.connection is None:
        return facts.load_access()
    return HostAccess(credentials=change.connection.build_settings(), entries=_read_state_entries(facts))


def _find_token_id(facts: HostFacts, change: PendingChange) -> str:
    with suppress(AcmeManagerError):
        return _load_access(facts, change).token_id
    return _UNKNOWN_TOKEN_ID


def _list_entries(facts: HostFacts) -> Collection[str]:
    """Return the identities of the entries that the host has now."""
    identities = plan_retirement(facts, {}).remaining
    if identities is None:
        raise Conflict(f"{facts.places.config} is invalid: see `acme-manager-client status`")
    return identities
