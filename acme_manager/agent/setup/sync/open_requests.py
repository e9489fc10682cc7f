"""Continues or closes the requests that an earlier `sync` has left open."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from http import HTTPStatus
from itertools import filterfalse, takewhile

import attrs
import trio

from acme_manager.agent.server.errors import ServerRejectedRequest
from acme_manager.agent.setup.enrollment.enroller import HostEnroller
from acme_manager.agent.setup.host_request_client import HostRequestClient
from acme_manager.agent.setup.journal.requests import HostRequest
from acme_manager.agent.setup.journal.store import Journal
from acme_manager.agent.setup.sync.model import SyncTask
from acme_manager.domain.certificates.wildcards import is_name_covered
from acme_manager.domain.hosts.migration import MigrationState, MigrationStatus, SwitchOutcome, SwitchResult

_INTERRUPTED_DETAIL = "the command was interrupted"


def close_interrupted_requests(host: HostEnroller) -> None:
    """Report the outcome of each permitted order that has none, so that the server deletes an unused certificate.

    Raises AcmeManagerError and OSError.
    """
    journal = Journal(host.places)
    for request in _list_sync_requests(journal):
        if request.needs_confirmation or request.results.keys() >= request.candidates.keys():
            continue
        client = HostRequestClient(host, request)
        status = _find_status(client)
        if status is None:
            journal.delete_host_request(request.id)
            continue
        open_keys = [selection.key for selection in status.certificates if selection.key not in request.results]
        if open_keys:
            request.update(client.wait_for_orders(open_keys))
        installed_uids = {enrollment.uid for enrollment in trio.run(host.fetch_installed_enrollments).values()}
        for key in open_keys:
            is_installed = request.selections[key].uid in installed_uids
            outcome = SwitchOutcome.MIGRATED if is_installed else SwitchOutcome.NOT_MIGRATED
            request.results[key] = SwitchResult(key=key, outcome=outcome, detail=_INTERRUPTED_DETAIL)
        client.report(request.results[key] for key in open_keys)
        for key in request.candidates.keys() - request.results.keys():  # the server does not have that part
            del request.candidates[key]
            request.selections.pop(key, None)
        journal.save_host_request(request)


@attrs.frozen(kw_only=True, eq=False, repr=False)
class OpenProposal:
    """An unfinished proposal, its status, and the present tasks that are in the proposal, by their key there."""

    request: HostRequest
    status: MigrationStatus
    tasks: Mapping[str, SyncTask]

    @property
    def is_decided(self) -> bool:
        """Whether a person has confirmed or declined the proposal."""
        return self.status.state is not MigrationState.PROPOSED


def list_open_proposals(host: HostEnroller, tasks: Sequence[SyncTask]) -> Sequence[OpenProposal]:
    """Return the proposals that are undecided, newly decided, or confirmed for any of these tasks, the newest first.

    Forgets the proposals that have ended without a decision. Raises AcmeManagerError and OSError.
    """
    journal = Journal(host.places)
    proposals = []
    for request in filter(_is_open_proposal, _list_sync_requests(journal)):
        matched = match_tasks(request, tasks)
        if request.selections and not matched:
            continue
        status = _find_proposal_status(host, request)
        if status:
            proposals.append(OpenProposal(request=request, status=status, tasks=matched))
        elif not request.selections:
            journal.delete_host_request(request.id)
        elif request.requested_names:  # an undo still needs the record
            request.requested_names = ()
            journal.save_host_request(request)
    return proposals


def list_proposed_tasks(
    host: HostEnroller, requests: Mapping[str, HostRequest], tasks: Sequence[SyncTask]
) -> Sequence[SyncTask]:
    """Return the tasks that an open proposal has. Changes nothing. Raises AcmeManagerError and OSError."""
    proposed = list[SyncTask]()
    for request in filter(_is_open_proposal, requests.values()):
        matched = match_tasks(request, tasks)
        if matched and _find_proposal_status(host, request):
            proposed += matched.values()
    return proposed


def match_tasks(request: HostRequest, tasks: Sequence[SyncTask]) -> Mapping[str, SyncTask]:
    """Return, by key, the tasks that ask for exactly one of a proposal's unfinished certificates.

    A certificate that a person has left out matches only until the host has recorded that decision.
    """
    tasks_by_certificate = {
        (task.installed.uid if task.installed else "", frozenset(task.names)): task
        for task in tasks
        if task.needs_order
    }
    matched = {}
    for key in filterfalse(request.is_migrated, request.selections or request.candidates):
        candidate = request.candidates[key]
        confirmed_names = request.selections[key].names if request.selections else candidate.names
        for names in (candidate.names, confirmed_names):
            task = tasks_by_certificate.get((candidate.installed_uid, frozenset(names)))
            if task:
                matched[key] = task
    return matched


def has_served_certificate(proposal: OpenProposal, requests: Mapping[str, HostRequest]) -> bool:
    """Return True if later requests have deployed all names of a proposed certificate that no task asks for any more.

    `requests` starts with the newest request.
    """
    later_requests = takewhile(lambda request: request.id != proposal.request.id, requests.values())
    served_names = {
        name
        for request in later_requests
        for key in filter(request.is_migrated, request.selections)
        for name in request.selections[key].names
    }
    return any(
        key not in proposal.tasks and all(is_name_covered(served_names, name) for name in candidate.names)
        for key, candidate in proposal.request.candidates.items()
    )


def list_requested_names(requests: Mapping[str, HostRequest]) -> Collection[str]:
    """Return the names whose proposal from `--propose` is still open. The host's permission must not overtake it."""
    names = set[str]()
    for request in filter(_is_open_proposal, requests.values()):
        finished = (request.candidates[key] for key in filter(request.is_migrated, request.selections))
        names.update(set(request.requested_names).difference(*(candidate.names for candidate in finished)))
    return names


def _is_open_proposal(request: HostRequest) -> bool:
    return request.needs_confirmation and not (request.is_declined or request.is_finished)


def _list_sync_requests(journal: Journal) -> Sequence[HostRequest]:
    return [request for request in journal.index_host_requests().values() if request.is_sync]


def _find_proposal_status(host: HostEnroller, request: HostRequest) -> MigrationStatus | None:
    """Return a proposal's status; None if the proposal has ended, or a newer proposal has replaced it."""
    status = _find_status(HostRequestClient(host, request))
    if status and request.is_replaced and status.state is MigrationState.DECLINED:
        return None
    return status


def _find_status(client: HostRequestClient) -> MigrationStatus | None:
    """Return a request's status; None if the server has no such request, or the request has ended."""
    try:
        return client.find_status()
    except ServerRejectedRequest as error:
        if error.status != HTTPStatus.FORBIDDEN:
            raise
        return None
