"""Decides which sites get a new certificate, in the web servers that select a site by name: nginx, Apache and Caddy."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from pathlib import Path

import msgspec

from acme_manager.agent.setup.web_servers.change import WebServerRefused
from acme_manager.agent.setup.web_servers.key_types import NameMatch, NewCertificate, SiteCertificate, find_best_match
from acme_manager.agent.setup.web_servers.routing import REPLACE_ADVICE, Address, Listener
from acme_manager.agent.web_config.model import Directive
from acme_manager.domain.certificates.wildcards import get_covering_wildcard, is_name_covered


class EditableSite(msgspec.Struct, frozen=True, kw_only=True, eq=False):
    """A site with or without TLS. `names` include patterns, and are in the order of the configuration."""

    block: Directive
    names: Sequence[str]
    tls_addresses: Sequence[Address]
    certificate_files: Sequence[Path]
    default_addresses: Sequence[Address] = ()  # where the site is declared as the default site
    is_template: bool = False  # provides the content for names that have no site
    is_redirect_only: bool = False


SiteFinder = Callable[[str], EditableSite | None]
SiteIndexer = Callable[[Sequence[EditableSite]], SiteFinder]
"""Returns the function that finds the site for a name among some sites, as a web server does. Ignores default sites."""


class SiteEdit(msgspec.Struct, frozen=True, kw_only=True):
    """Gives the new certificate to a site or, if there are `copy_names`, to a copy of the site for only those names.

    `site_names` are the original site's names afterwards. `previous` are its certificates, marked if they stay beside
    the new certificate.
    """

    site: EditableSite
    site_names: Sequence[str]
    copy_names: Sequence[str] = ()
    previous: Sequence[SiteCertificate] = ()

    def is_applied(self, new: NewCertificate) -> bool:
        """Return True if the site already has the new certificate, and no certificate that has to go."""
        replaced_files = [certificate.path for certificate in self.previous if not certificate.is_retained]
        return replaced_files == [new.file]


def plan_site_edits(sites: Sequence[EditableSite], new: NewCertificate, index_sites: SiteIndexer) -> Sequence[SiteEdit]:
    """Return the edits that serve the new certificate, of which there is at least one. Raises WebServerRefused."""
    content_sites = [site for site in sites if site.tls_addresses or not site.is_redirect_only]
    configured_names = {name for site in content_sites for name in site.names}
    names_by_pattern: dict[EditableSite | None, set[str]] = {}
    for sites_at_address in _group_by_address(sites).values():
        find_site = index_sites(sites_at_address)
        for name in set(new.names) - configured_names:
            names_by_pattern.setdefault(find_site(name), set()).add(name)
    tls_sites = [site for site in sites if site.tls_addresses]
    edits = (_plan_tls_site_edit(site, sorted(names_by_pattern.get(site, ())), new) for site in tls_sites)
    return [edit for edit in edits if edit] or _plan_first_tls_sites(sites, new, index_sites)


def _plan_tls_site_edit(site: EditableSite, names_by_pattern: Sequence[str], new: NewCertificate) -> SiteEdit | None:
    """Return the edit for a site with TLS; None if the site has no name for the new certificate."""
    existing = [new.read_certificate(file) for file in site.certificate_files]
    covered = [name for name in site.names if is_name_covered(new.names, name)]
    claimed = [name for name in covered if new.match(name) >= find_best_match(existing, name)]
    names = [*claimed, *names_by_pattern]
    if not names:
        return None
    previous = new.mark_retained_certificates(site.certificate_files, names)
    if len(claimed) == len(site.names):
        return SiteEdit(site=site, site_names=site.names, previous=previous)
    uncovered = sorted(set(site.names) - set(covered))
    overrides_wildcard = all(NameMatch.NONE < find_best_match(existing, name) < new.match(name) for name in claimed)
    if uncovered and not overrides_wildcard:  # the other names would be left with a certificate that is being retired
        raise WebServerRefused(
            f"one site serves {claimed[0]} together with {', '.join(uncovered)}, which this certificate lacks: request "
            f"a certificate for all of these names, or move the other names to a separate site in {site.block.path}"
        )
    moved = set(claimed)
    remaining = [name for name in site.names if name not in moved]
    return SiteEdit(site=site, site_names=remaining, copy_names=names, previous=previous)


def _plan_first_tls_sites(
    sites: Sequence[EditableSite], new: NewCertificate, index_sites: SiteIndexer
) -> Sequence[SiteEdit]:
    """Return the edits for a certificate that no TLS site takes: add TLS to plain sites, or copy the default site."""
    tls_names = {name for site in sites if site.tls_addresses for name in site.names}
    names = [name for name in new.names if name not in tls_names]
    plain_sites = [site for site in sites if not site.tls_addresses]
    matching = [
        site for site in plain_sites if any(is_name_covered(names, name) for name in set(site.names) - tls_names)
    ]
    matching = matching or [site for site in dict.fromkeys(map(index_sites(plain_sites), names)) if site]
    candidates = matching or [site for site in sites if site.is_template]
    # Beside other TLS sites, a site that doesn't list the names would not get their connections.
    added_names = names if not matching and len(plain_sites) < len(sites) else []
    edits = [
        SiteEdit(site=site, site_names=[*site.names, *added_names])
        for site in candidates
        if not (site.tls_addresses or site.is_redirect_only)
    ]
    if edits:
        return edits
    template = next((site for site in candidates if site.tls_addresses), None)
    exact_names = sorted(name for name in tls_names if is_name_covered(new.names, name))
    if exact_names and (template is None or len(sites) == 1):
        raise WebServerRefused(
            f"no site needs this certificate, because a certificate for the exact name takes precedence for "
            f"{', '.join(exact_names)}. {REPLACE_ADVICE}"
        )
    if template is None:
        raise WebServerRefused(
            f"the web server has no site for {new.names[0]} that does more than redirect: add a site that serves the "
            "name, and run the install command again"
        )
    previous = new.mark_retained_certificates(template.certificate_files, names)
    # The default site has to list the names of its own certificate, or the copy would take those names.
    own_names = {name for certificate in previous for name in certificate.names} - tls_names
    kept = sorted(name for name in own_names if NameMatch.NONE < new.match(name) < find_best_match(previous, name))
    copy_names = [name for name in names if name not in kept]
    return [SiteEdit(site=template, site_names=[*template.names, *kept], copy_names=copy_names, previous=previous)]


def _group_by_address(sites: Iterable[EditableSite]) -> Mapping[Address, Sequence[EditableSite]]:
    groups: dict[Address, list[EditableSite]] = {}
    for site in sites:
        for address in site.tls_addresses:
            groups.setdefault(address, []).append(site)
    return groups


def build_site_listeners(
    sites: Sequence[EditableSite], new: NewCertificate, index_sites: SiteIndexer, *, first_is_default: bool = True
) -> Mapping[Address, Listener]:
    """Return the listener at each TLS address of the sites.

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

    listeners = {}
    for address, group in _group_by_address(sites).items():
        implicit_default = group[0] if first_is_default else None
        default = next((site for site in group if address in site.default_addresses), implicit_default)
        names = frozenset(name for site in group for name in (*site.names, *_list_certificate_names(site, new)))
        listeners[address] = Listener(names, partial(select_certificates, index_sites(group), default))
    return listeners


def _list_certificate_names(site: EditableSite, new: NewCertificate) -> Sequence[str]:
    return [name for file in site.certificate_files for name in new.read_certificate(file).names]
