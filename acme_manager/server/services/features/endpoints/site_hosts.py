"""Finds the host that has the site of an automatic endpoint, and the sites that no host has any more."""

from __future__ import annotations

from collections import defaultdict

from acme_manager.domain.endpoints.automatic import MonitoredName, VerifiedPort
from acme_manager.domain.hosts.host_report import InstalledCertificate
from acme_manager.server.services.hosts.reports.record import HostReport
from acme_manager.server.services.hosts.reports.verified_sites import has_complete_site_list, parse_verified_sites

_Site = tuple[str, str, int]  # the owner, the name and the port


class SiteHosts:
    """The sites in the hosts' last reports. Add all hosts and their certificates first."""

    def __init__(self) -> None:
        self._enrolled_names: dict[tuple[str, str], str] = {}  # by owner and host name
        self._verifying_hosts = defaultdict[_Site, list[str]](list)
        self._failing_hosts = defaultdict[_Site, list[str]](list)
        self._certificates_with_unknown_sites = set[str]()
        self._ports_without_sites = set[tuple[str, int]]()  # by certificate key; a mail server is asked for one name

    def add_host(self, host: HostReport, enrolled_name: str) -> None:
        """Add a host, which may have no certificate."""
        self._enrolled_names[host.owner, host.report.host] = enrolled_name
        self._enrolled_names.setdefault((host.owner, enrolled_name), enrolled_name)

    def add_certificate(self, host: HostReport, installed: InstalledCertificate, *, is_outdated: bool) -> None:
        """Add the sites of one entry of a host's report. With `is_outdated`, the host lacks the current version."""
        certificate_key = installed.build_certificate_key(host.owner)
        is_unused = installed.served is None and not installed.unseen
        if not (is_unused or has_complete_site_list(installed)):
            self._certificates_with_unknown_sites.add(certificate_key)
        for site in parse_verified_sites(installed):
            self._verifying_hosts[host.owner, site.host, site.port].append(host.report.host)
            if is_outdated:
                self._failing_hosts[host.owner, site.host, site.port].append(host.report.host)
            if site.application_protocol:
                self._ports_without_sites.add((certificate_key, site.port))
        faults = installed.served.faults if installed.served else ()
        for fault in faults:
            for name in fault.sites:
                for port in fault.ports:
                    self._failing_hosts[host.owner, name, port].append(host.report.host)

    def get_enrolled_name(self, owner: str, host_name: str) -> str:
        """Return the name toward whose limit the sites of an added host count."""
        return self._enrolled_names[owner, host_name]

    def find_host(self, name: MonitoredName, verified: VerifiedPort) -> str:
        """Return the host that has a site, preferably with a fault there; empty if no report names the site."""
        site = (name.owner, name.name, verified.port)
        hosts = self._failing_hosts.get(site) or self._verifying_hosts.get(site)
        if not hosts:
            return ""
        return verified.host_name if verified.host_name in hosts else hosts[0]

    def is_gone(self, name: MonitoredName, verified: VerifiedPort) -> bool:
        """Return True if the reports show that a site was deleted. A host that has left the list shows nothing."""
        return (
            (name.owner, verified.host_name) in self._enrolled_names
            and not self.find_host(name, verified)
            and name.certificate not in self._certificates_with_unknown_sites
            and (name.certificate, verified.port) not in self._ports_without_sites
        )
