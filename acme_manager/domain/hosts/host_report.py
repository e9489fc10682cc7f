"""An agent's report about the certificates that are installed on a host, and that the host's services serve."""

from __future__ import annotations

import enum
import re
from collections.abc import Collection, Iterable, Mapping
from datetime import UTC, datetime, timedelta
from functools import cache
from typing import Any

import attrs
from cattrs import Converter
from cattrs.gen import make_dict_unstructure_fn

from acme_manager.common.errors import InvalidRequest, ValidationError, raise_validation_errors
from acme_manager.domain.certificates.serials import Serial, normalize_serial
from acme_manager.domain.dane import parse_check_ports
from acme_manager.domain.hosts.automatic_sync import (
    MAX_PENDING_NAMES,
    MAX_PENDING_RELOADS,
    MAX_REPORTED_CHANGES,
    AutomaticChange,
    AutomaticSyncReport,
    PendingName,
    PendingReload,
)
from acme_manager.domain.hosts.facts import ManualStep, ManualStepCode, ServiceFault, ServiceFaultCode
from acme_manager.domain.hosts.installed_crl import InstalledCrl
from acme_manager.domain.hosts.machine_id import validate_machine_id
from acme_manager.domain.hosts.sites import (
    MAX_REPORTED_SITES,
    MAX_SITE_NAMES,
    ReportedSite,
    sort_sites_by_urgency,
)

MAX_REPORTED_CERTIFICATES = 1000
MAX_REASON_CHARACTERS = 500
MAX_UNMANAGED_CERTIFICATES = 100
MAX_NAMES_CHARACTERS = 1000
MAX_UNDONE_ITEMS = 10
MAX_CRLS = 100
MAX_FAULTS = 20  # of one certificate
MAX_SERVICES = 20  # of one certificate
MAX_VERIFIED_SITES = 250  # of one certificate
MAX_OLD_CLIENT_CERTIFICATES = 100  # of one certificate
MAX_SITES_OR_PORTS = 100  # of one fault
MAX_PENDING_TIME = timedelta(days=7)  # that a destination may take to apply a certificate
_HOST_NAME = re.compile(r"[A-Za-z0-9._:-]{1,253}")
_DESTINATION_VERSION = re.compile(rf"\d\S* on ({_HOST_NAME.pattern})")
_MAX_FIELD_CHARACTERS = 253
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
_LATEST_TIME = datetime.max.replace(tzinfo=UTC)
_INVALID_HOST_MESSAGE = "'host' must be a name of 1 to 253 letters, digits and the characters '.', '_', ':', '-'"
_TRUNCATION_MARK = " [truncated]"


ReportComparisonKey = tuple[object, ...]


@attrs.frozen(kw_only=True)
class ServedCertificateProbe:
    """The certificate that a service presented to the agent's TLS probe. If `ok` is false, `why` is the error.

    If `ok` is true, `why` may report a missing chain, or say what the agent could not verify.

    `at` is the time of the probe, and `not_after` is the certificate's expiry, both in RFC 3339.

    `faults` lists the failing places. Without the field, the server derives the places from `why`.
    """

    ok: bool = False
    why: str = ""
    serial: str = ""
    fingerprint: str = ""
    at: str = ""
    not_after: str = ""
    faults: tuple[ServiceFault, ...] = ()

    def list_faults(self, code: ServiceFaultCode) -> list[ServiceFault]:
        """Return the faults with this code."""
        return [fault for fault in self.faults if fault.code == code]

    def _list_sites(self, code: ServiceFaultCode) -> list[str]:
        return list(dict.fromkeys(site for fault in self.list_faults(code) for site in fault.sites))

    @property
    def shown(self) -> bool:
        """Whether the service presented a certificate that came from this server."""
        return self.ok or bool(self.serial or self.fingerprint)

    @property
    def lacks_name(self) -> bool:
        """Whether the service still has a site for a name that was removed from the installed certificate."""
        return not self.ok and bool(self.list_faults(ServiceFaultCode.NAME_REMOVED))

    @property
    def names_with_wrong_certificate(self) -> list[str]:
        """The sites for which the service presents another certificate."""
        return [] if self.ok else self._list_sites(ServiceFaultCode.WRONG_CERTIFICATE)

    @property
    def removed_names(self) -> list[str]:
        """The names that were removed from this certificate, but for which the service still has a site."""
        return [] if self.ok else self._list_sites(ServiceFaultCode.NAME_REMOVED)

    @property
    def failing_sites(self) -> list[str]:
        """The sites that get another certificate, or whose name was removed from this certificate."""
        return [*self.names_with_wrong_certificate, *self.removed_names]

    @property
    def names_with_faults(self) -> list[str]:
        """The sites that a failed probe names: they get another, an outdated or no certificate."""
        failures = (fault for fault in self.faults if fault.code != ServiceFaultCode.MISSING_CHAIN)
        return [] if self.ok else list(dict.fromkeys(site for fault in failures for site in fault.sites))

    @property
    def names_without_chain(self) -> list[str]:
        """The sites that get the certificate without a valid intermediate."""
        return self._list_sites(ServiceFaultCode.MISSING_CHAIN)

    @property
    def end(self) -> datetime | None:
        """When the presented certificate expires; None if unknown."""
        return _parse_reported_time(self.not_after)

    @property
    def probe_time(self) -> datetime | None:
        """When the agent has probed the service; None if unknown."""
        return _parse_reported_time(self.at)

    @property
    def serial_number(self) -> Serial:
        """The serial number in the form in which serial numbers are compared."""
        return normalize_serial(self.serial)


@attrs.frozen(kw_only=True)
class ReportedService:
    """A service that uses an installed certificate. Its hook may contain secrets, and is never reported.

    `check`, `served` and `unseen` are as for the certificate, but describe only this service. They are omitted for a
    service that the agent does not check, and for a certificate's only service, which has the certificate's results.
    """

    name: str = ""
    check: str = ""
    served: ServedCertificateProbe | None = None
    unseen: str = ""


@attrs.frozen(kw_only=True)
class OldClientCertificate:
    """A certificate that another ACME client has on the host, and that an installed certificate replaces.

    `client` is a name such as `certbot`. `renews` is true if the client is known to still renew the certificate.
    """

    client: str = ""
    serial: str = ""
    renews: bool = False

    @property
    def serial_number(self) -> Serial:
        """The serial number in the form in which serial numbers are compared."""
        return normalize_serial(self.serial)


@attrs.frozen(kw_only=True)
class InstalledCertificate:
    """A certificate that is installed on a host, with the result of the deployment verification.

    - `fingerprint`: the `fingerprint` from the certificate's metadata on the server. Its `leaf_sha256` is accepted too.
    - `serial`, `not_after`: the serial number and the expiry (RFC 3339) of the installed leaf certificate.
    - `installed_at`: the time of installation, in RFC 3339.
    - `check`: the endpoint that the agent probes: `host:port` or `host:port/protocol`.
    - `served`: the result of the probe.
    - `unseen`: why the agent could not verify the deployment; replaces `served`.
    - `listed`: true if the certificate is in the agent's configuration, so the agent would request it again.
    - `only_installs`: true if the agent installs the certificate without requesting it, and follows a rename.
    - `keep_key`: true if the agent's configuration asks to keep the private key at renewals.
    - `extra_names`: if the host has a version that the server has lost, the names that only that version has, separated
      by commas.
    - `pending_until`: for a destination that applies certificates later, the time until which another certificate in
      `served` is no failure, in RFC 3339. A time more than 7 days ahead has no effect.
    - `services`: up to 20 services that use the certificate. The server only displays them: health and alerts follow
      from `served` and `unseen`, which cover all services.
    - `verified_sites`: up to 250 names and ports at which the agent has got the certificate, each as `name:port` or
      `name:port/protocol`. Names that only reach the default site of other names are left out. The server may monitor
      the names that the certificate covers.
    - `old_clients`: up to 100 certificates of other ACME clients on the host that share a name with this certificate.
      Discovery lists their CT log entries as replaced.
    """

    issuer: str = ""
    domain: str = ""
    name: str = ""
    fingerprint: str = ""
    serial: str = ""
    not_after: str = ""
    installed_at: str = ""
    check: str = ""
    served: ServedCertificateProbe | None = None
    unseen: str = ""
    listed: bool = False
    only_installs: bool = False
    keep_key: bool = False
    extra_names: str = ""
    pending_until: str = ""
    services: tuple[ReportedService, ...] = ()
    verified_sites: tuple[str, ...] = ()
    old_clients: tuple[OldClientCertificate, ...] = ()

    @property
    def endpoint(self) -> str:
        """The endpoint that `served` describes. `check` names only the first endpoint, but another one may fail."""
        if not self.check or self.served is None or self.served.ok:
            return self.check
        failing = [(fault.service, port) for fault in self.served.faults for port in fault.ports]
        if not failing or parse_check_ports(self.check).intersection(port for _, port in failing):
            return self.check
        service, port = failing[0]
        return f"{service}:{port}"

    @property
    def end(self) -> datetime | None:
        """When the installed certificate expires; None if unknown."""
        return _parse_reported_time(self.not_after)

    @property
    def expiry_in_use(self) -> datetime | None:
        """When the served certificate expires, or the installed certificate if no probe has seen another one."""
        served = self.served
        if served is None:
            return self.end
        if served.shown and not served.ok:
            return served.end
        return served.end or self.end

    @property
    def pending_deadline(self) -> datetime | None:
        """When a pending delivery becomes a failure: at the latest, when the served certificate expires."""
        if not self.pending_until or self.served is None or self.served.ok:
            return None
        return min(datetime.fromisoformat(self.pending_until), self.served.end or _LATEST_TIME)

    @property
    def never_delivered(self) -> bool:
        """Whether this is a destination that has neither received nor served any version of the certificate."""
        return not self.fingerprint and not (self.served is not None and self.served.shown)

    @property
    def lacks_chain(self) -> bool:
        """Whether a service presented the installed certificate without a valid intermediate."""
        if self.served is None or not self.served.faults:
            return False
        return bool(self.served.list_faults(ServiceFaultCode.MISSING_CHAIN))

    def with_services(self, services: Iterable[ReportedService]) -> InstalledCertificate:
        """Return the entry with its services, within the limits of a report. Failing services come first."""
        ordered = sorted(services, key=lambda service: service.served is None or service.served.ok)
        if len(ordered) == 1:  # the usual case must not double the size of reports
            ordered = [ReportedService(name=ordered[0].name)]
        reported = (
            attrs.evolve(service, name=_fit_text_field(service.name), check=_fit_text_field(service.check))
            for service in ordered[:MAX_SERVICES]
        )
        return attrs.evolve(self, services=tuple(reported))

    def without_facts(self) -> InstalledCertificate:
        """Return the entry with its faults only as a sentence."""
        if self.served is None or not self.served.faults:
            return self
        return attrs.evolve(self, served=attrs.evolve(self.served, faults=()))

    @property
    def id_without_owner(self) -> str:
        """The ID by which sites and manual steps refer to the certificate."""
        return self.name or f"{self.issuer}/{self.domain}"

    def build_certificate_key(self, owner: str) -> str:
        """Return the certificate's key (CertificateId.key)."""
        return f"{owner}/{self.name}" if self.name else f"{owner}/{self.issuer}/{self.domain}"

    def has_version(self, serial: Serial) -> bool:
        """Return True if the host has installed or serves the version with this serial number."""
        return bool(serial) and any(copy.serial_number == serial for copy in (self, self.served) if copy)

    def has_manual_step(self, steps: Iterable[ManualStep], *codes: ManualStepCode) -> bool:
        """Return True if a manual step with one of the codes concerns this certificate."""
        identity = self.id_without_owner
        return any(step.code in codes and step.certificate == identity for step in steps)

    def is_server_version_refused(self, steps: Iterable[ManualStep]) -> bool:
        """Return True if the agent keeps this version, because the server's is older, or its key needs consent."""
        return self.has_manual_step(steps, ManualStepCode.OLDER_VERSION, ManualStepCode.SERVER_KEY)

    @property
    def installation_time(self) -> datetime | None:
        """When the agent has installed the certificate; None if unknown."""
        return _parse_reported_time(self.installed_at)

    @property
    def serial_number(self) -> Serial:
        """The serial number in the form in which serial numbers are compared."""
        return normalize_serial(self.serial)


@attrs.frozen(kw_only=True)
class UnmanagedCertificate:
    """An unmanaged certificate: a service on the host presents it, but the host's agent does not manage it.

    `names` are separated by commas. `not_after` is the expiry, in RFC 3339. `service` is the service's name and port.
    """

    names: str = ""
    serial: str = ""
    not_after: str = ""
    service: str = ""

    @property
    def end(self) -> datetime | None:
        """When the certificate expires; None if unknown."""
        return _parse_reported_time(self.not_after)

    @property
    def serial_number(self) -> Serial:
        """The serial number in the form in which serial numbers are compared."""
        return normalize_serial(self.serial)


@attrs.frozen(kw_only=True)
class AgentHostReport:
    """An agent's report about the certificates on one host.

    - `version`: the agent's version. For a destination, the agent's host follows: `0.4.0 on relay1`. If another host
      already reports under the destination's name, the server lists this destination as `<host>:relay1`.
    - `redelivers`: true for a destination whose agent delivers the certificates again when `/api/v1/events` asks for
      it.
    - `undone`: work that the agent has left for an administrator to do manually, with the reason.
    - `manual_steps`: the facts about each element of `undone`. Without the field, the server derives the facts.
    - `crls`: the CRLs that the agent has installed.
    - `machine_id`: an identifier that is derived from the machine ID and the hardware's UUID. With the token of an
      enrolled host, a second machine with the same name is listed as `<host>:<suffix>`.
    - `sites`: up to 500 sites of the host's web servers, with up to 100 names in each list. Without the field, the
      sites are unknown. The server omits the sites if it lacks the room.
    - `omitted_sites`: the number of further sites, which exceed that limit.
    - `holds_keys`: true if the agent answers the server's requests for CSRs, so that keys can move to its host.
    - `automatic_sync`: the status of automatic sync. Without the field, automatic sync is off.
    """

    host: str = ""
    version: str = ""
    redelivers: bool = False
    certificates: tuple[InstalledCertificate, ...] = ()
    foreign: tuple[UnmanagedCertificate, ...] = ()
    undone: tuple[str, ...] = ()
    crls: tuple[InstalledCrl, ...] = ()
    manual_steps: tuple[ManualStep, ...] = ()
    machine_id: str = ""
    sites: tuple[ReportedSite, ...] | None = None
    omitted_sites: int = 0
    holds_keys: bool = False
    automatic_sync: AutomaticSyncReport | None = None

    @property
    def delivering_host(self) -> str:
        """The host whose agent delivers to this destination; empty if the report is about the agent's own host."""
        return parse_delivering_host(self.version)

    @property
    def has_silent_service(self) -> bool:
        """Whether the agent got no certificate from a service that it has checked before, or is configured to check."""
        checked = (installed for installed in self.certificates if installed.check)
        return any(installed.served is None or not installed.served.shown for installed in checked)

    def with_sites(self, sites: Iterable[ReportedSite]) -> AgentHostReport:
        """Return the report with these sites, within the limits of a report. The most urgent sites come first."""
        ordered = sort_sites_by_urgency(map(_fit_site, sites))
        reported = tuple(ordered[:MAX_REPORTED_SITES])
        return attrs.evolve(self, sites=reported, omitted_sites=len(ordered) - len(reported))

    def with_automatic_sync(self, status: AutomaticSyncReport) -> AgentHostReport:
        """Return the report with this status of automatic sync, within the limits of a report."""
        return attrs.evolve(self, automatic_sync=_fit_automatic_sync(status))

    def without_sites(self) -> AgentHostReport:
        """Return the report with unknown sites, and with only a summary of automatic sync."""
        summary = None if self.automatic_sync is None else self.automatic_sync.summarize()
        return attrs.evolve(self, sites=None, omitted_sites=0, automatic_sync=summary)

    def without_facts(self) -> AgentHostReport:
        """Return a smaller report, whose faults and manual steps the server derives from its sentences."""
        certificates = tuple(installed.without_facts() for installed in self.certificates)
        return attrs.evolve(self, certificates=certificates, manual_steps=())

    def without_services(self) -> AgentHostReport:
        """Return the report with only the combined result of each certificate's services."""
        certificates = tuple(attrs.evolve(installed, services=()) for installed in self.certificates)
        return attrs.evolve(self, certificates=certificates)

    def without_old_clients(self) -> AgentHostReport:
        """Return the report without the certificates of other ACME clients."""
        certificates = tuple(attrs.evolve(installed, old_clients=()) for installed in self.certificates)
        return attrs.evolve(self, certificates=certificates)

    def without_verified_sites(self) -> AgentHostReport:
        """Return the report without the sites, which the server then derives from the names of each certificate."""
        certificates = tuple(attrs.evolve(installed, verified_sites=()) for installed in self.certificates)
        return attrs.evolve(self, certificates=certificates)

    def without_expiry(self) -> AgentHostReport:
        """Return the report without the expiry of installed certificates, which the server then estimates."""
        certificates = tuple(attrs.evolve(installed, not_after="") for installed in self.certificates)
        return attrs.evolve(self, certificates=certificates)

    @property
    def comparison_key(self) -> ReportComparisonKey:
        """The contents without the times of probes, to detect whether a report has changed."""
        certificates = tuple(map(_build_comparison_key, self.certificates))
        return (
            self.host,
            self.version,
            self.redelivers,
            certificates,
            self.foreign,
            self.undone,
            self.crls,
            self.manual_steps,
            self.sites,
            self.omitted_sites,
            self.holds_keys,
            self.automatic_sync,
        )


@cache  # generating the hooks takes 5 ms, and most commands send no report
def _get_converter() -> Converter:
    converter = Converter()
    for report_class in (
        ServiceFault,
        ManualStep,
        ServedCertificateProbe,
        ReportedService,
        OldClientCertificate,
        InstalledCertificate,
        UnmanagedCertificate,
        InstalledCrl,
        ReportedSite,
        PendingReload,
        PendingName,
        AutomaticChange,
        AutomaticSyncReport,
        AgentHostReport,
    ):
        converter.register_unstructure_hook(
            report_class, make_dict_unstructure_fn(report_class, converter, _cattrs_omit_if_default=True)
        )
    return converter


def parse_delivering_host(version: str) -> str:
    """Return the host that a destination's reported version names; empty for the version of any other report."""
    match = _DESTINATION_VERSION.fullmatch(version)
    return match[1] if match else ""


def host_report_to_json(report: AgentHostReport) -> dict[str, Any]:
    """Return the report without fields that have their zero value."""
    record: dict[str, Any] = _get_converter().unstructure(report)
    return record


def validate_host_name(host: str) -> None:
    """Raise InvalidRequest if the host name is invalid."""
    if not _HOST_NAME.fullmatch(host):
        raise InvalidRequest(_INVALID_HOST_MESSAGE, "host")


def validate_host_report(report: AgentHostReport) -> None:
    """Raise InvalidRequest with all validation errors of the report, if it has any."""
    errors: list[ValidationError] = []
    if not _HOST_NAME.fullmatch(report.host):
        errors.append(ValidationError("host", _INVALID_HOST_MESSAGE))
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
    if names != _fit_names(names):
        limits = f"{MAX_SITE_NAMES} names, each with at most {_MAX_FIELD_CHARACTERS} printable characters"
        yield ValidationError(field, f"'{field}' may have at most {limits}")


def _fit_names(names: tuple[str, ...]) -> tuple[str, ...]:
    return tuple(map(_fit_text_field, names[:MAX_SITE_NAMES]))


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
    is_time = text == _fit_text_field(text) and _is_rfc3339_time(text)
    return is_time and datetime.fromisoformat(text).year in _SYNC_TIME_YEARS


def _fit_automatic_sync(status: AutomaticSyncReport) -> AutomaticSyncReport:
    status = status.with_most_urgent_names(MAX_PENDING_NAMES)
    names = (
        attrs.evolve(pending, name=_fit_text_field(pending.name), detail=sanitize_report_text(pending.detail))
        for pending in status.names
    )
    changes = (
        attrs.evolve(change, names=_fit_names(change.names)) for change in status.changes[-MAX_REPORTED_CHANGES:]
    )
    return attrs.evolve(
        status,
        pending_reloads=status.pending_reloads[:MAX_PENDING_RELOADS],
        error=sanitize_report_text(status.error),
        names=tuple(names),
        changes=tuple(changes),
    )


def _fit_site(site: ReportedSite) -> ReportedSite:
    return attrs.evolve(
        site,
        web_server=_fit_text_field(site.web_server),
        certificate=sanitize_report_text(site.certificate),
        names=_fit_names(site.names),
        added_names=_fit_names(site.added_names),
        dropped_names=_fit_names(site.dropped_names),
        uncovered_names=_fit_names(site.uncovered_names),
    )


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
        and not _EARLIEST_CRL_TIME <= datetime.fromisoformat(crl.next_update) <= _LATEST_TIME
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


def _fit_text_field(text: str) -> str:
    text = text[:_MAX_FIELD_CHARACTERS]
    if text.isprintable():
        return text
    return "".join(character if character.isprintable() else "?" for character in text)


def _validate_text_fields(path: str, texts: Mapping[str, str]) -> Iterable[ValidationError]:
    for field, text in texts.items():
        max_length = _MAX_CHARACTERS_BY_FIELD.get(field, _MAX_FIELD_CHARACTERS)
        if len(text) > max_length or not text.isprintable():
            yield ValidationError(path + field, f"'{path}{field}' must have at most {max_length} printable characters")
        elif text and field in _TIME_FIELDS and not _is_rfc3339_time(text):
            yield ValidationError(
                path + field, f"'{path}{field}' must be a time like '2026-11-24T12:00:00Z' (RFC 3339)"
            )


def _parse_reported_time(text: str) -> datetime | None:
    """Parse an optional time of a validated report."""
    return datetime.fromisoformat(text) if text else None


def _is_rfc3339_time(text: str) -> bool:
    try:
        return datetime.fromisoformat(text).tzinfo is not None
    except ValueError:
        return False


def _build_probe_key(served: ServedCertificateProbe | None) -> tuple[object, ...] | None:
    return None if served is None else (served.ok, served.why, served.serial, served.fingerprint, served.faults)


def _build_comparison_key(installed: InstalledCertificate) -> tuple[object, ...]:
    # Written out, because a host may have a thousand certificates.
    services = tuple(
        (service.name, service.check, _build_probe_key(service.served), service.unseen)
        for service in installed.services
    )
    version = installed.fingerprint, installed.serial, installed.not_after, installed.installed_at
    return (
        installed.issuer,
        installed.domain,
        installed.name,
        version,
        installed.check,
        _build_probe_key(installed.served),
        installed.unseen,
        installed.listed,
        installed.only_installs,
        installed.keep_key,
        installed.extra_names,
        installed.pending_until,
        installed.verified_sites,
        installed.old_clients,
        services,
    )


class HostDeploymentStatus(enum.StrEnum):
    """The deployment status of a certificate on a host, ordered from worst to best."""

    REFUSED = "refused"  # the delivery of the current certificate has failed
    OLD_SERVED = "old_served"  # the current certificate is installed, but a service serves another
    NOT_INSTALLED = "not_installed"  # an old certificate is installed
    NOT_SERVED = "not_served"  # the service serves no certificate, or one for other names
    DELETED = "deleted"  # the service serves a certificate that this server no longer has
    ARRIVING = "arriving"  # the current certificate is so new that the host may still be deploying it
    UNSEEN = "unseen"  # the deployment should be verified, but can't be, or has not been for long
    GONE = "gone"  # this server has no such certificate
    INSTALLED = "installed"  # the current certificate, or a removed site's, is installed, and no service serves it
    CURRENT = "current"  # the service serves the current certificate

    @property
    def is_outdated(self) -> bool:
        """Whether an old certificate is in use."""
        return self in _OUTDATED_STATUSES

    @property
    def needs_attention(self) -> bool:
        """Whether an operator should investigate."""
        return self in _PROBLEM_STATUSES

    @property
    def is_unconfirmed(self) -> bool:
        """Whether the host may still depend on an earlier version."""
        return self.needs_attention or self in {HostDeploymentStatus.ARRIVING, HostDeploymentStatus.UNSEEN}


_OUTDATED_STATUSES = {HostDeploymentStatus.REFUSED, HostDeploymentStatus.OLD_SERVED, HostDeploymentStatus.NOT_INSTALLED}
_PROBLEM_STATUSES = {*_OUTDATED_STATUSES, HostDeploymentStatus.NOT_SERVED}


def sanitize_report_text(text: str) -> str:
    """Replace unprintable characters, and truncate the text to the length that a report allows.

    A truncated text ends after a clause if little is lost that way, because a part of a command is another command.
    """
    printable = "".join(character if character.isprintable() else "?" for character in text)
    if len(printable) <= MAX_REASON_CHARACTERS:
        return printable
    truncated = printable[: MAX_REASON_CHARACTERS - len(_TRUNCATION_MARK)]
    clause_end = max(truncated.rfind(". "), truncated.rfind("; "))
    if clause_end > len(truncated) // 2:
        truncated = truncated[:clause_end]
    return truncated + _TRUNCATION_MARK
