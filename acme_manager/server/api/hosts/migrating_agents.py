"""`/api/v1/invitation/migration`: the routes of `acme-manager-client setup --migrate`. Each request can be repeated."""

from __future__ import annotations

import trio
from msgspec.structs import replace
from quart import Blueprint, Response

from acme_manager.common.errors import Conflict, InvalidRequest, NotFound
from acme_manager.domain.access.invitation_code import InvitationCode
from acme_manager.domain.access.token import Token, secret_matches_hash
from acme_manager.domain.audit.entries import ENROLLMENT_ACTOR
from acme_manager.domain.certificates.keys import encryption_to_key_type
from acme_manager.domain.hosts.host_report import validate_host_name
from acme_manager.domain.hosts.machine_id import validate_machine_id
from acme_manager.domain.hosts.migration import (
    MAX_MIGRATION_WAIT_SECONDS,
    MigrationCredentials,
    MigrationOrderParams,
    MigrationResultParams,
    MigrationStatus,
    MigrationStatusParams,
    OrderState,
    ProposalParams,
    SelectedCertificate,
    SwitchOutcome,
    SwitchResult,
)
from acme_manager.domain.hosts.service_snippets import build_agent_config_entry
from acme_manager.server.actions.hosts.enrollment import (
    audit_host_token,
    identify_enrolling_host,
    throttling_wrong_codes,
)
from acme_manager.server.actions.hosts.migration_defaults import find_unselected_reasons
from acme_manager.server.actions.hosts.migrations import (
    examine_draft,
    record_host_results,
    reject_results_of_clone,
    require_usable_command,
    start_orders,
    submit_proposal,
)
from acme_manager.server.actions.hosts.sync_permissions import grant_permission_of_migration
from acme_manager.server.api.hosts.agent_exchange import announces_nodes
from acme_manager.server.http_server.endpoint import get_shareable_server_url
from acme_manager.server.http_server.forwarding.forward import runs_on_leader
from acme_manager.server.http_server.openapi import WRITE_PROBLEMS, describe_route
from acme_manager.server.http_server.requests.auth import has_bearer_authorization, require_agent_token
from acme_manager.server.http_server.requests.bodies import read_json_body
from acme_manager.server.http_server.requests.plain_http import require_protected_enrollment
from acme_manager.server.http_server.requests.request import current_request, current_services
from acme_manager.server.http_server.responses.json import json_response
from acme_manager.server.services.features.migrations.record import Migration, Selection
from acme_manager.server.services.features.migrations.rights import require_confirmer
from acme_manager.server.services.features.migrations.store import UNKNOWN_MIGRATION_MESSAGE
from acme_manager.server.services.features.migrations.validation import validate_migration_secret
from acme_manager.server.services.hosts.access.enrollment import build_host_token_purpose

routes = Blueprint("migrating_agents", __name__, url_prefix="/api/v1/invitation/migration")

_PROBLEMS = (*WRITE_PROBLEMS, 403, 404, 409, 429)


@routes.post("")
@describe_route({200: MigrationStatus}, body=ProposalParams, security=(), problems=_PROBLEMS)
@announces_nodes
@runs_on_leader("host.propose")
async def propose_host_certificates() -> Response:
    """Propose the certificates of a host.

    A proposal uses up the enrollment token, and can't be changed. It has at most 100 certificates, 1,000 names and
    128 KiB. A host without sites proposes no certificate, and gets only its token. A host that already has an API token
    sends that token in `Authorization`.
    """
    params = await read_json_body(ProposalParams)
    token = require_agent_token() if has_bearer_authorization() else None
    if token is None:
        require_protected_enrollment()
    migration_id = InvitationCode.parse(params.code).host_id
    with throttling_wrong_codes(migration_id):
        migration = await current_services().features.migrations.store.find(migration_id)
    if migration is None:
        raise Conflict("this install command is for one certificate: run the command without --migrate")
    await require_usable_command(migration)
    if params.proposal is None:
        current_request().skip_audit_as_unchanged()
        examined = await examine_draft(migration, params.draft)
        status = replace(build_migration_status(examined), certificates=(), dropped_names=(), warnings=())
        return json_response(replace(status, held_uids=await _list_held_uids(migration, params, token)))
    validate_host_name(params.host)
    validate_machine_id(params.machine_id)
    _attribute_request_to_host(replace(migration, host=params.host))
    validate_migration_secret(params.secret)
    host = await identify_enrolling_host(params.host, params.machine_id, token)
    return json_response(
        build_migration_status(await submit_proposal(migration_id, host, params.secret, params.proposal))
    )


async def _list_held_uids(migration: Migration, params: ProposalParams, token: Token | None) -> tuple[str, ...]:
    """Return the certificates whose keys a host's token holds, unless the host is a clone that gets a new token."""
    if token is None or not params.host:
        return ()
    validate_host_name(params.host)
    validate_machine_id(params.machine_id)
    host = await identify_enrolling_host(params.host, params.machine_id, token)
    if host.needs_new_token(migration.owner):
        return ()
    certificates = filter(None, map(current_services().state.certificates.get, token.certificates))
    return tuple(certificate.ref.uid for certificate in certificates if certificate.key_token == token.id)


@routes.post("/status")
@describe_route({200: MigrationStatus}, body=MigrationStatusParams, security=(), problems=_PROBLEMS)
@announces_nodes
@runs_on_leader()
async def wait_for_host_migration() -> Response:
    """Wait for the decision on a proposal, or for the end of the running orders.

    The server may respond earlier: repeat the request. Order a certificate again if it has returned to `not_ordered`.
    """
    params = await read_json_body(MigrationStatusParams)
    if not 0 <= params.wait <= MAX_MIGRATION_WAIT_SECONDS:
        raise InvalidRequest(f"'wait' must be from 0 to {MAX_MIGRATION_WAIT_SECONDS} seconds", "wait")
    migrations = current_services().features.migrations
    migration = await _authenticate_host(params)
    if migration.stays_open:
        await migrations.store.postpone_expiry(migration.id)
    started_at = trio.current_time()
    migration = await migrations.orders.wait_for_progress(params.id, params.wait)
    current_request().long_poll_seconds = trio.current_time() - started_at
    return json_response(build_migration_status(migration))


@routes.post("/orders")
@describe_route({200: MigrationStatus}, body=MigrationOrderParams, security=(), problems=_PROBLEMS)
@announces_nodes
@runs_on_leader("host.order")
async def order_host_certificates() -> Response:
    """Start the orders of confirmed certificates.

    The orders have the current rights of the person who has confirmed. A failed order, and an order that needs an
    approval, is repeated only at the host's next request.
    """
    params = await read_json_body(MigrationOrderParams)
    migration = await _authenticate_host(params)
    current_request().audit_detail = ", ".join(migration.get_selection(key).names[0] for key in params.keys)
    return json_response(build_migration_status(await start_orders(params)))


@routes.post("/token")
@describe_route({200: MigrationStatus}, body=MigrationCredentials, security=(), problems=_PROBLEMS)
@announces_nodes
@runs_on_leader("host.join")
async def grant_host_certificates() -> Response:
    """Give a host access to its issued certificates.

    The API token in `Authorization` gains the access. Without one, and for a clone of an enrolled host, the response
    has a new `token`. Until the host has reported with the new token, a repeated request replaces the token's secret.
    """
    params = await read_json_body(MigrationCredentials)
    current_token = require_agent_token() if has_bearer_authorization() else None
    if current_token is None:
        require_protected_enrollment()
    migration = await _authenticate_host(params)
    host = await identify_enrolling_host(migration.host, migration.machine_id, current_token)
    migrations = current_services().features.migrations
    token, bearer = await migrations.grants.grant_issued(migration.id, host)
    token = await grant_permission_of_migration(migration.id, host, token)
    is_new = bool(bearer) and token.id != migration.token_id
    audit_host_token(current_token, token, require_confirmer(migration) if is_new else None)
    return json_response(replace(build_migration_status(migration), token=bearer))


@routes.post("/results")
@describe_route({200: MigrationStatus}, body=MigrationResultParams, security=(), problems=_PROBLEMS)
@announces_nodes
@runs_on_leader("host.migrate")
async def report_host_migration() -> Response:
    """Report what became of the confirmed certificates.

    The host loses its access to a certificate that is `not_migrated` or `undone`. If the migration has ordered that
    certificate, and nothing else uses it, the certificate is deleted. A private CA's certificate that can log in as a
    client is also revoked. A request without results undoes the enrollment of a host that has proposed no certificate,
    and still has none.

    After a sync, `undone` gives a changed certificate its previous names, and the selection is `ordering` meanwhile.
    With the key `removed:UID`, `undone` restores a removed certificate. `warnings` has what could not be undone.
    Repeat the request while the selection has `previous_names`.

    The status is 403 if the results could take something from a clone of the host, or from the original.
    """
    params = await read_json_body(MigrationResultParams)
    if params.host:
        validate_host_name(params.host)
    validate_machine_id(params.machine_id)
    migration = await _authenticate_host(params)
    current_request().audit_detail = ", ".join(_describe_result(migration, result) for result in params.results)
    await reject_results_of_clone(migration, params)
    return json_response(build_migration_status(await record_host_results(params.id, params.results)))


def _describe_result(migration: Migration, result: SwitchResult) -> str:
    """Return a result for the audit log. Raises InvalidRequest.

    The restoration of a certificate or of its names can still fail, and has an entry of its own.
    """
    name = result.key
    needs_restoration = any(removal.key == result.key for removal in migration.removals)
    if not needs_restoration:
        selection = migration.get_selection(result.key)
        name = selection.names[0]
        needs_restoration = selection.has_changed_names
    is_request = needs_restoration and result.outcome == SwitchOutcome.UNDONE
    return f"{name}: {'undo requested' if is_request else result.outcome}"


async def _authenticate_host(credentials: MigrationCredentials) -> Migration:
    """Return the migration whose proposal came with this secret. Raises NotFound, RateLimited."""
    with throttling_wrong_codes(credentials.id):
        migration = await current_services().features.migrations.store.get(credentials.id)
        if migration.host and not secret_matches_hash(credentials.secret, migration.secret_hash):
            raise NotFound(UNKNOWN_MIGRATION_MESSAGE)
    if not migration.host:
        raise NotFound("this host has not submitted its proposal: run the install command again")
    _attribute_request_to_host(migration)
    await current_services().certificates.actions.wait_until_all_current()
    return migration


def _attribute_request_to_host(migration: Migration) -> None:
    request = current_request()
    request.actor = migration.creator.actor if migration.sync else ENROLLMENT_ACTOR
    request.purpose = build_host_token_purpose(migration.host)
    request.owner = migration.owner
    request.set_audit_subject(migration.audit_subject)


def build_migration_status(migration: Migration) -> MigrationStatus:
    """Return a migration as its host sees it."""
    planner = current_services().features.migrations.planner
    proposed_certificates = migration.proposal.certificates
    key_types = {proposed.key: planner.choose_key_type(migration, proposed) for proposed in proposed_certificates}
    return MigrationStatus(
        id=migration.id,
        state=migration.state,
        owner=migration.owner,
        issuer=migration.issuer,
        staging=planner.is_staging(migration),
        given_names=migration.given_names,
        confirmation_url=f"{get_shareable_server_url()}/ui/host-migration?id={migration.id}",
        certificates=tuple(_convert_selection(migration, selection) for selection in migration.selections),
        dropped_names=migration.dropped_names,
        warnings=migration.warnings,
        unselected_reasons=find_unselected_reasons(migration),
        key_types={key: key_type for key, key_type in key_types.items() if key_type},
        server_keys=tuple(
            proposed.key for proposed in proposed_certificates if not planner.has_host_key(migration, proposed)
        ),
        lacks_heartbeat=not current_services().settings.config.common.heartbeat_url,
        deleted_uids=tuple(removal.uid for removal in migration.removals if removal.is_done and removal.deletion_id),
    )


def _convert_selection(migration: Migration, selection: Selection) -> SelectedCertificate:
    selected = SelectedCertificate(
        key=selection.key,
        names=selection.names,
        route_names=selection.route_names,
        reused=bool(selection.reused_uid),
        order=selection.order,
        error=selection.error,
        is_key_refused=selection.is_key_refused,
        previous_names=migration.get_changed(selection.changed_uid).names if selection.has_changed_names else (),
    )
    if selection.has_host_key:
        selected = replace(selected, csr_request=migration.build_csr_request(selection))
    elif selection.order is OrderState.ORDERING:
        orders = current_services().features.migrations.orders
        selected = replace(selected, csr_request=orders.find_awaited_csr(migration, selection))
    if selection.order is not OrderState.ISSUED:
        return selected
    certificate = current_services().features.migrations.rights.find_certificate(migration, selection)
    if certificate is None:
        return replace(selected, order=OrderState.NOT_ORDERED)
    return replace(
        selected,
        uid=certificate.ref.uid,
        key_type=encryption_to_key_type(certificate.encryption),
        reuse_key=certificate.reuse_key,
        entry=build_agent_config_entry(certificate),
        needs_route=current_services().issuers.uses_builtin_http01(certificate),
    )
