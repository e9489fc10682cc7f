"""Parses Apache's configuration, and finds its TLS sites."""

from __future__ import annotations

import re
import socket
from collections.abc import Collection, Iterator, Mapping, Sequence
from functools import cache, lru_cache, partial
from pathlib import Path
from typing import Any, NamedTuple

import attrs
from msgspec.structs import replace

from acme_manager.agent.web_config.access_rules import select_inherited_rules
from acme_manager.agent.web_config.files import ConfigFiles, join_path
from acme_manager.agent.web_config.long_lists import DirectiveList
from acme_manager.agent.web_config.model import (
    ANY_ADDRESS,
    ANY_IPV4_ADDRESS,
    ANY_IPV6_ADDRESS,
    ANY_PORT,
    HTTPS_PORT,
    Directive,
    FileReference,
    ServerSites,
    Site,
    SiteAddress,
    WebConfigUnreadable,
    build_syntax_error,
    list_arguments,
    split_host_and_port,
)

APACHE_PROCESS_NAMES = ("apache2", "httpd", "httpd-event", "httpd-prefork", "httpd-worker")
"""The names on Debian, on Red Hat, and on SUSE, which has one program for each multi-processing module."""

_MAX_CACHED_FILES = 4096
_MAX_SMALL_TEXT_CHARACTERS = 4 << 20
_MAX_CACHED_LARGE_TEXTS = 4
_MAX_SECTION_DEPTH = 100
_LINE = re.compile(r"(?:\\\r?\n|[^\n])++\n?")
_CONTINUATION = re.compile(r"\\\r?\n")
_WORD = re.compile(r""""((?:\\.|[^"\\])*+)"?|'([^']*+)'?|(\S+)""")
_VARIABLE = re.compile(r"\$\{[^${}]+\}")
_BUILT_IN_MODULES = frozenset({"core", "http", "log_config", "logio", "so", "unixd", "version", "watchdog"})
_CONDITIONS = frozenset({"ifdefine", "ifdirective", "iffile", "ifmodule", "ifsection", "ifversion"})
_REQUIREMENT_SECTIONS = frozenset({"requireall", "requireany"})  # which have no argument
_MOD_MD_DIRECTIVES = frozenset({"mdomain", "mdomainset"})
_ANY_ADDRESS_SPELLINGS = frozenset({"", "_default_", ANY_IPV4_ADDRESS, ANY_IPV6_ADDRESS})


def parse_apache_config(text: str, path: Path) -> Sequence[Directive]:
    """Parse one file. Offsets span whole lines, and sections lose their brackets. Raises WebConfigUnreadable."""
    return (_parse_large_text if len(text) > _MAX_SMALL_TEXT_CHARACTERS else _parse_small_text)(text, path)


def _parse_directives(text: str, path: Path) -> Sequence[Directive]:
    directives = DirectiveList()
    open_sections: list[tuple[Directive, DirectiveList]] = []  # each with the directives before it
    for match in _LINE.finditer(text):
        line = _CONTINUATION.sub("", match[0]).strip()
        if not line or line.startswith("#"):
            continue
        if line.startswith("</"):
            if not open_sections:
                raise build_syntax_error(path, text, match.start())
            section, siblings = open_sections.pop()
            siblings.append(replace(section, end=match.end(), children=directives.finish(), body_start=section.end))
            directives = siblings
        elif line.startswith("<"):
            if len(open_sections) == _MAX_SECTION_DEPTH:
                raise WebConfigUnreadable(f"{path} nests more than {_MAX_SECTION_DEPTH} sections")
            line = line[1:].rpartition(">")[0]
            open_sections.append((Directive(_split_words(line) or [""], path, *match.span(), line=line), directives))
            directives = DirectiveList()
        else:
            directives.append(Directive(_split_words(line), path, *match.span(), line=line))
    if open_sections:
        raise build_syntax_error(path, text, open_sections[-1][0].start)
    return directives.finish()


# A command reads each file many times. The agent's service must not keep all earlier versions of a large file.
_parse_small_text = lru_cache(_MAX_CACHED_FILES)(_parse_directives)
_parse_large_text = lru_cache(_MAX_CACHED_LARGE_TEXTS)(_parse_directives)


def _split_words(line: str) -> list[str]:
    return ["".join(groups) for groups in _WORD.findall(line)]


class ApacheConfiguration(NamedTuple):
    """The directives that are in effect, the final server root, and the files that the directives name."""

    directives: Sequence[Directive]
    server_root: Path
    references: Sequence[FileReference]


def read_apache_configuration(
    files: ConfigFiles,
    main_file: Path,
    *,
    server_root: Path,
    defines: Collection[str] = (),
    environ: Mapping[str, str] | None = None,
    before: str = "",
    after: str = "",
) -> ApacheConfiguration:
    """Read a whole configuration. Raises WebConfigUnreadable.

    `defines`, `before` and `after` are Apache's options -D, -C and -c.
    """
    variables = {f"${{{name}}}": value for name, value in (environ or {}).items()}
    main_file = server_root / main_file

    def read() -> ApacheConfiguration:
        preprocessor = _Preprocessor(files, server_root, set(defines), variables)
        directives = [
            directive
            for text in (before, files.read_text(main_file), after)
            for directive in preprocessor.expand(parse_apache_config(text, main_file), {})
        ]
        return ApacheConfiguration(directives, preprocessor.server_root, preprocessor.references)

    options = (server_root, frozenset(defines), frozenset(variables.items()), before, after)
    return files.read_once(("Apache configuration", main_file, options), read)


def read_apache_sites(files: ConfigFiles, main_file: Path, **options: Any) -> ServerSites:
    """Return the virtual hosts with and without TLS. Has the options and errors of `read_apache_configuration`."""
    directives, server_root, references = read_apache_configuration(files, main_file, **options)
    tls_sites = list_tls_sites(directives, server_root)
    tls_sites = [*tls_sites, *_list_sites_with_inherited_tls(directives, server_root, tls_sites)]
    tls_blocks = {id(site.block) for site in tls_sites}
    plain_blocks = (block for block in directives if block.name == "virtualhost" and id(block) not in tls_blocks)
    plain = [(block, list_server_names(block)) for block in plain_blocks]
    pid_files = list_arguments(directives, "pidfile")
    return ServerSites(
        main_file=server_root / main_file,
        pid_file=server_root / pid_files[-1] if pid_files else None,
        tls=tls_sites,
        plain=plain,
        references=references,
        mod_md_domains=list_mod_md_domains(directives),
        inherited_rules=select_inherited_rules(directives),
    )


def list_mod_md_domains(directives: Sequence[Directive]) -> Sequence[str]:
    """Return the names for which Apache's mod_md orders certificates."""
    return [
        word.lower()
        for directive in directives
        if directive.name in _MOD_MD_DIRECTIVES
        for member in (directive, *directive.children)
        if member is directive or member.name == "mdmember"
        for word in member.words[1:]
    ]


def _list_sites_with_inherited_tls(
    directives: Sequence[Directive], server_root: Path, tls_sites: Sequence[Site]
) -> Iterator[Site]:
    """Yield a site for each address at which a virtual host lacks `SSLEngine on`, but the first virtual host has it."""
    tls_sites_by_block = {id(site.block): site for site in tls_sites}
    default_sites: dict[SiteAddress, Site | None] = {}  # None if the address has no TLS
    for block in (directive for directive in directives if directive.name == "virtualhost"):
        tls_site = tls_sites_by_block.get(id(block))
        own_files = [join_path(server_root, file) for file in list_arguments(block.children, "sslcertificatefile")]
        for word in block.words[1:]:
            address = parse_address(word)
            default_site = default_sites.setdefault(address, tls_site)
            if default_site and not tls_site:
                yield Site(
                    names=frozenset(list_server_names(block)),
                    addresses=[replace(address, proxy_protocol=default_site.addresses[0].proxy_protocol)],
                    certificate_files=own_files or default_site.certificate_files,
                    block=block,
                )


def list_tls_sites(directives: Sequence[Directive], server_root: Path) -> Sequence[Site]:
    """Return the virtual hosts with TLS among the directives of a whole configuration."""
    inherited = {
        name: list_arguments(directives, name) for name in ("sslengine", "sslcertificatefile", "remoteipproxyprotocol")
    }
    global_names = [_normalize_server_name(name) for name in list_arguments(directives, "servername")[-1:]]
    protocols = _read_listen_protocols(directives)
    sites = []
    for block in directives:
        if block.name != "virtualhost":
            continue
        settings = {name: list_arguments(block.children, name) or default for name, default in inherited.items()}
        may_imply_tls = settings["sslcertificatefile"] and not settings["sslengine"]
        if not (_is_on(settings["sslengine"]) or (may_imply_tls and _find_protocol(block, protocols) == "https")):
            continue
        proxy_protocol = _is_on(settings["remoteipproxyprotocol"])
        addresses = [parse_address(word, proxy_protocol=proxy_protocol) for word in block.words[1:]]
        names = set(list_server_names(block))
        has_any_address = any(address.host == ANY_ADDRESS for address in addresses)
        if has_any_address and not list_arguments(block.children, "servername"):
            names.update(global_names)  # at a specific address, Apache takes the name from reverse DNS instead
        site = Site(
            names=frozenset(names),
            addresses=addresses,
            certificate_files=[join_path(server_root, file) for file in settings["sslcertificatefile"]],
            block=block,
        )
        sites.append(site)
    return sites


def _read_listen_protocols(directives: Sequence[Directive]) -> Mapping[tuple[str, int], str]:
    """Return the protocol of each `Listen` address. Without an argument, only port 443 has `https`."""
    protocols = {}
    for directive in directives:
        if directive.name == "listen":
            address = parse_address(directive.words[1])
            default = "https" if address.port == HTTPS_PORT else "http"
            protocols[address.host, address.port] = directive.words[2].lower() if directive.words[2:] else default
    return protocols


def _find_protocol(block: Directive, protocols: Mapping[tuple[str, int], str]) -> str:
    """Return the protocol of the first address of a virtual host that has its own `Listen`; empty if none has."""
    addresses = (parse_address(word) for word in block.words[1:])
    return next(filter(None, (protocols.get((address.host, address.port)) for address in addresses)), "")


def list_server_names(block: Directive) -> Sequence[str]:
    """Return the name and the aliases of a virtual host, in lower case."""
    names = list_arguments(block.children, "servername")[-1:] + list_arguments(block.children, "serveralias")
    return [_normalize_server_name(name) for name in names]


def is_name_pattern(name: str) -> bool:
    """Return True if an alias has wildcards."""
    return "*" in name or "?" in name


def uses_proxy_protocol(block: Directive, directives: Sequence[Directive]) -> bool:
    """Return True if a virtual host expects a PROXY header, by its own or by the global directives."""
    return _is_on(list_arguments([*directives, *block.children], "remoteipproxyprotocol"))


def find_inherited_name(directives: Sequence[Directive]) -> str:
    """Return the name of the virtual hosts without a ServerName, for an Apache outside containers."""
    names = list_arguments(directives, "servername")
    return _normalize_server_name(names[-1] if names else _get_machine_name())


@cache
def _get_machine_name() -> str:
    return socket.getfqdn()


def _normalize_server_name(name: str) -> str:
    return name.lower().rpartition("://")[2].partition(":")[0]


def _is_on(arguments: Sequence[str]) -> bool:
    return bool(arguments) and arguments[-1].lower() == "on"


def parse_address(address: str, *, proxy_protocol: bool = False) -> SiteAddress:
    """Parse an address of `Listen` or of a virtual host, with one spelling for "any address"."""
    host, port = split_host_and_port(address, ANY_PORT)
    return SiteAddress(ANY_ADDRESS if host in _ANY_ADDRESS_SPELLINGS else host, port, proxy_protocol)


@attrs.define
class _Preprocessor:
    """Applies includes, conditions, variables and macros in the order in which Apache reads them."""

    files: ConfigFiles
    server_root: Path
    defines: set[str]
    variables: dict[str, str]  # by reference, such as `${NAME}`
    modules: set[str] = attrs.field(factory=lambda: set(_BUILT_IN_MODULES))
    macros: dict[str, Directive] = attrs.field(factory=dict)
    references: list[FileReference] = attrs.field(factory=list)
    virtual_host: Directive | None = None  # that is being expanded

    def expand(self, directives: Sequence[Directive], parameters: Mapping[str, str]) -> Iterator[Directive]:
        """Yield the directives that are in effect. `parameters` are those of the enclosing macro."""
        for original in directives:
            self.files.count_bytes(len(original.words))  # a macro repeats directives
            line = self._substitute(original.line, parameters) if parameters or "${" in original.line else original.line
            directive = original if line == original.line else replace(original, words=_split_words(line))
            words = directive.words
            if len(words) <= 1 and original.name not in _REQUIREMENT_SECTIONS:
                continue
            name = directive.name
            if name in _REQUIREMENT_SECTIONS:
                yield replace(directive, children=list(self.expand(directive.children, parameters)))
            elif name == "macro":
                self.macros[words[1].lower()] = original
            elif directive.body_start or name in {"include", "includeoptional", "use"}:
                with self.files.enter_block(directive.path):
                    yield from self._expand_block(directive, parameters)
            else:
                self._record_setting(directive)
                yield directive

    def _expand_block(self, directive: Directive, parameters: Mapping[str, str]) -> Iterator[Directive]:
        _, argument, *values = directive.words
        if directive.name in _CONDITIONS:
            if self._is_true(directive.name, argument.removeprefix("!")) != argument.startswith("!"):
                yield from self.expand(directive.children, parameters)
        elif directive.body_start:
            outer_virtual_host = self.virtual_host
            if directive.name == "virtualhost":
                self.virtual_host = directive
            children = list(self.expand(directive.children, parameters))
            self.virtual_host = outer_virtual_host
            yield replace(directive, children=children)
        elif directive.name != "use":
            paths = self.files.expand(join_path(self.server_root, argument))
            paths = [path for path in paths if directive.name == "include" or self.files.exists(path)]
            if paths or "*" in argument:  # a pattern is a reference even before it has a match
                self._record_reference(directive)
            for path in paths:
                yield from self._include(path)
        elif argument.lower() in self.macros:
            macro = self.macros[argument.lower()]
            arguments = {
                name: f'"{value}"' if name.startswith("@") else value  # stays one word
                for name, value in zip(macro.words[2:], values, strict=False)
                if name
            }
            yield from self.expand(macro.children, arguments)

    def _include(self, path: Path) -> Iterator[Directive]:
        if not self.files.is_folder(path):
            yield from self.expand(parse_apache_config(self.files.read_text(path), path), {})
            return
        with self.files.enter_block(path):
            for entry in self.files.list_folder(path):
                yield from self._include(entry)

    def _substitute(self, line: str, parameters: Mapping[str, str]) -> str:
        """Replace a macro's parameters, also inside words and the longest first, and then the variables."""

        def look_up(values: Mapping[str, str], reference: re.Match[str]) -> str:
            value = values.get(reference[0], reference[0])
            self.files.count_bytes(len(value))
            return value

        if parameters:
            names = sorted(parameters, key=len, reverse=True)
            line = re.sub("|".join(map(re.escape, names)), partial(look_up, parameters), line)
        return _VARIABLE.sub(partial(look_up, self.variables), line)

    def _record_reference(self, directive: Directive) -> None:
        self.references.append(
            FileReference(directive, join_path(self.server_root, directive.words[-1]), self.virtual_host)
        )

    def _record_setting(self, directive: Directive) -> None:
        _, argument, *values = directive.words
        match directive.name:
            case "serverroot":
                self.server_root = Path(argument)
            case "loadmodule":
                self.modules.add(_normalize_module_name(argument))
            case "define":
                self.defines.add(argument)
                if values:
                    self.variables[f"${{{argument}}}"] = values[0]
            case "undefine":
                self.defines.discard(argument)
                self.variables.pop(f"${{{argument}}}", None)
            case "sslopensslconfcmd" if argument.lower() == "dhparameters":
                self._record_reference(directive)

    def _is_true(self, condition: str, argument: str) -> bool:
        match condition:
            case "ifdefine":
                return argument in self.defines
            case "ifmodule":
                return _normalize_module_name(argument) in self.modules
            case "iffile":
                return self.files.exists(join_path(self.server_root, argument))
        return not argument.startswith("<")  # assumes a current Apache, which has every directive


def _normalize_module_name(name: str) -> str:
    """Return `ssl` for `ssl_module` and `mod_ssl.c`."""
    return name.removesuffix("_module").removesuffix(".c").removeprefix("mod_").removeprefix("mpm_")
