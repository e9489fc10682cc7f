"""The sites in the text of one configuration file, in a form that is the same for all web servers.

Includes are not followed, so a saved copy of a file can be parsed like the file itself.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import cached_property
from pathlib import Path

import attrs
from msgspec.structs import replace

from acme_manager.agent.setup.web_servers import apache, caddy, haproxy, nginx
from acme_manager.agent.setup.web_servers.routing import Address
from acme_manager.agent.web_config import apache as apache_config
from acme_manager.agent.web_config import nginx as nginx_config
from acme_manager.agent.web_config.haproxy import parse_haproxy_config, parse_lines
from acme_manager.agent.web_config.model import ANY_ADDRESS, ANY_PORT, Directive, WebConfigUnreadable, walk_directives

Endpoint = tuple[Address, str]
"""An address with a name. The name is empty for a site that lists no names."""
Setting = tuple[str, ...]
"""What a directive says, without its place and layout."""

_CADDY_HEADER = "site-addresses"
_CERTIFICATE_DIRECTIVES = frozenset({"ssl_certificate", "sslcertificatefile", "crt", "crt-list", "tls"})
_COMPANION_DIRECTIVES = frozenset({"ssl_certificate_key", "sslcertificatekeyfile", "sslcertificatechainfile"})
NAME_DIRECTIVES = frozenset({"server_name", "servername", "serveralias", _CADDY_HEADER})
_NON_BLANK_LINE = re.compile(r"\S(?:[^\n]*\S)?")


@attrs.frozen(kw_only=True, eq=False, slots=False)
class SiteBlock:
    """A `server` of nginx, a virtual host of Apache, a site of Caddy, or a `bind` or `crt-list` file of HAProxy.

    A snippet, which is a file with a certificate and without sites, is one block too.

    The offsets of the block and of its children refer to `file_text`, and exclude the white space around them.
    """

    block: Directive
    file_text: str = attrs.field(repr=False)
    addresses: frozenset[Address]
    names: frozenset[str] = frozenset()

    @property
    def text(self) -> str:
        """The text of the whole block."""
        return self.get_text(self.block)

    @property
    def is_haproxy(self) -> bool:
        """Whether the block is HAProxy's, where one block has the certificates of unrelated names."""
        return self.block.name in {"bind", "crt-list"}

    @cached_property
    def endpoints(self) -> frozenset[Endpoint]:
        """Each address with each name."""
        return frozenset((address, name) for address in self.addresses for name in self.names or [""])

    @cached_property
    def certificates(self) -> frozenset[str]:
        """The certificate files that the block itself names, as the block spells them."""
        return frozenset(list_certificates(self.block.children))

    def get_text(self, directive: Directive) -> str:
        """Return the text of one of the block's directives."""
        return self.file_text[directive.start : directive.end]

    def locate(self, directive: Directive | None = None) -> str:
        """Return `FILE:LINE` for the block, or for one of its directives."""
        line = self.file_text.count("\n", 0, (directive or self.block).start) + 1
        return f"{self.block.path}:{line}"

    def shares_name(self, other: SiteBlock) -> bool:
        """Return True if the sites have a name in common, or if neither site lists a name."""
        return bool(self.names & other.names) or self.names == other.names


def get_setting(directive: Directive) -> Setting:
    """Return the words of a directive, followed by those of its children."""
    nested_words = (word for child in directive.children for word in get_setting(child))
    return (directive.name, *directive.words[1:], *nested_words)


def list_certificates(directives: Iterable[Directive]) -> Iterator[str]:
    """Yield the certificate files of these directives and their children."""
    for directive in directives:
        is_automatic_tls = directive.name == "tls" and not directive.words[2:]  # such as Caddy's `tls internal`
        if directive.name in _CERTIFICATE_DIRECTIVES and not is_automatic_tls:
            yield from directive.words[1:2]
        yield from list_certificates(directive.children)


def is_certificate_setting(directive: Directive) -> bool:
    """Return True if a directive or one of its children names a certificate, or its key or chain."""
    is_own_setting = directive.name in _CERTIFICATE_DIRECTIVES | _COMPANION_DIRECTIVES
    return is_own_setting or any(map(is_certificate_setting, directive.children))


def parse_sites(web_server: str, path: Path, text: str) -> Sequence[SiteBlock]:
    """Return the sites in a file of a web server; none if the text is no valid configuration."""
    try:
        return list(_PARSERS[web_server](path, text))
    except WebConfigUnreadable:
        return []


def _parse_nginx(path: Path, text: str) -> Iterator[SiteBlock]:
    directives = nginx_config.parse_nginx_config(text, path)
    http = [child for directive in directives if directive.name == "http" for child in directive.children]
    servers = [block for block in (*directives, *http) if block.name == "server" and block.body_start]
    for block in servers:
        names = frozenset(nginx_config.list_server_names(block))
        yield SiteBlock(block=block, file_text=text, addresses=frozenset(nginx.read_listens(block)), names=names)
    if not servers:
        yield from _parse_snippet(path, text, directives)


def _parse_apache(path: Path, text: str) -> Iterator[SiteBlock]:
    directives = list(walk_directives(apache_config.parse_apache_config(text, path)))
    virtual_hosts = [block for block in directives if block.name == "virtualhost"]
    for block in virtual_hosts:
        children = [_trim(child, text) for child in block.children]
        yield SiteBlock(
            block=_trim(replace(block, children=children), text),
            file_text=text,
            addresses=frozenset(apache.list_addresses(block, ANY_PORT)),
            names=frozenset(apache_config.list_server_names(block)),
        )
    if not virtual_hosts:  # a snippet's lines may be inside `<IfModule>`
        yield from _parse_snippet(path, text, [_trim(line, text) for line in directives if not line.body_start])


def _parse_snippet(path: Path, text: str, directives: Sequence[Directive]) -> Iterator[SiteBlock]:
    if any(directive.name in _CERTIFICATE_DIRECTIVES for directive in directives):
        block = Directive(["snippet"], path, 0, len(text), directives)
        yield SiteBlock(block=block, file_text=text, addresses=frozenset([(str(path), ANY_PORT)]))


def _parse_haproxy(path: Path, text: str) -> Iterator[SiteBlock]:
    sections = parse_haproxy_config(text, path)
    for bind in (line for section in sections for line in section.children if line.name == "bind"):
        block = _trim(replace(bind, children=list(haproxy.list_crt_options(text, bind))), text)
        addresses = frozenset((address, ANY_PORT) for word in bind.words[1:2] for address in word.split(","))
        yield SiteBlock(block=block, file_text=text, addresses=addresses)
    if not sections:
        lines = [_trim(replace(line, words=["crt", *line.words]), text) for line in parse_lines(text, path)]
        block = Directive(["crt-list"], path, 0, len(text), lines)
        yield SiteBlock(block=block, file_text=text, addresses=frozenset([(str(path), ANY_PORT)]))


def _parse_caddy(path: Path, text: str) -> Iterator[SiteBlock]:
    for match in caddy.SITE.finditer(text):
        words = match["addresses"].replace(",", " ").split()
        header = _trim(Directive([_CADDY_HEADER, *words], path, match.start(), match.start("body")), text)
        children = [header, *_parse_caddy_body(path, text, *match.span("body"))]
        addresses = [caddy.parse_site_address(word) for word in words]
        yield SiteBlock(
            block=Directive(["site"], path, *match.span(), children),
            file_text=text,
            addresses=frozenset((ANY_ADDRESS, port) for _, port in addresses),
            names=frozenset(name for name, _ in addresses if name),
        )


def _parse_caddy_body(path: Path, text: str, start: int, end: int) -> Sequence[Directive]:
    """Return the directives between two offsets. A directive with a block has all the words of that block."""
    directives: list[Directive] = []
    for line in _NON_BLANK_LINE.finditer(text, start, end):
        words = re.sub(r"(?:^|\s)#.*", "", line[0]).split()
        if directives and directives[-1].words.count("{") > directives[-1].words.count("}"):
            directives[-1] = replace(directives[-1], words=[*directives[-1].words, *words], end=line.end())
        elif words:
            directives.append(Directive(words, path, *line.span()))
    return directives


def _trim(directive: Directive, text: str) -> Directive:
    span = text[directive.start : directive.end]
    return replace(directive, start=directive.end - len(span.lstrip()), end=directive.start + len(span.rstrip()))


_PARSERS: Mapping[str, Callable[[Path, str], Iterator[SiteBlock]]] = {
    "nginx": _parse_nginx,
    "apache": _parse_apache,
    "haproxy": _parse_haproxy,
    "caddy": _parse_caddy,
}
