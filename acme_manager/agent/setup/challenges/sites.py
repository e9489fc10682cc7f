"""Chooses the sites of nginx or Apache that receive the challenges of each name."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Callable, Sequence

from acme_manager.agent.setup.challenges.model import Route, RoutePlacement, format_route_comments
from acme_manager.agent.setup.web_servers.sites import EditableSite, SiteIndexer, find_default_site, group_by_address
from acme_manager.agent.web_config.files import ConfigFiles
from acme_manager.agent.web_config.model import HTTP_PORT, HTTPS_PORT

_INDENTATION = re.compile(r"^[ \t]+(?=\S)", re.MULTILINE)


def place_route_in_sites(
    files: ConfigFiles,
    route: Route,
    sites: Sequence[EditableSite],
    index_sites: SiteIndexer,
    format_route: Callable[[Route], Sequence[str]],
) -> RoutePlacement:
    """Put the route at the top of each site that answers for a name on port 80 or 443.

    Only port 80 is required. Port 443 is for a CDN or load balancer that redirects to HTTPS, or connects with TLS.
    """
    listeners = [
        (address[1], index_sites(group), find_default_site(group, address))
        for address, group in group_by_address(sites).items()
        if address[1] in {HTTP_PORT, HTTPS_PORT}
    ]
    placement = RoutePlacement()
    names_by_site = defaultdict(list)
    for name in route.names:
        own_sites = [site for _, find_site, _ in listeners if (site := find_site(name))]
        default_sites = [
            default
            for port, find_site, default in listeners
            if not find_site(name) and (port == HTTP_PORT or default.is_catch_all)
        ]
        obstacle = _find_obstacle(own_sites, default_sites)
        if obstacle:
            placement.left_out[name] = obstacle
            continue
        for site in dict.fromkeys([*own_sites, *default_sites]):
            if site.obstacle:
                placement.warnings.append(f"One site for {name} gets no challenge route: {site.obstacle}.")
            else:
                names_by_site[site].append(name)
    for site, names in names_by_site.items():
        block = site.block
        text = files.read_text(block.path)
        site_route = route.restrict_to(names)
        lines = [*format_route_comments(site_route), *format_route(site_route)]
        indentation = _INDENTATION.search(text, block.body_start, block.end)
        placement.insert(block.path, text, block.body_start, lines, indentation[0] if indentation else "    ")
    return placement


def _find_obstacle(own_sites: Sequence[EditableSite], default_sites: Sequence[EditableSite]) -> str:
    """Return why a name can't get a route on port 80; empty if the name can."""
    for sites in (own_sites, default_sites):
        obstacles = [site.obstacle for site in sites if site.http_addresses]
        if obstacles:
            return obstacles[0] if all(obstacles) else ""
    return "no site listens on port 80"
