"""Finds the enrolled host that answers for a name, so that advice can name that host.

The result rests on what agents claim, so it must never grant anything.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from ipaddress import IPv4Address, IPv6Address, ip_address

import attrs
import msgspec

from acme_manager.common.util.concurrency import CooperativeIterator
from acme_manager.domain.access.filter import CertificateAccessFilter, Owner
from acme_manager.domain.certificates.certificate import Certificate, CertificateId
from acme_manager.domain.hosts.host_report import InstalledCertificate
from acme_manager.domain.hosts.sites import ReportedSite, SiteStatus
from acme_manager.server.services.activity.fetches import CertificateFetchLog
from acme_manager.server.services.hosts.reports.record import HostReport
from acme_manager.server.services.hosts.reports.registry import HostReportRegistry
from acme_manager.server.services.hosts.reports.verified_sites import parse_verified_sites
from acme_manager.server.services.hosts.reports.visibility import select_visible_certificates
from acme_manager.server.services.hosts.token_users import TokenUsers
from acme_manager.server.services.state.state import ClusterState

_Address = IPv4Address | IPv6Address


class AnsweringHost(msgspec.Struct, frozen=True, kw_only=True):
    """A host, and the evidence that the host answers for a name.

    - `site`: the reported site with the name. A site alone does not show that the name still points to the host.
    - `has_address`: true if the agent has connected from an address of the name. False proves nothing, because an agent
      may reach the server over another network.
    """

    host: HostReport
    site: ReportedSite | None
    has_address: bool


@attrs.frozen(kw_only=True, eq=False, repr=False)
class HostNameLookup:
    """Compares names with the sites and addresses of the enrolled hosts that are not offline. Works on every node."""

    state: ClusterState
    reports: HostReportRegistry
    token_users: TokenUsers
    fetches: CertificateFetchLog

    @property
    def has_hosts(self) -> bool:
        """Whether any host reports. If not, a caller need not resolve names."""
        return bool(self.reports.all_reports())

    async def find_answering_hosts(
        self, addresses_by_name: Mapping[str, Collection[str]], access: CertificateAccessFilter
    ) -> dict[str, list[AnsweringHost]]:
        """Return the visible hosts with the best evidence for each name; a name without a host has no entry.

        Pass the addresses that the caller has resolved, which may be none. Each call reads all hosts' reports.
        """
        wanted = {name: _parse_addresses(addresses) for name, addresses in addresses_by_name.items()}
        has_addresses = any(wanted.values())
        candidates = defaultdict[str, list[AnsweringHost]](list)
        async for host in CooperativeIterator(tuple(self.reports.all_reports().values())):
            if not access.covers(Owner(host.owner)) or host.report.delivering_host:
                continue
            sites = _select_sites(host, wanted)
            addresses = _parse_addresses(self._iter_source_addresses(host) if has_addresses else ())
            matches = {
                name: AnsweringHost(host=host, site=sites.get(name), has_address=bool(addresses & name_addresses))
                for name, name_addresses in wanted.items()
                if name in sites or addresses & name_addresses
            }
            if matches and self._is_eligible(host, access):
                for name, match in matches.items():
                    candidates[name].append(match)
        best_matches = {name: _select_best_matches(matches) for name, matches in candidates.items()}
        return {name: matches for name, matches in best_matches.items() if matches}

    async def index_hosts_by_address(self, owner: str) -> Mapping[str, Sequence[HostReport]]:
        """Return an owner's hosts, also the offline hosts, by each address from which their agents have connected."""
        hosts_by_address = defaultdict[str, list[HostReport]](list)
        async for host in CooperativeIterator(tuple(self.reports.all_reports().values())):
            if host.owner == owner and not host.report.delivering_host:
                for address in _parse_addresses(self._iter_source_addresses(host)):
                    hosts_by_address[str(address)].append(host)
        return hosts_by_address

    def list_hosts_of_certificate(self, certificate: Certificate, name: str, address: str) -> list[AnsweringHost]:
        """Return the evidence for each host that reports a certificate, also if the host is offline."""
        addresses = _parse_addresses([address])
        return [
            AnsweringHost(
                host=host,
                site=_select_sites(host, [name]).get(name),
                has_address=not addresses.isdisjoint(_parse_addresses(self._iter_source_addresses(host))),
            )
            for host, _ in self.reports.hosts_with_certificate(certificate.id)
            if not host.report.delivering_host
        ]

    def has_sync_permission(self, host: HostReport) -> bool:
        """Return True if a host may get certificates for its sites without a person's confirmation."""
        permissions = filter(None, (token.sync_permission for token in self.token_users.list_valid_tokens(host)))
        return any(not permission.only_grants for permission in permissions)

    def _is_eligible(self, host: HostReport, access: CertificateAccessFilter) -> bool:
        if self.reports.is_offline(host) or select_visible_certificates(self.state, host, access) is None:
            return False
        return any(token.rules.is_enrolled for token in self.token_users.list_valid_tokens(host))

    def _iter_source_addresses(self, host: HostReport) -> Iterator[str]:
        """Yield the addresses from which a host's agent has downloaded its certificates."""
        senders = host.current_senders
        for installed in host.report.certificates:
            certificate_id = CertificateId.from_key(installed.build_certificate_key(host.owner))
            for fetch in self.fetches.latest_fetches(certificate_id):
                if fetch.is_from_agent and fetch.token_id in senders:
                    yield fetch.address.partition(" via ")[0]


def collect_sites_by_host(reports: HostReportRegistry, certificate: Certificate) -> dict[str, list[ReportedSite]]:
    """Return the hosts that have a certificate, each with the reported sites that use the certificate."""
    return {
        host.report.host: [
            site for site in host.report.sites or () if f"{host.owner}/{site.certificate}" == certificate.key
        ]
        for host, _ in reports.hosts_with_certificate(certificate.id)
        if not host.report.delivering_host
    }


def list_served_names(host: HostReport, installed: InstalledCertificate) -> list[str]:
    """Return the names of a host's sites that use a certificate; empty if the agent reports no such site."""
    key = installed.build_certificate_key(host.owner)
    sites = (site for site in host.report.sites or () if f"{host.owner}/{site.certificate}" == key)
    names = [name for site in sites if site.status != SiteStatus.REMOVED for name in site.names]
    return list(dict.fromkeys(names or (site.host for site in parse_verified_sites(installed))))


def _select_sites(host: HostReport, names: Collection[str]) -> dict[str, ReportedSite]:
    """Return the existing site for each of the names that has one."""
    sites = (site for site in host.report.sites or () if site.status != SiteStatus.REMOVED)
    return {name: site for site in sites for name in site.names if name in names}


def _parse_addresses(texts: Iterable[str]) -> set[_Address]:
    addresses = set[_Address]()
    for text in set(texts):
        with suppress(ValueError):  # a proxy may forward any text
            addresses.add(ip_address(text))
    return addresses


def _select_best_matches(matches: Sequence[AnsweringHost]) -> list[AnsweringHost]:
    """Prefer hosts with both the site and the address, then the only host with the address, then hosts with the site.

    An address from which several hosts connect belongs to a gateway, and identifies none of the hosts.
    """
    with_site = sorted((match for match in matches if match.site), key=lambda match: match.host.key)
    with_both = [match for match in with_site if match.has_address]
    with_address = [match for match in matches if match.has_address]
    if with_both:
        return with_both
    return with_address if len(with_address) == 1 else with_site
