"""The challenge route for nginx.

A `location` alone would lose against a `return` of the `server` block, clash with an existing location for challenges,
and take the challenges of all names in the block. A `rewrite` at the top of the block has none of these problems.
"""

from __future__ import annotations

from collections.abc import Sequence

from msgspec.structs import replace

from acme_manager.agent.setup.challenges.model import CHALLENGE_PATTERN, Route, RoutePlacement
from acme_manager.agent.setup.challenges.sites import place_route_in_sites
from acme_manager.agent.setup.web_servers import nginx
from acme_manager.agent.setup.web_servers.change import explain_generated_file
from acme_manager.agent.web_config.files import ConfigFiles
from acme_manager.common.net.http01 import ACME_CHALLENGE_PATH

INSTRUCTION = "Add these lines at the top of the `server` blocks that answer for these names on ports 80 and 443"
_INTERNAL_PATH = "/.acme-manager-challenge/"


def format_route(route: Route) -> Sequence[str]:
    """Return the lines for a `server` block."""
    host = "$host"
    lines = []
    if route.webroots:  # nginx can't combine conditions
        host = "$acme_route_host"
        lines.append(f"set {host} $host;")
        lines += [f'if (-f {webroot}$uri) {{ set {host} ""; }}' for webroot in route.webroot_folders]
    return [
        *lines,
        *(f"if ({host} = {name}) {{ rewrite ^{CHALLENGE_PATTERN} {_INTERNAL_PATH}$1 last; }}" for name in route.names),
        f"location ^~ {_INTERNAL_PATH} {{",
        "    internal; satisfy any; allow all; proxy_intercept_errors off;",
        f"    proxy_pass http://{route.upstream}{ACME_CHALLENGE_PATH};",
        "}",
    ]


def place_route(files: ConfigFiles, route: Route) -> RoutePlacement:
    """Return where the route goes. Raises WebServerRefused and WebConfigUnreadable."""
    sites = [  # how a site selects its certificate is no obstacle to a route
        replace(site, obstacle=explain_generated_file(site.block.path, files.read_text(site.block.path)))
        for site in nginx.read_editable_sites(files)
    ]
    return place_route_in_sites(files, route, sites, nginx.index_sites, format_route)
