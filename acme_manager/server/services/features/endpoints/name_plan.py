"""Computes the monitored names that follow from the certificates and the hosts' reports. Nothing is written."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from contextlib import suppress

from msgspec.structs import replace

from acme_manager.common.errors import InvalidRequest
from acme_manager.common.tls_probe.target import STARTTLS_PROTOCOL_BY_PORT, ProbeTarget, parse_probe_target
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.certificates.names import collect_certificate_names, is_single_dns_name
from acme_manager.domain.certificates.wildcards import is_name_covered
from acme_manager.domain.endpoints.automatic import MonitoredName, VerifiedPort, build_name_key
from acme_manager.domain.hosts.host_report import InstalledCertificate
from acme_manager.domain.limits.sizes import (
    MAX_AUTOMATIC_ENDPOINTS_PER_HOST,
    MAX_AUTOMATIC_ENDPOINTS_PER_NAME,
    MAX_ENDPOINTS,
    MAX_ENDPOINTS_PER_OWNER,
)
from acme_manager.server.services.features.endpoints.site_hosts import SiteHosts
from acme_manager.server.services.hosts.reports.verified_sites import parse_verified_sites


class NamePlan:
    """Call `keep` for every stored name, then `add_sites` for every reported certificate, and then `finish`."""

    def __init__(self, site_hosts: SiteHosts) -> None:
        self._site_hosts = site_hosts
        self.names: dict[str, MonitoredName] = {}  # by key
        self.over_limit = set[tuple[str, int]]()  # the key and port of each verified site that gets no endpoint
        self._total = 0
        self._count_by_owner = Counter[str]()
        self._count_by_host = Counter[tuple[str, str]]()
        self._uncovered_keys = set[str]()
        self._names_by_certificate: dict[str, set[str]] = {}

    def keep(self, stored: MonitoredName, certificate: Certificate | None) -> None:
        """Take over a stored name. `certificate` has the name's certificate UID, and may have another ID by now."""
        if certificate is None or not self._covers(certificate, stored.name):
            if stored.key not in self.names:
                self._uncovered_keys.add(stored.key)
            kept = stored
        else:
            kept = replace(stored, owner=certificate.owner, certificate=certificate.key)
            self._uncovered_keys.discard(kept.key)
        other = self.names.get(kept.key)
        if other is not None:  # the certificate was transferred to an owner who has the name too
            kept = _merge_names(kept, other) if kept is not stored else _merge_names(other, kept)
        self.names[kept.key] = replace(kept, is_paused=False)
        for verified in kept.ports:
            self._count(kept.owner, verified.reported_by)

    def add_sites(self, host: str, installed: InstalledCertificate, certificate: Certificate) -> None:
        """Add the sites that a host has verified, as far as the certificate covers them and the limits allow."""
        for site in _iter_verified_sites(installed, certificate):
            if not self._covers(certificate, site.host):
                continue
            key = build_name_key(certificate.owner, site.host)
            name = self.names.get(key)
            if name is None and not is_single_dns_name(site.host):
                continue
            if name is None or key in self._uncovered_keys:
                name = name or MonitoredName(owner=certificate.owner, name=site.host)
                name = replace(name, certificate=certificate.key, certificate_uid=certificate.ref.uid)
            if not name.knows_port(site.port):
                if not self._has_capacity(name, host):
                    self.over_limit.add((key, site.port))
                    continue
                verified = VerifiedPort(port=site.port, starttls=site.protocol, reported_by=host)
                name = replace(name, ports=(*name.ports, verified))
                self._count(name.owner, host)
            self.names[key] = name
            self._uncovered_keys.discard(key)
            self.over_limit.discard((key, site.port))

    def finish(self) -> None:
        """End the names that have lost their certificate. A person's removal outlasts the certificate."""
        for key in self._uncovered_keys:
            ended = self.names.pop(key)
            if ended.removed_ports:
                self.names[key] = MonitoredName(owner=ended.owner, name=ended.name, removed_ports=ended.removed_ports)

    def assign_hosts(self, key: str) -> None:
        """After `finish`, let each port of a name follow its site to the host that has the site now."""
        name = self.names[key]
        self.names[key] = replace(name, ports=tuple(self._assign_host(name, verified) for verified in name.ports))

    def _assign_host(self, name: MonitoredName, verified: VerifiedPort) -> VerifiedPort:
        host = self._site_hosts.find_host(name, verified)
        if not host:
            return verified
        counted_host = verified.reported_by
        enrolled_name = self._site_hosts.get_enrolled_name(name.owner, host)
        if self._count_by_host[name.owner, enrolled_name] < MAX_AUTOMATIC_ENDPOINTS_PER_HOST:
            self._count_by_host[name.owner, counted_host] -= 1
            self._count_by_host[name.owner, enrolled_name] += 1
            counted_host = enrolled_name
        return replace(verified, reported_by=counted_host, host=host if host != counted_host else "")

    def _covers(self, certificate: Certificate, name: str) -> bool:
        if certificate.key not in self._names_by_certificate:
            names = collect_certificate_names(certificate.domain, certificate.san)
            # A missing name has its own alert. Its endpoint returns when a host verifies the name's site again.
            self._names_by_certificate[certificate.key] = set(names) - set(certificate.missing_names.split(","))
        return is_name_covered(self._names_by_certificate[certificate.key], name)

    def _has_capacity(self, name: MonitoredName, host: str) -> bool:
        return (
            len(name.ports) + len(name.removed_ports) < MAX_AUTOMATIC_ENDPOINTS_PER_NAME
            and self._count_by_host[name.owner, host] < MAX_AUTOMATIC_ENDPOINTS_PER_HOST
            and self._count_by_owner[name.owner] < MAX_ENDPOINTS_PER_OWNER
            and self._total < MAX_ENDPOINTS
        )

    def _count(self, owner: str, host: str) -> None:
        self._count_by_host[owner, host] += 1
        self._count_by_owner[owner] += 1
        self._total += 1


def _merge_names(preferred: MonitoredName, other: MonitoredName) -> MonitoredName:
    removed_ports = tuple(sorted({*preferred.removed_ports, *other.removed_ports}))
    by_port = {verified.port: verified for verified in (*other.ports, *preferred.ports)}
    ports = tuple(verified for port, verified in by_port.items() if port not in removed_ports)
    return replace(preferred, ports=ports, removed_ports=removed_ports)


def _iter_verified_sites(installed: InstalledCertificate, certificate: Certificate) -> Iterator[ProbeTarget]:
    """Yield the reported sites. A report may have only a port, which stands for all names of the certificate."""
    yield from parse_verified_sites(installed)
    if installed.verified_sites or installed.served is None or not installed.served.ok:
        return
    with suppress(InvalidRequest):  # a cloud destination has no address
        check = parse_probe_target(installed.check)
        protocol = check.protocol or STARTTLS_PROTOCOL_BY_PORT.get(check.port, "")
        for name in sorted(collect_certificate_names(certificate.domain, certificate.san)):
            yield ProbeTarget(host=name, port=check.port, protocol=protocol)
