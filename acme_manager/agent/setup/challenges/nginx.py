"""The challenge route for nginx.

A `location` alone would lose against a `return` of the `server` block, and clash with an existing location for
challenges. A `rewrite` at the top of the block has neither problem.

The relay redirects the tokens of other ACME clients. nginx intercepts that redirect, and runs the `server` block again
with the internal path, which the second `rewrite` turns back. The CA therefore needs no second request, which could
fail at a dead IPv6 address or at a CDN that drops the query.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from functools import partial
from pathlib import Path

from msgspec.structs import replace

from acme_manager.agent.setup.challenges.files import FilesWithoutMarkedLines
from acme_manager.agent.setup.challenges.model import (
    CHALLENGE_PATTERN,
    RELAY_UPSTREAM,
    ROUTE_FILE_PATTERN,
    RoutePlacement,
    RouteRequest,
)
from acme_manager.agent.setup.challenges.sites import RoutedSites, RouteFile
from acme_manager.agent.setup.web_servers import nginx
from acme_manager.agent.setup.web_servers.change import PlannedConfigFiles, explain_generated_file
from acme_manager.agent.setup.web_servers.sites import EditableSite
from acme_manager.agent.web_config.files import ConfigFiles
from acme_manager.agent.web_config.nginx import read_nginx_sites
from acme_manager.common.net.http01 import ACME_CHALLENGE_PATH, PASS_MARKER

INSTRUCTION = "Add the following at the top of the `server` blocks that answer for these names on ports 80 and 443"
_ROUTE_FOLDER = Path("acme-manager")  # beside nginx.conf
ROUTE_LINES: Sequence[str] = (f"include {_ROUTE_FOLDER / ROUTE_FILE_PATTERN};",)
_INTERNAL_PATH = "/.acme-manager-relay/"  # not the path of release 0.5.0, whose lines a site may still have
# A marked request was redirected by another host, or is from a relay to a server behind this site.
# `$request_uri` keeps the marker. The site gets the request without the marker, which certbot's listener would reject.
_RULES = f"""\
if ($request_uri ~ ^{CHALLENGE_PATTERN}$) {{
    rewrite ^{CHALLENGE_PATTERN}$ {_INTERNAL_PATH}$1 last;
    rewrite ^{_INTERNAL_PATH}(.+)$ {ACME_CHALLENGE_PATH}$1;
}}
if ($args = "{PASS_MARKER}") {{
    set $args "";
}}
location ^~ {_INTERNAL_PATH} {{
    internal;
    satisfy any;
    allow all;
    proxy_intercept_errors on;
    recursive_error_pages on;
    error_page 307 = $uri;
    proxy_pass http://{RELAY_UPSTREAM}{ACME_CHALLENGE_PATH};
}}
"""
_NUMBERED_GROUP = re.compile(r"~.*\((?!\?)")
_NUMBERED_CAPTURE = re.compile(r"\$[1-9]")


def format_direct_forwarding(names: Sequence[str], upstream: str) -> Sequence[str]:
    """Return the lines for a `server` block that send all challenges of these names to the server."""
    path = "/.acme-manager-server/"
    return [
        *(f"if ($host = {name}) {{ rewrite ^{CHALLENGE_PATTERN}$ {path}$1 last; }}" for name in names),
        f"location ^~ {path} {{",
        "    internal; satisfy any; allow all; proxy_intercept_errors off;",
        f"    proxy_pass http://{upstream}{ACME_CHALLENGE_PATH};",
        "}",
    ]


def has_route(files: FilesWithoutMarkedLines) -> bool:
    """Return True if the configuration has a route to the relay."""
    return files.has_marked_lines or files.exists(_describe_route_file().path)


def place_route(files: FilesWithoutMarkedLines, request: RouteRequest) -> RoutePlacement:
    """Return where the route goes. Raises WebServerRefused and WebConfigUnreadable."""
    sites = _read_sites(files)
    placement = sites.place_route(request)
    if files.edits:
        sites.restore_lines(placement, _read_sites(PlannedConfigFiles()), {edit.path for edit in files.edits})
    placement.route_file_edits = _describe_route_file().plan_edits(
        files, placement.edited_sites, is_needed=request.needs_relay
    )
    return placement


def _describe_route_file() -> RouteFile:
    folder = nginx.WEB_SERVER.locate_main_file().parent / _ROUTE_FOLDER
    return RouteFile(folder=folder, rules=_RULES, include_line=ROUTE_LINES[0])


def _read_sites(files: ConfigFiles) -> RoutedSites:
    sites = [  # how a site selects its certificate is no obstacle
        replace(site, obstacle=explain_generated_file(site.block.path, files.read_text(site.block.path)))
        for site in nginx.read_editable_sites(files)
    ]
    references = read_nginx_sites(files, nginx.WEB_SERVER.locate_main_file()).references
    return RoutedSites(
        files, _describe_route_file(), sites, references, nginx.index_sites, partial(_explain_conflict, files)
    )


def _explain_conflict(files: ConfigFiles, site: EditableSite) -> str:
    """Return why the include line would break a site; empty if the line is safe."""
    block = site.block
    text = files.read_text(block.path)
    if any(map(_NUMBERED_GROUP.match, site.names)) and _NUMBERED_CAPTURE.search(text, block.start, block.end):
        return (
            f"the `server_name` in {block.path} has numbered captures, which the route's regular expression would "
            "reset: change them to named captures, such as `(?<name>…)` with `$name` instead of `$1`. Then the "
            "command can add the route"
        )
    return ""
