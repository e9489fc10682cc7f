"""Plans the routes that send the HTTP-01 challenges of a web server's sites to the relay.

A route has no names: a site passes on every challenge, and gets those back that the server doesn't answer.
"""

from __future__ import annotations

import os
import re
from collections.abc import Collection, Mapping, Sequence
from itertools import zip_longest
from typing import Protocol
from urllib.parse import urlsplit

from msgspec.structs import replace

from acme_manager.agent.setup.challenges import apache, haproxy, nginx
from acme_manager.agent.setup.challenges.files import FilesWithoutMarkedLines
from acme_manager.agent.setup.challenges.model import (
    RELAY_UPSTREAM,
    ROUTE_FILE_NAME,
    RoutePlacement,
    RouteRequest,
    count_routes,
)
from acme_manager.agent.setup.web_servers.change import (
    ConfigFileEdit,
    WebServerConfigChange,
    WebServerDriver,
    WebServerRefused,
    apply_replacements,
)
from acme_manager.agent.setup.web_servers.detection import WEB_SERVERS, get_web_server_name
from acme_manager.agent.setup.web_servers.key_types import NewCertificate
from acme_manager.agent.setup.web_servers.processes import list_listening_addresses, require_main_file_in_use
from acme_manager.agent.setup.web_servers.readings import ConfigReadings
from acme_manager.agent.web_config.model import HTTP_PORT, WebConfigUnreadable
from acme_manager.common.net.http01 import ACME_CHALLENGE_PATH


class _RouteSyntax(Protocol):
    """The module that writes routes for one kind of web server."""

    INSTRUCTION: str
    ROUTE_LINES: Sequence[str]

    def format_direct_forwarding(self, names: Sequence[str], upstream: str) -> Sequence[str]: ...

    def has_route(self, files: FilesWithoutMarkedLines) -> bool: ...

    def place_route(self, files: FilesWithoutMarkedLines, request: RouteRequest) -> RoutePlacement: ...


_WORD = re.compile(r"\S+")
_SYNTAXES: Mapping[str, _RouteSyntax] = {"nginx": nginx, "apache": apache, "haproxy": haproxy}


def find_http_web_server() -> WebServerDriver | None:
    """Return the web server that listens on port 80 of this host."""
    for server in WEB_SERVERS.values():
        if server.is_installed and any(port == HTTP_PORT for _, port in list_listening_addresses(server.process_names)):
            return server
    return None


def has_route(server: WebServerDriver) -> bool:
    """Return True if `plan_routes` has given a web server a route to the relay. Raises AcmeManagerError."""
    syntax = _SYNTAXES.get(get_web_server_name(server))
    return syntax is not None and syntax.has_route(FilesWithoutMarkedLines(server))


def plan_routes(
    server: WebServerDriver,
    *,
    add: Collection[str] = (),
    remove: Collection[str] = (),
    keep: Collection[str] = (),
    earlier_edits: Sequence[ConfigFileEdit] = (),
    readings: ConfigReadings | None = None,
) -> WebServerConfigChange:
    """Return the change that adds the route to the sites of some names, and removes the route from others.

    `keep` has all other names that need a route on this host. Their sites keep the route, and without any name in `add`
    or `keep`, the route's file is deleted. Routes of release 0.5.0 are replaced. The change's `left_out` has the names
    that get no route. `format_manual_route` is the fix only for those in `needs_manual_route`: the other reasons have
    their own advice. The change builds on `earlier_edits`. Raises AcmeManagerError, also if a route can't be removed.
    """
    if get_web_server_name(server) not in _SYNTAXES:
        reason = f"the install command can't add a challenge route to {server.kind.name}"
        return WebServerConfigChange(edits=(), left_out=dict.fromkeys(add, reason), needs_manual_route=add)
    try:
        if readings is None:
            readings = server.require_safe_to_run(())
        server.require_safe_once(readings)
        if add:
            require_main_file_in_use(server)
        files = _read_edited_files(server, earlier_edits, readings)
        marked_names = files.marked_names - set(remove).difference(keep)
        added = marked_names.union(add)
        request = RouteRequest(add=added, remove=remove, keep=keep, needs_relay=bool(added or keep))
        change = _write_route(server, files, request)
        for name, reason in change.left_out.items():
            if name in marked_names:
                raise WebServerRefused(f"{name} would lose its challenge route, because {reason}")
        no_certificate = NewCertificate(names=sorted(add), paths=[os.devnull])
        outcomes = server.predict_outcomes(change.edits, no_certificate, earlier_edits, readings)
    except (WebServerRefused, WebConfigUnreadable) as error:
        if remove:
            raise
        return WebServerConfigChange(edits=(), left_out=dict.fromkeys(add, str(error)))
    return replace(change, outcomes=outcomes)


def are_routes_in_place(
    server: WebServerDriver,
    names: Collection[str],
    earlier_edits: Sequence[ConfigFileEdit] = (),
    readings: ConfigReadings | None = None,
) -> bool:
    """Return True if `plan_routes` would edit nothing to add these names. Raises AcmeManagerError.

    Unlike `plan_routes`, this function reads no certificates and no processes. The caller has checked that the web
    server is safe to run.
    """
    if get_web_server_name(server) not in _SYNTAXES:
        return True
    files = _read_edited_files(server, earlier_edits, readings)
    return not _write_route(server, files, RouteRequest(add=files.marked_names.union(names), needs_relay=True)).edits


def _read_edited_files(
    server: WebServerDriver, edits: Sequence[ConfigFileEdit], readings: ConfigReadings | None
) -> FilesWithoutMarkedLines:
    return FilesWithoutMarkedLines(server, [replace(edit, before=edit.after) for edit in edits], readings)


def edits_site_files(change: WebServerConfigChange) -> bool:
    """Return True if a result of `plan_routes` changes any file other than the route's own file."""
    return any(edit.path.name != ROUTE_FILE_NAME for edit in change.edits)


def restore_routes(server: WebServerDriver, edits: Sequence[ConfigFileEdit]) -> Sequence[ConfigFileEdit]:
    """Extend edits that drop routes, so that the remaining sites have those routes. Raises AcmeManagerError."""
    if all(count_routes(edit.after) >= count_routes(edit.before) for edit in edits):
        return edits
    server.require_safe_to_run(edits)
    files = FilesWithoutMarkedLines(server, edits)
    return _write_route(server, files, RouteRequest(add=files.marked_names, needs_relay=has_route(server))).edits


def _write_route(
    server: WebServerDriver, files: FilesWithoutMarkedLines, request: RouteRequest
) -> WebServerConfigChange:
    placement = _SYNTAXES[get_web_server_name(server)].place_route(files, request)
    edits = list(placement.route_file_edits)
    for path, before in files.texts_on_disk.items():
        after = apply_replacements(files.read_text(path), placement.replacements.get(path, ()))
        if after != before and not _have_same_words(after, before):  # a route with another indentation is in place
            edits.append(ConfigFileEdit(path=path, before=before, after=after))
    return WebServerConfigChange(
        edits=edits,
        modules=placement.modules,
        left_out=placement.left_out,
        needs_manual_route=placement.needs_manual_route,
        warnings=placement.warnings,
    )


def _have_same_words(first: str, second: str) -> bool:
    """Return True if two texts differ only in white space. A list of a large file's words would need much memory."""
    first_words = (word[0] for word in _WORD.finditer(first))
    second_words = (word[0] for word in _WORD.finditer(second))
    return all(left == right for left, right in zip_longest(first_words, second_words))


def advise_on_left_out_names(server: WebServerDriver, change: WebServerConfigChange, names: Sequence[str]) -> str:
    """Return why `plan_routes` has left out these names, with the lines to add if they are the fix."""
    reasons = dict.fromkeys(f"{change.left_out[name]}." for name in names)
    manual_names = [name for name in names if name in change.needs_manual_route]
    return "\n".join([*reasons, format_manual_route(server, manual_names)] if manual_names else reasons)


def format_manual_route(server: WebServerDriver, names: Collection[str], server_url: str = "") -> str:
    """Return the instructions for a route to the relay or, on a host without a relay, to the server at a URL.

    Only the relay can leave a challenge to the site, so the lines for a host without a relay list their names.
    """
    names = sorted(names)
    upstream = RELAY_UPSTREAM
    if server_url:
        url = urlsplit(server_url)
        upstream = url.netloc if url.port else f"{url.netloc}:{HTTP_PORT}"
    syntax = _SYNTAXES.get(get_web_server_name(server))
    instruction = syntax.INSTRUCTION if syntax else "Add this site to the Caddyfile"
    ending = f"Then reload {server.kind.name}."
    if syntax is None:
        lines = _format_caddy_route(names, upstream)
    elif server_url:
        lines = syntax.format_direct_forwarding(names, upstream)
        ending += " Other ACME clients can then no longer validate these names with HTTP-01."
    else:
        lines = syntax.ROUTE_LINES
    heading = f"{server.kind.name} must forward the HTTP-01 challenges of {', '.join(names)}. {instruction}:"
    return "\n".join([heading, *(f"    {line}" for line in lines), ending])


def _format_caddy_route(names: Sequence[str], upstream: str) -> Sequence[str]:
    return [
        ", ".join(f"http://{name}" for name in names) + " {",
        "    route {",
        f"        reverse_proxy {ACME_CHALLENGE_PATH}* {upstream}",
        "        redir https://{host}{uri} 308",
        "    }",
        "}",
    ]
