"""The challenge route for Apache.

The first `RewriteRule` of a virtual host precedes its other rules, and any `Redirect`, `Alias` or `ProxyPass`. An `If`
section is merged last, and so lifts the site's access rules, but only for requests that go to the relay.

The rewrite engine is switched on only for challenge requests. At the top of a site, `RewriteEngine on` would activate
the site's disabled rules, including those in `.htaccess` files.

Apache can't hand a proxied request back to the site. A token that is a file in the site's document root, or behind an
`Alias`, therefore skips the relay, and any other token of another ACME client needs the relay's redirect. A subrequest
looks up the `Alias`, without rewrite rules, and without access rules, which would log each challenge as an error. The
file must have the token's name, or a site's fallback page would take every challenge.

certbot's own listener rejects a request with the marker. A rule that removed the marker at the top of the site would
skip either the site's rewrite rules or its `Alias` and `ProxyPass`. The marker is therefore removed only after the site
has decided to proxy the request.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from functools import partial
from pathlib import Path

from acme_manager.agent.setup.challenges.files import FilesWithoutMarkedLines
from acme_manager.agent.setup.challenges.model import (
    CHALLENGE_PATTERN,
    RELAY_UPSTREAM,
    ROUTE_FILE_PATTERN,
    RoutePlacement,
    RouteRequest,
)
from acme_manager.agent.setup.challenges.sites import RoutedSites, RouteFile
from acme_manager.agent.setup.web_servers import apache
from acme_manager.agent.setup.web_servers.change import PlannedConfigFiles, explain_generated_file
from acme_manager.agent.web_config.files import ConfigFiles
from acme_manager.agent.web_config.model import HTTP_PORT, Directive, list_arguments, split_host_and_port
from acme_manager.common.net.http01 import ACME_CHALLENGE_PATH, PASS_MARKER

_MODULES = ("proxy", "proxy_http", "rewrite")
INSTRUCTION = (
    f"Enable the modules {', '.join(_MODULES)}. Add the following at the top of the virtual hosts that answer for "
    "these names on ports 80 and 443"
)
_ROUTE_FOLDER = Path("/etc/acme-manager-apache")  # a relative path would start at /srv/www on SUSE
ROUTE_LINES: Sequence[str] = (f"IncludeOptional {_ROUTE_FOLDER / ROUTE_FILE_PATTERN}",)
_RELAY_URL = f"http://{RELAY_UPSTREAM}{ACME_CHALLENGE_PATH}"
_IS_CHALLENGE = f"%{{REQUEST_URI}} =~ m#^{CHALLENGE_PATTERN}$#"
_WEBROOT_FILE = "%{DOCUMENT_ROOT}%{REQUEST_URI}"
_RULES = f"""\
<IfModule mod_rewrite.c>
<IfModule mod_proxy_http.c>
    RewriteCond %{{QUERY_STRING}} =""
    RewriteCond {_WEBROOT_FILE} !-f
    RewriteCond "$1 %{{LA-U:REQUEST_FILENAME}}" "^([^ ]+) (/.*/\\1)$"
    RewriteCond %2 -f
    RewriteRule ^{CHALLENGE_PATTERN}$ - [END,NS]
    RewriteCond %{{QUERY_STRING}} =""
    RewriteCond {_WEBROOT_FILE} !-f
    RewriteRule ^{CHALLENGE_PATTERN}$ {_RELAY_URL}$1 [P,NS]
    <If "%{{REQUEST_FILENAME}} -strmatch 'proxy:{_RELAY_URL}*'">
        RewriteEngine off
        Require all granted
        <IfModule mod_access_compat.c>
            Allow from all
        </IfModule>
        ProxyErrorOverride off
    </If>
    <ElseIf "{_IS_CHALLENGE} && %{{IS_SUBREQ}} == 'true'">
        RewriteEngine off
        Require all granted
        <IfModule mod_access_compat.c>
            Allow from all
        </IfModule>
    </ElseIf>
    <ElseIf "{_IS_CHALLENGE} && -z %{{QUERY_STRING}} && ! -f '{_WEBROOT_FILE}'">
        RewriteEngine on
    </ElseIf>
    <ElseIf "%{{REQUEST_FILENAME}} =~ /^proxy:/ && %{{QUERY_STRING}} == '{PASS_MARKER}'">
        Options +FollowSymLinks
        RewriteEngine on
        RewriteRule ^proxy:(\\w+://[^?]+{CHALLENGE_PATTERN})(\\?.*)?$ $1 [P,QSD]
    </ElseIf>
</IfModule>
</IfModule>
"""


def format_direct_forwarding(names: Sequence[str], upstream: str) -> Sequence[str]:
    """Return the lines for a virtual host that send all challenges of these names to the server."""
    target = f"http://{upstream}{ACME_CHALLENGE_PATH}"
    hosts = "|".join(name.replace(".", "[.]") for name in names)
    host_pattern = f"^({hosts})(:[0-9]+)?$"
    return [
        f"RewriteCond %{{HTTP_HOST}} {host_pattern} [NC]",
        f"RewriteRule ^{CHALLENGE_PATTERN}$ {target}$1 [P]",
        f"<If \"%{{REQUEST_FILENAME}} -strmatch 'proxy:{target}*'\">",
        "    RewriteEngine off",
        "    Require all granted",
        "    <IfModule mod_access_compat.c>",
        "        Allow from all",
        "    </IfModule>",
        "    ProxyErrorOverride off",
        "</If>",
        f'<ElseIf "{_IS_CHALLENGE} && %{{HTTP_HOST}} =~ m#{host_pattern}#i">',
        "    RewriteEngine on",
        "</ElseIf>",
    ]


def has_route(files: FilesWithoutMarkedLines) -> bool:
    """Return True if the configuration has a route to the relay."""
    return files.has_marked_lines or files.exists(_describe_route_file().path)


def place_route(files: FilesWithoutMarkedLines, request: RouteRequest) -> RoutePlacement:
    """Return where the route goes. Raises WebServerRefused, WebConfigUnreadable and HostCommandFailed."""
    directives, _ = apache.read_configuration(files)
    sites = _read_sites(files)
    earlier = _read_sites(PlannedConfigFiles()) if files.edits else sites
    ports = {split_host_and_port(address, 0)[1] for address in list_arguments(directives, "listen")}
    if HTTP_PORT in ports and not sites.has_http_site:
        placement = RoutePlacement()
        if not request.needs_relay:
            _remove_from_main_server(files, sites, placement)
        elif (request.add or earlier.has_global_route) and not sites.has_global_route:
            _place_in_main_server(files, directives, placement, request.add)
    else:
        placement = sites.place_route(request)
        sites.restore_lines(placement, earlier, {edit.path for edit in files.edits})
    placement.route_file_edits = _describe_route_file().plan_edits(
        files, placement.edited_sites, is_needed=request.needs_relay
    )
    if set(request.add) - set(placement.left_out):
        placement.modules = apache.list_modules_to_enable(_MODULES)
    if "rewrite" in placement.modules:
        placement.warnings.append(apache.REWRITE_MODULE_WARNING.format(purpose="the challenge route"))
    return placement


def _describe_route_file() -> RouteFile:
    return RouteFile(folder=_ROUTE_FOLDER, rules=_RULES, include_line=ROUTE_LINES[0])


def _read_sites(files: ConfigFiles) -> RoutedSites:
    sites = apache.read_editable_sites(files)
    assert apache.WEB_SERVER.read_sites is not None
    references = apache.WEB_SERVER.read_sites(files).references
    explain_conflict = partial(apache.explain_hidden_site, sites=sites)
    return RoutedSites(files, _describe_route_file(), sites, references, apache.index_sites, explain_conflict)


def _place_in_main_server(
    files: ConfigFiles, directives: Sequence[Directive], placement: RoutePlacement, names: Collection[str]
) -> None:
    """Add the line outside the virtual hosts, where Red Hat's default configuration serves port 80."""
    path = apache.WEB_SERVER.locate_main_file()
    text = files.read_text(path)
    obstacle = explain_generated_file(path, text)
    if list_arguments(directives, "rewriterule"):
        obstacle = "the route must precede the global rewrite rules"
    if obstacle:
        reason = f"{obstacle}. Port 80 has no virtual host, so the route's line belongs into {path}, before any rules"
        placement.leave_to_user(names, reason)
    else:
        placement.insert(path, text, len(text), ROUTE_LINES)


def _remove_from_main_server(files: ConfigFiles, sites: RoutedSites, placement: RoutePlacement) -> None:
    path = apache.WEB_SERVER.locate_main_file()
    sites.remove_line(placement, path, 0, len(files.read_text(path)))
