"""Collects the state of the configured, installed and served certificates, and how to fix their problems."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from datetime import UTC, datetime

import msgspec
import trio

from acme_manager.agent.config.model import AgentConfig, KeyRenewal, trust_files_identity
from acme_manager.agent.operations.status_rows import (
    StatusRow,
    add_crl_expiry_to_row,
    build_status_rows,
    describe_file_damage,
    get_deliveries_by_destination,
)
from acme_manager.agent.run.apply.installer import rotates_keys
from acme_manager.agent.run.plan.model import FailedServerQuery, StepAction
from acme_manager.agent.run.prepared_run import PreparedRun
from acme_manager.agent.run.runner import COMMAND_FAILED, EMPTY_CONFIGURATION, INCOMPLETE, OK, UNREACHABLE, AgentRunner
from acme_manager.agent.site_changes.model import CertificateChange, SiteComparison
from acme_manager.agent.state.model import AgentState
from acme_manager.agent.trust.trust_store import find_most_urgent_crls, format_crl_expiry_warning
from acme_manager.agent.verification.results import DeploymentVerificationResult
from acme_manager.common.errors import InvalidRequest
from acme_manager.domain.certificates.names import parse_identifier
from acme_manager.domain.dane import HTTPS_PORT, SMTP_PORT, list_tlsa_record_names, parse_check_ports
from acme_manager.domain.hosts.automatic_sync import AutomaticSyncReport
from acme_manager.domain.hosts.sites import SYNC_COMMAND, SiteStatus
from acme_manager.domain.text.name_lists import format_truncated_name_list
from acme_manager.domain.times import format_utc_time

THIS_HOST = "this host"  # the subject of problems that concern no single certificate
_SITE_LABELS = {
    SiteStatus.NEW: "new",
    SiteStatus.NAMES_CHANGED: "names changed",
    SiteStatus.OTHER_FILES: "not on the agent's files",
    SiteStatus.REMOVED: "removed",
}


class HostStatus(msgspec.Struct, frozen=True, kw_only=True):
    """What `status` shows. The mappings are by `StatusRow.certificate`."""

    rows: Sequence[StatusRow]
    to_do: Mapping[str, str]  # the work for an administrator
    tlsa_advice: Mapping[str, Sequence[str]]
    server_error: FailedServerQuery | None
    sync_advice: str  # empty if `sync` would change nothing, and automatic sync is off
    warnings: Sequence[str]  # of the last run
    last_run: str  # a sentence; empty if the agent has never run
    exit_code: int


async def collect_host_status(runner: AgentRunner, names: Collection[str]) -> HostStatus:
    """Return the status of these certificates, or of the whole host. Nothing is changed, and no service is reloaded."""
    async with runner.prepare_run(read_only=True) as prepared:
        context = prepared.context
        state = context.state
        verification = await runner.verifier.verify_deployments(
            context.config,
            prepared.identities_to_verify,
            context.server_time,
            prepared.hook_activity,
            missing_names=state.missing_names,
        )
        to_do = {identity: reason for identity, (_, reason) in prepared.manual_actions.items()}
        comparison = await runner.compare_sites(context, read_only=True)
        to_do = {**_describe_uncovered_names(comparison, verification), **to_do}
        to_do[THIS_HOST] = "; ".join([*_list_host_problems(prepared), *_describe_own_certificates(comparison)])
        crls = {
            trust_files_identity(crl.issuer): crl for crl in await find_most_urgent_crls(context.common.certificate_dir)
        }
        for name, crl in crls.items():
            warning = format_crl_expiry_warning(
                crl,
                context.clock.now(),
                context.config.trusted_issuers,
                agent_stopped=_is_next_run_overdue(state, context.unix_now),
            )
            if warning:
                to_do[name] = warning
        to_do = {subject: text for subject, text in to_do.items() if text}
        subjects = dict.fromkeys([*context.config.certificates_by_identity, *prepared.plan_input.disk, *crls, *to_do])
        selected = [subject for subject in subjects if not names or subject in names]
        rows = await trio.to_thread.run_sync(build_status_rows, prepared, verification, selected, to_do)
        rows = [add_crl_expiry_to_row(row, crls.get(row.certificate), context.clock.now()) for row in rows]
        without_chain = {identity for identity, result in verification.results.items() if result.lacks_chain}
        with_problems = {*to_do, *verification.problems, *without_chain, *_find_damaged_certificates(prepared)}
        server = prepared.plan_input.server
        automatic_sync = await runner.build_automatic_sync_report(context)
        return HostStatus(
            rows=rows,
            to_do=to_do,
            tlsa_advice={
                row.certificate: _list_tlsa_advice(prepared, row, verification.addresses.get(row.certificate, ()))
                for row in rows
            },
            server_error=server if isinstance(server, FailedServerQuery) else None,
            sync_advice=_advise_sync(comparison, automatic_sync),
            warnings=state.warnings,
            last_run=_describe_last_run(state, context.unix_now) if state.ran_at else "",
            exit_code=_compute_status_exit_code(prepared, selected, with_problems, whole_host=not names),
        )


def _describe_uncovered_names(
    comparison: SiteComparison | None, verification: DeploymentVerificationResult
) -> Mapping[str, str]:
    """Return the fix for each certificate that sites use for other names, unless verification has named the fault."""
    failing_names = {
        name for result in verification.results.values() for fault in result.faults for name in fault.sites
    }
    names_by_identity = defaultdict[str, list[str]](list)
    for site in comparison.sites if comparison else ():
        names_by_identity[site.identity] += [name for name in site.uncovered_names if name not in failing_names]
    return {
        identity: (
            f"a site uses this certificate for {format_truncated_name_list(names)}, which the certificate does not "
            f"cover, so clients get a hostname mismatch. To fix this, run `{SYNC_COMMAND}`"
        )
        for identity, names in names_by_identity.items()
        if identity and names
    }


def _describe_own_certificates(comparison: SiteComparison | None) -> Sequence[str]:
    """Return the fix for each site whose unmanaged certificate lacks some of the site's names."""
    return [
        f"the certificate of the site in {site.file} does not cover {format_truncated_name_list(site.uncovered_names)}"
        f": install a certificate for all names, or get a managed one with `{SYNC_COMMAND} {site.uncovered_names[0]}`"
        for site in (comparison.sites if comparison else ())
        if site.uncovered_names and not site.identity
    ]


def _advise_sync(comparison: SiteComparison | None, automatic_sync: AutomaticSyncReport | None) -> str:
    """Return what automatic sync waits for, and the changes of sites that need a person's `sync`."""
    changes = comparison.changes if comparison else ()
    if automatic_sync is None:
        return _describe_site_changes(changes)
    lines = [
        f"automatic sync fails: {automatic_sync.error}" if automatic_sync.error else "automatic sync is on",
        *(f"automatic sync waits until you reload {reload.web_server}" for reload in automatic_sync.pending_reloads),
        *(f"{pending.name} ({pending.state.replace('_', ' ')}): {pending.detail}" for pending in automatic_sync.names),
        _describe_site_changes([change for change in changes if change.dropped_names or change.is_unused]),
    ]
    return "\n".join(filter(None, lines))


def _describe_site_changes(changes: Sequence[CertificateChange]) -> str:
    sites = dict.fromkeys(
        f"{site.names[0]} ({_SITE_LABELS[site.status]})" for change in changes for site in change.sites
    )
    if not sites:
        return ""
    listed = format_truncated_name_list(sites)
    return f"these sites differ from their certificates: {listed}. To see the plan, run `{SYNC_COMMAND}`"


def _compute_status_exit_code(
    prepared: PreparedRun, selected: Collection[str], with_problems: Collection[str], *, whole_host: bool
) -> int:
    state = prepared.context.state
    if isinstance(prepared.plan_input.server, FailedServerQuery):
        return UNREACHABLE
    if state.command_failed and (whole_host or prepared.failed_commands.keys() & selected):
        return COMMAND_FAILED
    if any(subject in with_problems or _has_failed_destination(prepared, subject) for subject in selected):
        return INCOMPLETE
    return OK


def _find_damaged_certificates(prepared: PreparedRun) -> Collection[str]:
    """Return the identities whose files a service may be unable to load until the next run has repaired them."""
    with_planned_change = {step.identity for step in prepared.steps if step.action is not StepAction.KEEP}
    return {
        identity
        for identity, disk in prepared.plan_input.disk.items()
        if identity in with_planned_change and describe_file_damage(disk)
    }


def _has_failed_destination(prepared: PreparedRun, identity: str) -> bool:
    return any(
        delivery.error or delivery.unreachable
        for delivery in get_deliveries_by_destination(prepared, identity).values()
    )


def _list_host_problems(prepared: PreparedRun) -> Sequence[str]:
    state = prepared.context.state
    problems = list(state.problems)
    if _is_next_run_overdue(state, prepared.context.unix_now):
        problems.insert(0, _describe_last_run(state, prepared.context.unix_now))
    if prepared.context.config == AgentConfig():
        problems.append(EMPTY_CONFIGURATION)
    if prepared.loaded.load_error and not any(str(prepared.loaded.load_error) in problem for problem in problems):
        problems.append(
            "the configuration file is invalid, so the last valid configuration stays in use: "
            f"{prepared.loaded.load_error}"
        )
    return problems


def _is_next_run_overdue(state: AgentState, unix_now: float) -> bool:
    return bool(state.ran_at) and state.next_by < unix_now


def _describe_last_run(state: AgentState, unix_now: float) -> str:
    text = f"the last run was at {format_utc_time(datetime.fromtimestamp(state.ran_at, UTC))}"
    if _is_next_run_overdue(state, unix_now):
        text += ", and no further run is scheduled: start the agent (systemctl start acme-manager-client) or its timer"
    return text


def _list_tlsa_advice(prepared: PreparedRun, row: StatusRow, addresses: Sequence[str]) -> Sequence[str]:
    """Return the TLSA records to publish, for a mail server's certificate or a certificate that keeps its key."""
    configured = prepared.context.config.certificates_by_identity.get(row.certificate)
    server = prepared.plan_input.server
    server_certificate = None if isinstance(server, FailedServerQuery) else server.get(row.certificate)
    ports = parse_check_ports(" ".join(configured.check_addresses)) if configured else set()
    if not ports:
        ports = parse_check_ports(" ".join(addresses)) & {SMTP_PORT, HTTPS_PORT}
    keeps_key = (configured and configured.key_renewal is KeyRenewal.KEEP) or (
        server_certificate and server_certificate.reuse_key
    )
    if row.tlsa is None or not (keeps_key or SMTP_PORT in ports):
        return ()
    try:
        names = list_tlsa_record_names(map(parse_identifier, row.names), ports or {SMTP_PORT})
    except InvalidRequest:
        return ()
    lines = [f"{row.certificate}: TLSA record for DANE: {name}. IN TLSA {row.tlsa}" for name in names]
    if lines and not keeps_key and (server_certificate is None or rotates_keys(configured, server_certificate)):
        lines.append(
            f"{row.certificate}: a renewal with a new key invalidates this TLSA record, and DANE senders then refuse "
            "to deliver mail. Before you publish the record, set 'key_renewal: keep' in the certificate's entry"
        )
    return lines
