"""Reads from an agent's report for which names and ports a host uses a certificate."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress

from acme_manager.common.errors import InvalidRequest
from acme_manager.common.tls_probe.target import ProbeTarget, parse_probe_target
from acme_manager.domain.certificates.names import is_single_dns_name
from acme_manager.domain.hosts.host_report import InstalledCertificate
from acme_manager.domain.hosts.report_limits import MAX_VERIFIED_SITES

_MAX_NAMES_IN_COMMAND = 10


def parse_verified_sites(installed: InstalledCertificate) -> list[ProbeTarget]:
    """Return the sites at which an agent has got a certificate."""
    sites = []
    for text in installed.verified_sites:
        with suppress(InvalidRequest):  # a later agent may know further protocols
            sites.append(parse_probe_target(text))
    return sites


def list_site_names(installed: InstalledCertificate) -> list[str]:
    """Return the valid DNS names that a host reports for a certificate, the main name first; nothing if too many."""
    names = dict.fromkeys([installed.domain, *(site.host for site in parse_verified_sites(installed))])
    valid_names = list(filter(is_single_dns_name, names))
    return valid_names if len(valid_names) <= _MAX_NAMES_IN_COMMAND else []


def has_complete_site_list(installed: InstalledCertificate) -> bool:
    """Return True if a web site that is missing from `verified_sites` does not use the certificate.

    The list is incomplete after a fault, at its size limit, and from agents of earlier releases.
    """
    is_served = installed.served is not None and installed.served.ok
    return is_served and 0 < len(installed.verified_sites) < MAX_VERIFIED_SITES


def select_used_names(installed: InstalledCertificate, names: Iterable[str]) -> set[str]:
    """Return those names of a certificate that a host may need: all, unless its report shows that no site has a name.

    The clients of a mail server or an unverified service may request any name. No report shows who needs a wildcard.
    """
    sites = parse_verified_sites(installed)
    has_other_protocol = len(sites) < len(installed.verified_sites) or any(site.application_protocol for site in sites)
    has_unverified_service = len(installed.services) > 1 and not all(service.served for service in installed.services)
    if has_other_protocol or has_unverified_service or not has_complete_site_list(installed):
        return set(names)
    site_names = {site.host for site in sites}
    return {name for name in names if name in site_names or not is_single_dns_name(name)}
