"""Parses nginx's configuration, and edits `server` blocks to serve a certificate."""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Iterator, Sequence
from pathlib import Path

import msgspec

from acme_manager.domain.service_snippets import NGINX
from acme_manager.setup.certbot import lineage_of, without_certbot_comments
from acme_manager.setup.host_commands import run
from acme_manager.setup.web_servers.change import (
    Change,
    WebServer,
    WebServerRefused,
    edited,
    others_than,
    require_all,
    text_of,
)
from acme_manager.setup.web_servers.key_types import REPLACE_ALL, KeyPolicy, SiteCertificate, covers

_FILE = re.compile(r"^# configuration file (.+):$", re.MULTILINE)
_CERTIFICATE = "ssl_certificate"
_KEY = "ssl_certificate_key"
_TLS_PORT = 443
_KEPT = {"ssl", "http2", "proxy_protocol"}  # kept when a `listen` is copied to a new block
_PORT = re.compile(r"(?:(?P<address>\[[^\]]*\]|[^:]+):)?(?P<port>\d+)")


class _Site(msgspec.Struct, frozen=True):
    """A `server` block in the `http` context, and the file that contains it."""

    path: Path
    block: Directive

    def all(self, name: str) -> Sequence[Directive]:
        return [directive for directive in self.block.inner if directive.words[0] == name]

    @property
    def names(self) -> frozenset[str]:
        names = (word.lower() for directive in self.all("server_name") for word in directive.words[1:])
        return frozenset(name for name in names if name not in {"", "_"})

    @property
    def has_tls(self) -> bool:
        return any("ssl" in listen.words for listen in self.all("listen"))

    @property
    def is_default(self) -> bool:
        return any({"default_server", "default"} & set(listen.words) for listen in self.all("listen"))

    @property
    def only_redirects(self) -> bool:
        return any(directive.words[1:2] and directive.words[1].startswith("30") for directive in self.all("return"))


def find(names: Sequence[str], paths: Sequence[str], policy: KeyPolicy = REPLACE_ALL) -> Change:
    """Return the change that makes nginx serve these names with a certificate and key. Raises WebServerRefused."""
    files = {Path(name): text_of(Path(name)) for name in _FILE.findall(run(["nginx", "-T"]))}
    parsed = {path: parse(text) for path, text in files.items()}
    sites = [_Site(path, block) for path, directives in parsed.items() for block in _servers(directives)]
    target_sites, edit_block = _chosen(sites, names)
    main_file = next(iter(files))
    inherited = [directive for block in parsed[main_file] if block.words[0] == "http" for directive in block.inner]
    texts = {site.path: files[site.path] for site in target_sites}
    previous: list[SiteCertificate] = []
    for site in reversed(target_sites):  # from the end, so that earlier offsets stay valid
        existing_pairs = _pairs(site.block.inner) or (_pairs(inherited) if site.has_tls else [])
        reviewed = policy.review((main_file.parent / pair.certificate for pair in existing_pairs), paths[0], names)
        staying = [pair for pair, certificate in zip(existing_pairs, reviewed, strict=True) if certificate.stays]
        before = texts[site.path]
        after = edit_block(before, site, names, _Pair(*paths), staying)
        if edit_block is _with_certificate:
            previous += reviewed
            if not any(lineage_of(certificate.path) for certificate in reviewed if certificate.stays):
                block_end = site.block.end + len(after) - len(before)
                block = without_certbot_comments(after[site.block.start : block_end])
                after = after[: site.block.start] + block + after[block_end:]
        texts[site.path] = after
    check_address = next((address for site in target_sites for address in _served(site)), "")
    return Change(edits=edited(texts), check=check_address, previous=others_than(paths[0], previous))


class _Pair(msgspec.Struct, frozen=True):
    """The files of a certificate and its key, as the configuration names them."""

    certificate: str
    key: str

    @property
    def lines(self) -> Sequence[str]:
        return [f"{_CERTIFICATE} {_quoted(self.certificate)};", f"{_KEY} {_quoted(self.key)};"]


def _quoted(path: str) -> str:
    return f'"{path}"' if re.search(r"[\s;{}#']", path) else path


def _pairs(directives: Sequence[Directive]) -> Sequence[_Pair]:
    """Return the certificates among the directives. nginx matches certificates and keys by their order."""
    certificates = [directive.words[1] for directive in directives if directive.words[0] == _CERTIFICATE]
    keys = [directive.words[1] for directive in directives if directive.words[0] == _KEY]
    return [_Pair(certificate, key) for certificate, key in zip(certificates, keys, strict=False)]


_Changing = Callable[[str, _Site, Sequence[str], _Pair, Sequence[_Pair]], str]


def _chosen(sites: Sequence[_Site], names: Sequence[str]) -> tuple[Sequence[_Site], _Changing]:
    """Return the blocks that serve the names, and the function that edits them. Other names stay unaffected.

    Raises WebServerRefused.
    """
    matching_sites = [site for site in sites if any(covers(names, name) for name in site.names)]
    tls_sites = [site for site in matching_sites if site.has_tls]
    if tls_sites:
        served = [name for site in tls_sites for name in site.names]
        require_all(served, names, f"a separate `server` block in {tls_sites[0].path}")
        return tls_sites, _with_certificate
    candidates = matching_sites or [site for site in sites if any(covers(site.names, name) for name in names)]
    if not candidates:
        candidates = [site for site in sites if site.is_default]
    if not candidates and len(sites) == 1:
        candidates = list(sites)
    plain_sites = [site for site in candidates if not (site.has_tls or site.only_redirects)]
    if plain_sites:
        return plain_sites, _with_certificate
    tls_sites = [site for site in candidates if site.has_tls]
    if tls_sites:
        return tls_sites[:1], _with_twin
    raise WebServerRefused(
        f"nginx has no `server` block for {names[0]} that does more than redirect: add one that serves the site, and "
        "run the install command again"
    )


def _with_twin(text: str, site: _Site, names: Sequence[str], new: _Pair, staying: Sequence[_Pair]) -> str:
    """Return the text with a copy of the `server` block that serves only these names, with the new certificate."""
    if new.certificate in (directive.words[1] for directive in site.all(_CERTIFICATE)):
        return text
    lines = []
    for listen in site.all("listen"):
        if "ssl" in listen.words:
            arguments = [word for word in listen.words[1:] if word in _KEPT or word is listen.words[1]]
            lines.append(f"listen {' '.join(arguments)};")
    lines.append(f"server_name {' '.join(names)};")
    for pair in (new, *staying):
        lines += pair.lines
    body = text[site.block.opened : site.block.end]
    for directive in reversed(site.block.inner):
        if directive.words[0] in {"listen", "server_name", _CERTIFICATE, _KEY}:
            start = directive.start - site.block.opened
            end = directive.end - site.block.opened
            body = re.sub(r"\n[ \t]*\Z", "", body[:start]) + body[end:]
    new_directives = "".join(f"\n\t{line}" for line in lines)
    return (
        f"{text[: site.block.end]}\n\nserver {{{new_directives}{without_certbot_comments(body)}{text[site.block.end :]}"
    )


def _with_certificate(text: str, site: _Site, _names: Sequence[str], new: _Pair, staying: Sequence[_Pair]) -> str:
    """Return the text with the new certificate in the block. Of its other certificates, only `staying` are kept."""
    lines = [] if site.has_tls else [f"listen {address} ssl;" for address in _new_listens(site)]
    existing_pairs = _pairs(site.block.inner)
    if not existing_pairs:  # a certificate in the block overrides all inherited certificates
        lines += [line for pair in (new, *staying) for line in pair.lines]
    elif set(existing_pairs) <= set(staying):
        lines += new.lines
    else:
        text = _replaced(text, site, new, {existing_pairs.index(pair) for pair in staying})
    first_offset = site.block.inner[0].start if site.block.inner else site.block.opened
    indentation = re.search(r"[ \t]*\Z", text[:first_offset])
    added = "".join(f"\n{indentation[0] if indentation else ''}{line}" for line in lines)
    return text[: site.block.opened] + added + text[site.block.opened :]


def _replaced(text: str, site: _Site, new: _Pair, staying: Collection[int]) -> str:
    """Put the new pair in place of the first pair whose index is not in `staying`, and remove further such pairs."""
    replacements: list[tuple[Directive, str]] = []
    for name, line in zip((_CERTIFICATE, _KEY), new.lines, strict=True):
        first, *others = (directive for index, directive in enumerate(site.all(name)) if index not in staying)
        replacements += [(first, line), *((directive, "") for directive in others)]
    for directive, line in sorted(replacements, key=lambda replacement: -replacement[0].start):
        text = text[: directive.start] + line + text[directive.end :]
    return text


def _new_listens(site: _Site) -> Sequence[str]:
    """Return the arguments of new TLS `listen` directives: the block's addresses and PROXY protocol, on port 443."""
    arguments = []
    for listen in site.all("listen"):
        if listen.words[1].startswith("unix:"):
            continue
        host = _address(listen.words[1])
        address = f"{host}:{_TLS_PORT}" if host else str(_TLS_PORT)
        arguments.append(" ".join((address, *_behind(listen))))
    return list(dict.fromkeys(arguments)) or [str(_TLS_PORT)]


def _behind(listen: Directive) -> Sequence[str]:
    return [word for word in listen.words if word == "proxy_protocol"]


def _address(listen: str) -> str:
    """Return the host in the first argument of `listen`, or an empty string for all IPv4 addresses."""
    match = _PORT.fullmatch(listen)
    address = (match["address"] or "") if match else listen
    return "" if address in {"*", "0.0.0.0"} else address  # noqa: S104 only compared, not bound


def _served(site: _Site) -> Sequence[str]:
    """Return the addresses at which this host can reach a block over TLS. PROXY protocol listeners are skipped."""
    listens = [listen for listen in site.all("listen") if "ssl" in listen.words] or site.all("listen")
    addresses = []
    for listen in listens:
        argument = listen.words[1]
        if _behind(listen) or argument.startswith("unix:"):
            continue
        match = _PORT.fullmatch(argument)
        port = match["port"] if site.has_tls and match else str(_TLS_PORT)
        listen_host = _address(argument)
        host = {"": "127.0.0.1", "[::]": "[::1]"}.get(listen_host, listen_host)
        addresses.append(f"{host}:{port}")
    return addresses


def _servers(directives: Sequence[Directive]) -> Iterator[Directive]:
    for directive in directives:
        if directive.words[0] == "server" and directive.opened:
            yield directive
        elif directive.words[0] == "http":
            yield from _servers(directive.inner)


WEB_SERVER = WebServer(
    facts=NGINX, program="nginx", names=["nginx"], test=["nginx", "-t"], reload=["nginx", "-s", "reload"], find=find
)


_TOKEN = re.compile(
    r"""\s+|\#[^\n]*|(?P<sign>[;{}])
    |(?P<word>"(?:\\.|[^"\\])*"|'(?:\\.|[^'\\])*'|(?:\\.|\$\{[^}]*\}|[^\s;{}\\])+)""",
    re.VERBOSE | re.DOTALL,
)
_LUA = re.compile(
    r"""--\[(=*)\[.*?\]\1\]|--[^\n]*|\[(=*)\[.*?\]\2\]|"(?:\\.|[^"\\])*"|'(?:\\.|[^'\\])*'|(?P<brace>[{}])""", re.DOTALL
)


class Directive(msgspec.Struct, frozen=True):
    """A directive: its words, its offsets in the text, and its children, whose block begins at `body_start`."""

    words: Sequence[str]
    start: int
    end: int
    inner: Sequence[Directive] = ()
    opened: int = 0


def parse(text: str) -> Sequence[Directive]:
    """Parse an nginx configuration file. Raises WebServerRefused if it can't be parsed completely."""
    stack = [(list[Directive](), list[str](), 0, 0)]
    words = list[str]()
    start = 0
    offset = 0
    while offset < len(text) and (token := _TOKEN.match(text, offset)):
        offset = token.end()
        if token["word"]:
            start = start if words else token.start()
            words.append(token["word"].strip("\"'"))
        elif token["sign"] == "{" and words and words[0].endswith("_by_lua_block"):
            offset = _after_lua(text, offset)
            words = []
        elif token["sign"] == "{":
            stack.append(([], words or [""], start, offset))
            words = []
        elif token["sign"] == "}" and len(stack) > 1:
            children, block_words, block_start, body_start = stack.pop()
            stack[-1][0].append(Directive(block_words, block_start, offset, children, body_start))
            words = []
        elif token["sign"]:
            if words:
                stack[-1][0].append(Directive(words, start, offset))
            words = []
    if offset < len(text) or len(stack) > 1 or words:
        raise WebServerRefused(
            f"the nginx configuration can't be parsed at `{text[start : start + 60].strip()}`: check it with `nginx -t`"
        )
    return stack[0][0]


def _after_lua(text: str, at: int) -> int:
    """Return the offset after a Lua block's closing brace, ignoring braces in Lua strings and comments."""
    depth = 1
    for token in _LUA.finditer(text, at):
        depth += {"{": 1, "}": -1}.get(token["brace"] or "", 0)
        if not depth:
            return token.end()
    return len(text)
