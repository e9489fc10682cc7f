"""Summarizes each certificate as one row for `status` and `list`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from datetime import datetime

import msgspec
from cryptography.exceptions import UnsupportedAlgorithm
from msgspec.structs import replace

from acme_manager.agent.config.model import ListedCertificate
from acme_manager.agent.files.layout import get_certificate_paths
from acme_manager.agent.run.plan.model import FailedServerQuery, FileState, InstalledFilesState
from acme_manager.agent.run.prepared_run import PreparedRun
from acme_manager.agent.state.model import DeliveryStage, DestinationDeliveryState
from acme_manager.agent.verification.probe import TlsProbeResult
from acme_manager.agent.verification.results import DeploymentVerificationResult
from acme_manager.common.tls_probe.leaf import LeafCertificate
from acme_manager.common.util.pki_files import PkiFile
from acme_manager.domain.alerts.severity import Severity
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.certificates.custody import Renewer
from acme_manager.domain.certificates.version import is_same_version
from acme_manager.domain.dane import build_recommended_tlsa_record
from acme_manager.domain.hosts.installed_crl import InstalledCrl
from acme_manager.domain.renewal.plan import ValidityPeriod, get_validity_period
from acme_manager.domain.renewal.thresholds import EXPIRY_CRITICAL, EXPIRY_WARNING
from acme_manager.domain.text.comma_lists import split_comma_list
from acme_manager.domain.times import SECONDS_PER_DAY, parse_go_time

_NOT_READABLE = "not_readable"
NOT_SERVED = "not_served"
NOT_VERIFIED = "not_verified"


class StatusRow(msgspec.Struct, frozen=True, kw_only=True):
    """One certificate, as `status` and `list` show it; None means unknown or not applicable."""

    certificate: str
    names: Sequence[str] = ()
    missing_names: Sequence[str] | None = None  # of `names`, which the server has left out of its current version
    days_left: int | None = None
    expiry_severity: Severity = Severity.GOOD  # only selects the colour of `days_left`
    next_renewal: str | None = None
    renewed_manually: bool = False  # `next_renewal` is then only the date of the first reminder
    renewal_paused: bool = False
    installed: str | None = None
    served: str | None = None
    verification: str | None = None  # a code for `served`, for scripts
    not_verified: Sequence[str] | None = None  # names, addresses and ports that verification has skipped
    delivered: str | None = None  # to all destinations
    to_do: str | None = None
    error: str | None = None  # a code for `to_do`, for scripts
    tlsa: str | None = None  # the data of the TLSA record for the installed certificate's key


def build_status_row(identity: str, server_certificate: Certificate | None, now: datetime) -> StatusRow:
    """Return a row with the names, expiry and renewal date that the server reports for a certificate."""
    if server_certificate is None:
        return StatusRow(certificate=identity)
    names = [server_certificate.domain, *split_comma_list(server_certificate.san)]
    days_left: int | None = None
    with suppress(ValueError):
        days_left = _days_until(parse_go_time(server_certificate.expires), now)
    validity = get_validity_period(server_certificate)
    due = server_certificate.renewal_due if isinstance(server_certificate, ListedCertificate) else ""
    renewal = due[: len("YYYY-MM-DD")] or None
    return StatusRow(
        certificate=identity,
        names=names,
        missing_names=list(map(str, server_certificate.missing_identifiers)) or None,
        days_left=days_left,
        expiry_severity=_rate_expiry(validity, now) if validity else Severity.GOOD,
        next_renewal=None if server_certificate.renewal_paused else renewal,
        renewal_paused=server_certificate.renewal_paused,
        renewed_manually=server_certificate.renewer is Renewer.PERSON,
    )


def _rate_expiry(validity: ValidityPeriod, now: datetime) -> Severity:
    """Return how near the expiry is, in relation to the lifetime."""
    time_left = validity.end - now
    if time_left < EXPIRY_CRITICAL.compute_lead_time(validity.length):
        return Severity.BAD
    return Severity.WARN if time_left < EXPIRY_WARNING.compute_lead_time(validity.length) else Severity.GOOD


def _days_until(end: datetime, now: datetime) -> int:
    """Return the number of whole days until a time; negative once the time has passed."""
    return int((end - now).total_seconds() // SECONDS_PER_DAY)


def get_deliveries_by_destination(prepared: PreparedRun, identity: str) -> Mapping[str, DestinationDeliveryState]:
    """Return the state of a certificate's delivery to each of its destinations."""
    configured = prepared.context.config.certificates_by_identity.get(identity)
    destinations = configured.destinations if configured is not None else ()
    return {name: prepared.context.state.get_destination_delivery(name, identity) for name in destinations}


def build_status_rows(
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
                get_deliveries_by_destination(prepared, identity), server_certificate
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


def add_crl_expiry_to_row(row: StatusRow, crl: InstalledCrl | None, now: datetime) -> StatusRow:
    """Return the row of an issuer's trust files with the expiry of its CRL; any other row is unchanged."""
    if crl is None:
        return row
    severity = _rate_expiry(ValidityPeriod(crl.issued_at, crl.expires_at), now)
    return replace(row, installed="yes", days_left=_days_until(crl.expires_at, now), expiry_severity=severity)


def _build_row_from_installed_files(prepared: PreparedRun, identity: str) -> StatusRow:
    """Return a row with the names and the expiry of the installed certificate, if it is readable. Blocks."""
    if identity in prepared.plan_input.disk:
        with suppress(OSError, ValueError):
            leaf = LeafCertificate.from_pem_chain(
                get_certificate_paths(prepared.context.common, identity).certificate.read_text()
            )
            now = prepared.context.clock.now()
            entry = prepared.context.state.certificates.get(identity)
            missing_names = sorted(set(entry.missing_names) - leaf.names) if entry else []
            return StatusRow(
                certificate=identity,
                names=sorted([*leaf.names, *missing_names]),
                missing_names=missing_names or None,
                days_left=_days_until(leaf.not_after, now),
                expiry_severity=_rate_expiry(ValidityPeriod(leaf.not_before, leaf.not_after), now),
            )
    return StatusRow(certificate=identity)


def _compute_tlsa_record_data(prepared: PreparedRun, identity: str) -> str | None:
    """Return the data of the TLSA record for the installed certificate, if that is readable. Blocks."""
    if identity in prepared.plan_input.disk:
        with suppress(OSError, ValueError, UnsupportedAlgorithm):
            file = PkiFile.read(get_certificate_paths(prepared.context.common, identity).certificate)
            return str(build_recommended_tlsa_record(file.require_certificates()[0]))
    return None


def _probe_result_to_status_code(result: TlsProbeResult) -> str:
    if result.unverified:
        return NOT_VERIFIED
    if result.ok and result.lacks_chain:
        return NOT_SERVED
    return result.status or NOT_SERVED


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
    damage = describe_file_damage(disk)
    if damage:
        return damage
    if server_certificate is not None and not is_same_version(disk.fingerprint, server_certificate):
        return "outdated"
    return "yes"


def describe_file_damage(disk: InstalledFilesState) -> str:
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
