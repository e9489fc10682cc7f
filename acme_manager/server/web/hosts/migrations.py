"""`/ui/host-migrate` creates an install command without a certificate, and `/ui/host-migration` shows its state."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec
from quart import Blueprint, Response

from acme_manager.common.errors import Conflict, InvalidRequest
from acme_manager.domain.endpoints.automatic import STANDARD_PORTS
from acme_manager.domain.hosts.migration import MigrationState
from acme_manager.server.actions.access.permissions import Viewer
from acme_manager.server.actions.hosts.enrollment import list_install_command_warnings
from acme_manager.server.actions.hosts.migration_view import MigrationResponse, describe_migration
from acme_manager.server.actions.hosts.migrations import (
    MigrationParams,
    choose_migration_issuer,
    confirm_migration,
    create_migration,
    decline_migration,
    get_migration,
    list_migration_choices,
)
from acme_manager.server.actions.lan_names import list_unconfirmed_certificates
from acme_manager.server.http_server.endpoint import current_server_endpoint, make_command_unattended
from acme_manager.server.http_server.middleware import with_audit_action
from acme_manager.server.http_server.requests.request import current_request, current_services
from acme_manager.server.services.features.migrations.record import Migration
from acme_manager.server.web.access.viewer import reauthenticate_viewer
from acme_manager.server.web.hosts.proposal_table import build_proposal_table
from acme_manager.server.web.rendering.forms import Form, form_page, read_authenticated_form
from acme_manager.server.web.rendering.page import redirect_to, render_page

routes = Blueprint("ui_migrations", __name__, url_prefix="/ui")


class WholeHostForm(msgspec.Struct, frozen=True, kw_only=True):
    """The choices and values of the form that creates an install command without a certificate."""

    owners: Sequence[str]
    issuer_options: list[tuple[str, str]]
    sync_issuers: list[str]
    owner: str
    issuer: str
    names: str
    allow_sync: bool
    automatic_sync: bool
    offers_server_keys: bool
    server_keys: bool


async def build_whole_host_form(viewer: Viewer, form: Form, *, is_submitted: bool = False) -> WholeHostForm:
    """Return the form with its defaults, or as it was submitted."""
    choices = await list_migration_choices(viewer, viewer.owner)
    return WholeHostForm(
        owners=choices.owners,
        issuer_options=[(issuer.name, issuer.name) for issuer in choices.issuers],
        sync_issuers=_list_sync_issuers(viewer, viewer.owner),
        owner=form["owner"],
        issuer=form["issuer"] or await choose_migration_issuer(viewer, choices),
        names=form["names"],
        allow_sync=form.is_checked("allow_sync") or not is_submitted,
        automatic_sync=form.is_checked("automatic_sync"),
        offers_server_keys=choices.server_keys,
        server_keys=form.is_checked("server_keys"),
    )


def _list_sync_issuers(viewer: Viewer, owner: str) -> list[str]:
    return current_services().hosts.sync_permissions.list_issuers(viewer.get_acting_token(owner))


@form_page(routes, "host-migrate")
async def show_migration_form(viewer: Viewer, form: Form, error: BaseException | None) -> Response:
    """Ask for the owner, the issuer and any names."""
    viewer.require_token_manager(viewer.owner)
    content = await build_whole_host_form(viewer, form, is_submitted=error is not None)
    return await render_page("hosts/migrate.html", viewer, whole_host=content, failure=error)


@routes.post("/host-migrate")
@with_audit_action("host.invite")
async def submit_create_migration() -> Response:
    """Create the install command with this node's address and key pin, and show the command once."""
    _, form = await read_authenticated_form()
    viewer = await reauthenticate_viewer()
    form.reject_private_keys()
    await current_services().access.tokens.scanner.reject_credentials_in_fields(form.fields)
    names = tuple(line for line in form["names"].splitlines() if line.strip())
    allow_sync = form.is_checked("allow_sync") and form["issuer"] in _list_sync_issuers(viewer, form["owner"])
    params = MigrationParams(
        owner=form["owner"],
        issuer=form["issuer"],
        names=names,
        allow_sync=allow_sync,
        automatic_sync=form.is_checked("automatic_sync"),
        server_keys=form.is_checked("server_keys"),
    )
    try:
        created = await create_migration(viewer, params)
    except (InvalidRequest, Conflict) as error:
        current_request().set_failure(error, str(error))
        return await show_migration_form.show(viewer, form, error)
    return await _render_migration(viewer, created.migration, form, command=created.command)


@form_page(routes, "host-migration")
async def show_migration_page(viewer: Viewer, form: Form, error: BaseException | None) -> Response:
    """Show a host's proposal, or the progress after the decision."""
    return await _render_migration(viewer, await get_migration(viewer, form["id"]), form, error=error)


@show_migration_page.on_submit("host.confirm")
async def submit_confirm_migration(viewer: Viewer, form: Form) -> Response:
    """Confirm the selected certificates."""
    await confirm_migration(
        viewer,
        form["id"],
        form.get_values("keys"),
        form.get_values("drop_names"),
        form["issuer"],
        always_allow=form.is_checked("always_allow"),
    )
    return redirect_to("host-migration", id=form["id"])


@show_migration_page.on_submit("host.decline", address="host-migration-decline")
async def submit_decline_migration(viewer: Viewer, form: Form) -> Response:
    """Decline the proposal, or withdraw the confirmation."""
    await decline_migration(viewer, form["id"])
    return redirect_to("host-migration", id=form["id"])


async def _render_migration(
    viewer: Viewer, migration: Migration, form: Form, *, command: str = "", error: BaseException | None = None
) -> Response:
    described = describe_migration(migration)
    issued_keys = [entry.certificate_id for entry in described.certificates if entry.certificate_id]
    return await render_page(
        "hosts/migration.html",
        viewer,
        migration=described,
        issuer_options=await _list_issuer_options(viewer, described),
        table=build_proposal_table(described.certificates),
        selected_keys=_list_selected_keys(described, form, is_submitted=error is not None),
        lan_certificates=await list_unconfirmed_certificates(viewer, issued_keys),
        standard_ports=STANDARD_PORTS,
        form=form,
        command=command,
        unattended_command=make_command_unattended(command),
        install_warnings=list_install_command_warnings() if command else [],
        endpoint=current_server_endpoint(),
        failure=error,
    )


async def _list_issuer_options(viewer: Viewer, migration: MigrationResponse) -> list[tuple[str, str]]:
    """Return the issuers that the viewer can choose for the new certificates of a sync."""
    has_new_certificate = not all(certificate.changes for certificate in migration.certificates)
    is_open = migration.state is MigrationState.PROPOSED and viewer.can_manage_tokens(migration.owner)
    if not (migration.is_sync and has_new_certificate and is_open):
        return []
    choices = await list_migration_choices(viewer, migration.owner)
    names = dict.fromkeys([migration.issuer, *(issuer.name for issuer in choices.issuers)])
    return [(name, name) for name in names]


def _list_selected_keys(migration: MigrationResponse, form: Form, *, is_submitted: bool) -> Sequence[str]:
    if is_submitted:
        return form.get_values("keys")
    selects_all = form.is_checked("select_all")
    return [certificate.key for certificate in migration.certificates if certificate.selected or selects_all]
