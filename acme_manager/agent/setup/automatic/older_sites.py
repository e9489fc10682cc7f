"""Finds the plain sites that exist when automatic sync starts. Only a person's `sync` gives them a redirect."""

from __future__ import annotations

from acme_manager.agent.setup.facts import HostFacts
from acme_manager.agent.setup.web_servers import apache, nginx
from acme_manager.agent.setup.web_servers.redirects import list_site_keys
from acme_manager.common.errors import AcmeManagerError

_SITE_READERS = {"nginx": nginx.read_editable_sites, "apache": apache.read_editable_sites}


def find_plain_site_names(facts: HostFacts) -> frozenset[str] | None:
    """Return the names of the sites on port 80 that have no redirect to HTTPS; None if these are unknown. Blocks."""
    names = set[str]()
    for program, server in facts.web_servers.installed.items():
        if program not in _SITE_READERS:
            continue
        try:
            server.require_safe_programs()
            if not server.locate_main_file().is_relative_to(facts.places.path.absolute()):
                continue
            sites = _SITE_READERS[program](facts.web_servers.get_files(server))
        except (AcmeManagerError, OSError, ValueError):  # the comparison of the sites reports the error
            if facts.web_servers.on_port_80 in (None, server):
                return None
            continue
        for site in sites:
            if site.http_addresses and not (site.redirects_to_https or site.redirect.names):
                names.update(list_site_keys(site))
    return frozenset(names)
