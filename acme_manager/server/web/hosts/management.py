"""The pages that list, add and remove hosts.

`/ui/hosts` and `/ui/host` show the certificates that each host has and serves according to its last report, until the
host is dismissed or removed. Removing a host revokes its token. Machines that share a name are distinguished by their
certificate downloads.

`/ui/host-add` starts with the form for a whole host (migrations.py). The page also generates the install command for a
certificate, and shows the progress of its hosts live. The command fetches a script (install_scripts.py), which runs the
agent's `setup`.
"""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime
from glob import escape
from operator import attrgetter, itemgetter
from typing import Annotated

import msgspec
from msgspec.structs import replace
from quart import Blueprint, Response

from acme_manager.common.errors import InvalidRequest, NotFound
from acme_manager.common.util.concurrency import CooperativeIterator
from acme_manager.domain.access.token import Token
from acme_manager.domain.access.token_versions import compute_secret_version
from acme_manager.domain.certificates.certificate import SERVER_OWNER, Certificate, CertificateId
from acme_manager.domain.certificates.titles import (
    build_certificate_page_url,
    format_certificate_title,
    reveal_hidden_whitespace,
)
from acme_manager.domain.endpoints.automatic import STANDARD_PORTS
from acme_manager.domain.hosts.service_snippets import (
    AGENT_CERTIFICATE_FOLDER,
    build_agent_config_entry,
    get_entry_file_stem,
)
from acme_manager.domain.refs import ObjectKind, Ref
from acme_manager.domain.targets.catalogue import DEFAULT_TARGET_ID, list_offered_targets, require_target
from acme_manager.domain.targets.instructions import build_acme_guides, explain_key_mismatch
from acme_manager.domain.targets.model import Target, TargetGroup
from acme_manager.domain.text.search import parse_search_terms
from acme_manager.server.actions.access.owners import require_default_owner
from acme_manager.server.actions.access.permissions import Viewer
from acme_manager.server.actions.access.tokens import (
    can_open_token_page,
    token_matches_search,
)
from acme_manager.server.actions.hosts.enrollment import (
    Enrollment,
    cancel_install_command,
    create_enrollment,
    create_trust_enrollment,
    list_host_setup_statuses,
    list_install_command_warnings,
    list_open_install_commands,
    list_private_issuers,
)
from acme_manager.server.actions.hosts.key_moves import can_move_host_keys, has_server_keys
from acme_manager.server.actions.hosts.management import (
    build_upgrade_advice,
    request_redeployment,
)
from acme_manager.server.actions.hosts.migrations import list_open_migrations
from acme_manager.server.actions.hosts.removal import (
    find_enrolled_machines,
    find_removable_hosts,
    plan_host_removal,
    remove_hosts,
    revoke_tokens_and_remove_host,
)
from acme_manager.server.actions.hosts.site_progress import add_site_progress, list_waiting_proposals
from acme_manager.server.actions.lan_names import preview_lan_names
from acme_manager.server.http_server.endpoint import current_server_endpoint, make_command_unattended
from acme_manager.server.http_server.middleware import with_audit_action
from acme_manager.server.http_server.requests.query import DEFAULT_IF_INVALID, parse_query
from acme_manager.server.http_server.requests.request import current_request, current_services
from acme_manager.server.http_server.responses.json import stream_json_list
from acme_manager.server.services.hosts.status.evaluator import HostState
from acme_manager.server.services.hosts.status.queries import HostQuery
from acme_manager.server.services.issuers.shared_roots import list_other_admitted_issuers
from acme_manager.server.web.access.viewer import get_current_viewer, reauthenticate_viewer
from acme_manager.server.web.hosts.migrations import build_whole_host_form
from acme_manager.server.web.hosts.rows import build_host_row, can_submit_host_forms
from acme_manager.server.web.hosts.sync_permissions import build_sync_permission_card
from acme_manager.server.web.hosts.target_choice import can_offer_sync, list_target_sections
from acme_manager.server.web.rendering.features import get_features_in_use
from acme_manager.server.web.rendering.forms import Form, form_handler, form_page, read_authenticated_form
from acme_manager.server.web.rendering.page import redirect_to, render_page, render_page_or_json, wants_json
from acme_manager.server.web.rendering.paging import paginate, parse_page_request

routes = Blueprint("ui_hosts", __name__, url_prefix="/ui")

_MACHINE_FIELD = "machine"
_MAX_TOKENS_WITHOUT_HOST = 10  # the Tokens page has the complete list


class HostsPageQuery(msgspec.Struct, frozen=True, kw_only=True):
    """The query string of `/ui/hosts`."""

    q: str = ""
    status: Annotated[HostState | None, DEFAULT_IF_INVALID] = None
    owner: str = ""
    certificate: str = ""


class HostPageQuery(msgspec.Struct, frozen=True, kw_only=True):
    """The query string of `/ui/host`."""

    host: str = ""
    owner: str = ""


class AddHostPageQuery(msgspec.Struct, frozen=True, kw_only=True):
    """The query string of `/ui/host-add`."""

    certificate: str = ""
    target: str = ""
    issuer: str = ""  # for a target that checks client certificates
    enrollment_id: str = msgspec.field(default="", name="line")


@routes.get("/hosts")
async def show_hosts_page() -> Response:
    """Show the Hosts page, or return all matching hosts as JSON."""
    viewer = await get_current_viewer()
    hosts = current_services().hosts.catalogue
    query = _parse_host_query()
    if wants_json():
        return stream_json_list(
            (await hosts.query_hosts(viewer.read_access, replace(query, offset=0, limit=None, after=None))).hosts
        )
    page = await hosts.query_hosts(viewer.read_access, query)
    totals = await hosts.count_hosts(viewer.read_access)
    upgrade = build_upgrade_advice(totals.outdated_agents)
    removable_counts = totals.removable_by_owner.items()
    tokens_without_host = await _find_tokens_without_host(viewer, query)
    agent_tokens = [token for token in tokens_without_host if token.rules.is_agent]
    return await render_page(
        "hosts/list.html",
        viewer,
        rows=[build_host_row(viewer, host, upgrade.version) for host in page.hosts],
        page=page,
        query=query,
        totals=totals,
        owner_options=[(owner, reveal_hidden_whitespace(owner)) for owner in sorted(totals.by_owner)],
        removable_count=sum(count for owner, count in removable_counts if can_submit_host_forms(viewer, owner)),
        unlisted_agents=[EnrolledMachine(token) for token in agent_tokens[:_MAX_TOKENS_WITHOUT_HOST]],
        unlisted_agent_count=len(agent_tokens),
        other_lasting_count=len(tokens_without_host) - len(agent_tokens),
        endpoint=current_server_endpoint(),
        upgrade=upgrade,
    )


@routes.get("/host")
async def show_host_page() -> Response:
    """Show a host's status, certificates and CRLs. Raises NotFound, also for a host that the viewer may not see."""
    viewer = await get_current_viewer()
    query = parse_query(HostPageQuery)
    name = query.host
    host = current_services().hosts.catalogue.get_host(viewer.read_access, query.owner or viewer.owner, name)
    if host is None:
        raise NotFound(f"there is no host '{name}' that you may see: check its name and owner on the Hosts page")
    host = await add_site_progress(viewer, host)
    newest_agent_version = current_services().hosts.catalogue.read_newest_agent_version()
    return await render_page_or_json(
        "hosts/detail.html",
        viewer,
        host,
        row=build_host_row(viewer, host, newest_agent_version),
        sync_card=await build_sync_permission_card(viewer, host.owner, host.name),
        has_server_keys=has_server_keys(host.owner, host.name),
        can_move_keys=can_move_host_keys(viewer, host.owner, host.name),
        proposals=await list_waiting_proposals(viewer, host),
        page=await paginate(host.certificates, attrgetter("sort_key")),
    )


def _parse_host_query() -> HostQuery:
    """Return the filters and the page in the query string. An unknown status selects all hosts."""
    query = parse_query(HostsPageQuery)
    page = parse_page_request()
    return HostQuery(
        q=query.q,
        status=query.status,
        owner=query.owner,
        certificate=query.certificate,
        offset=page.offset,
        limit=page.limit,
        after=page.after,
    )


async def _find_tokens_without_host(viewer: Viewer, query: HostQuery) -> list[Token]:
    """Return the tokens without a listed host that the viewer may see, the newest secret first."""
    words = parse_search_terms(query.q)
    tokens = [
        token
        async for token in CooperativeIterator(await current_services().hosts.token_users.list_tokens_without_host())
        if can_open_token_page(viewer, token)
        and query.owner in {"", token.username}
        and token_matches_search(token, words, sees_people=True)
    ]
    return sorted(tokens, key=attrgetter("updated_at"), reverse=True)


@form_page(routes, "hosts-dismiss")
async def show_dismiss_hosts_form(viewer: Viewer, form: Form, error: BaseException | None) -> Response:
    """Ask for confirmation before one host is removed, or all offline hosts if the form names none."""
    owner = form.sent.get("owner", "")
    host = form.sent.get("host", "")
    removal = await plan_host_removal(viewer, find_removable_hosts(viewer, owner, host))
    token_users = current_services().hosts.token_users
    enrolled_tokens = token_users.list_enrolled_tokens(removal.hosts[0]) if host else []
    return await render_page(
        "hosts/dismiss.html",
        viewer,
        owner=owner,
        host=host,
        removal=removal,
        other_hosts=token_users.list_other_online_hosts(host, enrolled_tokens),
        impact=await current_services().impact.analyze_loss_of_tokens("host", host, removal.revoked_tokens),
        failure=error,
    )


@show_dismiss_hosts_form.on_submit("host.dismiss")
async def submit_dismiss_hosts(viewer: Viewer, form: Form) -> Response:
    """Remove one host, or all offline hosts if the form names none."""
    revoke_tokens = not form.is_checked("keep_tokens")
    removal = await remove_hosts(
        viewer, form.sent.get("owner", ""), form.sent.get("host", ""), revoke_tokens=revoke_tokens
    )
    return redirect_to("hosts", flash="dismissed-with-tokens" if removal.revoked_tokens else "dismissed-host")


@form_handler(routes, "hosts-redeliver", "host.redeliver")
async def submit_redeploy_certificates(viewer: Viewer, form: Form) -> Response:
    """Make the agent redeploy a deployment target's certificates, regardless of any backoff."""
    request_redeployment(viewer, form["owner"], form["host"])
    return redirect_to("hosts", flash="redelivering")


class EnrolledMachine:
    """An enrolled machine: its token, the certificates that the token covers, and their downloads, latest first.

    For a token that belongs to no host, only the owner and purpose are shown: it may cover thousands of certificates.
    """

    def __init__(self, token: Token) -> None:
        self.token = token
        self.last_used_at = current_services().activity.fetches.last_token_activity(token.id)
        actor = f"token {token.id}"
        self.certificates = (
            current_services().certificates.actions.list(token.granted_access) if token.rules.is_enrolled else ()
        )
        token_fetches = [
            fetch
            for certificate in self.certificates
            for fetch in current_services().activity.fetches.latest_fetches(certificate.id)
            if fetch.by == actor
        ]
        token_fetches.sort(key=lambda fetch: fetch.at)
        latest_by_address = {fetch.address: fetch for fetch in token_fetches}
        self.fetches = list(reversed(latest_by_address.values()))
        # The checkbox value includes the token's version, so a token that was replaced meanwhile is not revoked.
        self.value = f"{token.id}:{compute_secret_version(token)}"


@form_page(routes, "host-remove")
async def show_remove_host_form(viewer: Viewer, form: Form, error: BaseException | None) -> Response:
    """Ask for confirmation before revoking the machines that report as a host, or the machine with a token ID."""
    token_id = form["id"]
    host = form.sent.get("host", "")
    tokens = find_enrolled_machines(viewer, form.sent.get("owner", ""), host, token_id)
    host = host or tokens[0].enrolled_host
    reports = current_services().hosts.reports.reports_of_host(tokens[0].username, host)
    return await render_page(
        "hosts/remove.html",
        viewer,
        host=host,
        owner=tokens[0].username,
        token_id=token_id,
        removal=await plan_host_removal(viewer, reports),
        other_hosts=current_services().hosts.token_users.list_other_online_hosts(host, tokens),
        impact=await current_services().impact.analyze_loss_of_tokens("host", host, tokens),
        machines=[EnrolledMachine(token) for token in tokens],
        failure=error,
    )


@show_remove_host_form.on_submit("token.revoke")
async def submit_remove_host(viewer: Viewer, form: Form) -> Response:
    """Revoke the tokens of the chosen machines."""
    viewer.require_token_manager(viewer.owner)
    request = current_request()
    checkbox_values = (value.rpartition(":") for value in form.get_values(_MACHINE_FIELD))
    versions_by_token_id = {token_id: version for token_id, _, version in checkbox_values}
    request.set_audit_subject(Ref(kind=ObjectKind.TOKEN, name=", ".join(versions_by_token_id)))
    tokens = [current_services().access.tokens.get_token(token_id) for token_id in versions_by_token_id]
    if not tokens or not all(viewer.can_manage_tokens(token.username) for token in tokens):
        raise InvalidRequest("select at least one machine", _MACHINE_FIELD)
    form.require_typed_confirmation(form["host"] or tokens[0].username)
    await revoke_tokens_and_remove_host(
        form.sent.get("host") or tokens[0].enrolled_host,
        tokens,
        revoke_shared_tokens=form.is_checked("revoke_shared_tokens"),
        expected_versions=versions_by_token_id,
    )
    request.skip_audit_as_recorded()  # each revoked token already has its own audit entry
    return redirect_to("hosts", flash="host-removed")


_MAX_CERTIFICATE_CHOICES = 500


@routes.get("/host-add")
async def show_add_host_page() -> Response:
    """Offer the certificates that a host can get, or show the hosts of the selected certificate."""
    viewer = await get_current_viewer()
    query = parse_query(AddHostPageQuery)
    if not viewer.auditor:
        viewer.require_token_manager(viewer.owner)
    target = require_target(query.target)
    if target.group is TargetGroup.ACME:  # needs no existing certificate
        return await render_page("hosts/acme_target.html", viewer, target=target, guides=build_acme_guides(target))
    if target.group is TargetGroup.TRUST:
        return await _render_trust_target_page(viewer, target, query.issuer)
    certificate = _find_visible_certificate(viewer, query.certificate) if query.certificate else None
    return await _render_add_host_page(viewer, certificate, target, enrollment_id=query.enrollment_id)


@routes.post("/host-add")
@with_audit_action("host.invite")
async def submit_generate_install_command() -> Response:
    """Create an enrollment token, and show the install command once. Without a command, show the target's setup."""
    _, form = await read_authenticated_form()
    viewer = await reauthenticate_viewer()
    viewer.require_token_manager(viewer.owner)
    form.reject_private_keys()
    target = require_target(form["target"])
    if target.group is TargetGroup.TRUST:
        owner = form["owner"] or (require_default_owner() if viewer.admin else viewer.owner)
        return await _submit_trust_target(viewer, owner, target, form)
    certificate_key = form.sent.get("certificate", "")
    if not certificate_key:
        error = InvalidRequest("choose the certificate to install", "certificate")
        current_request().set_failure(error, str(error))
        return await _render_add_host_page(viewer, None, target, error=error)
    if target.key_types or not target.has_install_command:
        certificate = _find_visible_certificate(viewer, certificate_key)
        if not target.has_install_command or explain_key_mismatch(target, certificate):
            current_request().skip_audit_as_unchanged()  # no token is created
            return redirect_to(build_certificate_page_url(certificate, tab="installation", target=target.id))
    allow_sync = form.is_checked("allow_sync") and can_offer_sync(
        viewer, _find_visible_certificate(viewer, certificate_key), target
    )
    enrollment = await create_enrollment(viewer, CertificateId.from_key(certificate_key), target, allow_sync=allow_sync)
    return await _render_add_host_page(
        viewer,
        enrollment.certificate,
        target,
        enrollment.command,
        enrollment.expires,
        enrollment_id=enrollment.code.host_id,
        grants_sync=allow_sync,
    )


@routes.get("/install-commands")
async def show_install_commands_page() -> Response:
    """List the install commands that can still be used, and the open migrations."""
    viewer = await get_current_viewer()
    commands = await list_open_install_commands(viewer)
    return await render_page(
        "hosts/install_commands.html",
        viewer,
        page=await paginate(commands, attrgetter("sort_key")),
        migrations=await list_open_migrations(viewer),
    )


@form_handler(routes, "install-command-cancel", "host.cancel_invitation")
async def submit_cancel_install_command(viewer: Viewer, form: Form) -> Response:
    """Cancel an install command."""
    await cancel_install_command(viewer, form["id"])
    return redirect_to("install-commands", flash="install-command-cancelled")


def _find_visible_certificate(viewer: Viewer, key: str) -> Certificate:
    return current_services().certificates.actions.get_metadata(CertificateId.from_key(key), viewer.read_access)


async def _submit_trust_target(viewer: Viewer, owner: str, target: Target, form: Form) -> Response:
    """Show the install command, or the form again with the other issuers whose clients the service would admit."""
    issuer = form["issuer"]
    other_issuers = form.get_values("other_issuers")
    try:
        enrollment = await create_trust_enrollment(viewer, owner, issuer, target, other_issuers)
    except InvalidRequest as error:
        current_request().set_failure(error, str(error))
        failure = error
    else:
        return await _render_trust_target_page(viewer, target, issuer, other_issuers, enrollment=enrollment)
    return await _render_trust_target_page(viewer, target, issuer, other_issuers, owner=owner, failure=failure)


async def _render_trust_target_page(
    viewer: Viewer,
    target: Target,
    issuer: str,
    other_issuers: Sequence[str] = (),
    *,
    owner: str = "",
    enrollment: Enrollment | None = None,
    failure: InvalidRequest | None = None,
) -> Response:
    admitted = await list_other_admitted_issuers(current_services().issuers, issuer) if failure else []
    owners = current_services().access.owners.list_owners() if viewer.admin else ()
    return await render_page(
        "hosts/trust_target.html",
        viewer,
        target=target,
        target_options=[(choice.id, choice.name) for choice in list_offered_targets(TargetGroup.TRUST)],
        failure=failure,
        owner=owner,
        issuer=issuer,
        other_issuers=other_issuers,
        other_issuer_options=[(name, name) for name in admitted],
        issuer_options=[(name, name) for name in list_private_issuers()],
        owner_options=[(name, name) for name in sorted(owners) if name != SERVER_OWNER],
        enrollment=enrollment,
        unattended_command=make_command_unattended(enrollment.command) if enrollment else "",
        install_warnings=list_install_command_warnings(),
        endpoint=current_server_endpoint(),
    )


async def _render_add_host_page(
    viewer: Viewer,
    certificate: Certificate | None,
    target: Target,
    command: str = "",
    expires: datetime | None = None,
    *,
    enrollment_id: str = "",
    grants_sync: bool = False,
    error: InvalidRequest | None = None,
) -> Response:
    """Render the page. `enrollment_id` identifies the last command's token, whose host may have reported an error."""
    services = current_services()
    installable: Sequence[Certificate] = ()
    key_on_host_count = 0
    key_file_pattern = ""  # for Ansible's `creates`
    if certificate:
        file_stem = get_entry_file_stem(build_agent_config_entry(certificate))
        key_file_pattern = escape(f"{AGENT_CERTIFICATE_FOLDER}{file_stem}.key")
    else:
        installable = services.hosts.enrollment.list_installable_certificates(
            viewer.read_access, _MAX_CERTIFICATE_CHOICES
        )
        key_on_host_count = services.hosts.enrollment.count_with_key_on_host(viewer.read_access)
    options = ((choice.key, _describe_certificate_choice(choice)) for choice in installable)
    sync_issuers = services.hosts.sync_permissions.list_issuers(viewer.get_acting_token(viewer.owner))
    offers_whole_host = not certificate and target.id == DEFAULT_TARGET_ID and viewer.can_manage_tokens()
    return await render_page(
        "hosts/add.html",
        viewer,
        whole_host=await build_whole_host_form(viewer, Form({})) if offers_whole_host else None,
        offers_sync=any(
            choice.next_issuer in sync_issuers for choice in ([certificate] if certificate else installable)
        ),
        grants_sync=grants_sync,
        failure=error,
        certificate=certificate,
        certificate_options=sorted(options, key=itemgetter(1)),
        has_more_certificates=len(installable) == _MAX_CERTIFICATE_CHOICES,
        target=target,
        target_options=[
            (section.heading, [(choice.id, choice.name) for choice in section.targets])
            for section in list_target_sections()
        ],
        command=command,
        unattended_command=make_command_unattended(command),
        key_file_pattern=key_file_pattern,
        has_private_ca=bool(list_private_issuers()),
        expires=expires,
        install_warnings=list_install_command_warnings(),
        endpoint=current_server_endpoint(),
        key_on_host_count=key_on_host_count,
        lan_names=await preview_lan_names(viewer, certificate) if certificate and command else (),
        standard_ports=STANDARD_PORTS,
        enrollment_id=enrollment_id,
        setup_statuses=await list_host_setup_statuses(certificate, enrollment_id) if certificate else (),
    )


def _describe_certificate_choice(certificate: Certificate) -> str:
    owner = f", owner {certificate.owner}" if get_features_in_use().owners else ""
    return f"{format_certificate_title(certificate)} (issuer {certificate.issuer}{owner})"
