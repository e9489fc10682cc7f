"""The directives and sites of a web server's configuration."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path

import msgspec

from acme_manager.common.errors import AcmeManagerError

ANY_ADDRESS = "*"
ANY_IPV4_ADDRESS = "0.0.0.0"  # noqa: S104 only compared, not bound
ANY_IPV6_ADDRESS = "::"
ANY_PORT = 0
HTTP_PORT = 80
HTTPS_PORT = 443


class WebConfigUnreadable(AcmeManagerError):
    """A web server's configuration can't be read or parsed; the message says why."""


class WebConfigBroken(WebConfigUnreadable):
    """A configuration lacks a file or has a syntax error, so the web server can't load the configuration either."""


class Directive(msgspec.Struct, frozen=True):
    """A directive: its words, its offsets in the text of `path`, and its children, which begin at `body_start`.

    Only Apache's directives have their unsplit `line`, because Apache replaces variables before it splits a line.
    """

    words: Sequence[str]
    path: Path
    start: int
    end: int
    children: Sequence[Directive] = ()
    body_start: int = 0
    line: str = ""

    @property
    def name(self) -> str:
        """The first word, in lower case."""
        return self.words[0].lower()


class SiteAddress(msgspec.Struct, frozen=True):
    """A TCP address at which a site accepts TLS. `host` is an IP address without brackets, or a host name."""

    host: str
    port: int
    proxy_protocol: bool = False  # connections must begin with a PROXY header


class Site(msgspec.Struct, frozen=True, kw_only=True):
    """A TLS site: a `server` of nginx, a virtual host of Apache, or a `bind` of HAProxy."""

    names: frozenset[str]  # in lower case; also wildcards and other patterns
    addresses: Sequence[SiteAddress]  # empty if the site has only other kinds of sockets
    certificate_files: Sequence[Path]
    block: Directive
    is_default: bool = False  # declared as the site for unknown names
    is_quic_only: bool = False
    folder_files: Sequence[Path] = ()  # the `certificate_files` that HAProxy loads only because they are in a folder


class FileReference(msgspec.Struct, frozen=True):
    """A directive whose last word names a file to include, or Diffie-Hellman parameters."""

    directive: Directive
    path: Path  # an include may also name a pattern, or a folder
    site_block: Directive | None  # that contains the directive, possibly through includes


class ServerSites(msgspec.Struct, frozen=True, kw_only=True):
    """The sites of a web server. `plain` has the blocks without TLS and their names.

    `plain` and `references` are known only if `main_file` is set.
    """

    main_file: Path | None = None
    tls: Sequence[Site]
    plain: Sequence[tuple[Directive, Sequence[str]]] = ()
    references: Sequence[FileReference] = ()
    haproxy_paths: Sequence[Path] = ()  # the files and folders of HAProxy's option -f
    mod_md_domains: Sequence[str] = ()  # whose certificates Apache orders itself
    pid_file: Path | None = None  # of Apache
    inherited_rules: Sequence[Directive] = ()  # the access rules outside the sites


def list_arguments(directives: Iterable[Directive], name: str) -> list[str]:
    """Return the arguments of all directives with a name, which is given in lower case."""
    return [word for directive in directives if directive.words[0].lower() == name for word in directive.words[1:]]


def walk_directives(directives: Iterable[Directive]) -> Iterator[Directive]:
    """Yield each directive, followed by its descendants."""
    for directive in directives:
        yield directive
        yield from walk_directives(directive.children)


def split_host_and_port(address: str, default_port: int) -> tuple[str, int]:
    """Split `host`, `port`, `host:port` or `[host]:port`. A missing host is empty, and the port `*` is the default."""
    host, _, port = address.rpartition(":")
    if port.isdecimal():
        return host.strip("[]"), int(port)
    return address.removesuffix(":*").strip("[]"), default_port


def build_syntax_error(path: Path, text: str, offset: int) -> WebConfigBroken:
    """Return the error for a file that can't be parsed at an offset."""
    line = text.count("\n", 0, offset) + 1
    return WebConfigBroken(f"{path} can't be parsed at line {line}: check the file's syntax")
