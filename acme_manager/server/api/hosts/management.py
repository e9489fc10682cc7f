"""`/api/v1/hosts` and `/api/v1/enrollments`: list, add and remove hosts. The routes for agents are in agents.py."""

from __future__ import annotations

from datetime import datetime
from operator import attrgetter
from typing import Annotated

import msgspec
from msgspec import Meta
from quart import Blueprint, Response

from acme_manager.common.build import is_older_version
from acme_manager.common.errors import InvalidRequest, NotFound
from acme_manager.domain.access.origin import CredentialOrigin
from acme_manager.domain.access.token import Token
from acme_manager.domain.alerts.advice import Steps, format_advice
from acme_manager.domain.audit.subjects import build_owned_subject
from acme_manager.domain.hosts.host_report import UnmanagedCertificate
from acme_manager.domain.refs import ObjectKind
from acme_manager.domain.request_bodies import EnrollmentParams
from acme_manager.domain.targets.catalogue import require_target
from acme_manager.domain.targets.model import TargetGroup
from acme_manager.domain.times import format_rfc3339
from acme_manager.server.actions.access.permissions import Viewer, require_viewer
from acme_manager.server.actions.certificates.listing import CertificateLookupQuery
from acme_manager.server.actions.hosts.enrollment import (
    cancel_install_command,
    create_enrollment,
    create_trust_enrollment,
    list_host_setup_statuses,
    list_install_command_warnings,
    list_open_install_commands,
)
from acme_manager.server.actions.hosts.key_moves import has_server_keys
from acme_manager.server.actions.hosts.management import (
    build_upgrade_advice,
    can_change_hosts,
    request_redeployment,
)
from acme_manager.server.actions.hosts.removal import (
    HostRemoval,
    find_enrolled_machines,
    plan_host_removal,
    remove_hosts,
    revoke_tokens_and_remove_host,
)
from acme_manager.server.actions.hosts.site_progress import add_site_progress, list_waiting_proposals
from acme_manager.server.actions.hosts.sync_permissions import HostGrants, find_host_permission
from acme_manager.server.actions.schemas import (
    SEVERITY_LEVELS,
    CertificateReference,
    DeploymentResponse,
    DisplayStatusResponse,
    SeverityLevel,
    build_certificate_reference,
    build_deployment_response,
    build_display_status,
)
from acme_manager.server.api.certificates.ownership import OwnerQuery, parse_certificate_lookup, parse_owner
from acme_manager.server.api.hosts.automatic_sync import AutomaticSyncResponse, convert_automatic_sync
from acme_manager.server.http_server.endpoint import make_command_unattended
from acme_manager.server.http_server.forwarding.forward import runs_on_leader
from acme_manager.server.http_server.middleware import with_audit_action
from acme_manager.server.http_server.openapi import ANY_CALLER, API_KEY_SCHEME, WRITE_PROBLEMS, Nothing, describe_route
from acme_manager.server.http_server.requests.auth import describe_admin_route, require_api_key
from acme_manager.server.http_server.requests.bodies import read_json_body
from acme_manager.server.http_server.requests.query import SearchParameter, describe_choices, parse_query
from acme_manager.server.http_server.requests.request import current_request, current_services
from acme_manager.server.http_server.responses.json import json_response
from acme_manager.server.http_server.responses.paging import NestedPageQuery, PageQuery, Pager, paginate_as_json
from acme_manager.server.services.access.install_commands import OpenInstallCommand
from acme_manager.server.services.features.migrations.waiting import WaitingProposal
from acme_manager.server.services.hosts.status.evaluator import HostState, HostStatus
from acme_manager.server.services.hosts.status.queries import HostQuery
from acme_manager.server.services.hosts.status.sites import HostSite, SiteProgress
from acme_manager.server.services.hosts.status.steps import choose_next_steps
from acme_manager.server.services.hosts.status.summary import summarize_host

routes = Blueprint("hosts", __name__, url_prefix="/api/v1/hosts")
enrollment_routes = Blueprint("enrollments", __name__, url_prefix="/api/v1/enrollments")

_ACTION_PROBLEMS = (400, 401, 403, 404, 503, 504)


class HostCrlResponse(msgspec.Struct, frozen=True, kw_only=True):
    """The CRL of an issuer that is installed on a host. An expired CRL makes the host reject all clients."""

    issuer: str
    expires_at: str
    expiring: bool
    expired: bool


class HostSiteResponse(msgspec.Struct, frozen=True, kw_only=True):
    """A site of the host's nginx, Apache or HAProxy.

    - `status`: `current`, `new`, `names_changed`, `other_files`, `removed`, `left_out` or `own_certificate`. A newer
      agent may report other values.
    - `certificate`: the managed certificate of the site, if the host has installed one.
    - `sync_action`: what `acme-manager-client sync` would do, such as adding `added_names`; empty if nothing, or
      if automatic sync does the work.
    - `sync_advice`: how to get a certificate for a site that `sync` skips; otherwise empty.
    - `progress`: what has become of the host's last request for the site: `proposed`, `order_failed`,
      `awaiting_approval`, `confirmed` or `left_out`; otherwise null. `order_error` has the reason for an order that has
      failed or waits. Only for a single host, and for callers who may see its proposals.
    - `uncovered_names`: the names that get the certificate, although the certificate does not cover them.
    """

    web_server: str
    names: tuple[str, ...]
    status: str
    display_status: DisplayStatusResponse
    certificate: CertificateReference | None
    sync_action: str
    sync_advice: str
    progress: SiteProgress | None
    order_error: str
    added_names: tuple[str, ...]
    dropped_names: tuple[str, ...]
    uncovered_names: tuple[str, ...]


class WaitingProposalResponse(msgspec.Struct, frozen=True, kw_only=True):
    """A proposal that waits for a person. `names` are the first of its `name_count` names.

    GET `/api/v1/migrations/{id}` has the details.
    """

    id: str
    names: tuple[str, ...]
    name_count: int
    expires_at: str


class HostRemovalResponse(msgspec.Struct, frozen=True, kw_only=True):
    """What the caller's removal of hosts does to their tokens and certificates.

    - `revoked_token_ids`: the agent tokens that nothing else uses.
    - `kept_token_ids`: the tokens that stay valid although no other host reports with them.
    - `keep_reasons`: by token ID, why each token stays valid, including the tokens that other hosts share.
    - `unused_certificates`: the IDs of the certificates that no other host has. They stay valid.
    - `host_key_certificates`: the unused certificates that have a host key. Only their renewals stop.
    """

    revoked_token_ids: list[str]
    kept_token_ids: list[str]
    keep_reasons: dict[str, str]
    unused_certificates: list[str]
    host_key_certificates: list[str]


class HostResponse(msgspec.Struct, frozen=True, kw_only=True):
    """A host, according to the last report of its agent. Times are in RFC 3339.

    - `remedy`: the recommended action for the most urgent problem.
    - `disconnected_at`: since when the agent counts as disconnected; otherwise null. `status` is then not `ok`.
    - `refused`: true if the agent's token has expired, is revoked or has a newer secret. `status` is then `attention`.
    - `duplicate`: true if several machines report under this name.
    - `cloned`: true if another listed machine reports with the token from this host's enrollment.
    - `removable`: true if the owner can remove the host, because it no longer reports. Administrators always can.
    - `can_redeploy`: true for a destination whose agent can deploy its certificates again on request.
    - `token_ids`: the tokens with which the host reports.
    - `sync_issuer`: the issuer from which the host may get certificates for the names that it answers for; otherwise
      empty. `sync_obstacle` says why the host can't use that permission, if so.
    - `grants`: the names and zones that a person has granted to the host; otherwise null. `sync_obstacle` applies too.
    - `server_keys`: true if the server generates the keys of the certificates that the host orders.
    - `shares_token_with`: the other hosts that still report with the token from this host's enrollment, if any. Only
      administrators get this field, and only for a single host.
    - `removal`: what a removal without parameters would do. Only for a single host.
    - `proposals`: the proposals that wait for a person, and that the caller may see. Only for a single host.
    - `deployment_count`: the number of all deployments, even if `nested_limit` has shortened the list.
    - `manual_steps`: the work that the agent has left for an administrator.
    - `old_client_hint`: how to stop another ACME client that still renews a replaced certificate; otherwise empty.
    - `sites`: the most urgent first; null if the agent has not reported its sites. A token that sees only some
      certificates gets only their sites.
    - `site_count`: the number of all sites, even if `nested_limit` or the report's size has shortened the list.
    - `sync_command`: the command that updates the certificates of the sites, and `sync_hint` says when to run it. Both
      are empty if `sites` is null.
    - `automatic_sync`: null if automatic sync is off. `automatic_sync_hint` then says how to turn it on, if the agent
      supports it. A token that sees only some certificates gets only `files_only`.
    """

    owner: str
    name: str
    status: HostState
    display_status: DisplayStatusResponse
    severity: SeverityLevel
    remedy: str
    steps: Steps
    agent_version: str
    agent_outdated: bool
    reported_at: str
    disconnected_at: str | None
    refused: bool
    duplicate: bool
    cloned: bool
    removable: bool
    can_redeploy: bool
    token_ids: list[str]
    sync_issuer: str
    sync_obstacle: str
    grants: HostGrants | None
    server_keys: bool
    deployment_count: int
    deployments: list[DeploymentResponse]
    unmanaged_certificates: list[UnmanagedCertificate]
    manual_steps: list[str]
    old_client_hint: str
    crls: list[HostCrlResponse]
    sync_hint: str
    sync_command: str
    site_count: int
    sites: list[HostSiteResponse] | None
    automatic_sync: AutomaticSyncResponse | None
    automatic_sync_hint: str
    shares_token_with: list[str] | msgspec.UnsetType = msgspec.UNSET
    removal: HostRemovalResponse | msgspec.UnsetType = msgspec.UNSET
    proposals: list[WaitingProposalResponse] | msgspec.UnsetType = msgspec.UNSET


class HostListQuery(NestedPageQuery, frozen=True, kw_only=True):
    """The query string of GET `/api/v1/hosts`."""

    q: SearchParameter = ""
    status: Annotated[str, describe_choices("Only hosts with this status", HostState)] = ""
    owner: Annotated[str, Meta(description="Only the hosts of this owner")] = ""
    certificate: Annotated[str, Meta(description="Only the hosts that have the certificate with this `id`")] = ""


class HostRemovalQuery(msgspec.Struct, frozen=True, kw_only=True):
    """The query string of DELETE `/api/v1/hosts/{owner}/{name}`."""

    revoke_tokens: Annotated[
        bool | None,
        Meta(description="Revoke the host's agent tokens. By default, unless something else uses them"),
    ] = None
    revoke_shared_tokens: Annotated[
        bool, Meta(description="Revoke even the tokens with which other hosts still report")
    ] = False


class OfflineHostRemovalQuery(msgspec.Struct, frozen=True, kw_only=True):
    """The query string of POST `/api/v1/hosts/dismiss-offline`."""

    revoke_tokens: Annotated[
        bool | None, Meta(description="Revoke the hosts' agent tokens. The default for administrators")
    ] = None


class HostCountResponse(msgspec.Struct, frozen=True, kw_only=True):
    """The number of removed hosts, and what became of their tokens and certificates."""

    hosts: int
    removal: HostRemovalResponse


class UnreportedHostResponse(msgspec.Struct, frozen=True, kw_only=True):
    """A host that was enrolled, but has never sent a report or was removed from the list."""

    owner: str
    name: str
    token_id: str


class TokenWithoutHostResponse(msgspec.Struct, frozen=True, kw_only=True):
    """A token that no listed host uses. `machine` and `expires` are as in GET `/api/v1/token`.

    `last_used_at` is the last recorded use, give or take a day.
    """

    id: str
    owner: str
    token_name: str
    purpose: str
    machine: str
    expires: str
    last_used_at: datetime | None


class AgentUpgradeResponse(msgspec.Struct, frozen=True, kw_only=True):
    """The agent `version` that this server offers, and the `command` that upgrades a host to it.

    `command` is empty if the server has no agent packages, or no TLS. `packages_outdated` is true if the packages are
    older than the server.
    """

    version: str
    command: str
    outdated_hosts: int
    packages_outdated: bool


class EnrollmentResponse(msgspec.Struct, frozen=True, kw_only=True):
    """An enrollment token, and the commands that contain it. The token works once, until `expires_at`.

    `unattended_command` is for automation: it asks no questions, and waits for the network. `warnings` say why the
    commands may not work on a host. `certificate` is null for a target of the group `trust`.
    """

    id: str
    certificate: CertificateReference | None
    enrollment_token: str
    install_command: str
    unattended_command: str
    expires_at: str
    warnings: list[str]


class EnrollmentProgressQuery(CertificateLookupQuery, frozen=True, kw_only=True):
    """The query string of GET `/api/v1/enrollments/progress`."""

    id: Annotated[str, Meta(description="The `id` of an enrollment, to include an error that its host reported")] = ""


class HostSetupResponse(msgspec.Struct, frozen=True, kw_only=True):
    """The progress of a host's setup. The severity is `ok` once the host serves the certificate."""

    host: str
    severity: SeverityLevel
    state: str
    remedy: str


@routes.get("")
@describe_route({200: list[HostResponse]}, query=HostListQuery, security=ANY_CALLER, problems=(400, 401, 403, 503))
async def search_hosts() -> Response:
    """List hosts.

    Hosts that need attention come first. A token sees the hosts that have one of the token's certificates. `q` also
    finds status labels, and `outdated agent`.
    """
    viewer = await require_viewer()
    query = parse_query(HostListQuery)
    pager = Pager()
    host_query = HostQuery(
        q=query.q,
        status=HostState(query.status) if query.status else None,
        owner=query.owner,
        certificate=query.certificate,
        offset=pager.request.offset,
        limit=pager.request.limit,
        after=pager.request.after,
    )
    result = await current_services().hosts.catalogue.query_hosts(viewer.read_access, host_query)
    newest_agent_version = current_services().hosts.catalogue.read_newest_agent_version()
    return pager.build_response(
        result, (_convert_host(host, newest_agent_version, query.nested_limit or None) for host in result.hosts)
    )


@routes.get("/<owner>/<name>")
@describe_route({200: HostResponse}, security=ANY_CALLER, problems=(401, 403, 404, 503))
async def get_host(owner: str, name: str) -> Response:
    """Show a host and its certificates."""
    viewer = await require_viewer()
    host = current_services().hosts.catalogue.get_host(viewer.read_access, owner, name)
    if host is None:
        raise NotFound(f"'{owner}' has no host '{name}' that you may see: GET /api/v1/hosts lists the hosts")
    hosts = current_services().hosts
    response = _convert_host(await add_site_progress(viewer, host), hosts.catalogue.read_newest_agent_version())
    proposals = await list_waiting_proposals(viewer, host)
    response = msgspec.structs.replace(response, proposals=list(map(_convert_proposal, proposals)))
    reports = hosts.reports.reports_of_host(owner, name)
    if can_change_hosts(viewer, owner):
        response = msgspec.structs.replace(response, removal=_convert_removal(await plan_host_removal(viewer, reports)))
    if viewer.admin:
        tokens = [token for report in reports for token in hosts.token_users.list_enrolled_tokens(report)]
        other_hosts = hosts.token_users.list_other_online_hosts(name, tokens)
        response = msgspec.structs.replace(response, shares_token_with=other_hosts or msgspec.UNSET)
    return json_response(response)


def _convert_proposal(proposal: WaitingProposal) -> WaitingProposalResponse:
    return WaitingProposalResponse(
        id=proposal.migration.id,
        names=proposal.names,
        name_count=proposal.name_count,
        expires_at=format_rfc3339(proposal.migration.expires_at),
    )


def _convert_removal(removal: HostRemoval) -> HostRemovalResponse:
    return HostRemovalResponse(
        revoked_token_ids=[token.id for token in removal.revoked_tokens],
        kept_token_ids=[token.id for token in removal.kept_tokens],
        keep_reasons=dict(removal.keep_reasons),
        unused_certificates=[certificate.key for certificate in removal.unused_certificates],
        host_key_certificates=[certificate.key for certificate in removal.unused_certificates if certificate.key_token],
    )


@routes.delete("/<owner>/<name>")
@describe_route(
    {204: Nothing},
    query=HostRemovalQuery,
    security=ANY_CALLER,
    problems=(*_ACTION_PROBLEMS, 409),
    preview="GET /api/v1/hosts/{owner}/{name}",
)
@runs_on_leader("host.dismiss")
async def remove_host(owner: str, name: str) -> Response:
    """Remove a host, and revoke its tokens.

    The admin API key can remove a host at any time. That revokes the host's agent tokens, unless another host reports
    with them. A token that a person has created also stays if an API client has used it in the last 32 days, or if its
    usage is unknown. With `revoke_tokens=false`, a running agent's host reappears within an hour.

    With `revoke_tokens=true`, the response is 404 if there is no such token, and 409 if another host reports with the
    token, unless `revoke_shared_tokens` is true.

    A token needs the scope `update` and access to all certificates of its owner, and the host must be `removable`:
    disconnected, offline for seven days, or without a valid token. A token can't revoke tokens.

    The host's certificates stay valid: use `/api/v1/hosts/lock-out` for a compromised host. The server orders nothing
    more for the keys that the host has generated, unless the host reports again.
    """
    viewer = await require_viewer()
    query = parse_query(HostRemovalQuery)
    if query.revoke_shared_tokens and query.revoke_tokens is False:
        raise InvalidRequest(
            "'revoke_shared_tokens' contradicts revoke_tokens=false: omit one of them", "revoke_shared_tokens"
        )
    if query.revoke_tokens or query.revoke_shared_tokens:
        current_request().set_audit_subject(build_owned_subject(ObjectKind.HOST, owner, name))
        tokens = find_enrolled_machines(viewer, owner, name)
        await revoke_tokens_and_remove_host(name, tokens, revoke_shared_tokens=query.revoke_shared_tokens)
    else:
        await remove_hosts(viewer, owner, name, revoke_tokens=query.revoke_tokens is None)
    return Response(b"", 204)


@routes.post("/dismiss-offline")
@describe_route(
    {200: HostCountResponse},
    query=OfflineHostRemovalQuery,
    security=ANY_CALLER,
    problems=_ACTION_PROBLEMS,
    preview="GET /api/v1/hosts?status=offline",
)
@runs_on_leader("host.dismiss")
async def remove_offline_hosts() -> Response:
    """Remove all offline hosts, and revoke their tokens.

    With the admin API key, the tokens are revoked as for a single host, unless you send `revoke_tokens=false`. A token
    can't revoke tokens. It needs the scope `update`, and access to all certificates of its owner.
    Returns 404 if no host is offline.
    """
    viewer = await require_viewer()
    revoke_tokens = parse_query(OfflineHostRemovalQuery).revoke_tokens
    if revoke_tokens:
        viewer.require_token_manager(viewer.owner)
    removal = await remove_hosts(viewer, revoke_tokens=revoke_tokens is not False)
    return json_response(HostCountResponse(hosts=len(removal.hosts), removal=_convert_removal(removal)))


@routes.post("/<owner>/<name>/redeploy")
@describe_route({202: Nothing}, security=ANY_CALLER, problems=_ACTION_PROBLEMS)
@runs_on_leader("host.redeliver")
async def redeploy_host(owner: str, name: str) -> Response:
    """Deploy the certificates of a destination again.

    The destination's agent retries immediately. A token needs the scope `update`, and access to all certificates of its
    owner.
    """
    request_redeployment(await require_viewer(), owner, name)
    return Response(b"", 202)


@routes.get("/unreported")
@describe_admin_route({200: list[UnreportedHostResponse]}, query=PageQuery, problems=(400, 401, 503))
async def list_unreported_hosts() -> Response:
    """List the enrolled hosts that have never reported, or were removed from the list.

    If you don't recognize a host, its enrollment token may have been stolen: revoke the host's token, and then replace
    the certificate's key.
    """
    return await paginate_as_json(
        current_services().hosts.token_users.list_tokens_of_unreported_hosts,
        lambda token: (token.id,),
        lambda token: UnreportedHostResponse(owner=token.username, name=token.enrolled_host, token_id=token.id),
    )


@routes.get("/tokens-without-host")
@describe_admin_route({200: list[TokenWithoutHostResponse]}, query=PageQuery, problems=(400, 401, 503))
async def list_tokens_without_listed_host() -> Response:
    """List the tokens of agents, and the tokens that never expire, that no listed host uses.

    ACME clients and scripts are never listed as hosts, so check the last use before you revoke a token.
    """

    def to_response(token: Token) -> TokenWithoutHostResponse:
        return TokenWithoutHostResponse(
            id=token.id,
            owner=token.username,
            token_name=token.token_name,
            purpose=token.purpose,
            machine=token.machine,
            expires=token.expires,
            last_used_at=current_services().activity.fetches.last_token_activity(token.id),
        )

    return await paginate_as_json(
        current_services().hosts.token_users.list_tokens_without_host, lambda token: (token.id,), to_response
    )


@routes.get("/upgrade")
@describe_route({200: AgentUpgradeResponse}, security=ANY_CALLER, problems=(401, 403, 503))
async def show_agent_upgrade() -> Response:
    """Show how many agents are outdated, and the command that upgrades an agent."""
    viewer = await require_viewer()
    totals = await current_services().hosts.catalogue.count_hosts(viewer.read_access)
    advice = build_upgrade_advice(totals.outdated_agents)
    upgrade = AgentUpgradeResponse(
        version=advice.version,
        command=advice.command,
        outdated_hosts=advice.outdated_hosts,
        packages_outdated=advice.packages_are_outdated,
    )
    return json_response(upgrade)


@enrollment_routes.post("")
@with_audit_action("host.invite")
@describe_route(
    {201: EnrollmentResponse},
    body=EnrollmentParams,
    query=OwnerQuery,
    security=API_KEY_SCHEME,
    problems=(*WRITE_PROBLEMS, 403, 404),
)
async def create_enrollment_token() -> Response:
    """Create an enrollment token and the install command for a new host.

    The command installs the agent and the certificate on the host that runs it. The server must have the certificate's
    private key, which the host receives. The command contains the address at which you have reached this server.

    For a target of the group `trust`, send `issuer`, and any `other_issuers`. The host gets the roots and CRLs, and no
    key.
    """
    viewer = Viewer.from_api_key(require_api_key())
    params = await read_json_body(EnrollmentParams, strict=True)
    target = require_target(params.target)
    if target.group is not TargetGroup.TRUST:
        if params.other_issuers:
            raise InvalidRequest(f"the target '{target.id}' checks no clients: remove 'other_issuers'", "other_issuers")
        certificate_id = params.to_certificate_id(parse_owner(viewer))
        enrollment = await create_enrollment(viewer, certificate_id, target, allow_sync=params.allow_sync)
    elif params.allow_sync:
        raise InvalidRequest(f"the target '{target.id}' gets no certificate: remove 'allow_sync'", "allow_sync")
    elif params.name or params.domain:
        raise InvalidRequest(f"the target '{target.id}' gets no certificate: remove 'name' and 'domain'", "target")
    else:
        enrollment = await create_trust_enrollment(
            viewer, parse_owner(viewer), params.issuer, target, params.other_issuers
        )
    body = EnrollmentResponse(
        id=enrollment.code.host_id,
        certificate=build_certificate_reference(enrollment.certificate) if enrollment.certificate else None,
        enrollment_token=enrollment.code.text,
        install_command=enrollment.command,
        unattended_command=make_command_unattended(enrollment.command),
        expires_at=format_rfc3339(enrollment.expires),
        warnings=list_install_command_warnings(),
    )
    return json_response(body, 201)


class OpenEnrollmentResponse(msgspec.Struct, frozen=True, kw_only=True):
    """An install command that can still be used.

    `certificate_id` is the certificate whose key the command installs; empty for a host migration, and if the
    command installs the roots and CRLs of `trusted_issuer`.
    """

    id: str
    owner: str
    certificate_id: str
    trusted_issuer: str
    origin: CredentialOrigin
    expires_at: str


@enrollment_routes.get("")
@describe_route({200: list[OpenEnrollmentResponse]}, query=PageQuery, security=API_KEY_SCHEME, problems=(400, 401, 503))
async def list_open_enrollments() -> Response:
    """List the install commands that have not been used, cancelled or expired, without their enrollment tokens."""

    def to_response(command: OpenInstallCommand) -> OpenEnrollmentResponse:
        return OpenEnrollmentResponse(
            id=command.id,
            owner=command.owner,
            certificate_id=command.certificate_key,
            trusted_issuer=command.trusted_issuer,
            origin=command.origin,
            expires_at=format_rfc3339(command.expires_at),
        )

    viewer = Viewer.from_api_key(require_api_key())
    return await paginate_as_json(lambda: list_open_install_commands(viewer), attrgetter("sort_key"), to_response)


@enrollment_routes.delete("/<id>")
@runs_on_leader("host.cancel_invitation")
@describe_admin_route({204: Nothing}, problems=(401, 403, 404, 409, 503, 504), preview="GET /api/v1/enrollments")
async def cancel_enrollment(id: str) -> Response:
    """Cancel an install command, so that no host can use it."""
    await cancel_install_command(Viewer.from_api_key(require_api_key()), id)
    return Response(b"", 204)


@enrollment_routes.get("/progress")
@describe_route(
    {200: list[HostSetupResponse]},
    query=EnrollmentProgressQuery,
    security=API_KEY_SCHEME,
    problems=(400, 401, 404, 503),
)
async def show_enrollment_progress() -> Response:
    """Show the progress of the ten hosts that were last set up with a certificate."""
    viewer = Viewer.from_api_key(require_api_key())
    certificate_id = parse_certificate_lookup(parse_owner(viewer))
    certificate = current_services().certificates.actions.get_metadata(certificate_id, viewer.read_access)
    statuses = await list_host_setup_statuses(certificate, parse_query(EnrollmentProgressQuery).id)
    return json_response(
        [
            HostSetupResponse(
                host=status.host, severity=SEVERITY_LEVELS[status.severity], state=status.state, remedy=status.advice
            )
            for status in statuses
        ]
    )


def _convert_site(site: HostSite) -> HostSiteResponse:
    reported = site.reported
    return HostSiteResponse(
        web_server=reported.web_server,
        names=reported.names,
        status=reported.status,
        display_status=build_display_status(site.status),
        certificate=build_certificate_reference(site.certificate.id) if site.certificate else None,
        sync_action=site.sync_action,
        sync_advice=site.sync_advice,
        progress=site.progress,
        order_error=site.order_error,
        added_names=reported.added_names,
        dropped_names=reported.dropped_names,
        uncovered_names=reported.uncovered_names,
    )


def _convert_host(host: HostStatus, newest_agent_version: str, nested_limit: int | None = None) -> HostResponse:
    sync = find_host_permission(host.owner, host.name)
    summary = summarize_host(host)
    steps = choose_next_steps(summary, may_name_token=True)  # the response lists the host's tokens anyway
    return HostResponse(
        owner=host.owner,
        name=host.name,
        status=summary.state,
        display_status=build_display_status(summary.status),
        severity=SEVERITY_LEVELS[summary.severity],
        remedy=format_advice(steps),
        steps=steps,
        agent_version=host.version,
        agent_outdated=is_older_version(host.version, newest_agent_version),
        reported_at=format_rfc3339(host.reported),
        disconnected_at=format_rfc3339(host.disconnected_at) if host.disconnected_at else None,
        refused=host.refusal is not None,
        duplicate=host.doubled,
        cloned=bool(host.cloned_token_id),
        removable=host.can_dismiss,
        can_redeploy=host.redelivers,
        token_ids=current_services().hosts.token_users.list_token_ids(host.owner, host.name),
        sync_issuer=sync.sync_issuer if sync else "",
        sync_obstacle=sync.obstacle if sync else "",
        grants=sync.grants if sync else None,
        server_keys=has_server_keys(host.owner, host.name),
        deployment_count=len(host.certificates),
        deployments=[
            build_deployment_response(host.name, deployment) for deployment in host.certificates[:nested_limit]
        ],
        unmanaged_certificates=list(host.unmanaged_certificates),
        manual_steps=list(host.manual_step_messages),
        old_client_hint=host.old_client_hint,
        sync_hint=host.sync_hint,
        sync_command=host.sync_command,
        automatic_sync=convert_automatic_sync(host.automatic_sync, nested_limit) if host.automatic_sync else None,
        automatic_sync_hint=host.automatic_sync_hint,
        site_count=len(host.sites or ()) + host.omitted_sites,
        sites=None if host.sites is None else [_convert_site(site) for site in host.sites[:nested_limit]],
        crls=[
            HostCrlResponse(
                issuer=crl.issuer, expires_at=format_rfc3339(crl.expires_at), expiring=crl.expiring, expired=crl.expired
            )
            for crl in host.crls
        ],
    )
