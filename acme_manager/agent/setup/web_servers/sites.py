"""The sites of the web servers that select a site by name: nginx, Apache and Caddy."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from pathlib import Path

import msgspec

from acme_manager.agent.setup.web_servers.key_types import NewCertificate, SiteCertificate
from acme_manager.agent.setup.web_servers.redirect_files import SiteRedirect
from acme_manager.agent.setup.web_servers.routing import UNKNOWN_NAME, Address, Listener
from acme_manager.agent.web_config.model import Directive
from acme_manager.domain.certificates.wildcards import get_covering_wildcard


class EditableSite(msgspec.Struct, frozen=True, kw_only=True, eq=False):
    """A site with or without TLS. `names` include patterns, and are in the order of the configuration."""

    block: Directive
    names: Sequence[str]
    tls_addresses: Sequence[Address]
    certificate_files: Sequence[Path]
    default_addresses: Sequence[Address] = ()  # where the site is declared as the default site
    http_addresses: Sequence[Address] = ()  # on port 80; a firewall may protect the site's other plain ports
    proxy_addresses: Sequence[Address] = ()  # where connections begin with a PROXY header
    inherited_name: str = ""
    is_catch_all: bool = False  # has content for names that the site does not list
    redirects_to_https: bool = False  # with TLS, the site would redirect to itself
    has_pages_behind_redirect: bool = False  # a copy without that redirect can serve the site's pages with TLS
    redirect: SiteRedirect = SiteRedirect()  # that the agent has added, from port 80 to HTTPS
    rejected_names: Sequence[str] = ()  # that get status 404, because certbot's redirect lists only the other names
    obstacle: str = ""  # why the site can't be edited


SiteFinder = Callable[[str], EditableSite | None]
SiteIndexer = Callable[[Sequence[EditableSite]], SiteFinder]
"""Returns the function that finds the site for a name among some sites, as a web server does. Ignores default sites."""


class SiteEdit(msgspec.Struct, frozen=True, kw_only=True):
    """Gives the new certificate to a site or, if there are `copy_names`, to a copy of the site for only those names.

    `site_names` are the original site's names afterwards. `previous` are its certificates, marked if they stay beside
    the new certificate. `https_hosts` are the addresses at which a site without TLS gets port 443.
    """

    site: EditableSite
    site_names: Sequence[str]
    copy_names: Sequence[str] = ()
    https_hosts: Sequence[str] = ()
    previous: Sequence[SiteCertificate] = ()

    def is_applied(self, new: NewCertificate) -> bool:
        """Return True if the site already has the new certificate, and no certificate that has to go."""
        replaced_files = [certificate.path for certificate in self.previous if not certificate.is_retained]
        return replaced_files == [new.file]


def group_by_address(sites: Iterable[EditableSite]) -> Mapping[Address, Sequence[EditableSite]]:
    """Return the sites at each TLS address and at each address on port 80."""
    groups: dict[Address, list[EditableSite]] = {}
    for site in sites:
        for address in (*site.tls_addresses, *site.http_addresses):
            groups.setdefault(address, []).append(site)
    return groups


def find_default_site(sites: Sequence[EditableSite], address: Address) -> EditableSite:
    """Return the site that answers for unknown names, among the sites at an address."""
    return next((site for site in sites if address in site.default_addresses), sites[0])


def build_site_listeners(
    sites: Sequence[EditableSite],
    new: NewCertificate,
    index_sites: SiteIndexer,
    *,
    first_is_default: bool = True,
    has_automatic_https: bool = False,
) -> Mapping[Address, Listener]:
    """Return the listener at each address of the sites.

    Without `first_is_default`, a name that has no site gets any site's certificate that covers the name, as in Caddy.
    """
    sites_by_certificate_name = {name: site for site in reversed(sites) for name in _list_certificate_names(site, new)}

    def select_certificates(find_site: SiteFinder, default: EditableSite | None, name: str) -> list[SiteCertificate]:
        site = (
            find_site(name)
            or default
            or sites_by_certificate_name.get(name)
            or sites_by_certificate_name.get(get_covering_wildcard(name))
        )
        return [new.read_certificate(file) for file in site.certificate_files] if site else []

    def reaches_site(find_site: SiteFinder, default: EditableSite | None, name: str) -> bool:
        return bool(default or find_site(name))

    listeners = {}
    for address, group in group_by_address(sites).items():
        site_names = frozenset(name for site in group for name in site.names)
        proxy_protocol = any(address in site.proxy_addresses for site in group)
        build_listener = partial(
            Listener,
            site_names=site_names,
            proxy_protocol=proxy_protocol,
            has_automatic_https=has_automatic_https,
            site_files=[(site.names, site.block.path) for site in group],
        )
        if address in group[0].http_addresses:
            redirected_names = frozenset(name for site in group for name in site.redirect.names)
            if find_default_site(group, address).redirect.is_for_any_name:
                redirected_names |= {UNKNOWN_NAME}
            listeners[address] = build_listener(site_names, has_tls=False, redirected_names=redirected_names)
            continue
        default = find_default_site(group, address)
        has_default = first_is_default or address in default.default_addresses
        names = site_names.union(*(_list_certificate_names(site, new) for site in group))
        routes = (index_sites(group), default if has_default else None)
        select = partial(select_certificates, *routes)
        listeners[address] = build_listener(names, select, reaches_site=partial(reaches_site, *routes))
    return listeners


def _list_certificate_names(site: EditableSite, new: NewCertificate) -> Sequence[str]:
    return [name for file in site.certificate_files for name in new.read_certificate(file).names]
