"""The challenge route for HAProxy.

`http-request allow` skips a frontend's other `http-request` rules, such as redirects and authentication, and the first
`use_backend` wins. Both rules have the same condition, so a request that skips the rules can only reach the relay.
The condition is a variable, because a marked request loses its marker, which certbot's own listener would reject.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from itertools import starmap
from pathlib import Path

from acme_manager.agent.setup.challenges.files import FilesWithoutMarkedLines
from acme_manager.agent.setup.challenges.model import (
    BEGIN_MARKER,
    CHALLENGE_PATTERN,
    END_MARKER,
    RELAY_UPSTREAM,
    RoutePlacement,
    RouteRequest,
    find_marked_offset,
)
from acme_manager.agent.setup.web_servers import haproxy
from acme_manager.agent.setup.web_servers.change import WebServerRefused, explain_generated_file, get_body_indentation
from acme_manager.agent.web_config.haproxy import (
    list_enabled_sections,
    list_http_binds,
    parse_bind_addresses,
)
from acme_manager.agent.web_config.model import HTTP_PORT, HTTPS_PORT, Directive, list_arguments
from acme_manager.common.net.http01 import ACME_CHALLENGE_PATH, PASS_MARKER

INSTRUCTION = (
    "Add each rule to the frontends for ports 80 and 443, before the other rules of its kind. Add the backend at the "
    "end of the file"
)
_NAME = "acme-manager-challenge"  # of the backend
_IS_CHALLENGE = f"{{ path_reg '^{CHALLENGE_PATTERN}$' }}"
_VARIABLE = "txn.acme_manager_relay"
_CONDITION = f"if {{ var({_VARIABLE}) -m bool }}"
_REQUEST_RULES = (
    f"http-request set-var({_VARIABLE}) bool(1) if {_IS_CHALLENGE} !{{ query -m found }}",
    f"http-request set-uri %[path] if {_IS_CHALLENGE} {{ query -m str {PASS_MARKER} }}",
    f"http-request allow {_CONDITION}",
)
_BACKEND_RULE = f"use_backend {_NAME} {_CONDITION}"
_INDENTATION = "    "


def _format_backend(upstream: str, indentation: str = _INDENTATION) -> Sequence[str]:
    server = f"server responder {upstream} no-check no-ssl no-send-proxy no-send-proxy-v2"  # no `default-server`
    return [f"backend {_NAME}", f"{indentation}mode http", indentation + server]


ROUTE_LINES: Sequence[str] = (
    *(_INDENTATION + rule for rule in (*_REQUEST_RULES, _BACKEND_RULE)),
    *_format_backend(RELAY_UPSTREAM),
)


def format_direct_forwarding(names: Sequence[str], upstream: str) -> Sequence[str]:
    """Return the rules for a frontend that send all challenges of these names to the server, and their backend."""
    # A rule for the Host header would make deployment verification expect a site for each name.
    patterns = (f"^{name.replace('.', '[.]')}(:[0-9]+)?{CHALLENGE_PATTERN}$" for name in names)
    condition = f"if {{ path_beg {ACME_CHALLENGE_PATH} }} {_NAME}"
    rules = [
        *(f"acl {_NAME} base_reg -i '{pattern}'" for pattern in patterns),
        f"http-request allow {condition}",
        f"use_backend {_NAME} {condition}",
    ]
    return [*(_INDENTATION + rule for rule in rules), *_format_backend(upstream)]


def has_route(files: FilesWithoutMarkedLines) -> bool:
    """Return True if the configuration has a route to the relay."""
    return files.has_marked_lines


def place_route(files: FilesWithoutMarkedLines, request: RouteRequest) -> RoutePlacement:
    """Return where the route goes: all names share the frontends. Raises WebServerRefused and WebConfigUnreadable."""
    placement = RoutePlacement()
    if not (request.add or (request.needs_relay and has_route(files))):
        return placement
    frontends = list(_list_web_frontends(haproxy.read_sections(files)))
    if not any(map(list_http_binds, frontends)):
        raise WebServerRefused("HAProxy has no frontend with `mode http` on port 80: add one, or use DNS-01")
    texts = {frontend.path: files.read_text(frontend.path) for frontend in frontends}
    backend_file = frontends[0].path if len(texts) == 1 else haproxy.CONFIG  # must outlast each frontend's file
    texts[backend_file] = files.read_text(backend_file)
    obstacle = next(filter(None, starmap(explain_generated_file, texts.items())), "")
    if obstacle and (request.remove or has_route(files)):  # the marked lines would be removed
        raise WebServerRefused(obstacle)
    if obstacle:
        placement.leave_to_user(request.add, obstacle)
        return placement
    for frontend in frontends:
        path = frontend.path
        text = texts[path]
        indentation = get_body_indentation(text, frontend)
        # HAProxy warns about rules that are not in the order of their evaluation.
        offset = _find_rule_offset(frontend, {"http-request", "redirect", "use_backend", "use-server"})
        placement.insert(path, text, offset, _mark(_REQUEST_RULES), indentation)
        offset = _find_rule_offset(frontend, {"use_backend", "use-server"})
        placement.insert(path, text, offset, _mark([_BACKEND_RULE]), indentation)
    indentation = get_body_indentation(texts[frontends[0].path], frontends[0])
    offset = _find_backend_offset(files, backend_file)
    placement.insert(backend_file, texts[backend_file], offset, _mark(_format_backend(RELAY_UPSTREAM, indentation)))
    return placement


def _find_backend_offset(files: FilesWithoutMarkedLines, path: Path) -> int:
    """Return the backend's present place in a file, unless that place is within a section; otherwise the file's end."""
    offset = find_marked_offset(files.read_complete_text(path), f"backend {_NAME}")
    sections = (section for section in haproxy.read_sections(files) if section.path == path)
    if offset is None or any(section.start < offset <= line.start for section in sections for line in section.children):
        return len(files.read_text(path))
    return offset


def _mark(lines: Sequence[str]) -> Sequence[str]:
    return [BEGIN_MARKER, *lines, END_MARKER]


def _list_web_frontends(sections: Sequence[Directive]) -> Iterator[Directive]:
    """Yield the frontends on ports 80 and 443 that have `mode http`, directly or through their `defaults`."""
    default_modes: dict[str, str] = {}  # by name; the empty name stands for the latest `defaults`
    for section in list_enabled_sections(sections):
        inherited = "" if section.name == "defaults" else default_modes.get("", "")
        if "from" in section.words[1:-1]:
            inherited = default_modes.get(section.words[-1], "")
        mode = [inherited, *list_arguments(section.children, "mode")][-1]
        binds = (line for line in section.children if line.name == "bind")
        ports = {address.port for bind in binds for address in parse_bind_addresses(bind)}
        if section.name == "defaults":
            default_modes.update(dict.fromkeys(["", *section.words[1:2]], mode))
        elif section.name in {"frontend", "listen"} and mode == "http" and ports & {HTTP_PORT, HTTPS_PORT}:
            yield section


def _find_rule_offset(frontend: Directive, later_rules: Collection[str]) -> int:
    """Return the end of the last line that precedes all `later_rules`, and is outside any `.if` block."""
    offset = frontend.body_start
    depth = 0
    for line in frontend.children:
        depth += {".if": 1, ".endif": -1}.get(line.name, 0)
        if line.name in later_rules or depth < 0:
            break
        if not depth:
            offset = line.end
    return offset
