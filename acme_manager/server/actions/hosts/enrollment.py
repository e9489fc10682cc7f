"""Creates, finds and cancels enrollment tokens, and reports the progress of a host's setup."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from contextlib import contextmanager
from datetime import datetime
from ipaddress import ip_address
from itertools import islice
from urllib.parse import urlsplit

import attrs
import msgspec
import trio
from msgspec.structs import replace

from acme_manager.common.build import format_install_command
from acme_manager.common.errors import InvalidRequest, NotFound, RateLimited
from acme_manager.common.tls_probe.handshake import is_ip_address
from acme_manager.common.util.concurrency import CooperativeIterator
from acme_manager.domain.access.invitation_code import InvitationCode
from acme_manager.domain.access.token import Token
from acme_manager.domain.access.token_versions import get_token_audit_fields
from acme_manager.domain.alerts.severity import Severity
from acme_manager.domain.audit.changes import describe_field_changes
from acme_manager.domain.certificates.certificate import SERVER_OWNER, Certificate, CertificateId
from acme_manager.domain.hosts.deployment_status import HostDeploymentStatus
from acme_manager.domain.hosts.host_report import InstalledCertificate
from acme_manager.domain.targets.catalogue import DEFAULT_TARGET_ID, TARGET_FLAG
from acme_manager.domain.targets.instructions import explain_key_mismatch
from acme_manager.domain.targets.model import Target
from acme_manager.domain.times import format_approximate_duration, from_unix_milliseconds
from acme_manager.server.actions.access.owners import check_new_owner
from acme_manager.server.actions.access.permissions import Viewer
from acme_manager.server.http_server.endpoint import build_install_command, current_server_endpoint
from acme_manager.server.http_server.requests.request import (
    build_audit_sender_fields,
    current_request,
    current_services,
    get_throttling_source,
)
from acme_manager.server.services.access.install_commands import (
    InstallCommandCreator,
    OpenInstallCommand,
    build_new_host_subject,
)
from acme_manager.server.services.access.invitations import LEAKED_INSTALL_COMMAND_ADVICE, Invitation
from acme_manager.server.services.hosts.access.enrollment import EnrollingHost
from acme_manager.server.services.hosts.reports.machines import Agent
from acme_manager.server.services.hosts.reports.record import UNVERIFIED_AFTER, HostReport
from acme_manager.server.services.issuers.shared_roots import list_other_admitted_issuers

_MAX_SETUP_STATUSES = 10
_DELEGATION_LOOKUP_TIMEOUT_SECONDS = 5.0
_RERUN_ADVICE = "Fix the problem, then run the same install command again."
_CHECK_LOG_ADVICE = (
    "If the status does not change, check the agent's log on the host: `journalctl -u acme-manager-client`"
)


class HostSetupStatus(msgspec.Struct, frozen=True, kw_only=True):
    """The progress of a host's setup, with advice if the setup is blocked."""

    host: str
    severity: Severity
    state: str
    advice: str = ""


class Enrollment(msgspec.Struct, frozen=True, kw_only=True):
    """A new enrollment token, and the install command that contains it."""

    certificate: Certificate | None  # None: the host gets only roots and CRLs
    code: InvitationCode
    command: str
    expires: datetime


async def create_enrollment(
    viewer: Viewer, certificate_id: CertificateId, target: Target, *, allow_sync: bool = False
) -> Enrollment:
    """Create an enrollment token. Any node can do this, because the command has that node's address and key pin.

    The target is only a flag of the command: the server neither stores the target nor sends it to an agent.

    Raises AdministratorsOnly, CertificateNotFound, NameNotAllowed, InvalidRequest, Conflict, RateLimited.
    """
    viewer.require_token_manager(viewer.owner)
    await current_services().access.freshness.confirm_team(certificate_id.owner, strict=True)
    certificate = current_services().certificates.actions.get_metadata(certificate_id, viewer.read_access)
    current_request().set_audit_subject(certificate)
    current_services().certificates.authorization.authorize_installation(
        viewer.get_acting_token(certificate.owner), certificate
    )
    _validate_target(target, certificate)
    creator = describe_creator(viewer)
    hosts = current_services().hosts
    permission = None
    if allow_sync:
        caller = viewer.get_acting_token(certificate.owner)
        permission = hosts.sync_permissions.build_permission(caller, certificate.next_issuer, creator.origin)
        current_request().audit_detail = f"sync issuer: {permission.issuer}"
    code, expires = await hosts.enrollment.create_enrollment_code(certificate, creator, permission)
    flags = [] if target.id == DEFAULT_TARGET_ID else [f"--{TARGET_FLAG}={target.id}"]
    return Enrollment(certificate=certificate, code=code, command=build_install_command(code, flags), expires=expires)


async def create_trust_enrollment(
    viewer: Viewer, owner: str, issuer: str, target: Target, other_issuers: Collection[str]
) -> Enrollment:
    """Create an enrollment token for a service that checks client certificates.

    `other_issuers` must be exactly the further issuers whose clients the service will admit.

    Roots and CRLs are public, so the issuer needs no grant. Raises AccessDenied, InvalidRequest, Conflict, RateLimited.
    """
    viewer.require_token_manager(owner)
    await current_services().access.freshness.confirm_team(owner, strict=True)
    check_new_owner(owner)
    if owner == SERVER_OWNER:
        raise InvalidRequest(f"'{owner}' is reserved for this server: choose another owner", "owner")
    request = current_request()
    request.owner = owner
    request.set_audit_subject(build_new_host_subject(owner))
    issuers = list_private_issuers()
    if issuer not in issuers:
        advice = f"choose one of {', '.join(issuers)}" if issuers else "create such an issuer first"
        raise InvalidRequest(f"the target '{target.id}' needs the issuer of a private CA: {advice}", "issuer")
    named_issuers = sorted(set(other_issuers) - {issuer})
    await _require_all_admitted_issuers(issuer, named_issuers)
    request.audit_detail = f"roots and CRLs of {', '.join([issuer, *named_issuers])}"
    code, expires = await current_services().hosts.enrollment.create_trust_code(owner, issuer, describe_creator(viewer))
    command = build_install_command(code, [f"--{TARGET_FLAG}={target.id}"])
    return Enrollment(certificate=None, code=code, command=command, expires=expires)


async def _require_all_admitted_issuers(issuer: str, named_issuers: Collection[str]) -> None:
    """Raise InvalidRequest unless a service with an issuer's roots admits exactly the clients that were asked for."""
    admitted = await list_other_admitted_issuers(current_services().issuers, issuer)
    unrelated = [name for name in named_issuers if name not in admitted]
    if unrelated:
        raise InvalidRequest(
            f"the service would not admit clients of {', '.join(unrelated)}: name only issuers of client certificates "
            f"that share a root with '{issuer}'",
            "other_issuers",
        )
    unnamed = [name for name in admitted if name not in named_issuers]
    if unnamed:
        options = " ".join(f"--issuer {name}" for name in (issuer, *admitted))
        raise InvalidRequest(
            f"the service would also admit the clients of {', '.join(unnamed)}, because it trusts the root of "
            f"'{issuer}', and can't tell that root's issuers apart. To admit these clients too, name all issuers "
            f"(with `acme-manager host add`: {options}). Otherwise, use a CA with its own root",
            "other_issuers",
        )


def list_private_issuers() -> list[str]:
    """Return the names of the issuers whose roots and CRLs a host can install."""
    issuers = current_services().issuers
    return list(filter(issuers.is_private_ca, issuers.names()))


def describe_creator(viewer: Viewer) -> InstallCommandCreator:
    """Return the viewer in a form that can be stored, and authorized again later."""
    return InstallCommandCreator(actor=viewer.actor, actor_purpose=viewer.purpose, login=viewer.login)


def _validate_target(target: Target, certificate: Certificate) -> None:
    if not target.has_install_command:
        raise InvalidRequest(
            f"the target '{target.id}' has no install command: get its steps from GET /api/v1/targets/setup", "target"
        )
    key_mismatch = explain_key_mismatch(target, certificate)
    if key_mismatch:
        raise InvalidRequest(key_mismatch, "target")


def list_install_command_warnings() -> list[str]:
    """Return the reasons why an install command from the current request may not work on a host."""
    warnings = []
    if not current_services().agent_packages.find_newest_files():
        warnings.append(
            "The install command works only on hosts that already have the agent. This server does not have the "
            f"agent's packages: {format_install_command('agent')}"
        )
    host = urlsplit(current_server_endpoint().url).hostname or ""
    if host == "localhost" or (is_ip_address(host) and ip_address(host).is_loopback):
        warnings.append(
            f"The install command works only on the server itself, because its address is {host}. For another host, "
            "log in at an address that the host can reach, or set `ui.external_url` in config.yml."
        )
    return warnings


async def list_open_install_commands(viewer: Viewer) -> list[OpenInstallCommand]:
    """Return the open install commands that the viewer may see. Raises AdministratorsOnly and storage errors."""
    if not viewer.is_admin_or_auditor:
        viewer.require_token_manager(viewer.owner)
    await current_services().access.freshness.catch_up_with_storage()  # any node may have created a command
    commands = await current_services().access.install_commands.list_open_commands()
    return [
        command for command in commands if viewer.can_see_owner(command.owner) and not command.is_permanently_refused
    ]


async def cancel_install_command(viewer: Viewer, command_id: str) -> None:
    """Cancel an install command. Raises AdministratorsOnly, NotFound, Conflict and storage errors."""
    viewer.require_token_manager(viewer.owner)
    commands = await list_open_install_commands(viewer)
    command = next((command for command in commands if command.id == command_id), None)
    if command is None or not viewer.can_manage_tokens(command.owner):
        raise NotFound(f"there is no open install command with this ID. {LEAKED_INSTALL_COMMAND_ADVICE}")
    request = current_request()
    request.owner = command.owner
    request.set_audit_subject(command.audit_subject)
    request.audit_detail = f"created by {command.origin.creator}"
    await current_services().access.invitations.cancel_invitation(command.id, request.actor_display_name)


async def list_host_setup_statuses(certificate: Certificate, enrollment_id: str) -> list[HostSetupStatus]:
    """Return the progress of a certificate's latest hosts, led by the error that the enrolling host has reported."""
    waiting_tokens = await _list_tokens_awaiting_certificate(certificate)
    statuses = list(islice(_iter_host_setup_statuses(certificate, waiting_tokens), _MAX_SETUP_STATUSES))
    if enrollment_id:
        host, setup_error = await current_services().hosts.enrollment.get_enrollment_error(enrollment_id)
        if setup_error:
            statuses.insert(
                0, HostSetupStatus(host=host, severity=Severity.WARN, state=setup_error, advice=_RERUN_ADVICE)
            )
    return statuses


async def _list_tokens_awaiting_certificate(certificate: Certificate) -> list[Token]:
    """Return the tokens of the hosts that are enrolled for a certificate, but have not reported the certificate."""
    services = current_services()
    reporting_ids = set[str]()
    async for report, _ in CooperativeIterator(tuple(services.hosts.reports.hosts_with_certificate(certificate.id))):
        reporting_ids.update(token.id for token in services.hosts.token_users.list_enrolled_tokens(report))
    return [
        token
        async for token in CooperativeIterator(services.access.tokens.list_tokens())
        if token.username == certificate.owner
        and token.id not in reporting_ids
        and token.rules.is_enrolled
        and token.granted_access.covers(certificate)
    ]


def _iter_host_setup_statuses(certificate: Certificate, waiting_tokens: list[Token]) -> Iterator[HostSetupStatus]:
    """Yield the status of each host that has the certificate or is about to get it, latest first."""
    reports = current_services().hosts.reports.hosts_with_certificate(certificate.id)
    for token in waiting_tokens:
        advice = f"{LEAKED_INSTALL_COMMAND_ADVICE}. {_CHECK_LOG_ADVICE}"
        state = "agent installed, fetching the certificate"
        yield HostSetupStatus(host=token.enrolled_host, severity=Severity.BUSY, state=state, advice=advice)
    online_reports = (
        entry for entry in reports if not current_services().hosts.reports.is_offline(entry[0], entry[1:])
    )
    for report, installed in sorted(online_reports, key=lambda entry: -entry[0].at):
        status = _describe_host_setup(report, installed, certificate)
        report_age = current_services().clock.now() - from_unix_milliseconds(report.last_reported_at(installed))
        if report_age > UNVERIFIED_AFTER:
            state = f"last seen {format_approximate_duration(report_age.total_seconds())} ago: {status.state}"
            status = replace(status, severity=Severity.QUIET, state=state, advice=_CHECK_LOG_ADVICE)
        yield status


def _describe_host_setup(
    report: HostReport, installed: InstalledCertificate, certificate: Certificate
) -> HostSetupStatus:
    host = report.report.host
    served = installed.served
    if installed.fingerprint != certificate.fingerprint:
        return HostSetupStatus(
            host=host, severity=Severity.BUSY, state="outdated, fetching the new certificate", advice=_CHECK_LOG_ADVICE
        )
    if served is None:
        advice = installed.unseen or "The agent has found no service on this host that uses the certificate."
        return HostSetupStatus(host=host, severity=Severity.QUIET, state="installed", advice=advice)
    if (
        current_services().hosts.reports.deployment_state(report, installed, certificate)
        is HostDeploymentStatus.ARRIVING
    ):
        advice = "The destination applies certificates later. An alert follows if that takes too long."
        return HostSetupStatus(host=host, severity=Severity.QUIET, state="delivered, not applied yet", advice=advice)
    if served.ok and not installed.lacks_chain:
        port = installed.check.partition("/")[0].rpartition(":")[2]
        location = f" on :{port}" if port else ""
        return HostSetupStatus(host=host, severity=Severity.GOOD, state=f"installed · serving{location}")
    advice = (
        "Check that the web server is running and uses the certificate's files, and that the firewall port is open."
    )
    return HostSetupStatus(
        host=host, severity=Severity.WARN, state=f"installed, but not served: {served.why}", advice=advice
    )


async def needs_challenge_route(certificate: Certificate) -> bool:
    """Return True if the sites of a certificate have to pass their HTTP-01 challenges to this server."""
    issuers = current_services().issuers
    with trio.move_on_after(_DELEGATION_LOOKUP_TIMEOUT_SECONDS):
        await issuers.refresh_automatic_challenge(replace(certificate, issuer=certificate.next_issuer))
    return issuers.uses_builtin_http01(certificate)


async def identify_enrolling_host(name: str, machine_id: str, token: Token | None) -> EnrollingHost:
    """Return a host that runs an install command, with the other users of its token. Raises storage errors."""
    if token is None:
        return EnrollingHost(name, machine_id=machine_id)
    if token.rules.is_enrolled and token.enrolled_host != name:
        # Until a new leader has read the original's report, a clone looks like a renamed host.
        await current_services().hosts.changes.load_reports()
    users = current_services().hosts.token_users
    return EnrollingHost(name, token, machine_id, users.list_hosts(token), users.may_be_cloned(token, name, machine_id))


async def identify_releasing_host(name: str, machine_id: str, token: Token) -> EnrollingHost:
    """Return a host that gives up certificates. Any other host that reports with its token counts as a clone."""
    hosts = current_services().hosts
    await hosts.changes.load_reports()
    host = await identify_enrolling_host(name, machine_id, token)
    names = {row.report.delivering_host or row.report.host for row in hosts.token_users.list_current_reports(token)}
    row_name = hosts.reports.machines.find_row_name(Agent(token.username, token.id, name, machine_id))
    return attrs.evolve(host, is_cloned=host.is_cloned or bool(names - {name, row_name}))


def audit_host_token(previous: Token | None, token: Token, creator: InstallCommandCreator | None) -> None:
    """Record the permissions of an enrolled host. A new token gets its own entry, in the name of its `creator`."""
    request = current_request()
    before = {"token": previous.id, **get_token_audit_fields(previous)} if previous else None
    request.audit_detail = describe_field_changes(before, {"token": token.id, **get_token_audit_fields(token)})
    if creator is None or not creator.actor:  # the actor is unknown
        return
    sender = build_audit_sender_fields(request, current_services().cluster)
    sender |= {"actor": creator.actor, "purpose": creator.actor_purpose}
    detail = describe_field_changes(None, get_token_audit_fields(token))
    current_services().audit.record_action(action="token.create", subject=token, detail=detail, status=201, **sender)


async def find_invitation(invitation_id: str) -> Invitation:
    """Return an invitation. Raises NotFound, RateLimited after too many wrong codes, and storage errors."""
    with throttling_wrong_codes(invitation_id):
        return await current_services().access.invitations.get_invitation(invitation_id)


@contextmanager
def throttling_wrong_codes(invitation_id: str) -> Iterator[None]:
    """Count a NotFound from the block as a wrong code. Raises RateLimited after too many wrong codes.

    A repeated wrong code counts once: hundreds of hosts behind one address may be made from an image that contains it.
    """
    invitations = current_services().access.invitations
    source = get_throttling_source()
    now = trio.current_time()
    is_repeated = invitations.missing_ids.get(invitation_id)
    if not is_repeated:
        wait_seconds = invitations.failed_lookups.compute_wait_seconds(*source, now)
        if wait_seconds > 0:
            raise RateLimited(
                "too many invalid enrollment tokens or invitation codes were sent from your IP address: check the "
                "code, and try again in a minute",
                wait_seconds,
            )
    try:
        yield
    except NotFound:
        if not is_repeated:
            invitations.failed_lookups.record_failed_attempt(*source, now)
        raise
