"""Parses nginx's configuration, and finds its TLS sites."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import NamedTuple

import attrs
from msgspec.structs import replace

from acme_manager.agent.web_config.access_rules import select_inherited_rules
from acme_manager.agent.web_config.files import ConfigFiles, join_path, parse_once
from acme_manager.agent.web_config.long_lists import DirectiveList
from acme_manager.agent.web_config.model import (
    ANY_ADDRESS,
    ANY_IPV4_ADDRESS,
    Directive,
    FileReference,
    ServerSites,
    Site,
    SiteAddress,
    build_syntax_error,
    list_arguments,
    split_host_and_port,
)

NAMED_GROUP = re.compile(r"\(\?p?<\w+>")
_DEFAULT_PORT = 80
_REFERENCE_DIRECTIVES = frozenset({"include", "ssl_dhparam"})
_TOKEN = re.compile(
    r"""\s*+(?:\Z|\#[^\n]*|(?P<sign>[;{}])
    |(?P<word>"(?:\\.|[^"\\])*"|'(?:\\.|[^'\\])*'|(?:\\.|\$\{[^}]*\}|[^\s;{}\\$]++|\$)+))""",
    re.VERBOSE | re.DOTALL,
)
_LUA_TOKEN = re.compile(
    r"""--\[(=*)\[.*?\]\1\]|--[^\n]*|\[(=*)\[.*?\]\2\]|"(?:\\.|[^"\\])*"|'(?:\\.|[^'\\])*'|(?P<brace>[{}])""", re.DOTALL
)


def parse_nginx_config(text: str, path: Path) -> Sequence[Directive]:
    """Parse an nginx configuration file. Raises WebConfigUnreadable if it can't be parsed completely."""
    return parse_once(_parse_directives, text, path)


def _parse_directives(text: str, path: Path) -> Sequence[Directive]:
    stack = [(DirectiveList(), list[str](), 0, 0)]
    words = list[str]()
    start = 0
    offset = 0
    while offset < len(text) and (token := _TOKEN.match(text, offset)):
        offset = token.end()
        if token["word"]:
            start = start if words else token.start("word")
            words.append(token["word"].strip("\"'"))
        elif token["sign"] == "{" and words and words[0].endswith("_by_lua_block"):
            offset = _find_lua_block_end(text, offset)
            words = []
        elif token["sign"] == "{":
            stack.append((DirectiveList(), words or [""], start, offset))
            words = []
        elif token["sign"] == "}" and len(stack) > 1:
            children, block_words, block_start, body_start = stack.pop()
            stack[-1][0].append(Directive(block_words, path, block_start, offset, children.finish(), body_start))
            words = []
        elif token["sign"]:
            if words:
                stack[-1][0].append(Directive(words, path, start, offset))
            words = []
    if offset < len(text) or len(stack) > 1 or words:
        raise build_syntax_error(path, text, start)
    return stack[0][0].finish()


def _find_lua_block_end(text: str, body_start: int) -> int:
    """Return the offset after a Lua block's closing brace, ignoring braces in Lua strings and comments."""
    depth = 1
    for token in _LUA_TOKEN.finditer(text, body_start):
        depth += {"{": 1, "}": -1}.get(token["brace"] or "", 0)
        if not depth:
            return token.end()
    return len(text)


def walk_configuration(files: ConfigFiles, main_file: Path) -> Iterator[Directive]:
    """Yield the directives of all files, also those outside `http`."""
    return walk_with_includes(files, main_file.parent, parse_nginx_config(files.read_text(main_file), main_file))


def walk_with_includes(files: ConfigFiles, folder: Path, directives: Sequence[Directive]) -> Iterator[Directive]:
    """Yield some directives, their descendants, and those of all included files. Relative paths start at `folder`."""
    visited = set[Path]()
    pending = list(directives)
    while pending:
        directive = pending.pop()
        yield directive
        pending += directive.children
        if directive.name == "include":
            for path in set(files.expand(join_path(folder, directive.words[-1]))) - visited:
                visited.add(path)
                pending += parse_nginx_config(files.read_text(path), path)


def read_nginx_http_context(files: ConfigFiles, main_file: Path) -> Sequence[Directive]:
    """Return the directives in `http`, with the includes of `http` and `server` applied. Raises WebConfigUnreadable."""
    http, _ = _read_configuration(files, main_file)
    return http


def _read_configuration(files: ConfigFiles, main_file: Path) -> tuple[Sequence[Directive], Sequence[FileReference]]:
    """Return the directives in `http`, and the references in all files that were read."""

    def read() -> tuple[Sequence[Directive], Sequence[FileReference]]:
        expander = _IncludeExpander(files, partial(join_path, main_file.parent))
        blocks = expander.expand_file(main_file, None)
        http = [directive for block in blocks if block.name == "http" for directive in block.children]
        return http, expander.references

    return files.read_once(("nginx configuration", main_file), read)


@attrs.frozen
class _IncludeExpander:
    """Applies includes, and collects the `references`. `locate` returns the path for a directive's argument."""

    files: ConfigFiles
    locate: Callable[[str], Path]
    references: list[FileReference] = attrs.field(factory=list)

    def expand_file(self, path: Path, server: Directive | None) -> Iterator[Directive]:
        """Yield the directives of a file, which may be included in a `server` block."""
        return self._expand(parse_nginx_config(self.files.read_text(path), path), server)

    def _expand(self, directives: Sequence[Directive], server: Directive | None) -> Iterator[Directive]:
        for directive in directives:
            name = directive.name
            if name == "include":
                self._record_references(directive, server)
                with self.files.enter_block(directive.path):
                    for path in self.files.expand(self.locate(directive.words[-1])):
                        yield from self.expand_file(path, server)
            elif name == "server":
                key = ("nginx server", self.locate("."), id(directive))
                _, block, references = self.files.read_once(key, partial(self._expand_server, directive))
                self.references.extend(references)
                yield block
            elif name == "http":
                with self.files.enter_block(directive.path):
                    yield replace(directive, children=list(self._expand(directive.children, None)))
            else:
                self._record_references(directive, server)
                yield directive

    def _expand_server(self, server: Directive) -> tuple[Directive, Directive, Sequence[FileReference]]:
        """Return a block without and with its includes, and its references. The former keeps its `id` from reuse."""
        expander = _IncludeExpander(self.files, self.locate)
        with self.files.enter_block(server.path):
            children = list(expander._expand(server.children, server))
        return server, replace(server, children=children), expander.references

    def _record_references(self, directive: Directive, server: Directive | None) -> None:
        pending = [directive]
        while pending:
            current = pending.pop()
            pending += current.children
            if current.name in _REFERENCE_DIRECTIVES:
                self.references.append(FileReference(current, self.locate(current.words[-1]), server))


def read_nginx_sites(files: ConfigFiles, main_file: Path) -> ServerSites:
    """Return the `server` blocks with and without HTTPS. Raises WebConfigUnreadable."""
    http, references = _read_configuration(files, main_file)
    servers = [
        files.read_once(("nginx server settings", id(block)), partial(_read_server_settings, block))
        for block in http
        if block.name == "server"
    ]
    socket_options: dict[tuple[str, int], set[str]] = {}  # an option of one block applies to all blocks at the address
    for server in servers:
        for address, options in server.listens.items():
            socket_options.setdefault(address, set()).update(options)
    inherited_files = list_arguments(http, "ssl_certificate")
    folder = main_file.parent
    sites = []
    plain = []
    for server in servers:
        tls_addresses = [address for address in server.listens if "ssl" in socket_options[address]]
        if not tls_addresses:
            plain.append((server.block, server.names))
            continue
        if server.rejects_handshakes:
            continue
        site = Site(
            names=frozenset(server.names),
            addresses=[
                SiteAddress(host, port, "proxy_protocol" in socket_options[host, port])
                for host, port in tls_addresses
                if not host.startswith("unix:")
            ],
            certificate_files=[join_path(folder, file) for file in server.certificate_files or inherited_files],
            block=server.block,
            is_default=any({"default_server", "default"} & server.listens[address] for address in tls_addresses),
        )
        sites.append(site)
    return ServerSites(
        main_file=main_file, tls=sites, plain=plain, references=references, inherited_rules=select_inherited_rules(http)
    )


class _ServerSettings(NamedTuple):
    """What one `server` block says itself. While these settings are kept, the `id` of the `block` is not reused."""

    block: Directive
    listens: Mapping[tuple[str, int], set[str]]
    names: Sequence[str]
    certificate_files: Sequence[str]
    rejects_handshakes: bool


def _read_server_settings(block: Directive) -> _ServerSettings:
    return _ServerSettings(
        block=block,
        listens=dict(parse_listen_directives(block)),
        names=list(list_server_names(block)),
        certificate_files=list_arguments(block.children, "ssl_certificate"),
        rejects_handshakes="on" in list_arguments(block.children, "ssl_reject_handshake"),
    )


def parse_listen_directives(server: Directive) -> Iterator[tuple[tuple[str, int], set[str]]]:
    """Yield the host and port of each `listen` except for QUIC, with its options."""
    implied_options = {"ssl"} if "on" in list_arguments(server.children, "ssl") else set()
    for directive in server.children:
        match directive.words:
            case ["listen", address, *options] if "quic" not in options:
                host, port = split_host_and_port(address, _DEFAULT_PORT)
                yield (ANY_IPV4_ADDRESS if host in {"", ANY_ADDRESS} else host, port), {*options, *implied_options}


def matches_expression(expression: str, name: str) -> bool:
    """Return True if a `server_name` that starts with `~` matches a name. Raises re.error."""
    return bool(name and re.search(NAMED_GROUP.sub("(", expression.removeprefix("~")), name))


def list_server_names(server: Directive) -> Iterator[str]:
    """Yield the names and patterns of a `server` block, in lower case."""
    for name in map(str.lower, list_arguments(server.children, "server_name")):
        if name.startswith("."):
            yield name[1:]
            yield f"*{name}"
        elif name not in {"", "_"}:
            yield name
