"""An agent's report about the certificates that are installed on a host, and that the host's services serve."""

from __future__ import annotations

import re
from collections.abc import Iterable
from datetime import datetime
from functools import cache
from typing import Any

import attrs
from cattrs import Converter
from cattrs.gen import make_dict_unstructure_fn

from acme_manager.common.errors import InvalidRequest
from acme_manager.domain.certificates.serials import Serial, normalize_serial
from acme_manager.domain.dane import parse_check_ports
from acme_manager.domain.hosts.automatic_sync import (
    AutomaticChange,
    AutomaticSyncReport,
    PendingName,
    PendingReload,
)
from acme_manager.domain.hosts.facts import ManualStep, ManualStepCode, ServiceFault, ServiceFaultCode
from acme_manager.domain.hosts.installed_crl import InstalledCrl
from acme_manager.domain.hosts.report_limits import (
    LATEST_TIME,
    MAX_SERVICES,
    fit_automatic_sync,
    fit_site,
    fit_text_field,
)
from acme_manager.domain.hosts.sites import (
    MAX_REPORTED_SITES,
    ReportedSite,
    sort_sites_by_urgency,
)

HOST_NAME_PATTERN = re.compile(r"[A-Za-z0-9._:-]{1,253}")
_DESTINATION_VERSION = re.compile(rf"\d\S* on ({HOST_NAME_PATTERN.pattern})")
INVALID_HOST_MESSAGE = "'host' must be a name of 1 to 253 letters, digits and the characters '.', '_', ':', '-'"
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
        return min(datetime.fromisoformat(self.pending_until), self.served.end or LATEST_TIME)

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
            attrs.evolve(service, name=fit_text_field(service.name), check=fit_text_field(service.check))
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
        ordered = sort_sites_by_urgency(map(fit_site, sites))
        reported = tuple(ordered[:MAX_REPORTED_SITES])
        return attrs.evolve(self, sites=reported, omitted_sites=len(ordered) - len(reported))

    def with_automatic_sync(self, status: AutomaticSyncReport) -> AgentHostReport:
        """Return the report with this status of automatic sync, within the limits of a report."""
        return attrs.evolve(self, automatic_sync=fit_automatic_sync(status))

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
    if not HOST_NAME_PATTERN.fullmatch(host):
        raise InvalidRequest(INVALID_HOST_MESSAGE, "host")


def _parse_reported_time(text: str) -> datetime | None:
    """Parse an optional time of a validated report."""
    return datetime.fromisoformat(text) if text else None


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
