"""`/api/v1/migrations`: install commands without a certificate. The host's routes are in migrating_agents.py."""

from __future__ import annotations

from datetime import datetime
from operator import attrgetter

import attrs
import msgspec
from quart import Blueprint, Response

from acme_manager.domain.hosts.migration import MigrationState
from acme_manager.server.actions.access.permissions import Viewer
from acme_manager.server.actions.hosts.enrollment import list_install_command_warnings
from acme_manager.server.actions.hosts.migration_view import MigrationResponse, describe_migration
from acme_manager.server.actions.hosts.migrations import (
    MigrationParams,
    confirm_migration,
    create_migration,
    decline_migration,
    get_migration,
)
from acme_manager.server.http_server.endpoint import make_command_unattended
from acme_manager.server.http_server.forwarding.forward import runs_on_leader
from acme_manager.server.http_server.middleware import with_audit_action
from acme_manager.server.http_server.openapi import WRITE_PROBLEMS
from acme_manager.server.http_server.requests.auth import describe_admin_route, require_api_key
from acme_manager.server.http_server.requests.bodies import read_json_body
from acme_manager.server.http_server.requests.request import current_services
from acme_manager.server.http_server.responses.json import json_response
from acme_manager.server.http_server.responses.paging import PageQuery, Pager
from acme_manager.server.services.features.migrations.record import Migration

routes = Blueprint("migrations", __name__, url_prefix="/api/v1/migrations")


@attrs.frozen(kw_only=True)
class MigrationConfirmationParams:
    """The `keys` of the certificates to migrate, and the names to leave out, such as those missing from DNS.

    `keys` is empty for a host without sites, which only gets its token. Automatic sync gives HTTPS to a plain HTTP
    site that is not selected by default, unless `drop_names` has the site's names.
    `issuer` replaces the issuer of the new certificates that a host has proposed with `sync`. `always_allow` also
    grants the confirmed names to the host, which then needs no proof and no confirmation for them.
    """

    keys: tuple[str, ...] = ()
    drop_names: tuple[str, ...] = ()
    issuer: str = ""
    always_allow: bool = False


class NewMigrationResponse(MigrationResponse, frozen=True, kw_only=True):
    """A migration with its install command, which works on one host. `unattended_command` asks no questions."""

    enrollment_token: str
    install_command: str
    unattended_command: str


class MigrationSummaryResponse(msgspec.Struct, frozen=True, kw_only=True):
    """A host migration, without its certificates."""

    id: str
    state: MigrationState
    owner: str
    issuer: str
    host: str
    source: str
    expires_at: datetime


@routes.post("")
@with_audit_action("host.invite")
@describe_admin_route({201: NewMigrationResponse}, body=MigrationParams, problems=(*WRITE_PROBLEMS, 403, 409))
async def create_host_migration() -> Response:
    """Create an install command that needs no existing certificate.

    The host proposes a certificate for each of its sites, and waits for a confirmation, unless `names` is set. The
    server stores the private keys. The command contains the address at which you have reached this server.
    """
    viewer = Viewer.from_api_key(require_api_key())
    created = await create_migration(viewer, await read_json_body(MigrationParams, strict=True))
    fields = msgspec.structs.asdict(describe_migration(created.migration))
    fields["warnings"] += list_install_command_warnings()
    response = NewMigrationResponse(
        **fields,
        enrollment_token=created.code.text,
        install_command=created.command,
        unattended_command=make_command_unattended(created.command),
    )
    return json_response(response, 201)


@routes.get("")
@describe_admin_route({200: list[MigrationSummaryResponse]}, query=PageQuery, problems=(400, 401, 503))
async def list_host_migrations() -> Response:
    """List the migrations that have a proposal. GET `/api/v1/enrollments` lists the unused install commands."""
    await current_services().access.freshness.catch_up_with_storage()
    store = current_services().features.migrations.store
    pager = Pager()
    page = await pager.select(store.list_summaries, attrgetter("sort_key"))
    return pager.build_response(page, map(_summarize_migration, await store.read_listed(page.rows)))


def _summarize_migration(migration: Migration) -> MigrationSummaryResponse:
    summary = msgspec.convert(migration, MigrationSummaryResponse, from_attributes=True)
    return msgspec.structs.replace(
        summary, state=current_services().features.migrations.rights.determine_state(migration)
    )


@routes.get("/<id>")
@describe_admin_route({200: MigrationResponse}, problems=(401, 404, 503))
async def show_host_migration(id: str) -> Response:
    """Show a host's proposal, and the progress of each certificate."""
    return json_response(describe_migration(await get_migration(Viewer.from_api_key(require_api_key()), id)))


@routes.post("/<id>/confirm")
@runs_on_leader("host.confirm")
@describe_admin_route(
    {200: MigrationResponse}, body=MigrationConfirmationParams, problems=(*WRITE_PROBLEMS, 403, 404, 409)
)
async def confirm_host_migration(id: str) -> Response:
    """Confirm certificates of a host's proposal.

    For 30 days, the host can have these certificates ordered with your rights, and gets their private keys.
    """
    viewer = Viewer.from_api_key(require_api_key())
    params = await read_json_body(MigrationConfirmationParams, strict=True)
    migration = await confirm_migration(
        viewer, id, params.keys, params.drop_names, params.issuer, always_allow=params.always_allow
    )
    return json_response(describe_migration(migration))


@routes.post("/<id>/decline")
@runs_on_leader("host.decline")
@describe_admin_route(
    {200: MigrationResponse}, problems=(401, 403, 404, 409, 503, 504), preview="GET /api/v1/migrations/{id}"
)
async def decline_host_migration(id: str) -> Response:
    """Decline a host's proposal, or withdraw a confirmation. The host keeps the certificates that it already has."""
    return json_response(describe_migration(await decline_migration(Viewer.from_api_key(require_api_key()), id)))
