"""Plans the routes that send the HTTP-01 challenges of some names from a web server to the relay."""

from __future__ import annotations

import os
import re
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from typing import Protocol
from urllib.parse import urlsplit

from msgspec.structs import replace

from acme_manager.agent.setup.challenges import apache, haproxy, nginx
from acme_manager.agent.setup.challenges.model import (
    BEGIN_MARKER,
    END_MARKER,
    RELAY_UPSTREAM,
    Route,
    RoutePlacement,
    read_route,
    strip_routes,
)
from acme_manager.agent.setup.new_host import list_listening_addresses
from acme_manager.agent.setup.plan import require_main_file_in_use
from acme_manager.agent.setup.web_servers.change import (
    ConfigFileEdit,
    PlannedConfigFiles,
    WebServerConfigChange,
    WebServerDriver,
    WebServerRefused,
    apply_replacements,
)
from acme_manager.agent.setup.web_servers.detection import WEB_SERVERS, get_web_server_name
from acme_manager.agent.setup.web_servers.key_types import NewCertificate
from acme_manager.agent.web_config.files import ConfigFiles
from acme_manager.agent.web_config.model import HTTP_PORT, WebConfigUnreadable
from acme_manager.agent.web_config.site_roles import is_generated_file
from acme_manager.common.net.http01 import ACME_CHALLENGE_PATH

_ROUTABLE_NAME = re.compile(r"[a-z0-9][a-z0-9._-]*")
_SAFE_FOLDER = re.compile(r"/[\w./@+-]*")


class _RouteSyntax(Protocol):
    """The module that writes routes for one kind of web server."""

    INSTRUCTION: str

    def format_route(self, route: Route) -> Sequence[str]: ...

    def place_route(self, files: ConfigFiles, route: Route) -> RoutePlacement: ...


_SYNTAXES: Mapping[str, _RouteSyntax] = {"nginx": nginx, "apache": apache, "haproxy": haproxy}


class _FilesWithoutRoutes(PlannedConfigFiles):
    """A whole configuration after some edits, and without its routes. Raises WebConfigUnreadable."""

    def __init__(self, server: WebServerDriver, edits: Sequence[ConfigFileEdit] = ()) -> None:
        super().__init__(edits)
        self.texts_on_disk = {edit.path: edit.before for edit in edits}  # of the files that may be edited
        self._stripped_texts: dict[Path, str] = {}
        list(server.list_code_files(self))  # reads every file
        self.route = read_route(self.texts_on_disk.values())

    def read_text(self, path: Path) -> str:
        if path not in self._stripped_texts:
            text = super().read_text(path)
            if not is_generated_file(text):
                self.texts_on_disk.setdefault(path, text)
                text = strip_routes(text)
                if BEGIN_MARKER in text or END_MARKER in text:
                    raise WebConfigUnreadable(
                        f"a challenge route in {path} lacks its BEGIN or END comment: remove the rest of that route"
                    )
            self._stripped_texts[path] = text
        return self._stripped_texts[path]


def find_http_web_server() -> WebServerDriver | None:
    """Return the web server that listens on port 80 of this host."""
    for server in WEB_SERVERS.values():
        if server.is_installed and any(port == HTTP_PORT for _, port in list_listening_addresses(server.process_names)):
            return server
    return None


def list_routed_names(server: WebServerDriver) -> frozenset[str]:
    """Return the names for which `plan_routes` has added a route. Raises AcmeManagerError."""
    if get_web_server_name(server) not in _SYNTAXES:
        return frozenset()
    return frozenset(_FilesWithoutRoutes(server).route.names)


def plan_routes(
    server: WebServerDriver,
    *,
    add: Collection[str] = (),
    remove: Collection[str] = (),
    webroots: Collection[tuple[str, Path]] = (),
) -> WebServerConfigChange:
    """Return the change that adds and removes the routes of some names, and keeps all other routes.

    `webroots` pairs names with the folders in which other ACME clients still validate them. The change's `left_out` has
    the names that need a manual route. Raises AcmeManagerError, also if a route can't be removed.
    """
    if get_web_server_name(server) not in _SYNTAXES:
        reason = f"the install command can't add a challenge route to {server.kind.name}"
        return WebServerConfigChange(edits=(), left_out=dict.fromkeys(add, reason))
    unroutable = {name: "a route needs a plain host name" for name in add if not _ROUTABLE_NAME.fullmatch(name)}
    for name, folder in webroots:
        if name in add and not _SAFE_FOLDER.fullmatch(str(folder)):
            unroutable[name] = f"the webroot {str(folder)!r} of another ACME client has special characters"
    added = set(add).difference(unroutable)
    try:
        server.require_safe_to_run(())
        if added:
            require_main_file_in_use(server)
        files = _FilesWithoutRoutes(server)
        names = added.union(files.route.names)
        folders = {*files.route.webroots, *((name, str(folder)) for name, folder in webroots if name in added)}
        route = Route(sorted(names), sorted(folders)).restrict_to(names.difference(remove))
        change = _write_route(server, files, route)
        for name in files.route.names:
            if name in change.left_out:
                raise WebServerRefused(f"{name} would lose its challenge route, because {change.left_out[name]}")
        outcomes = server.predict_outcomes(change.edits, NewCertificate(names=sorted(added), paths=[os.devnull]))
    except (WebServerRefused, WebConfigUnreadable) as error:
        if remove:
            raise
        return WebServerConfigChange(edits=(), left_out=dict.fromkeys(add, str(error)))
    return replace(change, outcomes=outcomes, left_out={**change.left_out, **unroutable})


def restore_routes(server: WebServerDriver, edits: Sequence[ConfigFileEdit]) -> Sequence[ConfigFileEdit]:
    """Extend edits that drop routes, so that the remaining sites have those routes. Raises AcmeManagerError."""
    if not read_route(edit.before for edit in edits).names:
        return edits
    server.require_safe_to_run(edits)
    files = _FilesWithoutRoutes(server, edits)
    return _write_route(server, files, files.route).edits


def _write_route(server: WebServerDriver, files: _FilesWithoutRoutes, route: Route) -> WebServerConfigChange:
    placement = _SYNTAXES[get_web_server_name(server)].place_route(files, route) if route.names else RoutePlacement()
    edits = []
    for path, before in files.texts_on_disk.items():
        after = apply_replacements(files.read_text(path), placement.insertions.get(path, ()))
        if after != before:
            edits.append(ConfigFileEdit(path=path, before=before, after=after))
    return WebServerConfigChange(
        edits=edits, modules=placement.modules, left_out=placement.left_out, warnings=placement.warnings
    )


def format_manual_route(server: WebServerDriver, names: Collection[str], server_url: str = "") -> str:
    """Return the instructions for a route to the relay or, on a host without a relay, to the server at a URL."""
    upstream = RELAY_UPSTREAM
    if server_url:
        url = urlsplit(server_url)
        upstream = url.netloc if url.port else f"{url.netloc}:{HTTP_PORT}"
    route = Route(sorted(names), upstream=upstream)
    syntax = _SYNTAXES.get(get_web_server_name(server))
    instruction = syntax.INSTRUCTION if syntax else "Add this site to the Caddyfile"
    lines = syntax.format_route(route) if syntax else _format_caddy_route(route)
    heading = f"{server.kind.name} must forward the HTTP-01 challenges of {', '.join(route.names)}. {instruction}:"
    return "\n".join([heading, *(f"    {line}" for line in lines), f"Then reload {server.kind.name}."])


def _format_caddy_route(route: Route) -> Sequence[str]:
    return [
        ", ".join(f"http://{name}" for name in route.names) + " {",
        "    route {",
        f"        reverse_proxy {ACME_CHALLENGE_PATH}* {route.upstream}",
        "        redir https://{host}{uri} 308",
        "    }",
        "}",
    ]
