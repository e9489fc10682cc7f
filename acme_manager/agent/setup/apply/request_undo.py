"""The part of `setup --undo` for migrations and syncs: telling the server to revert their certificates."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from contextlib import suppress
from http import HTTPStatus

from acme_manager.agent.server.errors import ServerRejectedRequest, ServerUnavailable
from acme_manager.agent.setup.apply.late_undo import remove_certificates
from acme_manager.agent.setup.facts import HostFacts
from acme_manager.agent.setup.host_request_client import HostRequestClient, has_request_ended
from acme_manager.agent.setup.installation.agent_files import AgentInstallation
from acme_manager.agent.setup.journal.changes import ChangeRecord, index_request_bindings
from acme_manager.agent.setup.journal.pending import SavedConnection, UndoneRequest
from acme_manager.agent.setup.journal.requests import HostRequest, select_host_requests
from acme_manager.agent.setup.journal.store import Journal
from acme_manager.agent.setup.name_verification import verify_names
from acme_manager.agent.setup.plan.planner import HostPlan
from acme_manager.common.errors import AcmeManagerError, Conflict
from acme_manager.domain.hosts.migration import OrderState, SwitchOutcome, SwitchResult
from acme_manager.domain.hosts.sites import SYNC_COMMAND

_REMAINING_HOST_WARNING = (
    "\nWarning: the server may still list this host. To remove it, run `acme-manager host remove HOST`."
)


def restore_removed_certificates(facts: HostFacts, plan: HostPlan) -> Sequence[str]:
    """Get back the certificates of the entries that an undone sync has removed.

    Raises Conflict, so that the undo restores no entry without its certificate. With `force`, returns warnings.
    """
    returning = plan.retirement.remaining or ()
    problems = list[str]()
    for request in select_host_requests(facts.host_requests, plan.desired.undone):
        uids = {identity: uid for identity, uid in request.removed_uids.items() if identity in returning}
        if not uids:
            continue
        try:
            problems += HostRequestClient.create(facts.places, request).restore_removed(uids.values())
        except AcmeManagerError as error:
            is_unknown_to_server = has_request_ended(error) and _can_download_all(facts, uids)
            if not is_unknown_to_server:
                problems.append(str(error))
    if problems and not plan.desired.force:
        raise Conflict(
            "\n".join(
                [
                    "nothing was changed on this host, because the server has not restored the removed certificates:",
                    *(f"  {problem}" for problem in problems),
                    "Fix the cause, and run this command again. To restore the entries anyway, add --force",
                ]
            )
        )
    return [f"Warning: {problem}" for problem in problems]


def _can_download_all(facts: HostFacts, identities: Collection[str]) -> bool:
    with suppress(AcmeManagerError):
        return all(map(facts.can_download, identities))
    return False


def list_undone_requests(facts: HostFacts, undone: Sequence[ChangeRecord]) -> list[UndoneRequest]:
    """Return what the server has to learn about the undo of some changes. `facts` are from before the undo."""
    remaining_ids = {record.metadata.request_id for record in facts.changes if record not in undone}
    return [
        UndoneRequest(
            id=request.id,
            identities={
                key: binding.identity
                for key, binding in index_request_bindings(facts.changes, request.id).items()
                if binding.identity
            },
            is_complete=request.id not in remaining_ids,
        )
        for request in select_host_requests(facts.host_requests, undone)
    ]


def confirm_undo(places: AgentInstallation, undone: UndoneRequest, connection: SavedConnection | None) -> Sequence[str]:
    """Have the server revert the certificates of a request, and return what remains on the server.

    Raises AcmeManagerError if the server has not confirmed the undo, and OSError.
    """
    request = Journal(places).index_host_requests().get(undone.id)
    if request is None:
        return []
    client = HostRequestClient.create(places, request, connection)
    installed_keys = _list_installed_keys(places, undone)
    undone_keys = _list_undone_keys(request, installed_keys, is_complete=undone.is_complete)
    changed_keys = [key for key in undone_keys if request.candidates[key].installed_uid]
    ordered_keys = [key for key in undone_keys if key not in changed_keys]
    released_keys = [key for key in ordered_keys if key not in installed_keys]
    reverted_keys = [key for key in changed_keys if key in installed_keys]
    try:
        _revert_changed_names(client, reverted_keys)
        client.report(map(_build_undone_result, released_keys))
        if not (request.is_sync or request.candidates):
            client.undo_enrollment()
    except AcmeManagerError as error:
        if not has_request_ended(error):
            raise
        if not request.candidates:
            lines = [_REMAINING_HOST_WARNING]
        elif isinstance(error, ServerRejectedRequest) and error.status == HTTPStatus.NOT_FOUND:
            lines = [
                *_describe_kept_names(request, reverted_keys),
                *_remove_late(places, request, ordered_keys, released_keys, connection),
            ]
        else:
            lines = [_describe_refusal(request, undone_keys, error)]
    else:
        lines = _describe_kept_certificates(request, ordered_keys, released_keys)
    _close_request(places, request, undone, undone_keys)
    return lines


def _remove_late(
    places: AgentInstallation,
    request: HostRequest,
    ordered_keys: Sequence[str],
    released_keys: Collection[str],
    connection: SavedConnection | None,
) -> Sequence[str]:
    """Remove the certificates of a request that the server no longer has. Raises ServerUnavailable."""
    own_keys = [key for key in released_keys if request.selections[key].uid and not request.selections[key].reused]
    lines = _describe_remaining_certificates(request, ordered_keys, released_keys)
    if not own_keys:
        return lines
    uids = list(dict.fromkeys(request.selections[key].uid for key in own_keys))
    try:
        credentials = connection.build_settings() if connection else HostFacts(places).load_access().credentials
        return [*lines, *remove_certificates(credentials, uids)]
    except ServerUnavailable:
        raise
    except AcmeManagerError as error:
        return [*lines, _describe_refusal(request, own_keys, error)]


def _describe_kept_names(request: HostRequest, keys: Sequence[str]) -> Sequence[str]:
    return [
        f"\nWarning: the certificate for {request.selections[key].names[0]} keeps its current names, because the "
        f"server's record of the sync has expired. To match the names to the sites, run `{SYNC_COMMAND}`."
        for key in keys
    ]


def _describe_refusal(request: HostRequest, keys: Sequence[str], error: AcmeManagerError) -> str:
    names = ", ".join(request.selections[key].names[0] for key in keys)
    return (
        f"\nWarning: the server keeps the certificates for {names} as they are: {str(error).rstrip('.')}.\n"
        "Delete each certificate that no host uses with `acme-manager certificate delete CERTIFICATE`."
    )


def abandon_undo(places: AgentInstallation, undone: UndoneRequest) -> None:
    """Record an undo in its host request, without telling the server. Raises OSError."""
    request = Journal(places).index_host_requests().get(undone.id)
    if request:
        keys = _list_undone_keys(request, _list_installed_keys(places, undone), is_complete=undone.is_complete)
        _close_request(places, request, undone, keys)


def _list_installed_keys(places: AgentInstallation, undone: UndoneRequest) -> Collection[str]:
    config = HostFacts(places).config
    return {
        key
        for key, identity in undone.identities.items()
        if config is None or identity in config.certificates_by_identity
    }


def _list_undone_keys(request: HostRequest, installed_keys: Collection[str], *, is_complete: bool) -> Sequence[str]:
    return [
        key
        for key in request.selections
        if not request.is_abandoned(key)
        and (is_complete or key not in installed_keys or request.candidates[key].installed_uid)
    ]


def _build_undone_result(key: str) -> SwitchResult:
    return SwitchResult(key=key, outcome=SwitchOutcome.UNDONE)


def _close_request(
    places: AgentInstallation, request: HostRequest, undone: UndoneRequest, keys: Collection[str]
) -> None:
    journal = Journal(places)
    if undone.is_complete:
        journal.delete_host_request(request.id)
    else:
        request.results |= {key: _build_undone_result(key) for key in keys}
        journal.save_host_request(request)


def _revert_changed_names(client: HostRequestClient, keys: Collection[str]) -> None:
    """Have the server give the certificates that stay installed the names from before a sync."""
    if not keys:
        return
    if not client.request.needs_confirmation:
        _verify_returning_names(client, keys)
    client.report(map(_build_undone_result, keys))
    status = client.wait_for_orders(keys)
    client.host.run_agent_once()
    if status.warnings:
        raise Conflict("; ".join(status.warnings))
    for selection in status.certificates:
        if selection.key in keys and (selection.previous_names or selection.order is OrderState.ORDERING):
            raise Conflict(f"the order that gives {selection.names[0]} its previous names has not finished")


def _verify_returning_names(client: HostRequestClient, keys: Collection[str]) -> None:
    """Have the server verify the dropped names, without which the host's permission covers no late undo."""
    status = client.find_status()
    selections = [selection for selection in status.certificates if selection.key in keys] if status else []
    names = [name for selection in selections for name in selection.previous_names if name not in selection.names]
    with suppress(ServerRejectedRequest):  # the undo reports the reason if it needs the verification
        verify_names(client.host, names)


def _describe_remaining_certificates(
    request: HostRequest, undone_keys: Sequence[str], released_keys: Collection[str]
) -> list[str]:
    """Return the notice for the certificates that were there before the request, or that stay installed."""
    remaining_names = [
        selection.names[0]
        for selection in map(request.selections.__getitem__, undone_keys)
        if selection.order is OrderState.ISSUED and (selection.reused or selection.key not in released_keys)
    ]
    if not remaining_names:
        return []
    return [f"\nThe server keeps the certificates for {', '.join(remaining_names)}. Delete those that you don't need."]


def _describe_kept_certificates(
    request: HostRequest, undone_keys: Sequence[str], released_keys: Collection[str]
) -> list[str]:
    lines = _describe_remaining_certificates(request, undone_keys, released_keys)
    if released_keys:
        lines.append(
            "\nThe server keeps a certificate of the undone command if you have edited it, or if something else uses "
            "it. Find those with `acme-manager certificate list`, and delete any that you don't need. The server "
            "revokes a deleted certificate only if it is from a private CA, and can log in as a client."
        )
    return lines
