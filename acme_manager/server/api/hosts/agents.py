"""Routes for agents: packages, waiting for changes, deployment reports, discovery and enrollment.

The invitation routes are for callers that have a code but no token yet, which includes new cluster nodes.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Annotated, Any

import attrs
import msgspec
import trio
from msgspec import Meta, convert
from quart import Blueprint, Response, send_from_directory
from werkzeug.exceptions import NotFound as NoFile

from acme_manager.common.build import format_install_command
from acme_manager.common.errors import NotFound, Unavailable
from acme_manager.domain.access.invitation_code import InvitationCode
from acme_manager.domain.access.token import Scope, Token
from acme_manager.domain.audit.entries import ENROLLMENT_ACTOR, INVITATION_ACTOR
from acme_manager.domain.audit.subjects import build_owned_subject
from acme_manager.domain.certificates.certificate import Certificate, CertificateId
from acme_manager.domain.certificates.keys import encryption_to_key_type
from acme_manager.domain.certificates.version import is_same_version
from acme_manager.domain.discovery.discovered import DiscoveryReport
from acme_manager.domain.hosts.deployment_status import HostDeploymentStatus
from acme_manager.domain.hosts.event_stream import MAX_STREAM_SECONDS
from acme_manager.domain.hosts.host_report import (
    AgentHostReport,
    InstalledCertificate,
    ServedCertificateProbe,
    validate_host_name,
)
from acme_manager.domain.hosts.machine_id import validate_machine_id
from acme_manager.domain.hosts.report_validation import validate_host_report
from acme_manager.domain.hosts.service_snippets import build_agent_config_entry
from acme_manager.domain.refs import ObjectKind, Ref
from acme_manager.domain.request_bodies import HostParams
from acme_manager.domain.text.go_json import encode_go_json
from acme_manager.domain.times import from_unix_milliseconds
from acme_manager.domain.versions.model import CaKind
from acme_manager.server.actions.access.permissions import authenticate_api_caller
from acme_manager.server.actions.certificates.listing import CertificateLookupQuery
from acme_manager.server.actions.hosts.enrollment import (
    audit_host_token,
    find_invitation,
    identify_enrolling_host,
    needs_challenge_route,
)
from acme_manager.server.api.certificates.ownership import authorize_and_set_request_owner, parse_certificate_lookup
from acme_manager.server.api.hosts.agent_exchange import announces_nodes, build_event_stream_response
from acme_manager.server.http_server.forwarding.forward import runs_on_leader
from acme_manager.server.http_server.listener.capacity import current_request_limiter
from acme_manager.server.http_server.openapi import (
    ANY_CALLER,
    WRITE_PROBLEMS,
    EventStream,
    File,
    Nothing,
    Text,
    describe_route,
)
from acme_manager.server.http_server.requests.auth import (
    has_bearer_authorization,
    refuse_view_only_token,
    require_agent_token,
    require_any_token,
    require_token,
)
from acme_manager.server.http_server.requests.bodies import read_json_body
from acme_manager.server.http_server.requests.plain_http import require_protected_enrollment
from acme_manager.server.http_server.requests.query import parse_query
from acme_manager.server.http_server.requests.request import (
    current_request,
    current_services,
    describe_client_address,
    require_capacity_for_download,
)
from acme_manager.server.http_server.responses.json import (
    TRANSFER_TIMEOUT_SECONDS,
    build_struct_from_attributes,
    json_response,
    stream_json_list,
)
from acme_manager.server.services.access.install_commands import InstallCommandCreator
from acme_manager.server.services.hosts.access.enrollment import build_host_token_purpose
from acme_manager.server.services.hosts.reports.destination_names import choose_name
from acme_manager.server.services.hosts.reports.machines import Agent
from acme_manager.server.services.hosts.reports.record import HostReport
from acme_manager.server.services.hosts.reports.registry import HOSTS_WORKER
from acme_manager.server.services.issuers.ca_identity import parse_ca_id

routes = Blueprint("reports", __name__, url_prefix="/api/v1/certificate")
invitation_routes = Blueprint("invitations", __name__, url_prefix="/api/v1/invitation")
event_routes = Blueprint("events", __name__, url_prefix="/api/v1/events")
discovery_routes = Blueprint("discovery", __name__, url_prefix="/api/v1/discovery")

package_routes = Blueprint("packages", __name__, url_prefix="/install/packages")

_READ_CHUNK_BYTES = 64 * 1024


class EventsQuery(msgspec.Struct, frozen=True, kw_only=True):
    """The query string of GET `/api/v1/events`."""

    digest: Annotated[
        str, Meta(description="The `digest` of the previous response; without it, the server responds immediately")
    ] = ""
    wait: Annotated[float, Meta(ge=0, le=300, description="Maximum number of seconds to wait for a change")] = 25
    certificate: Annotated[
        list[str],
        Meta(description="Only this certificate, by name or as `issuer/domain`; repeat the parameter for several"),
    ] = []
    stream: Annotated[
        float,
        Meta(
            ge=0,
            le=MAX_STREAM_SECONDS,
            description="Respond with an event stream of at most this many seconds; overrides `wait`",
        ),
    ] = 0
    host: Annotated[str, Meta(description="With `stream`: the name under which the calling agent reports")] = ""
    machine_id: Annotated[str, Meta(description="With `host`: the machine identifier in the agent's reports")] = ""


class ChangedCertificateResponse(msgspec.Struct, frozen=True, kw_only=True):
    """The current version of a certificate. `updated_at` is in Unix milliseconds."""

    issuer: str
    domain: str
    name: str
    fingerprint: str
    updated_at: int


class CertificateEventsResponse(msgspec.Struct, frozen=True, kw_only=True):
    """Whether the owner's certificates have changed since the caller's `digest`; if so, all current certificates.

    Send `digest` with the next request. To compute it yourself, take the first 16 bytes of the SHA-256 of `key NUL
    fingerprint NUL updated_at` for each certificate, add them modulo 2^128, and write the sum in hexadecimal. `key` is
    `owner/name`, or `owner/issuer/domain` for a certificate without a name.

    `redeliver` lists the destinations for which a new delivery was requested, with the time of the request in Unix
    milliseconds.
    """

    digest: str
    changed: bool
    redeliver: dict[str, int] | msgspec.UnsetType = msgspec.UNSET
    certificates: list[ChangedCertificateResponse]


class HostDeploymentResponse(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The deployment status of a certificate on one host, as reported by the host's agent.

    Times are in RFC 3339. `reported_at` uses the server's clock.

    - `use`: the status. `current` (deployed), `installed` or `unseen` (not verified), `arriving` (deploying),
      `old_served`, `not_installed` or `refused` (outdated on host), `not_served` (the endpoint check failed).
    - `current`: true if the host has installed the latest version of the certificate.
    - `served`: the result of the agent's TLS probe, if it probed a service.
    - `unseen`: why the agent could not verify the deployment; replaces `served`.
    - `listed`: true if the agent would request the certificate again after a deletion.
    - `connected`: true if the agent has had an event stream to a node within the last two minutes. Omitted otherwise,
      also for agents that run from cron, and for agents or nodes of earlier releases.
    """

    host: str
    version: str
    reported_at: str
    fingerprint: str
    serial: str
    current: bool
    use: HostDeploymentStatus
    installed_at: str
    check: str
    listed: bool
    served: ServedCertificateProbe | msgspec.UnsetType = msgspec.UNSET
    unseen: str = ""
    connected: bool = False


HostDeploymentListResponse = list[HostDeploymentResponse]


@routes.post("/report")
@describe_route({204: Nothing}, body=AgentHostReport, problems=(*WRITE_PROBLEMS, 500))
@runs_on_leader()
async def submit_host_report() -> Response:
    """Report the certificates that are deployed on a host.

    Agents report which certificates are installed and which certificates their services present. The report replaces
    the host's previous report for the certificates that the token can see. Requires the scope `read`, `create`,
    `update` or `delete`. The scope `report` is not enough: it is for submitting discovered certificates.

    Limits: 1,000 certificates and 512 KiB per host, 10,000 hosts per owner, and 32 MiB for the reports of all hosts
    together. A report is kept until the host is removed on the Hosts page. If a host has not reported for seven days,
    its report is considered stale, and can be dropped to make room for other hosts.
    """
    caller = require_agent_token()
    report = await read_json_body(AgentHostReport)
    if Scope.READ.is_granted_by(caller.scope):
        report = current_services().hosts.reports.with_current_ids(report, caller)
    validate_host_report(report)
    report = await current_services().hosts.identify_versions(caller.username, report)
    host = choose_name(current_services().hosts.reports.all_reports(), caller.username, report)
    host = current_services().hosts.reports.machines.find_row_name(
        Agent(caller.username, caller.id, host, report.machine_id if caller.rules.is_enrolled else "")
    )
    copied_token = _find_copied_token(caller, report)
    is_visible = _build_report_filter(caller, host, copied_token) if caller.read_access.is_restricted else None
    await current_services().hosts.automatic_changes.record_new_changes(caller, host, report.automatic_sync)
    await current_services().hosts.changes.accept_report(
        caller.username, report, can_see=is_visible, sender=caller.id, is_single_host=caller.rules.is_enrolled
    )
    if copied_token is not None:
        await current_services().hosts.changes.forget_former_clone(copied_token, report.machine_id)
    await current_services().hosts.renames.merge_former_names(caller)
    return Response(b"", 204)


def _find_copied_token(caller: Token, report: AgentHostReport) -> Token | None:
    """Return the token that a former clone has given up, unless the report is about another host than that clone."""
    if (report.delivering_host or report.host) != caller.enrolled_host:
        return None
    return current_services().state.tokens.get(caller.provenance.copied_token_id)


def _build_report_filter(
    caller: Token, host: str, copied_token: Token | None
) -> Callable[[InstalledCertificate], bool]:
    """Return a test for the entries of a host's report that a restricted token replaces.

    These include the token's own entries from before a rename or a change of its rights, which nobody else updates,
    and a former clone's entries from the time of the copied token.
    An enrolled host also reports the certificates that the server lacks: a restore loses their grants with them.
    """
    services = current_services()
    owner = caller.username
    certificates = services.state.certificates
    former_keys = set[str]()
    for binding in caller.bindings:
        former_keys |= {binding.former_key, f"{owner}/{binding.granted_as}", f"{owner}/{binding.first_granted_as}"}
    own_keys = {key for key in former_keys if certificates.get(key) is None}
    is_own_row = host == caller.enrolled_host
    can_view = services.hosts.catalogue.can_view_installed_certificate
    for previous in services.hosts.reports.reports_of_host(owner, host):
        is_own_row |= caller.rules.is_enrolled and list(previous.current_senders) == [caller.id]
        own_certificates = previous.list_certificates_from(caller.id)
        own_keys.update(installed.build_certificate_key(owner) for installed in own_certificates)
        if copied_token is not None and copied_token.id in previous.senders:
            copied = filter(partial(can_view, copied_token.read_access, owner), previous.report.certificates)
            own_keys.update(installed.build_certificate_key(owner) for installed in copied)

    def is_replaced(installed: InstalledCertificate) -> bool:
        key = installed.build_certificate_key(owner)
        is_own = key in own_keys or (is_own_row and certificates.get(key) is None)
        return is_own or can_view(caller.read_access, owner, installed)

    return is_replaced


@discovery_routes.post("")
@describe_route({204: Nothing}, body=DiscoveryReport, problems=(*WRITE_PROBLEMS, 403, 409))
@runs_on_leader()
async def submit_discovered_certificates() -> Response:
    """Submit discovered certificates.

    Adds certificates from any CA, such as the results of a network scan, to the discovered certificates. Any
    scope except `view` is sufficient, including `report`.

    A certificate is removed from that page when no source (such as a scanner) has reported it for 30 days. A
    certificate from a Certificate Transparency log or from the source `files` is removed when it expires. At most
    50,000 are kept for each owner.

    With `complete: true`, this request replaces the source's earlier results. Results that were submitted with a
    different token are kept while that token is valid.
    """
    caller = require_token(Scope.REPORT)
    discovered = await read_json_body(DiscoveryReport, strict=True)
    await current_services().features.discovery.record_submission(caller.username, discovered, reporter=caller.id)
    return Response(b"", 204)


@routes.get("/reports")
@describe_route(
    {200: HostDeploymentListResponse},
    query=CertificateLookupQuery,
    security=ANY_CALLER,
    problems=(400, 401, 403, 404, 503),
)
async def list_hosts() -> Response:
    """List the hosts on which a certificate is deployed.

    Shows for each host the installed certificate, whether it is the most recently issued one, and whether a service
    presents it to TLS clients. The data comes from the host's agent. Specify `issuer` and `domain`, or `name`. Requires
    the scope `read`.
    """
    viewer = authenticate_api_caller()
    certificate_id = parse_certificate_lookup(authorize_and_set_request_owner(viewer, Scope.READ))
    certificate = current_services().certificates.actions.get_metadata(certificate_id, viewer.read_access)
    # Agents delete certificates that no other host lists.
    if not current_services().activity.worker_runs.has_finished_a_run(HOSTS_WORKER):
        raise Unavailable("the server is still loading the hosts' reports from storage: retry in a few seconds", 1.0)
    is_connected = current_services().hosts.presence.build_connected_check()
    return json_response(
        [
            _build_host_deployment_response(certificate, host, installed, connected=is_connected(host.key))
            for host, installed in current_services().hosts.reports.hosts_with_certificate(certificate.id)
        ]
    )


def _build_host_deployment_response(
    certificate: Certificate, host: HostReport, installed: InstalledCertificate, *, connected: bool
) -> HostDeploymentResponse:
    served = None if installed.unseen else installed.served
    return build_struct_from_attributes(
        HostDeploymentResponse,
        installed,
        host.report,
        reported_at=from_unix_milliseconds(host.last_reported_at(installed)),
        current=is_same_version(installed.fingerprint, certificate),
        use=current_services().hosts.catalogue.evaluate_deployment(host, installed).use,
        connected=connected,
        # msgspec sorts the attributes of attrs values.
        served=attrs.asdict(served, filter=lambda _, value: value is not None) if served else None,
    )


@event_routes.get("")
@describe_route({200: (CertificateEventsResponse, EventStream)}, query=EventsQuery, problems=(400, 401, 503))
async def wait_for_change() -> Response:
    """Wait for a change to the owner's certificates (long polling or event stream).

    The server responds when a certificate is added, changed or removed, or after `wait` seconds (0 to 300, default 25).
    Pass the `digest` from the previous response. The server responds immediately if you omit `digest`, or if the
    certificates have changed since that response. A node that is shutting down responds early: repeat the request. If
    the token is revoked or expires during the wait, the response is 401. Any node can answer.

    To watch only specific certificates, pass the query parameter `certificate` once for each. The response contains
    `redeliver` if, within the last ten minutes, a user has asked an agent to deliver a certificate to its destination
    again.

    With `stream`, the response consists of server-sent events: one immediately, and then at least one every 50 seconds.
    Each event is a JSON object with `digest`, `time` (Unix seconds), and any `redeliver`. While `list_version` equals
    the header `List-Version` of your last certificate list, its records and `new_key_wanted` are unchanged. When
    `digest` changes or the time is over, the stream ends with an event that has `final: true`. After any other end,
    wait a random time of up to `reconnect_within` seconds, and repeat the request. `report_due` asks an agent to send
    its report even if nothing has changed.
    """
    request = current_request()
    caller = require_any_token()
    query = parse_query(EventsQuery)
    if query.host:  # a stream marks that host as connected
        refuse_view_only_token(caller)
    watched_keys = dict.fromkeys(f"{caller.username}/{name}" for name in query.certificate)
    if query.stream:
        return build_event_stream_response(
            caller, query.digest, watched_keys, seconds=query.stream, host=query.host, machine_id=query.machine_id
        )
    started_at = trio.current_time()
    try:
        with current_request_limiter().count_watched_certificates(caller.username, len(watched_keys)):
            await current_services().activity.changes.wait_for_digest_change(
                caller, query.digest, query.wait, watched_keys
            )
    finally:
        request.long_poll_seconds = trio.current_time() - started_at
    access = require_any_token().read_access
    if not watched_keys:
        await current_services().activity.changes.prepare_digest(access)
    digest = current_services().activity.changes.get_digest(access, watched_keys)
    changed = digest != query.digest
    certificates = (
        current_services().activity.changes.list_visible_certificates(access, watched_keys) if changed else ()
    )
    fields: dict[str, Any] = {"digest": digest, "changed": changed}
    is_visible = partial(current_services().hosts.catalogue.can_view_installed_certificate, access, caller.username)
    redeliveries = current_services().hosts.reports.pending_redeliveries(caller.username, is_visible, query.host)
    if redeliveries:
        fields["redeliver"] = redeliveries
    prefix = encode_go_json(fields).removesuffix(b"}") + b',"certificates":'
    return stream_json_list(
        (convert(certificate, ChangedCertificateResponse, from_attributes=True) for certificate in certificates),
        prefix,
        b"}",
    )


@package_routes.get("/<path:name>")
@describe_route({200: File}, security=(), problems=(404, 503))
async def download_agent_package(name: str) -> Response:
    """Download an agent package.

    Serves the files of the package repository for apt, dnf and zypper.
    """
    require_capacity_for_download()
    packages = current_services().agent_packages
    try:
        response = await send_from_directory(packages.folder, name, conditional=True)
    except NoFile:
        if packages.folder.is_dir():
            raise
        raise NotFound(f"this server has no agent packages to offer: {format_install_command('agent')}") from None
    response.response.buffer_size = _READ_CHUNK_BYTES  # type: ignore[attr-defined]
    response.timeout = TRANSFER_TIMEOUT_SECONDS
    return response


class HostEnrollmentResponse(msgspec.Struct, frozen=True, kw_only=True):
    """The certificate that an enrollment token is for, and the host's new API token.

    `names` are the certificate's names, `certificate` is its entry for `client-config.yml`, and `key_type` is its key
    type, such as `ec256`. `token` is empty if the host keeps its existing API token. `uid` identifies the certificate
    after a rename. `staging` is true if its current version is from a staging CA. `needs_route` is true if the built-in
    HTTP-01 responder validates the names, so that their sites have to pass the challenges to the server.

    With `trusted_issuer`, the host installs that issuer's roots and CRLs, and the certificate's fields are empty.
    """

    uid: str
    owner: str
    names: list[str]
    certificate: dict[str, str | int | bool]
    token: str
    key_type: str
    staging: bool
    needs_route: bool
    trusted_issuer: str | msgspec.UnsetType = msgspec.UNSET


@invitation_routes.post("/<id>")
@describe_route({200: Text}, security=(), problems=(404, 409, 429, 503))
@runs_on_leader("ring.join")
async def redeem_invitation(id: str) -> Response:
    """Redeem an invitation for a new cluster node.

    Used by `acme-manager-server join`. Returns the encrypted data that `acme-manager-server invite` has prepared for
    the new node. An invitation works once, and expires after one hour.
    """
    invitation = await find_invitation(id)
    if invitation.is_for_host:  # its ID is not secret
        raise NotFound("this code is an enrollment token for a host: run 'acme-manager-server invite' to add a node")
    request = current_request()
    request.actor = INVITATION_ACTOR
    request.purpose = f"node {invitation.node}" if invitation.node else ""
    request.set_audit_subject(Ref(kind=ObjectKind.NODE, name=invitation.node))
    sealed = await current_services().access.invitations.redeem_invitation(invitation, by=describe_client_address())
    return Response(sealed, content_type="text/plain; charset=utf-8")


@invitation_routes.post("/host")
@describe_route(
    {200: HostEnrollmentResponse}, body=HostParams, security=(), problems=(*WRITE_PROBLEMS, 403, 404, 409, 429)
)
@announces_nodes
@runs_on_leader("host.join")
async def enroll_agent() -> Response:
    """Enroll a host.

    Used by `acme-manager-client setup`. Send the enrollment token in `code`. The response identifies the certificate to
    install, but has no PEM data. If `host` is set, the response also contains a new API token that can read only this
    certificate. An enrollment token works once, and expires after one hour.

    A host that already has an API token sends it in `Authorization`: that token gains access to the certificate, and
    `token` in the response is empty. A clone of an enrolled host gets its own token instead, which can also read the
    certificates of the copied token.

    To report a failed setup, send the error message in `trouble`. The server then
    only records the error, and the enrollment token stays valid.
    """
    params = await read_json_body(HostParams)
    request = current_request()
    codes = current_services().hosts.enrollment
    existing_token = require_agent_token() if has_bearer_authorization() else None
    if existing_token is None:
        require_protected_enrollment()
    invitation = await find_invitation(InvitationCode.parse(params.code).host_id)
    if params.host:
        validate_host_name(params.host)
    validate_machine_id(params.machine_id)
    if existing_token is None:
        request.actor = ENROLLMENT_ACTOR
        request.purpose = build_host_token_purpose(params.host) if params.host else ""
    if invitation.has_certificate and not invitation.is_used:
        await current_services().certificates.actions.wait_until_current(
            CertificateId.from_key(invitation.sealed_payload)
        )
    owner, certificate = codes.get_grant(invitation)
    needs_route = certificate is not None and await needs_challenge_route(certificate)
    bearer = ""
    if params.host:
        request.set_audit_subject(build_owned_subject(ObjectKind.HOST, owner, params.host))
    if params.host and params.trouble:
        request.failure = await codes.record_enrollment_error(invitation, params.host, params.trouble)
    elif params.host:
        host = await identify_enrolling_host(params.host, params.machine_id, existing_token)
        token, bearer = await codes.enroll_host(invitation, host, by=describe_client_address())
        audit_host_token(existing_token, token, InstallCommandCreator.from_invitation(invitation) if bearer else None)
    else:
        request.skip_audit_as_unchanged()
    if certificate is None:
        return json_response(
            HostEnrollmentResponse(
                uid="",
                owner=owner,
                names=[],
                certificate={},
                token=bearer,
                key_type="",
                staging=False,
                needs_route=False,
                trusted_issuer=invitation.trusted_issuer,
            )
        )
    names = [str(identifier) for identifier in certificate.issued_identifiers]
    entry = build_agent_config_entry(certificate)
    key_type = encryption_to_key_type(certificate.encryption)
    return json_response(
        build_struct_from_attributes(
            HostEnrollmentResponse,
            certificate.ref,
            names=names,
            certificate=entry,
            token=bearer,
            key_type=key_type,
            staging=parse_ca_id(certificate.ca, certificate.issuer).kind is CaKind.STAGING,
            needs_route=needs_route,
        )
    )
