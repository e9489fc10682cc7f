"""`acme-manager-client status`: shows the configured, installed and served certificates, and how to fix problems."""

from __future__ import annotations

import sys
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from datetime import UTC, datetime

import trio
from cryptography.exceptions import UnsupportedAlgorithm
from msgspec.structs import replace

from acme_manager.agent.cli.tables import StatusRow, build_status_row, days_until, print_certificate_table
from acme_manager.agent.config.model import AgentConfig, KeyRenewal, trust_files_identity
from acme_manager.agent.files.layout import get_certificate_paths
from acme_manager.agent.run.apply.installer import rotates_keys
from acme_manager.agent.run.plan.model import FailedServerQuery, FileState, InstalledFilesState, StepAction
from acme_manager.agent.run.prepared_run import PreparedRun
from acme_manager.agent.run.runner import COMMAND_FAILED, EMPTY_CONFIGURATION, INCOMPLETE, OK, UNREACHABLE, AgentRunner
from acme_manager.agent.state.model import AgentState, DeliveryStage, DestinationDeliveryState
from acme_manager.agent.trust.trust_store import find_most_urgent_crls, format_crl_expiry_warning
from acme_manager.agent.verification.probe import TlsProbeResult
from acme_manager.agent.verification.results import DeploymentVerificationResult
from acme_manager.common.errors import InvalidRequest
from acme_manager.common.tls_probe.leaf import LeafCertificate
from acme_manager.common.util.pki_files import PkiFile
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.certificates.names import parse_identifier
from acme_manager.domain.certificates.version import is_same_version
from acme_manager.domain.dane import (
    HTTPS_PORT,
    SMTP_PORT,
    build_recommended_tlsa_record,
    list_tlsa_record_names,
    parse_check_ports,
)
from acme_manager.domain.hosts.installed_crl import InstalledCrl
from acme_manager.domain.hosts.verification import ServedNameStatus
from acme_manager.domain.times import format_utc_time

_THIS_HOST = "this host"  # the subject of problems that concern no single certificate
_SEE_BELOW = "see below"
_NOT_READABLE = "not_readable"
_NOT_SERVED = "not_served"
_NOT_VERIFIED = "not_verified"
_SERVED_LABELS: Mapping[str, str] = {
    ServedNameStatus.CURRENT: "yes",
    ServedNameStatus.OUTDATED: "outdated",
    ServedNameStatus.EXPIRED: "expired",
    ServedNameStatus.FOREIGN: "other certificate",
    _NOT_SERVED: "no",
    _NOT_VERIFIED: "not verified",
}


async def show_status(runner: AgentRunner, names: Collection[str]) -> int:
    """Print the status of these certificates, or of the whole host. Return the exit code.

    Nothing is changed, and no service is reloaded.
    """
    async with runner.prepare_run(read_only=True) as prepared:
        context = prepared.context
        state = context.state
        verification = await runner.verifier.verify_deployments(
            context.config, prepared.identities_to_verify, context.server_time, prepared.hook_activity
        )
        to_do = {identity: reason for identity, (_, reason) in prepared.manual_actions.items()}
        to_do[_THIS_HOST] = "; ".join(_list_host_problems(prepared))
        crls = {
            trust_files_identity(crl.issuer): crl for crl in await find_most_urgent_crls(context.common.certificate_dir)
        }
        for name, crl in crls.items():
            warning = format_crl_expiry_warning(
                crl, context.clock.now(), agent_stopped=_is_next_run_overdue(state, context.unix_now)
            )
            if warning:
                to_do[name] = warning
        to_do = {subject: text for subject, text in to_do.items() if text}
        subjects = dict.fromkeys([*context.config.certificates_by_identity, *prepared.plan_input.disk, *crls, *to_do])
        selected = [subject for subject in subjects if not names or subject in names]
        rows = await trio.to_thread.run_sync(_build_status_rows, prepared, verification, selected, to_do)
        rows = [_add_crl_expiry_to_row(row, crls.get(row.certificate), context.clock.now()) for row in rows]
        if runner.flags.json:
            print_certificate_table(rows, as_json=True)
        else:
            _print_status_table(prepared, verification, rows, to_do)
        if not names:
            sys.stderr.writelines(f"warning: {warning}\n" for warning in state.warnings)
        if state.ran_at:
            print(_describe_last_run(state, context.unix_now), file=sys.stderr)
        without_chain = {identity for identity, result in verification.results.items() if result.lacks_chain}
        with_problems = {*to_do, *verification.problems, *without_chain, *_find_damaged_certificates(prepared)}
        return _compute_status_exit_code(prepared, selected, with_problems, whole_host=not names)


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
        if identity in with_planned_change and _describe_file_damage(disk)
    }


def _has_failed_destination(prepared: PreparedRun, identity: str) -> bool:
    return any(
        delivery.why or delivery.unreachable for delivery in _get_deliveries_by_destination(prepared, identity).values()
    )


def _get_deliveries_by_destination(prepared: PreparedRun, identity: str) -> Mapping[str, DestinationDeliveryState]:
    """Return the state of a certificate's delivery to each of its destinations."""
    configured = prepared.context.config.certificates_by_identity.get(identity)
    destinations = configured.destinations if configured is not None else ()
    return {name: prepared.context.state.get_destination_delivery(name, identity) for name in destinations}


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


def _build_status_rows(
    prepared: PreparedRun, verification: DeploymentVerificationResult, subjects: Sequence[str], to_do: Mapping[str, str]
) -> Sequence[StatusRow]:
    """Return the rows with their full texts. Blocks."""
    server = prepared.plan_input.server
    on_server = {} if isinstance(server, FailedServerQuery) else server
    steps = {step.identity: f"{step.action}: {step.reason}" for step in prepared.steps}
    results = verification.results
    problems = verification.problems
    rows = []
    for identity in subjects:
        server_certificate = on_server.get(identity)
        base_row = (
            build_status_row(identity, server_certificate, prepared.context.clock.now())
            if server_certificate
            else _build_row_from_installed_files(prepared, identity)
        )
        row = replace(
            base_row,
            installed=_summarize_installed_files(prepared.plan_input.disk.get(identity), server_certificate),
            delivered=_summarize_destination_deliveries(
                _get_deliveries_by_destination(prepared, identity), server_certificate
            ),
            to_do=to_do.get(identity) or steps.get(identity),
            tlsa=_compute_tlsa_record_data(prepared, identity),
        )
        configured = prepared.context.config.certificates_by_identity.get(identity)
        if configured and configured.install and not (server_certificate or isinstance(server, FailedServerQuery)):
            row = replace(row, error=_NOT_READABLE)
        if identity in results:
            served = problems.get(identity) or results[identity].message or "yes"
            row = replace(row, served=served, verification=_probe_result_to_status_code(results[identity]))
        notes = results[identity].notes if identity in results else verification.skipped.get(identity)
        rows.append(replace(row, not_verified=notes or None))
    return rows


def _add_crl_expiry_to_row(row: StatusRow, crl: InstalledCrl | None, now: datetime) -> StatusRow:
    """Return the row of an issuer's trust files with the expiry of its CRL; any other row is unchanged."""
    if crl is None:
        return row
    return replace(row, installed="yes", days_left=days_until(crl.expires_at, now))


def _build_row_from_installed_files(prepared: PreparedRun, identity: str) -> StatusRow:
    """Return a row with the names and the expiry of the installed certificate, if it is readable. Blocks."""
    if identity in prepared.plan_input.disk:
        with suppress(OSError, ValueError):
            leaf = LeafCertificate.from_pem_chain(
                get_certificate_paths(prepared.context.common, identity).certificate.read_text()
            )
            days_left = days_until(leaf.ends, prepared.context.clock.now())
            return StatusRow(certificate=identity, names=sorted(leaf.names), days_left=days_left)
    return StatusRow(certificate=identity)


def _compute_tlsa_record_data(prepared: PreparedRun, identity: str) -> str | None:
    """Return the data of the TLSA record for the installed certificate, if that is readable. Blocks."""
    if identity in prepared.plan_input.disk:
        with suppress(OSError, ValueError, UnsupportedAlgorithm):
            file = PkiFile.read(get_certificate_paths(prepared.context.common, identity).certificate)
            return str(build_recommended_tlsa_record(file.require_certificates()[0]))
    return None


def _format_tlsa_records(prepared: PreparedRun, row: StatusRow, addresses: Sequence[str]) -> Sequence[str]:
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


def _probe_result_to_status_code(result: TlsProbeResult) -> str:
    if result.unverified:
        return _NOT_VERIFIED
    if result.ok and result.lacks_chain:
        return _NOT_SERVED
    return result.status or _NOT_SERVED


def _summarize_destination_deliveries(
    deliveries: Mapping[str, DestinationDeliveryState], server_certificate: Certificate | None
) -> str | None:
    """Return "yes" if all destinations serve the certificate, else the state of the others; None without any."""
    if not deliveries:
        return None
    pending = []
    for name, delivery in deliveries.items():
        if server_certificate is not None and not is_same_version(delivery.offered.fingerprint, server_certificate):
            pending.append(f"{name}: {DeliveryStage.DUE}")
        elif delivery.chain_problem or not delivery.verified:
            pending.append(f"{name}: {delivery.status_text}")
    return "; ".join(pending) or "yes"


def _summarize_installed_files(disk: InstalledFilesState | None, server_certificate: Certificate | None) -> str:
    """Return the state of a certificate's files in a word or two."""
    if disk is None or disk.certificate is FileState.MISSING:
        return "no"
    damage = _describe_file_damage(disk)
    if damage:
        return damage
    if server_certificate is not None and not is_same_version(disk.fingerprint, server_certificate):
        return "outdated"
    return "yes"


def _describe_file_damage(disk: InstalledFilesState) -> str:
    """Return what is wrong with a certificate's files; empty if the files are intact or not installed."""
    if disk.certificate is FileState.MISSING:
        return ""
    if disk.link_damage:
        return "damaged"
    if FileState.UNREADABLE in {disk.certificate, disk.key}:
        return "unreadable"
    if disk.key is FileState.MISSING:
        return "without key"
    if not disk.key_matches:
        return "wrong key"
    return ""


def _print_status_table(
    prepared: PreparedRun,
    verification: DeploymentVerificationResult,
    rows: Sequence[StatusRow],
    to_do: Mapping[str, str],
) -> None:
    """Print short cells in the table, and explanations and remedies below the table."""
    server = prepared.plan_input.server
    details: list[str] = []
    if isinstance(server, FailedServerQuery):
        details.append(
            f"names and dates are from the installed files, because the server's list is unavailable: {server.reason}"
        )
    table = []
    for row in rows:
        short_row = replace(
            row,
            served=_SERVED_LABELS.get(row.verification or ""),
            verification=None,
            not_verified=None,
            tlsa=None,
            error=None,
        )
        explanations = [text for text in (row.served, row.delivered) if text not in {None, "yes"}]
        explanations += row.not_verified or ()
        if row.delivered not in {None, "yes"}:
            short_row = replace(short_row, delivered=_SEE_BELOW)
        if row.certificate in to_do:
            explanations.append(to_do[row.certificate])
        if isinstance(server, FailedServerQuery):  # the reason of every step is the same error
            short_row = replace(short_row, to_do=None)
        if row.certificate in to_do or row.served not in {None, "yes"}:
            short_row = replace(short_row, to_do=_SEE_BELOW)
        details += [f"{row.certificate}: {text}" for text in explanations]
        details += _format_tlsa_records(prepared, row, verification.addresses.get(row.certificate, ()))
        if row.certificate != _THIS_HOST:
            table.append(short_row)
    print_certificate_table(table, as_json=False)
    if details:
        print("", *details, sep="\n")
