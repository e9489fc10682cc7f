"""The Get started checklist, which leads administrators from an empty server to a verified host."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Literal

import msgspec

from acme_manager.common.config.model import ACME
from acme_manager.common.errors import InvalidRequest
from acme_manager.common.util.concurrency import CooperativeIterator
from acme_manager.domain.access.filter import CertificateAccessFilter
from acme_manager.domain.certificates.certificate import SERVER_OWNER, is_server_certificate
from acme_manager.domain.refs import ObjectKind, Ref
from acme_manager.server.http_server.requests.request import current_request, current_services
from acme_manager.server.services.get_started import ChecklistStep

StepStatus = Literal["open", "done", "dismissed", "not_needed"]

_TITLES_AND_DESCRIPTIONS = {
    ChecklistStep.ISSUER: (
        "Add an issuer",
        "Connect Let's Encrypt or another ACME CA, or use the built-in private CA.",
    ),
    ChecklistStep.DNS: (
        "Add DNS credentials",
        "Needed for wildcards, and for hosts that the CA can't reach on port 80.",
    ),
    ChecklistStep.CERTIFICATE: ("Request a certificate", "Preflight checks show problems before anything is ordered."),
    ChecklistStep.HOST: ("Add a host", "Run one command on the host. The agent deploys and verifies each renewal."),
    ChecklistStep.NOTIFICATIONS: (
        "Set up notifications",
        "Send alerts to a chat, PagerDuty, email or a webhook.",
    ),
    ChecklistStep.HEARTBEAT: (
        "Set up a heartbeat",
        "A stopped server renews nothing and can't notify you. Let an external monitor alert you instead.",
    ),
    ChecklistStep.BACKUP: ("Set up backups", "Keep a daily backup off this server, to survive the loss of its disk."),
}


class ChecklistStepResponse(msgspec.Struct, frozen=True, kw_only=True):
    """A step of the checklist.

    DNS credentials are `not_needed` if each issuer is a private CA or is set to an HTTP challenge, and once a
    certificate was issued without them. `failing` names the saved issuer or DNS credentials whose failure keeps the
    step open.
    """

    step: ChecklistStep
    title: str
    description: str
    status: StepStatus
    failing: str


class SetupChecklistResponse(msgspec.Struct, frozen=True, kw_only=True):
    """The steps in their order. The checklist is `complete` if no step is open. Vault needs no step `backup`."""

    complete: bool
    steps: list[ChecklistStepResponse]


async def build_setup_checklist() -> SetupChecklistResponse:
    """Return the checklist, for an administrator or an auditor. Raises StillStarting."""
    services = current_services()
    backup_schedule = services.backups.status.schedule
    is_done = {
        ChecklistStep.ISSUER: bool(services.settings.issuers),
        ChecklistStep.DNS: bool(
            services.settings.config.dns_credentials or services.certificates.request_choices.list_usable_providers()
        ),
        ChecklistStep.CERTIFICATE: has_user_certificates(),
        ChecklistStep.HOST: await _has_verified_host(),
        ChecklistStep.NOTIFICATIONS: services.monitoring.notifier.has_receiver_for_all_alerts,
        ChecklistStep.HEARTBEAT: bool(services.settings.config.common.heartbeat_url),
        ChecklistStep.BACKUP: services.backups.status.has_copies_elsewhere,
    }
    # After the setup, a failure is an incident, which must not bring the checklist back.
    is_set_up = is_done[ChecklistStep.CERTIFICATE] and all(
        is_done[step] or step in services.dismissed_checklist_steps
        for step in (ChecklistStep.HOST, ChecklistStep.NOTIFICATIONS)
    )
    failing_entries = {} if is_set_up else _find_failing_entries()
    may_need_dns = any(
        issuer.type == ACME and not issuer.http_challenge for issuer in services.settings.issuers.values()
    )
    works_without_dns = is_done[ChecklistStep.ISSUER] and (is_done[ChecklistStep.CERTIFICATE] or not may_need_dns)
    steps = []
    for step, (title, description) in _TITLES_AND_DESCRIPTIONS.items():
        if step is ChecklistStep.BACKUP and backup_schedule == "not_needed":
            continue
        status: StepStatus = "open"
        if is_done[step] and step not in failing_entries:
            status = "done"
        elif step in services.dismissed_checklist_steps:
            status = "dismissed"
        elif step is ChecklistStep.DNS and works_without_dns and step not in failing_entries:
            status = "not_needed"
        failing = failing_entries.get(step, "") if status == "open" else ""
        text = (
            f"'{failing}' is saved, but does not work. Correct its settings, and test again."
            if failing
            else description
        )
        steps.append(ChecklistStepResponse(step=step, title=title, description=text, status=status, failing=failing))
    return SetupChecklistResponse(complete=all(step.status != "open" for step in steps), steps=steps)


def _find_failing_entries() -> dict[ChecklistStep, str]:
    """Return the first entry of each step whose entries all fail."""
    services = current_services()
    issuers = services.settings.issuers
    failing = {}
    if issuers and all(health and not health.ok for health in map(services.issuer_health.get, issuers)):
        failing[ChecklistStep.ISSUER] = min(issuers)
    credentials = services.settings.config.dns_credentials
    statuses = map(services.issuer_settings.dns_status.get_status, credentials)
    if credentials and all(status and not status.ok for status in statuses):
        failing[ChecklistStep.DNS] = min(credentials)
    return failing


def has_user_certificates() -> bool:
    """Return True if there are certificates other than the server's own."""
    certificates = current_services().certificates.actions
    reserved = certificates.list(CertificateAccessFilter(SERVER_OWNER, own=True))
    return certificates.count_all() > sum(map(is_server_certificate, reserved))


async def _has_verified_host() -> bool:
    """Return True if an agent has seen a service present a managed certificate.

    Old reports and earlier versions count too, so that an incident doesn't bring the checklist back.
    """
    async for host in CooperativeIterator(list(current_services().hosts.reports.all_reports().values())):
        if any(installed.served and installed.served.shown for installed in host.report.certificates):
            return True
    return False


async def change_checklist_steps_with_audit(names: Sequence[str], *, is_dismissed: bool) -> None:
    """As the leader, dismiss steps or show them again. Raises InvalidRequest, Conflict."""
    if not names or not set(names) <= set(ChecklistStep):
        raise InvalidRequest(f"name one or more of the steps {', '.join(ChecklistStep)}", "steps")
    steps = [step for step in ChecklistStep if step in names]
    request = current_request()
    request.set_audit_subject(Ref(kind=ObjectKind.CHECKLIST_STEP, name=", ".join(steps)))
    request.audit_detail = "dismissed" if is_dismissed else "restored"
    await current_services().dismissed_checklist_steps.update(steps, is_dismissed=is_dismissed)
