"""Moves private keys between the server and hosts, for a viewer who may do so."""

from __future__ import annotations

import re
import shlex

import attrs
import msgspec

from acme_manager.common.errors import AccessDenied, InvalidRequest, MissingScope, NotFound
from acme_manager.domain.access.token import Scope
from acme_manager.domain.audit.subjects import build_owned_subject
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.refs import ObjectKind
from acme_manager.domain.request_bodies import RenewParams
from acme_manager.server.actions.access.permissions import Viewer
from acme_manager.server.actions.certificates.private_keys import gets_key_with_certificate
from acme_manager.server.actions.hosts.migrations import require_right_to_order
from acme_manager.server.http_server.requests.request import current_request, current_services
from acme_manager.server.services.features.migrations.key_moves import HostKeyMoves
from acme_manager.server.services.hosts.reports.record import HostReport

_KEY_HASH = re.compile(r"[0-9a-f]{64}")


@attrs.frozen(kw_only=True)
class KeyMoveParams(RenewParams):
    """The certificate whose key moves: either `name`, or `issuer` and `domain`.

    - `to`: `server` or `host`. Required.
    - `confirm_key`: for a pinned key, the SHA-256 hash of the new public key, from the error of an earlier request.
    - `preview`: only check the request.
    """

    to: str = ""
    confirm_key: str = ""
    preview: bool = False


class KeyMoveResponse(msgspec.Struct, frozen=True, kw_only=True):
    """The result of moving a certificate's key. It never contains a key.

    - `moved`: false if the key was already at its destination.
    - `host`: the host that has held the key before a move to the server, if known.
    - `accept_command`: for a key on the server, the command with which root lets a former holder install that key.
    """

    id: str
    moved: bool
    host: str
    accept_command: str


async def move_certificate_key(viewer: Viewer, owner: str, params: KeyMoveParams) -> KeyMoveResponse:
    """As the leader, reissue a certificate with a key at another place. Raises AccessDenied, and as an edit does."""
    services = current_services()
    actions = services.certificates.actions
    moves = services.features.migrations.key_moves
    request = current_request()
    confirmed_key = params.confirm_key.lower()
    if params.to not in {"server", "host"}:
        raise InvalidRequest("set 'to' to 'server' or 'host'", "to")
    if confirmed_key and not _KEY_HASH.fullmatch(confirmed_key):
        raise InvalidRequest("'confirm_key' must be a SHA-256 hash: send its 64 hexadecimal digits", "confirm_key")
    caller = viewer.get_acting_token(owner)
    certificate_id = params.to_certificate_id(owner)
    await actions.wait_until_current(certificate_id)
    current = actions.get_for_change(certificate_id, caller)
    request.set_audit_subject(current)
    request.audit_detail = f"to the {params.to}" + (f"; confirmed key {confirmed_key}" if confirmed_key else "")
    await services.hosts.changes.load_reports()
    if params.to == "server":
        _require_right_to_server_key(viewer, current)
        work = moves.plan_move_to_server(caller, current, confirmed_key)
    else:
        require_right_to_order(viewer, owner)
        work = await moves.plan_move_to_host(caller, current, confirmed_key)
    if work is None or params.preview:
        request.skip_audit_as_unchanged()
    else:
        await actions.validate_and_run(current.id, lambda: work)
    return _describe_move(current, params.to, moved=work is not None)


def _require_right_to_server_key(viewer: Viewer, certificate: Certificate) -> None:
    """Raise AccessDenied unless the viewer could get the new key. The order checks a restricted issuer's grant."""
    if viewer.is_machine or (viewer.token is not None and viewer.token.id == certificate.key_token):
        raise AccessDenied("the token of a host or an ACME client can't move a key to the server: ask an administrator")
    if not (viewer.admin or gets_key_with_certificate(viewer, certificate.owner)):
        raise MissingScope(Scope.READ)


def _describe_move(previous: Certificate, destination: str, *, moved: bool) -> KeyMoveResponse:
    if destination == "host":
        return KeyMoveResponse(id=previous.key, moved=moved, host="", accept_command="")
    holder = current_services().state.tokens.get(previous.key_token)
    name = previous.key.removeprefix(f"{previous.owner}/")
    return KeyMoveResponse(
        id=previous.key,
        moved=moved,
        host=holder.enrolled_host if holder else "",
        accept_command=f"sudo acme-manager-client accept-server-key {shlex.quote(name)}",
    )


async def preview_host_key_moves(viewer: Viewer, owner: str, name: str) -> HostKeyMoves:
    """Return what `move_host_keys` would do, on any node. Raises AccessDenied, NotFound, Conflict."""
    machine = _find_host(viewer, owner, name)
    return await current_services().features.migrations.key_moves.plan_host(viewer.get_acting_token(owner), machine)


async def move_host_keys(viewer: Viewer, owner: str, name: str) -> HostKeyMoves:
    """As the leader, start moving the keys of a host's certificates to the host, and end its choice of server keys."""
    services = current_services()
    moves = services.features.migrations.key_moves
    request = current_request()
    request.set_audit_subject(build_owned_subject(ObjectKind.HOST, owner, name))
    await services.certificates.actions.wait_until_all_current()
    await services.hosts.changes.load_reports()
    machine = _find_host(viewer, owner, name)
    request.owner = owner
    token = moves.get_host(machine).token
    if token.uses_server_keys:
        await services.access.tokens.set_uses_server_keys(token.id, uses_server_keys=False)
    result = await moves.start_host(viewer.get_acting_token(owner), machine)
    request.audit_detail = f"{len(result.ordered)} ordered, {len(result.skipped)} skipped"
    if token.uses_server_keys:
        request.audit_detail += "; new certificates no longer get server keys"
    return result


def can_move_host_keys(viewer: Viewer, owner: str, name: str) -> bool:
    """Return True if the viewer may move a host's keys, and the host uses or gets keys from the server."""
    services = current_services()
    tokens = services.hosts.sync_permissions.list_host_tokens(owner, name)
    if not (viewer.can_manage_tokens(owner) and any(token.rules.is_enrolled for token in tokens)):
        return False
    reports = services.hosts.reports.reports_of_host(owner, name)
    keys = (installed.build_certificate_key(owner) for host in reports for installed in host.report.certificates)
    certificates = filter(None, map(services.state.certificates.get, keys))
    return has_server_keys(owner, name) or any(certificate.is_key_on_server for certificate in certificates)


def has_server_keys(owner: str, name: str) -> bool:
    """Return True if the new certificates of a listed host get keys from the server (`host add --server-keys`)."""
    services = current_services()
    tokens = services.hosts.sync_permissions.list_host_tokens(owner, name)
    return services.settings.common.server_managed_keys and any(token.uses_server_keys for token in tokens)


def _find_host(viewer: Viewer, owner: str, name: str) -> HostReport:
    require_right_to_order(viewer, owner)
    reports = current_services().hosts.reports.reports_of_host(owner, name)
    if not reports:
        raise NotFound(f"'{owner}' has no host '{name}': check the name on the Hosts page (`acme-manager host list`)")
    return reports[0]
