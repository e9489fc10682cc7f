"""Continues or closes the requests that an earlier `sync` has left open."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from http import HTTPStatus

import trio

from acme_manager.agent.server.errors import ServerRejectedRequest
from acme_manager.agent.setup.enrollment.enroller import HostEnroller
from acme_manager.agent.setup.host_request_client import HostRequestClient
from acme_manager.agent.setup.inventory.model import Candidate
from acme_manager.agent.setup.journal.requests import HostRequest
from acme_manager.agent.setup.journal.store import Journal
from acme_manager.domain.hosts.migration import MigrationStatus, SwitchOutcome, SwitchResult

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
        request.update(client.wait_for_orders())
        installed_uids = {enrollment.uid for enrollment in trio.run(host.fetch_installed_enrollments).values()}
        for key, selection in request.selections.items():
            outcome = SwitchOutcome.MIGRATED if selection.uid in installed_uids else SwitchOutcome.NOT_MIGRATED
            request.results.setdefault(key, SwitchResult(key=key, outcome=outcome, detail=_INTERRUPTED_DETAIL))
        client.report(request.results.values())
        journal.save_host_request(request)


def find_open_proposal(
    host: HostEnroller, candidates: Mapping[str, Candidate]
) -> tuple[HostRequest, MigrationStatus] | None:
    """Return the unfinished proposal for the same certificates, with its status. Forget all undecided others.

    Raises AcmeManagerError and OSError.
    """
    journal = Journal(host.places)
    found = None
    for request in _list_sync_requests(journal):
        if not _is_open_proposal(request):
            continue
        if found is None and _summarize(request.candidates) == _summarize(candidates):
            status = _find_status(HostRequestClient(host, request))
            if status is not None:
                found = request, status
                continue
        if not request.selections:
            journal.delete_host_request(request.id)
    return found


def list_requested_names(requests: Mapping[str, HostRequest]) -> Collection[str]:
    """Return the names whose proposal from `--propose` is still open. The host's permission must not overtake it."""
    return {name for request in requests.values() if _is_open_proposal(request) for name in request.requested_names}


def _is_open_proposal(request: HostRequest) -> bool:
    return request.needs_confirmation and not (request.is_declined or request.is_finished)


def _list_sync_requests(journal: Journal) -> Sequence[HostRequest]:
    return [request for request in journal.index_host_requests().values() if request.is_sync]


def _find_status(client: HostRequestClient) -> MigrationStatus | None:
    """Return a request's status; None if the server has no such request, or the request has ended."""
    try:
        return client.find_status()
    except ServerRejectedRequest as error:
        if error.status != HTTPStatus.FORBIDDEN:
            raise
        return None


def _summarize(candidates: Mapping[str, Candidate]) -> Mapping[str, tuple[str, ...]]:
    return {key: (candidate.installed_uid, *candidate.names) for key, candidate in candidates.items()}
