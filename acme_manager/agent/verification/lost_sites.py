"""Tells a site that has lost its TLS settings from a site that was deleted. Does no I/O.

A deployment tool that overwrites a site's file leaves the site configured for plain HTTP. A deleted site is no fault.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from fnmatch import fnmatchcase

from acme_manager.agent.verification.evidence import KnownPort
from acme_manager.agent.verification.port_probes import PortProbes
from acme_manager.agent.verification.sites import HostSites
from acme_manager.agent.verification.web_servers import WebServerConfig
from acme_manager.domain.certificates.wildcards import get_covering_wildcard, is_name_covered


def find_config_of_port(host: HostSites, endpoint: str, known: KnownPort) -> WebServerConfig | None:
    """Return the configuration of the running web server that listens at a known port, or has closed that port."""
    for listener, sites in host.ports.items():
        if listener.endpoint == endpoint:
            return sites.config
    configs = (sites.config for sites in host.ports.values() if sites.config)
    return next((config for config in configs if known.server_id and config.server_id == known.server_id), None)


def find_sites_without_tls(known: KnownPort, config: WebServerConfig) -> Mapping[str, str]:
    """Return the site's file for each name that a port has served, and that now has only a site without TLS."""
    if config.error:
        return known.lost_sites
    files = {}
    for name in known.names.union(known.lost_sites) - config.tls_names:
        file = config.plain_site_files.get(name)
        if file is None and name in known.caught_names:
            matches = (path for pattern, path in config.plain_site_files.items() if fnmatchcase(name, pattern))
            file = next(matches, None)
        if file is not None:
            files[name] = str(file)
    return files


def select_served_names(names: Collection[str], ports: Iterable[PortProbes]) -> set[str]:
    """Return the names for which any web port sends a matching certificate, for example a proxy's port."""
    served = set[str]()
    for probes in ports:
        if not (names and probes.is_web_port):
            continue
        leaves_by_name = probes.leaves_by_name
        for name in names:
            requested = name if name in probes.responses else get_covering_wildcard(name)
            if any(is_name_covered(leaf.names, name) for leaf in leaves_by_name.get(requested, ())):
                served.add(name)
    return served
