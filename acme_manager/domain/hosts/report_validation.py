"""Validates a host's report. All of its texts and lists are untrusted."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from datetime import UTC, datetime

import attrs

from acme_manager.common.errors import ValidationError, raise_validation_errors
from acme_manager.domain.hosts.automatic_sync import (
    MAX_PENDING_NAMES,
    MAX_PENDING_RELOADS,
    MAX_REPORTED_CHANGES,
    AutomaticSyncReport,
)
from acme_manager.domain.hosts.facts import ServiceFault
from acme_manager.domain.hosts.host_report import (
    HOST_NAME_PATTERN,
    INVALID_HOST_MESSAGE,
    AgentHostReport,
    InstalledCertificate,
    ReportedService,
)
from acme_manager.domain.hosts.installed_crl import InstalledCrl
from acme_manager.domain.hosts.machine_id import validate_machine_id
from acme_manager.domain.hosts.report_limits import (
    LATEST_TIME,
    MAX_CRLS,
    MAX_FAULTS,
    MAX_FIELD_CHARACTERS,
    MAX_NAMES_CHARACTERS,
    MAX_OLD_CLIENT_CERTIFICATES,
    MAX_REASON_CHARACTERS,
    MAX_REPORTED_CERTIFICATES,
    MAX_SERVICES,
    MAX_SITES_OR_PORTS,
    MAX_UNDONE_ITEMS,
    MAX_UNMANAGED_CERTIFICATES,
    MAX_VERIFIED_SITES,
    fit_names,
    fit_text_field,
)
from acme_manager.domain.hosts.sites import (
    MAX_REPORTED_SITES,
    MAX_SITE_NAMES,
)

_MAX_CHARACTERS_BY_FIELD = {
    "why": MAX_REASON_CHARACTERS,
    "unseen": MAX_REASON_CHARACTERS,
    "message": MAX_REASON_CHARACTERS,
    "topic": MAX_REASON_CHARACTERS,
    "detail": MAX_REASON_CHARACTERS,
    "error": MAX_REASON_CHARACTERS,
    "certificate": MAX_REASON_CHARACTERS,
    "service": MAX_REASON_CHARACTERS,
    "sites": MAX_REASON_CHARACTERS,
    "verified_sites": MAX_REASON_CHARACTERS,
    "names": MAX_NAMES_CHARACTERS,
    "extra_names": MAX_NAMES_CHARACTERS,
}
_TIME_FIELDS = frozenset({"installed_at", "at", "not_after", "this_update", "next_update", "pending_until"})
_SYNC_TIME_FIELDS = frozenset({"at", "since", "error_since", "retry_at"})
_SYNC_TIME_YEARS = range(1970, 9000)  # the server adds delays to these times
_EARLIEST_CRL_TIME = datetime(1950, 1, 1, tzinfo=UTC)  # X.509 has no earlier times


def validate_host_report(report: AgentHostReport) -> None:
    """Raise InvalidRequest with all validation errors of the report, if it has any."""
    errors: list[ValidationError] = []
    if not HOST_NAME_PATTERN.fullmatch(report.host):
        errors.append(ValidationError("host", INVALID_HOST_MESSAGE))
    errors += _validate_text_fields("", {"version": report.version})
    if len(report.certificates) > MAX_REPORTED_CERTIFICATES:
        count = len(report.certificates)
        errors.append(
            ValidationError(
                "certificates", f"'certificates' has {count} elements; at most {MAX_REPORTED_CERTIFICATES} are allowed"
            )
        )
    else:
        for index, installed in enumerate(report.certificates):
            errors += _validate_installed_certificate(installed, f"certificates/{index}/")
    if len(report.foreign) > MAX_UNMANAGED_CERTIFICATES:
        errors.append(
            ValidationError(
                "foreign",
                f"'foreign' has more than {MAX_UNMANAGED_CERTIFICATES} elements: an agent's report may list at most "
                f"{MAX_UNMANAGED_CERTIFICATES} unmanaged certificates, so send fewer",
            )
        )
    for index, unmanaged in enumerate(report.foreign[:MAX_UNMANAGED_CERTIFICATES]):
        errors += _validate_text_fields(f"foreign/{index}/", attrs.asdict(unmanaged))
    if len(report.undone) > MAX_UNDONE_ITEMS:
        errors.append(
            ValidationError(
                "undone",
                f"'undone' has more than {MAX_UNDONE_ITEMS} elements: an agent's report may list at most "
                f"{MAX_UNDONE_ITEMS} rolled-back installations, so send fewer",
            )
        )
    for index, reason in enumerate(report.undone[:MAX_UNDONE_ITEMS]):
        errors += _validate_text_fields(f"undone/{index}/", {"why": reason})
    errors += _validate_manual_steps(report)
    if len(report.crls) > MAX_CRLS:
        errors.append(
            ValidationError(
                "crls",
                f"'crls' has more than {MAX_CRLS} elements: an agent's report may list at most {MAX_CRLS} "
                "installed CRLs, so send only those that expire first",
            )
        )
    for index, crl in enumerate(report.crls[:MAX_CRLS]):
        errors += _validate_installed_crl(crl, f"crls/{index}/")
    errors += _validate_sites(report)
    errors += _validate_automatic_sync(report.automatic_sync, "automatic_sync/")
    raise_validation_errors(errors)
    validate_machine_id(report.machine_id)


def _validate_sites(report: AgentHostReport) -> Iterable[ValidationError]:
    if report.omitted_sites < 0:
        yield ValidationError("omitted_sites", "'omitted_sites' must not be negative")
    sites = report.sites or ()
    if len(sites) > MAX_REPORTED_SITES:
        yield ValidationError("sites", f"'sites' has {len(sites)} elements; at most {MAX_REPORTED_SITES} are allowed")
        return
    for index, site in enumerate(sites):
        yield from _validate_text_fields(f"sites/{index}/", _select_text_fields(site))
        for list_name, names in site.name_lists.items():
            yield from _validate_names(names, f"sites/{index}/{list_name}")


def _validate_names(names: tuple[str, ...], field: str) -> Iterable[ValidationError]:
    if names != fit_names(names):
        limits = f"{MAX_SITE_NAMES} names, each with at most {MAX_FIELD_CHARACTERS} printable characters"
        yield ValidationError(field, f"'{field}' may have at most {limits}")


def _validate_automatic_sync(status: AutomaticSyncReport | None, path: str) -> Iterable[ValidationError]:
    if status is None:
        return
    yield from _validate_sync_texts(status, path, required=("error_since",) if status.error else ())
    if status.omitted_names < 0:
        yield ValidationError(f"{path}omitted_names", f"'{path}omitted_names' must not be negative")
    lists: tuple[tuple[str, Collection[attrs.AttrsInstance], int, tuple[str, ...]], ...] = (
        (f"{path}pending_reloads", status.pending_reloads, MAX_PENDING_RELOADS, ("web_server", "since")),
        (f"{path}names", status.names, MAX_PENDING_NAMES, ("name", "state", "since")),
        (f"{path}changes", status.changes, MAX_REPORTED_CHANGES, ("id", "at", "kind")),
    )
    for field, parts, max_parts, required in lists:
        if len(parts) > max_parts:
            yield ValidationError(field, f"'{field}' has {len(parts)} elements; at most {max_parts} are allowed")
            continue
        for index, part in enumerate(parts):
            yield from _validate_sync_texts(part, f"{field}/{index}/", required=required)
    for index, change in enumerate(status.changes[:MAX_REPORTED_CHANGES]):
        yield from _validate_names(change.names, f"{path}changes/{index}/names")


def _validate_sync_texts(part: attrs.AttrsInstance, path: str, required: Collection[str]) -> Iterable[ValidationError]:
    for field, text in _select_text_fields(part).items():
        if not text and field in required:
            yield ValidationError(path + field, f"'{path}{field}' is missing")
        elif not text or field not in _SYNC_TIME_FIELDS:
            yield from _validate_text_fields(path, {field: text})
        elif not _is_sync_time(text):
            yield ValidationError(
                path + field, f"'{path}{field}' must be a time like '2026-11-24T12:00:00Z' (RFC 3339)"
            )


def _is_sync_time(text: str) -> bool:
    is_time = text == fit_text_field(text) and _is_rfc3339_time(text)
    return is_time and datetime.fromisoformat(text).year in _SYNC_TIME_YEARS


def _validate_manual_steps(report: AgentHostReport) -> Iterable[ValidationError]:
    if report.manual_steps and len(report.manual_steps) != len(report.undone):
        yield ValidationError("manual_steps", "'manual_steps' must have one element for each element of 'undone'")
    for index, step in enumerate(report.manual_steps[:MAX_UNDONE_ITEMS]):
        yield from _validate_text_fields(f"manual_steps/{index}/", _select_text_fields(step))


def _validate_faults(faults: Collection[ServiceFault], path: str) -> Iterable[ValidationError]:
    if len(faults) > MAX_FAULTS:
        yield ValidationError(path, f"'{path}' has {len(faults)} elements; at most {MAX_FAULTS} are allowed")
        return
    for index, fault in enumerate(faults):
        field = f"{path}/{index}"
        if max(len(fault.sites), len(fault.ports)) > MAX_SITES_OR_PORTS:
            yield ValidationError(field, f"'{field}' may have at most {MAX_SITES_OR_PORTS} sites, and as many ports")
            continue
        yield from _validate_text_fields(f"{field}/", _select_text_fields(fault))
        for site in fault.sites:
            yield from _validate_text_fields(f"{field}/", {"sites": site})


def _select_text_fields(part: attrs.AttrsInstance) -> Mapping[str, str]:
    return attrs.asdict(part, filter=lambda _, value: isinstance(value, str))


def _validate_installed_crl(crl: InstalledCrl, path: str) -> Iterable[ValidationError]:
    texts = {"issuer": crl.issuer, "this_update": crl.this_update, "next_update": crl.next_update}
    for field, text in texts.items():
        if not text:
            yield ValidationError(path + field, f"'{path}{field}' is missing")
    yield from _validate_text_fields(path, texts)
    if (
        _is_rfc3339_time(crl.next_update)
        and not _EARLIEST_CRL_TIME <= datetime.fromisoformat(crl.next_update) <= LATEST_TIME
    ):
        yield ValidationError(f"{path}next_update", f"'{path}next_update' must be in the years 1950 to 9999")


def _validate_installed_certificate(installed: InstalledCertificate, path: str) -> Iterable[ValidationError]:
    if not installed.name and not (installed.issuer and installed.domain):
        missing = "domain" if installed.issuer else "issuer"
        yield ValidationError(path + missing, f"'{path}{missing}' is missing: specify 'issuer' and 'domain', or 'name'")
    yield from _validate_texts_and_probe(installed, path)
    yield from _validate_services(installed.services, f"{path}services")
    if len(installed.verified_sites) > MAX_VERIFIED_SITES:
        field = f"{path}verified_sites"
        yield ValidationError(field, f"'{field}' may have at most {MAX_VERIFIED_SITES} elements: send fewer")
    for site in installed.verified_sites[:MAX_VERIFIED_SITES]:
        yield from _validate_text_fields(path, {"verified_sites": site})
    if len(installed.old_clients) > MAX_OLD_CLIENT_CERTIFICATES:
        field = f"{path}old_clients"
        yield ValidationError(field, f"'{field}' may have at most {MAX_OLD_CLIENT_CERTIFICATES} elements: send fewer")
    for index, old in enumerate(installed.old_clients[:MAX_OLD_CLIENT_CERTIFICATES]):
        yield from _validate_text_fields(f"{path}old_clients/{index}/", _select_text_fields(old))


def _validate_services(services: Collection[ReportedService], path: str) -> Iterable[ValidationError]:
    if len(services) > MAX_SERVICES:
        yield ValidationError(path, f"'{path}' has {len(services)} elements; at most {MAX_SERVICES} are allowed")
        return
    for index, service in enumerate(services):
        if not service.name:
            yield ValidationError(f"{path}/{index}/name", f"'{path}/{index}/name' is missing")
        yield from _validate_texts_and_probe(service, f"{path}/{index}/")


def _validate_texts_and_probe(part: InstalledCertificate | ReportedService, path: str) -> Iterable[ValidationError]:
    yield from _validate_text_fields(path, _select_text_fields(part))
    if part.served is not None:
        yield from _validate_text_fields(f"{path}served/", _select_text_fields(part.served))
        yield from _validate_faults(part.served.faults, f"{path}served/faults")


def _validate_text_fields(path: str, texts: Mapping[str, str]) -> Iterable[ValidationError]:
    for field, text in texts.items():
        max_length = _MAX_CHARACTERS_BY_FIELD.get(field, MAX_FIELD_CHARACTERS)
        if len(text) > max_length or not text.isprintable():
            yield ValidationError(path + field, f"'{path}{field}' must have at most {max_length} printable characters")
        elif text and field in _TIME_FIELDS and not _is_rfc3339_time(text):
            yield ValidationError(
                path + field, f"'{path}{field}' must be a time like '2026-11-24T12:00:00Z' (RFC 3339)"
            )


def _is_rfc3339_time(text: str) -> bool:
    try:
        return datetime.fromisoformat(text).tzinfo is not None
    except ValueError:
        return False
