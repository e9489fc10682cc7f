"""Decides for each name which site gets a new certificate: the name's current TLS site, or its site on port 80."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence

from acme_manager.agent.setup.web_servers.change import WebServerConfigChange, WebServerRefused
from acme_manager.agent.setup.web_servers.ipv6_clients import may_have_ipv6_clients
from acme_manager.agent.setup.web_servers.key_types import NameMatch, NewCertificate, SiteCertificate, find_best_match
from acme_manager.agent.setup.web_servers.routing import ANY_HOSTS, find_listening_host, list_hosts_behind
from acme_manager.agent.setup.web_servers.sites import (
    EditableSite,
    SiteEdit,
    SiteIndexer,
    find_default_site,
    group_by_address,
)
from acme_manager.agent.site_changes.pattern_sites import list_patterns, overrides_pattern_site
from acme_manager.agent.web_config.model import ANY_ADDRESS, HTTPS_PORT
from acme_manager.agent.web_config.site_roles import has_fixed_http_scheme, list_content_sources
from acme_manager.domain.certificates.names import normalize_name
from acme_manager.domain.certificates.wildcards import get_covering_wildcard, is_name_covered


class _AddressRefused(WebServerRefused):
    """A site can't get port 443 at its address without taking the other sites' clients."""


class NamePlanner:
    """Plans the edits for one certificate. A name whose edit would be a guess is left out."""

    def __init__(self, sites: Sequence[EditableSite], new: NewCertificate, index_sites: SiteIndexer) -> None:
        self._sites = sites
        self._new = new
        groups = group_by_address(sites)
        tls_groups = {address: group for address, group in groups.items() if address in group[0].tls_addresses}
        http_groups = {address: group for address, group in groups.items() if address not in tls_groups}
        self._tls_finders = [index_sites(group) for group in tls_groups.values()]
        self._http_finders = [index_sites(group) for group in http_groups.values()]
        self._tls_defaults = {address: find_default_site(group, address) for address, group in tls_groups.items()}
        self._https_defaults = {host: site for (host, port), site in self._tls_defaults.items() if port == HTTPS_PORT}
        self._http_defaults = [find_default_site(group, address) for address, group in http_groups.items()]
        self._http_hosts = {host for host, _ in http_groups}
        self._tls_names = {name for site in sites if site.tls_addresses for name in site.names}
        self._http_names = {name for site in sites if site.http_addresses for name in site.names}
        pattern_sites = [site for site in sites if list_patterns(site.names)]
        self._tls_pattern_blocks = [site.block for site in pattern_sites if site.tls_addresses]
        self._http_pattern_blocks = [site.block for site in pattern_sites if site.http_addresses]

    def plan(self) -> tuple[Sequence[SiteEdit], WebServerConfigChange]:
        """Return the pending edits in the order of the configuration, and the change without its file edits."""
        names_by_site, left_out = self._assign_names()
        is_only_site = len(names_by_site) == 1 and not self._https_defaults
        edits = []
        address_refusals = {}
        for site in (site for site in self._sites if site in names_by_site):
            names = names_by_site[site]
            try:
                edit = (
                    self._change_certificate(site, names)
                    if site.tls_addresses
                    else self._add_tls(site, names, is_only_site=is_only_site)
                )
            except _AddressRefused as refusal:
                address_refusals[site] = str(refusal)
                continue
            except WebServerRefused as refusal:
                left_out |= dict.fromkeys(names, str(refusal))
                continue
            if edit and site.obstacle and not edit.is_applied(self._new):
                left_out |= dict.fromkeys(names, site.obstacle)
            elif edit:
                edits.append(edit)
        previous = [certificate for edit in edits for certificate in edit.previous]
        pending = [edit for edit in edits if not edit.is_applied(self._new)]
        warnings = [
            f"Warning: the site in {edit.site.block.path} sets X-Forwarded-Proto to `http`, and will do so for HTTPS "
            "requests too. Afterwards, set that header to the request's scheme."
            for edit in pending
            if edit.https_hosts and has_fixed_http_scheme(edit.site.block)
        ]
        for site, reason in address_refusals.items():
            names = names_by_site[site]
            for_any_address = (edit.site for edit in edits if not ANY_HOSTS.isdisjoint(edit.https_hosts))
            if set(names) <= {name for other in for_any_address for name in names_by_site[other]}:
                warnings.append(f"Warning: one block of {names[0]} stays without TLS. {reason[0].upper()}{reason[1:]}.")
            else:
                left_out |= dict.fromkeys(names, reason)
        return pending, WebServerConfigChange(edits=(), left_out=left_out, previous=previous, warnings=warnings)

    def _assign_names(self) -> tuple[Mapping[EditableSite, Sequence[str]], dict[str, str]]:
        """Return the names for which each site needs the certificate, and the reason for each name without a site."""
        names_by_site = defaultdict(list)
        left_out = {}
        covered = sorted(filter(self._new.match, self._tls_names | self._http_names))
        for name in dict.fromkeys([*self._new.names, *covered]):
            if name in self._new.skipped_names:
                continue
            try:
                for site in dict.fromkeys(self._choose_sites(name)):
                    names_by_site[site].append(name)
            except WebServerRefused as refusal:
                left_out[name] = str(refusal)
        return names_by_site, left_out

    def _choose_sites(self, name: str) -> Sequence[EditableSite]:
        """Return the sites that need the certificate for a name. Raises WebServerRefused."""
        if name in self._tls_names:
            return [site for site in self._sites if site.tls_addresses and name in (*site.names, site.inherited_name)]
        overriding_sites = self._list_overriding_sites(name)
        if overriding_sites:
            return overriding_sites
        own_sites = [site for find_site in self._http_finders if (site := find_site(name))]
        content_sites = [site for site in own_sites if not site.redirects_to_https]
        matching = [site for find_site in self._tls_finders if (site := find_site(name))]
        works_today = any(name == site.inherited_name or self._may_cover(site, name) for site in matching)
        if matching and (works_today or not content_sites):
            return matching
        serving = [site for site in self._tls_defaults.values() if site.is_catch_all and self._may_cover(site, name)]
        if content_sites:
            # If an earlier setup has added TLS to the default site of port 80, an added name only falls through.
            serving = [
                site
                for site in serving
                if site in self._https_defaults.values()
                and not (site.http_addresses and self._new.file in site.certificate_files)
            ]
            return serving or content_sites
        is_spare_apex = f"*.{name}" in self._new.names and not own_sites and self._has_site_below(f"*.{name}")
        if serving or is_spare_apex or self._has_site_below(name):
            return serving
        return self._choose_default_sites(name, own_sites)

    def _list_overriding_sites(self, name: str) -> Sequence[EditableSite]:
        """Return the sites on port 80 that take a name from a pattern there, and so must take it on port 443 too."""
        if name in self._tls_names:
            return []
        own_sites = (find_site(name) for find_site in self._http_finders)
        content_sites = [site for site in own_sites if site and name in site.names and not site.redirects_to_https]
        if content_sites and overrides_pattern_site(name, self._tls_pattern_blocks, self._http_pattern_blocks):
            return content_sites
        return []

    def _choose_default_sites(self, name: str, redirects: Sequence[EditableSite]) -> Sequence[EditableSite]:
        """Return the sites for a name that has no site with content. Raises WebServerRefused."""
        defaults = self._https_defaults.values()
        for site in self._sites:
            if any(normalize_name(listed) == name for listed in site.names if not listed.isascii()):
                raise WebServerRefused(
                    f"the site in {site.block.path} has the name in Unicode, which matches no request: write {name}"
                )
        if not redirects and any(name in site.names for site in self._sites):
            raise WebServerRefused("the name's site is not on port 80, and port 443 could make an internal site public")
        own_content = {source for site in redirects for source in list_content_sources(site.block)}
        catch_alls = [  # with other content, such as a package's welcome page, a catch-all is not the name's site
            site for site in defaults if site.is_catch_all and own_content <= list_content_sources(site.block)
        ]
        if catch_alls or any(site.certificate_files and self._may_cover(site, name) for site in defaults):
            return catch_alls  # a name that works through another name's site keeps that content
        if redirects and all(site.has_pages_behind_redirect for site in redirects):
            return redirects
        if redirects:
            raise WebServerRefused(
                f"the site in {redirects[0].block.path} redirects to HTTPS, where the name has no site: remove "
                "that redirect, or add a TLS site for the name"
            )
        if any(not site.is_catch_all for site, _ in self._list_taken_names()):
            return []  # the certificate is meant for that site, and the default site may be a placeholder
        catch_alls = [site for site in self._http_defaults if site.is_catch_all and not site.redirects_to_https]
        return catch_alls or [site for site in self._tls_defaults.values() if site.is_catch_all]

    def _has_site_below(self, wildcard: str) -> bool:
        """Return True if a site takes the new certificate for a name below a wildcard."""
        return any(get_covering_wildcard(name) == wildcard for _, name in self._list_taken_names())

    def _list_taken_names(self) -> Iterator[tuple[EditableSite, str]]:
        """Yield each listed name that takes the new certificate, with its TLS site, or else its site on port 80."""
        for site in self._sites:
            for name in site.names:
                is_candidate = site.tls_addresses or (site.http_addresses and name not in self._tls_names)
                if is_candidate and self._new.takes_name(name, self._read_certificates(site)):
                    yield site, name

    def _read_certificates(self, site: EditableSite) -> Sequence[SiteCertificate]:
        return [self._new.read_certificate(file) for file in site.certificate_files if site.tls_addresses]

    def _may_cover(self, site: EditableSite, name: str) -> bool:
        """Return True unless the site's certificates are known, and lack the name."""
        names = {name for certificate in self._read_certificates(site) for name in certificate.names}
        return not names or is_name_covered(names, name)

    def _takes_all_names(self, certificates: Sequence[SiteCertificate]) -> bool:
        """Return True if no name needs a site's certificates any more, whichever names the site's patterns match."""
        is_known = bool(certificates) and all(certificate.names for certificate in certificates)
        names = (name for certificate in certificates for name in certificate.names)
        return is_known and all(self._new.takes_name(name, certificates) for name in names)

    def _list_unlisted_names(self, site: EditableSite) -> Sequence[str]:
        """Return the names that work at a catch-all site through its certificates."""
        certificates = self._read_certificates(site) if site.is_catch_all else ()
        names = {name for certificate in certificates if certificate.is_usable for name in certificate.names}
        names.update(name for certificate in certificates for name in self._http_names if certificate.match(name))
        return sorted(names - self._tls_names)

    def _change_certificate(self, site: EditableSite, names: Sequence[str]) -> SiteEdit | None:
        """Return the edit of a TLS site, or of a copy if other names need the old files. Raises WebServerRefused."""
        new = self._new
        existing = self._read_certificates(site)
        names = [name for name in names if new.takes_name(name, existing)]
        if not names:
            return None
        previous = new.mark_retained_certificates(site.certificate_files, names)
        in_place = SiteEdit(site=site, site_names=site.names, previous=previous)
        remaining = [name for name in site.names if name not in names]
        patterns = [] if self._takes_all_names(existing) else [name for name in remaining if set(name) & set("*?~")]
        working = [name for name in remaining if self._may_cover(site, name) or name in patterns]
        unlisted = [name for name in self._list_unlisted_names(site) if not new.takes_name(name, existing)]
        has_unknown_names = (
            site.is_catch_all and not site.names and not all(certificate.names for certificate in existing)
        )
        if in_place.is_applied(new) or not (working or unlisted or has_unknown_names):
            return in_place
        claimed = [name for name in names if name in site.names]
        uncovered = sorted(name for name in working if not new.match(name))
        overrides_wildcard = all(NameMatch.NONE < find_best_match(existing, name) < new.match(name) for name in claimed)
        if uncovered and not overrides_wildcard:  # those names would keep a certificate that is being retired
            raise WebServerRefused(
                f"one site serves {claimed[0]} together with {', '.join(uncovered)}, which this certificate lacks: add "
                f"those names to the certificate, move them to a separate site in {site.block.path}, or remove them "
                "from the site if they are retired"
            )
        kept = filter(new.match, unlisted)  # a wildcard in the copy would take these names
        return SiteEdit(site=site, site_names=[*remaining, *kept], copy_names=names, previous=previous)

    def _choose_https_hosts(self, site: EditableSite) -> Sequence[str]:
        """Return the addresses at which a site on port 80 gets port 443.

        A TLS site with a specific address hides the sites for any address, so the site needs that address too. For
        the same reason, no new specific address is opened beside a wildcard that covers it.
        """
        joinable = [host for host, default in self._https_defaults.items() if not default.proxy_addresses]
        hosts = [
            host
            for site_host, _ in site.http_addresses
            for host in list_hosts_behind(site_host, self._http_hosts, joinable)
        ]
        if any(":" in host for host in hosts) and self._must_keep_ipv6_closed():
            hosts = [host for host in hosts if ":" not in host]
        wildcards = ANY_HOSTS.intersection(hosts)
        needed = {*wildcards, *self._https_defaults}
        return [host for host in dict.fromkeys(hosts) if host in needed or not find_listening_host(host, wildcards)]

    def _must_keep_ipv6_closed(self) -> bool:
        """Return True if clients of the other sites may fall back to IPv4, as they do while the IPv6 port is closed."""
        if not self._https_defaults or any(":" in host for host in self._https_defaults):
            return False
        names = self._tls_names - {"localhost"}
        for default in self._https_defaults.values():
            for certificate in self._read_certificates(default):
                if certificate.is_usable:
                    names.update(certificate.names or ["*"])
        return ANY_ADDRESS in self._https_defaults or may_have_ipv6_clients(names)

    def _add_tls(self, site: EditableSite, names: Sequence[str], *, is_only_site: bool) -> SiteEdit:
        """Return the edit for a site on port 80. Raises WebServerRefused."""
        for name in (name for name in site.names if name not in names):
            is_caught = any(
                default.is_catch_all and self._may_cover(default, name) for default in self._https_defaults.values()
            )
            matching = [other for find_site in self._tls_finders if (other := find_site(name))]
            if site in self._list_overriding_sites(name):  # such a name can lose only a valid certificate
                matching = [other for other in matching if self._may_cover(other, name)]
            if is_caught or matching:
                raise WebServerRefused(
                    f"the site on port 80 in {site.block.path} also has the name {name}, which already has a TLS site"
                )
        hosts = self._choose_https_hosts(site)
        new_hosts = set(hosts) - self._https_defaults.keys() - ANY_HOSTS
        if not hosts or (new_hosts and not ANY_HOSTS.isdisjoint(self._https_defaults)):
            address = min(new_hosts, default=site.http_addresses[0][0])
            raise _AddressRefused(
                f"with port 443 at the address {address}, the site in {site.block.path} would get the other TLS "
                "sites' clients: give the site the same addresses as those sites, or add its address to them"
            )
        # Beside other TLS sites, a site that doesn't list the names would not get their connections.
        added_names = names if site.is_catch_all and not is_only_site else []
        return SiteEdit(site=site, site_names=list(dict.fromkeys([*site.names, *added_names])), https_hosts=hosts)
