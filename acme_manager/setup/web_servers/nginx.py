"""nginx: its `server` blocks, and the lines that have one serve a certificate."""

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
_CERTIFICATE, _KEY = "ssl_certificate", "ssl_certificate_key"
_TLS_PORT = 443
_KEPT = {"ssl", "http2", "proxy_protocol"}  # of a `listen` that another block repeats
_PORT = re.compile(r"(?:(?P<address>\[[^\]]*\]|[^:]+):)?(?P<port>\d+)")


class _Site(msgspec.Struct, frozen=True):
    """A `server` block of http, and the file that has it."""

    path: Path
    block: Directive

    def all(self, name: str) -> Sequence[Directive]:
        return [one for one in self.block.inner if one.words[0] == name]

    @property
    def names(self) -> frozenset[str]:
        found = (word.lower() for one in self.all("server_name") for word in one.words[1:])
        return frozenset(name for name in found if name not in {"", "_"})

    @property
    def has_tls(self) -> bool:
        return any("ssl" in one.words for one in self.all("listen"))

    @property
    def is_default(self) -> bool:
        return any({"default_server", "default"} & set(one.words) for one in self.all("listen"))

    @property
    def only_redirects(self) -> bool:
        return any(one.words[1:2] and one.words[1].startswith("30") for one in self.all("return"))


def find(names: Sequence[str], paths: Sequence[str], policy: KeyPolicy = REPLACE_ALL) -> Change:
    """Return what has nginx serve these names with a certificate and its key. Raises WebServerRefused."""
    files = {Path(name): text_of(Path(name)) for name in _FILE.findall(run(["nginx", "-T"]))}
    parsed = {path: parse(text) for path, text in files.items()}
    sites = [_Site(path, block) for path, directives in parsed.items() for block in _servers(directives)]
    chosen, change = _chosen(sites, names)
    main_file = next(iter(files))
    inherited = [inner for block in parsed[main_file] if block.words[0] == "http" for inner in block.inner]
    texts = {site.path: files[site.path] for site in chosen}
    previous: list[SiteCertificate] = []
    for site in reversed(chosen):  # from the end, so that earlier offsets stay valid
        present = _pairs(site.block.inner) or (_pairs(inherited) if site.has_tls else [])
        reviewed = policy.review((main_file.parent / pair.certificate for pair in present), paths[0], names)
        staying = [pair for pair, certificate in zip(present, reviewed, strict=True) if certificate.stays]
        before = texts[site.path]
        after = change(before, site, names, _Pair(*paths), staying)
        if change is _with_certificate:
            previous += reviewed
            if not any(lineage_of(certificate.path) for certificate in reviewed if certificate.stays):
                block_end = site.block.end + len(after) - len(before)
                block = without_certbot_comments(after[site.block.start : block_end])
                after = after[: site.block.start] + block + after[block_end:]
        texts[site.path] = after
    check = next((place for site in chosen for place in _served(site)), "")
    return Change(edits=edited(texts), check=check, previous=others_than(paths[0], previous))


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
    """Return the blocks that answer for the names, and how they are to change. What serves others goes on doing that.

    Raises WebServerRefused.
    """
    own = [one for one in sites if any(covers(names, name) for name in one.names)]
    if encrypted := [one for one in own if one.has_tls]:
        served = [name for one in encrypted for name in one.names]
        require_all(served, names, f"a separate `server` block in {encrypted[0].path}")
        return encrypted, _with_certificate
    found = own or [one for one in sites if any(covers(one.names, name) for name in names)]
    found = found or [one for one in sites if one.is_default] or (list(sites) if len(sites) == 1 else [])
    if plain := [one for one in found if not (one.has_tls or one.only_redirects)]:
        return plain, _with_certificate
    if encrypted := [one for one in found if one.has_tls]:
        return encrypted[:1], _with_twin
    raise WebServerRefused(
        f"nginx has no `server` block for {names[0]} that does more than redirect: add one that serves the site, and "
        "run the install command again"
    )


def _with_twin(text: str, site: _Site, names: Sequence[str], new: _Pair, staying: Sequence[_Pair]) -> str:
    """Return the text with a second block like this one, for these names alone."""
    if new.certificate in (one.words[1] for one in site.all(_CERTIFICATE)):
        return text
    lines = [
        *(
            f"listen {' '.join(word for word in one.words[1:] if word in _KEPT or word is one.words[1])};"
            for one in site.all("listen")
            if "ssl" in one.words
        ),
        f"server_name {' '.join(names)};",
        *(line for pair in (new, *staying) for line in pair.lines),
    ]
    body = text[site.block.opened : site.block.end]
    for one in reversed(site.block.inner):
        if one.words[0] in {"listen", "server_name", _CERTIFICATE, _KEY}:
            start, end = one.start - site.block.opened, one.end - site.block.opened
            body = re.sub(r"\n[ \t]*\Z", "", body[:start]) + body[end:]
    begin = "".join(f"\n\t{line}" for line in lines)
    return f"{text[: site.block.end]}\n\nserver {{{begin}{without_certbot_comments(body)}{text[site.block.end :]}"


def _with_certificate(text: str, site: _Site, _names: Sequence[str], new: _Pair, staying: Sequence[_Pair]) -> str:
    """Return the text in which the block has the new certificate, and of the others only those that stay."""
    lines = [] if site.has_tls else [f"listen {one} ssl;" for one in _new_listens(site)]
    present = _pairs(site.block.inner)
    if not present:  # a certificate in the block hides all that it has inherited
        lines += [line for pair in (new, *staying) for line in pair.lines]
    elif set(present) <= set(staying):
        lines += new.lines
    else:
        text = _replaced(text, site, new, {present.index(pair) for pair in staying})
    first = site.block.inner[0].start if site.block.inner else site.block.opened
    indentation = re.search(r"[ \t]*\Z", text[:first])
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
    """Return where a block is to listen with TLS: where it listens without, also behind the same load balancer."""
    found = [
        " ".join((f"{address}:{_TLS_PORT}" if (address := _address(one.words[1])) else str(_TLS_PORT), *_behind(one)))
        for one in site.all("listen")
        if not one.words[1].startswith("unix:")
    ]
    return list(dict.fromkeys(found)) or [str(_TLS_PORT)]


def _behind(listen: Directive) -> Sequence[str]:
    return [word for word in listen.words if word == "proxy_protocol"]


def _address(listen: str) -> str:
    """Return the address in the first argument of `listen`; empty: all of IPv4."""
    port = _PORT.fullmatch(listen)
    address = (port["address"] or "") if port else listen
    return "" if address in {"*", "0.0.0.0"} else address  # noqa: S104 it is there


def _served(site: _Site) -> Sequence[str]:
    """Return where a block serves TLS, as seen from this host; not where only a load balancer can connect."""
    listens = [one for one in site.all("listen") if "ssl" in one.words] or site.all("listen")
    places = [one.words[1] for one in listens if not (_behind(one) or one.words[1].startswith("unix:"))]
    ports = [port["port"] if site.has_tls and (port := _PORT.fullmatch(one)) else str(_TLS_PORT) for one in places]
    hosts = [{"": "127.0.0.1", "[::]": "[::1]"}.get(address := _address(one), address) for one in places]
    return [f"{host}:{port}" for host, port in zip(hosts, ports, strict=True)]


def _servers(directives: Sequence[Directive]) -> Iterator[Directive]:
    for one in directives:
        if one.words[0] == "server" and one.opened:
            yield one
        elif one.words[0] == "http":
            yield from _servers(one.inner)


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
    """A directive: its words, where it is in the text, and what is in its block; `opened` is where that begins."""

    words: Sequence[str]
    start: int
    end: int
    inner: Sequence[Directive] = ()
    opened: int = 0


def parse(text: str) -> Sequence[Directive]:
    """Read a file that nginx accepts. Raises WebServerRefused if it is not understood to its end."""
    stack, words, start, at = [(list[Directive](), list[str](), 0, 0)], list[str](), 0, 0
    while at < len(text) and (token := _TOKEN.match(text, at)):
        at = token.end()
        if token["word"]:
            start = start if words else token.start()
            words.append(token["word"].strip("\"'"))
        elif token["sign"] == "{" and words and words[0].endswith("_by_lua_block"):
            at = _after_lua(text, at)
            words = []
        elif token["sign"] == "{":
            stack.append(([], words or [""], start, at))
            words = []
        elif token["sign"] == "}" and len(stack) > 1:
            inner, outer, begun, opened = stack.pop()
            stack[-1][0].append(Directive(outer, begun, at, inner, opened))
            words = []
        elif token["sign"]:
            stack[-1][0].extend([Directive(words, start, at)] if words else [])
            words = []
    if at < len(text) or len(stack) > 1 or words:
        raise WebServerRefused(
            f"the nginx configuration can't be parsed at `{text[start : start + 60].strip()}`: check it with `nginx -t`"
        )
    return stack[0][0]


def _after_lua(text: str, at: int) -> int:
    """Return where the block ends that begins there, whatever Lua has in its texts and comments."""
    depth = 1
    for token in _LUA.finditer(text, at):
        depth += {"{": 1, "}": -1}.get(token["brace"] or "", 0)
        if not depth:
            return token.end()
    return len(text)
