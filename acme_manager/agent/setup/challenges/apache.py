"""The challenge route for Apache.

The first `RewriteRule` of a virtual host precedes its other rules, and any `Redirect`, `Alias` or `ProxyPass`. An `If`
section is merged last, and so lifts the site's access rules, but only for requests that go to the relay.
"""

from __future__ import annotations

from collections.abc import Sequence

from msgspec.structs import replace

from acme_manager.agent.setup.challenges.model import (
    CHALLENGE_PATTERN,
    Route,
    RoutePlacement,
    format_host_pattern,
    format_route_comments,
)
from acme_manager.agent.setup.challenges.sites import place_route_in_sites
from acme_manager.agent.setup.web_servers import apache
from acme_manager.agent.setup.web_servers.change import WebServerRefused, explain_generated_file
from acme_manager.agent.web_config.files import ConfigFiles
from acme_manager.agent.web_config.model import HTTP_PORT, Directive, list_arguments, split_host_and_port
from acme_manager.common.net.http01 import ACME_CHALLENGE_PATH

_MODULES = ("proxy", "proxy_http", "rewrite")
INSTRUCTION = (
    f"Enable the modules {', '.join(_MODULES)}. Add these lines at the top of the virtual hosts that answer for these "
    "names on ports 80 and 443"
)


def format_route(route: Route) -> Sequence[str]:
    """Return the lines for a virtual host."""
    target = f"http://{route.upstream}{ACME_CHALLENGE_PATH}"
    *conditions, last_condition = (f"RewriteCond %{{HTTP_HOST}} {format_host_pattern(name)}$" for name in route.names)
    return [
        "RewriteEngine on",
        *(f"RewriteCond {webroot}%{{REQUEST_URI}} !-f" for webroot in route.webroot_folders),
        *(f"{condition} [NC,OR]" for condition in conditions),
        f"{last_condition} [NC]",
        f"RewriteRule ^{CHALLENGE_PATTERN} {target}$1 [P]",
        f"<If \"%{{REQUEST_FILENAME}} -strmatch 'proxy:{target}*'\">",
        "    Require all granted",
        "    ProxyErrorOverride off",
        "</If>",
    ]


def place_route(files: ConfigFiles, route: Route) -> RoutePlacement:
    """Return where the route goes. Raises WebServerRefused, WebConfigUnreadable and HostCommandFailed."""
    directives, server_root = apache.read_configuration(files)
    sites = [
        replace(site, obstacle=site.obstacle or _explain_disabled_rules(site.block.children))
        for site in apache.list_editable_sites(files, directives, server_root)
    ]
    ports = {split_host_and_port(address, 0)[1] for address in list_arguments(directives, "listen")}
    if HTTP_PORT in ports and not any(site.http_addresses for site in sites):
        placement = _place_in_main_server(files, route, directives)
    else:
        placement = place_route_in_sites(files, route, sites, apache.index_sites, format_route)
    if placement.insertions:
        placement.modules = apache.list_modules_to_enable(_MODULES)
    return placement


def _place_in_main_server(files: ConfigFiles, route: Route, directives: Sequence[Directive]) -> RoutePlacement:
    """Add the route outside the virtual hosts, where Red Hat's default configuration serves port 80."""
    path = apache.WEB_SERVER.locate_main_file()
    text = files.read_text(path)
    obstacle = explain_generated_file(path, text) or _explain_disabled_rules(directives)
    if obstacle:
        raise WebServerRefused(obstacle)
    if list_arguments(directives, "rewriterule"):
        raise WebServerRefused("port 80 has no virtual host, and the route must precede the global rewrite rules")
    placement = RoutePlacement()
    placement.insert(path, text, len(text), [*format_route_comments(route), *format_route(route)])
    return placement


def _explain_disabled_rules(directives: Sequence[Directive]) -> str:
    """Return an obstacle if `RewriteEngine on` would have no effect, or would activate a site's unused rules."""
    rewrites = [directive for directive in directives if directive.name in {"rewriteengine", "rewriterule"}]
    states = [state.lower() for state in list_arguments(rewrites, "rewriteengine")]
    if rewrites and states[-1:] != ["on"]:
        return f"the site in {rewrites[0].path} has rewrite settings, but no `RewriteEngine on` of its own"
    return ""
