"""`acme-manager-client status`: shows the configured, installed and served certificates, and how to fix problems."""

from __future__ import annotations

import sys
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from datetime import UTC, datetime

import trio
from cryptography.exceptions import UnsupportedAlgorithm
from msgspec.structs import replace

from acme_manager.agent.config.model import ClientConfig, KeyRenewal
from acme_manager.agent.files.layout import paths_of
from acme_manager.agent.planning import FileState, OnDisk, Unknown
from acme_manager.agent.run import COMMAND_FAILED, EMPTY_CONFIGURATION, INCOMPLETE, OK, UNREACHABLE, Runner, RunView
from acme_manager.agent.state.model import Handover, Notes
from acme_manager.agent.tables import StatusRow, days_until, row_of, show_certificates
from acme_manager.agent.trust_store import expiry_warning, most_urgent_crls, trust_name
from acme_manager.agent.verification.probe import Leaf, ProbeResult
from acme_manager.agent.verification.verifier import Verification
from acme_manager.domain.certificate import Certificate
from acme_manager.domain.installed_crl import InstalledCrl
from acme_manager.domain.names import parse_identifier
from acme_manager.domain.tlsa import SMTP_PORT, owner_names, ports_in_check, record_to_publish
from acme_manager.domain.verification import NameStatus
from acme_manager.errors import InvalidRequest
from acme_manager.util.pki_files import PkiFile

_THIS_HOST = "this host"  # the subject of problems that concern no single certificate
_SEE_BELOW = "see below"
_NOT_SERVED = "not_served"
_NOT_VERIFIED = "not_verified"
_SERVED_LABELS: Mapping[str, str] = {
    NameStatus.CURRENT: "yes",
    NameStatus.OUTDATED: "outdated",
    NameStatus.EXPIRED: "expired",
    NameStatus.FOREIGN: "other certificate",
    _NOT_SERVED: "no",
    _NOT_VERIFIED: "not verified",
}


async def show_status(runner: Runner, names: Collection[str]) -> int:
    """Print the status of these certificates, or of the whole host. Return the exit code that a run would have.

    Nothing is changed, and no service is reloaded.
    """
    async with runner.view() as prepared:
        context = prepared.tools
        state = context.state_file.notes
        verification = await runner.verifier.verify(context.config, prepared.situation.disk, context.server_time)
        to_do = {**prepared.undone, _THIS_HOST: "; ".join(_host_problems(prepared))}
        crls = {trust_name(crl.issuer): crl for crl in await most_urgent_crls(context.config.common.certificate_dir)}
        for name, crl in crls.items():
            warning = expiry_warning(crl, context.clock.now(), agent_stopped=_is_idle(state, context.now))
            if warning:
                to_do[name] = warning
        to_do = {subject: text for subject, text in to_do.items() if text}
        subjects = dict.fromkeys([*context.config.wanted, *prepared.situation.disk, *crls, *to_do])
        selected = [subject for subject in subjects if not names or subject in names]
        rows = await trio.to_thread.run_sync(_rows, prepared, verification, selected, to_do)
        rows = [_with_crl(row, crls.get(row.certificate), context.clock.now()) for row in rows]
        if runner.flags.json:
            show_certificates(rows, as_json=True)
        else:
            _print_table(prepared, rows, to_do)
        if not names:
            sys.stderr.writelines(f"warning: {warning}\n" for warning in state.warnings)
        if state.ran_at:
            print(_last_run(state, context.now), file=sys.stderr)
        return _exit_code(prepared, selected, {*to_do, *verification.problems}, whole_host=not names)


def _exit_code(view: RunView, selected: Collection[str], with_problems: Collection[str], *, whole_host: bool) -> int:
    state = view.tools.state_file.notes
    if isinstance(view.situation.server, Unknown):
        return UNREACHABLE
    if state.command_failed and (whole_host or any(_has_failed_command(state, identity) for identity in selected)):
        return COMMAND_FAILED
    if any(subject in with_problems or _has_failed_destination(view, subject) for subject in selected):
        return INCOMPLETE
    return OK


def _has_failed_command(notes: Notes, identity: str) -> bool:
    deployment = notes.deliveries.get(identity)
    return deployment is not None and bool(deployment.why) and not deployment.next_try


def _has_failed_destination(view: RunView, identity: str) -> bool:
    return any(delivery.why or delivery.unreachable for delivery in _handovers(view, identity).values())


def _handovers(view: RunView, identity: str) -> Mapping[str, Handover]:
    """Return the state of a certificate's delivery to each of its destinations."""
    configured = view.tools.config.wanted.get(identity)
    destinations = configured.destinations if configured is not None else ()
    return {name: view.tools.state_file.notes.handover(name, identity) for name in destinations}


def _host_problems(view: RunView) -> Sequence[str]:
    state = view.tools.state_file.notes
    problems = list(state.problems)
    if _is_idle(state, view.tools.now):
        problems.insert(0, _last_run(state, view.tools.now))
    if view.tools.config == ClientConfig():
        problems.append(EMPTY_CONFIGURATION)
    if view.loaded.invalid and not any(str(view.loaded.invalid) in problem for problem in problems):
        problems.append(
            f"the configuration file is invalid, so the last valid configuration stays in use: {view.loaded.invalid}"
        )
    return problems


def _is_idle(notes: Notes, now: float) -> bool:
    return bool(notes.ran_at) and notes.next_by < now


def _last_run(notes: Notes, now: float) -> str:
    text = f"the last run was at {datetime.fromtimestamp(notes.ran_at, UTC):%Y-%m-%d %H:%M} UTC"
    if _is_idle(notes, now):
        text += ", and no further run is scheduled: start the agent (systemctl start acme-manager-client) or its timer"
    return text


def _rows(
    view: RunView, verification: Verification, subjects: Sequence[str], to_do: Mapping[str, str]
) -> Sequence[StatusRow]:
    """Return the rows with their full texts. Blocks."""
    server = view.situation.server
    on_server = {} if isinstance(server, Unknown) else server
    steps = {step.identity: f"{step.action}: {step.reason}" for step in view.steps}
    results = verification.results
    problems = verification.problems
    rows = []
    for identity in subjects:
        server_certificate = on_server.get(identity)
        base_row = (
            row_of(identity, server_certificate, view.tools.clock.now())
            if server_certificate
            else _row_from_files(view, identity)
        )
        row = replace(
            base_row,
            installed=_installed_state(view.situation.disk.get(identity), server_certificate),
            delivered=_delivery_state(_handovers(view, identity), server_certificate),
            to_do=to_do.get(identity) or steps.get(identity),
            tlsa=_tlsa_data(view, identity),
        )
        if identity in results:
            served = problems.get(identity) or results[identity].why or "yes"
            row = replace(row, served=served, verification=_verification_code(results[identity]))
        rows.append(row)
    return rows


def _with_crl(row: StatusRow, crl: InstalledCrl | None, now: datetime) -> StatusRow:
    """Return the row of an issuer's trust files with the expiry of its CRL; any other row is unchanged."""
    if crl is None:
        return row
    return replace(row, installed="yes", days_left=days_until(crl.expires_at, now))


def _row_from_files(view: RunView, identity: str) -> StatusRow:
    """Return a row with the names and the expiry of the installed certificate, if it is readable. Blocks."""
    if identity in view.situation.disk:
        with suppress(OSError, ValueError):
            leaf = Leaf.installed(paths_of(view.tools.config.common, identity).certificate.read_text())
            days_left = days_until(leaf.ends, view.tools.clock.now())
            return StatusRow(certificate=identity, names=sorted(leaf.names), days_left=days_left)
    return StatusRow(certificate=identity)


def _tlsa_data(view: RunView, identity: str) -> str | None:
    """Return the data of the TLSA record for the installed certificate, if that is readable. Blocks."""
    if identity in view.situation.disk:
        with suppress(OSError, ValueError, UnsupportedAlgorithm):
            file = PkiFile.read(paths_of(view.tools.config.common, identity).certificate)
            return str(record_to_publish(file.require_certificates()[0]))
    return None


def _tlsa_lines(view: RunView, row: StatusRow) -> Sequence[str]:
    """Return the TLSA records to publish, for a mail server's certificate or a certificate that keeps its key."""
    configured = view.tools.config.wanted.get(row.certificate)
    server = view.situation.server
    server_certificate = None if isinstance(server, Unknown) else server.get(row.certificate)
    ports = ports_in_check(configured.check) if configured else set()
    keeps_key = (configured and configured.key_renewal is KeyRenewal.KEEP) or (
        server_certificate and server_certificate.reuse_key
    )
    if row.tlsa is None or not (keeps_key or SMTP_PORT in ports):
        return ()
    try:
        names = owner_names(map(parse_identifier, row.names), ports or {SMTP_PORT})
    except InvalidRequest:
        return ()
    return [f"{row.certificate}: TLSA record for DANE: {name}. IN TLSA {row.tlsa}" for name in names]


def _verification_code(result: ProbeResult) -> str:
    if result.unseen:
        return _NOT_VERIFIED
    return result.status or _NOT_SERVED


def _delivery_state(handovers: Mapping[str, Handover], present: Certificate | None) -> str | None:
    """Return "yes" if all destinations serve the certificate, else the state of the others; None without any."""
    if not handovers:
        return None
    if present is not None:
        handovers = {name: delivery.of(present.fingerprint) for name, delivery in handovers.items()}
    pending = [f"{name}: {delivery.in_words}" for name, delivery in handovers.items() if not delivery.verified]
    return "; ".join(pending) or "yes"


def _installed_state(disk: OnDisk | None, present: Certificate | None) -> str:
    """Return the state of a certificate's files in a word or two."""
    if disk is None or disk.certificate is FileState.MISSING:
        return "no"
    if FileState.UNREADABLE in {disk.certificate, disk.key}:
        return "unreadable"
    if disk.key is FileState.MISSING:
        return "without key"
    if not disk.key_fits:
        return "wrong key"
    if present is not None and disk.fingerprint != present.fingerprint:
        return "outdated"
    return "yes"


def _print_table(view: RunView, rows: Sequence[StatusRow], to_do: Mapping[str, str]) -> None:
    """Print short cells in the table, and explanations and remedies below the table."""
    server = view.situation.server
    details: list[str] = []
    if isinstance(server, Unknown):
        details.append(
            f"names and dates are from the installed files, because the server's list is unavailable: {server.why}"
        )
    table = []
    for row in rows:
        short_row = replace(row, served=_SERVED_LABELS.get(row.verification or ""), verification=None, tlsa=None)
        explanations = [text for text in (row.served, row.delivered) if text not in {None, "yes"}]
        if row.delivered not in {None, "yes"}:
            short_row = replace(short_row, delivered=_SEE_BELOW)
        if row.certificate in to_do:
            explanations.append(to_do[row.certificate])
        if isinstance(server, Unknown):  # the reason of every step is the same error
            short_row = replace(short_row, to_do=None)
        if row.certificate in to_do or row.served not in {None, "yes"}:
            short_row = replace(short_row, to_do=_SEE_BELOW)
        details += [f"{row.certificate}: {text}" for text in explanations]
        details += _tlsa_lines(view, row)
        if row.certificate != _THIS_HOST:
            table.append(short_row)
    show_certificates(table, as_json=False)
    if details:
        print("", *details, sep="\n")
