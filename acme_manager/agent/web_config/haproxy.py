"""Parses HAProxy's configuration, and finds its TLS sites.

HAProxy has no list of a site's names. The names are those in the rules of a frontend, and the SNI filters of
its certificate lists. A rule for a part of a name stands for the matching names in the certificates of a `bind`.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from itertools import pairwise, takewhile
from pathlib import Path

import msgspec
from msgspec.structs import replace

from acme_manager.agent.web_config.certificates import read_site_leaves
from acme_manager.agent.web_config.files import ConfigFiles, parse_once
from acme_manager.agent.web_config.long_lists import HaproxyLineList
from acme_manager.agent.web_config.model import (
    ANY_ADDRESS,
    ANY_IPV4_ADDRESS,
    ANY_IPV6_ADDRESS,
    HTTP_PORT,
    Directive,
    Site,
    SiteAddress,
    list_arguments,
)
from acme_manager.domain.certificates.wildcards import is_name_covered

_LINE = re.compile(r"[^\r\n]+")
_WORD = re.compile(r"""#.*|((?:"[^"]*+"?|'[^']*+'?|\\.|[^\s#"'])++)""")
_QUOTES = re.compile("[\"']")
_VARIABLE = re.compile(r"\$\{(\w+)(?:-([^${}]*))?\}|\$(\w+)")
_SECTIONS = frozenset(
    {"global", "defaults", "frontend", "listen", "backend", "peers", "resolvers", "userlist", "mailers", "program"}
    | {"cache", "ring", "log-forward", "http-errors", "fcgi-app", "crt-store", "acme", "traces"}
)
_HOST_FETCH = re.compile(r"(?:%\[)?(?:(?:req\.)?f?hdr(?:_(\w+))?\(host\)|ssl_fc_sni(?:_(\w+))?)(?:,|$)", re.IGNORECASE)
_HOST_NORMALIZER = re.compile(r",(?:lower|host_only|field\(1,:\))")
_SET_VARIABLE = re.compile(r"set-var\(([\w.]+)[,)]")
_VARIABLE_FETCH = re.compile(r"\bvar\(([\w.]+)\)")
_MAP_FILE = re.compile(r",map(?:_str|_dom)?\(([^,)]+)")
_TCP_ADDRESS = re.compile(r"(?:(?:ipv|tcp)([46]?)@)?([^@/]*):(\d+)(?:-\d+)?")
CRT_LIST_OPTIONS = re.compile(r"\[[^][]*\]")
_COMPANION_EXTENSIONS = frozenset({".key", ".issuer", ".ocsp", ".sctl"})
_PARTIAL_MATCHERS: Mapping[str, Callable[[str, str], bool]] = {
    "beg": str.startswith,
    "end": str.endswith,
    "sub": lambda name, pattern: pattern in name,
    "dom": lambda name, pattern: f".{pattern.strip('.')}." in f".{name}.",
}


class _HostRule(msgspec.Struct, frozen=True):
    """A comparison of the Host header or the SNI with a pattern, by one of HAProxy's match methods."""

    method: str
    pattern: str

    @property
    def name(self) -> str:
        """The host name or wildcard that the rule stands for, or else the pattern with a leading `~`."""
        if self.method == "end" and self.pattern.startswith("."):
            return f"*{self.pattern}"
        if self.method == "str" or (self.method in {"dom", "beg", "end"} and "." in self.pattern.strip(".")):
            return self.pattern
        return f"~{self.pattern}"


def parse_haproxy_config(text: str, path: Path) -> Sequence[Directive]:
    """Parse one file into its sections. The offsets of a line include its indentation, but not its line end."""
    return parse_once(_parse_sections, text, path)


def _parse_sections(text: str, path: Path) -> Sequence[Directive]:
    sections: list[tuple[Directive, HaproxyLineList]] = []
    for line in parse_lines(text, path):
        if line.name in _SECTIONS:
            sections.append((line, HaproxyLineList(text)))
        elif sections:
            sections[-1][1].append(line)
    return [
        replace(header, end=(body.lines or [header])[-1].end, children=body.lines, body_start=header.end)
        for header, body in sections
    ]


def parse_lines(text: str, path: Path) -> Iterator[Directive]:
    """Yield the lines of a configuration or a list, without comments."""
    for line in _LINE.finditer(text):
        words = [_QUOTES.sub("", word) for word in _WORD.findall(line[0]) if word]
        if words:
            yield Directive(words, path, *line.span())


def read_haproxy_sites(
    files: ConfigFiles, paths: Sequence[Path], *, folder: Path = Path("/"), environ: Mapping[str, str] | None = None
) -> Sequence[Site]:
    """Return a site for each `bind` with TLS. Raises WebConfigUnreadable.

    `paths` are the files and folders of HAProxy's option -f, and `folder` is its working directory.
    """
    variables = dict(environ or {})
    certificate_folder = folder
    sites = []
    for section in list_enabled_sections(read_haproxy_sections(files, [folder / path for path in paths])):
        lines = list(_substitute_variables(files, section.children, variables))
        if section.name == "global":
            certificate_folder = certificate_folder.joinpath(*list_arguments(lines, "crt-base")[-1:])
        binds = [line for line in lines if line.name == "bind" and "ssl" in line.words[2:]]
        if not binds or section.name not in {"frontend", "listen"}:
            continue
        rules = set(_list_host_rules(files, lines, folder))
        routed_names = frozenset(rule.name for rule in rules)
        bind_sites = [_read_bind(files, bind, folder, certificate_folder) for bind in binds]
        for site, names in zip(bind_sites, _divide_routed_names(files, bind_sites, routed_names), strict=True):
            sites.append(replace(site, names=site.names | names | _find_partly_matched_names(files, site, rules)))
    return sites


def list_plain_only_names(files: ConfigFiles, paths: Sequence[Path]) -> Iterator[str]:
    """Yield the routed names of the frontends on port 80 without TLS or a redirect. Raises WebConfigUnreadable."""
    for section in list_enabled_sections(read_haproxy_sections(files, paths)):
        words = {word for line in section.children for word in line.words}
        if list_http_binds(section) and words.isdisjoint({"ssl", "redirect"}):
            yield from (rule.name for rule in _list_host_rules(files, section.children, Path("/")))


def has_strict_sni(bind: Site) -> bool:
    """Return True if a `bind` refuses the handshake for a name that none of its certificates covers."""
    return "strict-sni" in bind.block.words


def may_be_leftover_file(bind: Site, file: Path, certificate_names: Collection[str]) -> bool:
    """Return True if a `bind` loads a file from a folder, and has no rule for any name of the file's certificate.

    Such a file may be left over from a removed site. It may also belong to a site of the default backend.
    """
    return file in bind.folder_files and not any(is_name_covered(certificate_names, name) for name in bind.names)


def list_http_binds(section: Directive) -> Sequence[Directive]:
    """Return the `bind` lines of a section that have an address on port 80."""
    binds = (line for line in section.children if line.name == "bind")
    return [bind for bind in binds if any(address.port == HTTP_PORT for address in parse_bind_addresses(bind))]


def list_enabled_sections(sections: Iterable[Directive]) -> Iterator[Directive]:
    """Yield the sections, without the proxies that are `disabled`, directly or through their `defaults`."""
    disabled_by_defaults: dict[str, bool] = {}  # by name; the empty name stands for the latest `defaults`
    for section in sections:
        is_disabled = False
        if "from" in section.words[1:-1]:
            is_disabled = disabled_by_defaults.get(section.words[-1], False)
        elif section.name in {"frontend", "listen", "backend"}:
            is_disabled = disabled_by_defaults.get("", False)
        for line in section.children:
            if line.name in {"disabled", "enabled"}:
                is_disabled = line.name == "disabled"
        if section.name == "defaults":
            disabled_by_defaults.update(dict.fromkeys(["", *section.words[1:2]], is_disabled))
        if not is_disabled:
            yield section


def _read_bind(files: ConfigFiles, bind: Directive, folder: Path, certificate_folder: Path) -> Site:
    """Return the site of a `bind`, with only the names in its SNI filters."""
    entries = list(_list_certificate_entries(files, bind, folder))
    filters = frozenset(name.lower() for entry in entries for name in entry[1:] if not name.startswith("!"))
    paths = [certificate_folder / entry[0] for entry in entries]
    certificate_files = [file for path in paths for file in expand_crt_path(files, path)]
    named_paths = set(paths)
    return Site(
        names=filters - {"*"},
        addresses=list(parse_bind_addresses(bind)),
        certificate_files=certificate_files,
        folder_files=[file for file in certificate_files if file.parent in named_paths and file not in named_paths],
        block=bind,
        is_quic_only=all(address.startswith("quic") for address in bind.words[1].split(",")),
    )


def _divide_routed_names(files: ConfigFiles, sites: Sequence[Site], names: frozenset[str]) -> list[frozenset[str]]:
    """Return the routed names that belong to each `bind` of a frontend.

    A `bind` that has a certificate for names of its own need not serve the names of the other `bind` lines. Any
    other `bind` must serve all names, so that a wrong or forgotten certificate is noticed.
    """
    if len({frozenset(site.certificate_files) for site in sites}) == 1:
        return [names] * len(sites)
    covered_by_site = [_find_covered_names(files, site, names) for site in sites]
    covered_everywhere = names.intersection(*covered_by_site)
    covered_nowhere = names.difference(*covered_by_site)
    return [covered | covered_nowhere if covered - covered_everywhere else names for covered in covered_by_site]


def _find_covered_names(files: ConfigFiles, site: Site, names: Iterable[str]) -> frozenset[str]:
    certificate_names = {name for _, leaf in read_site_leaves(files, [site]) for name in leaf.names}
    return frozenset(name for name in names if is_name_covered(certificate_names, name))


def _find_partly_matched_names(files: ConfigFiles, site: Site, rules: Iterable[_HostRule]) -> set[str]:
    """Return the host names in a site's certificates that match a rule for a part of a name."""
    partial_rules = [rule for rule in rules if rule.method in _PARTIAL_MATCHERS and rule.name.startswith("~")]
    if not partial_rules:
        return set()
    names = {name for _, leaf in read_site_leaves(files, [site]) for name in leaf.names if not name.startswith("*")}
    return {name for name in names for rule in partial_rules if _PARTIAL_MATCHERS[rule.method](name, rule.pattern)}


def expand_crt_path(files: ConfigFiles, path: Path) -> Sequence[Path]:
    """Return the files that HAProxy loads for a path: the file, those in the folder, or those of a bundle."""
    if files.is_folder(path):
        return [file for file in files.list_folder(path) if file.suffix not in _COMPANION_EXTENSIONS]
    if files.exists(path):
        return [path]
    return [file for file in (Path(f"{path}.rsa"), Path(f"{path}.ecdsa")) if files.exists(file)]


def read_haproxy_sections(files: ConfigFiles, paths: Sequence[Path]) -> Iterator[Directive]:
    """Yield the sections in the files and folders of HAProxy's option -f. Raises WebConfigUnreadable."""
    for path in paths:
        for file in files.list_folder(path, "*.cfg") if files.is_folder(path) else [path]:
            yield from parse_haproxy_config(files.read_text(file), file)


def _substitute_variables(
    files: ConfigFiles, lines: Sequence[Directive], variables: dict[str, str]
) -> Iterator[Directive]:
    """Yield the lines with the values of their variables, and add the variables that the lines set."""

    def look_up(reference: re.Match[str]) -> str:
        value = variables.get(reference[1] or reference[3], reference[2] or "")
        files.count_bytes(len(value))
        return value

    for line in lines:
        words = [_VARIABLE.sub(look_up, word) for word in line.words]
        match words:
            case ["setenv", name, value]:
                variables[name] = value
            case ["presetenv", name, value]:
                variables.setdefault(name, value)
        yield replace(line, words=words)


def parse_bind_addresses(bind: Directive) -> Iterator[SiteAddress]:
    """Yield the TCP addresses of a `bind`."""
    for address in bind.words[1].split(","):
        match = _TCP_ADDRESS.fullmatch(address)
        if match:
            version, host, port = match.groups()
            if host in {"", ANY_ADDRESS}:
                host = ANY_IPV6_ADDRESS if version == "6" else ANY_IPV4_ADDRESS
            yield SiteAddress(host.strip("[]"), int(port), "accept-proxy" in bind.words)


def _list_certificate_entries(files: ConfigFiles, bind: Directive, folder: Path) -> Iterator[Sequence[str]]:
    """Yield the path of each certificate of a `bind`, followed by its SNI filters."""
    for option, value in pairwise(bind.words):
        if option in {"crt", "default-crt"}:
            yield [value]
        elif option == "crt-list":
            text = CRT_LIST_OPTIONS.sub(" ", files.read_text(folder / value))
            yield from (line.words for line in parse_lines(text, folder / value))


def _list_host_rules(files: ConfigFiles, lines: Sequence[Directive], folder: Path) -> Iterator[_HostRule]:
    """Yield the rules that compare the Host header or the SNI, also through a variable."""
    host_variables = _find_host_variables(lines)

    def resolve_variable(reference: re.Match[str]) -> str:
        return "hdr(host)" if reference[1] in host_variables else reference[0]

    for line in lines:
        words = (_VARIABLE_FETCH.sub(resolve_variable, word) for word in line.words)
        for word in words:
            fetch = _HOST_FETCH.match(word)
            if not fetch:
                continue
            map_file = _MAP_FILE.search(word)
            if map_file:
                yield from (_HostRule("str", name) for name in _read_name_list(files, folder / map_file[1]))
            elif not word.startswith("%"):
                arguments = takewhile(lambda argument: argument != "}", words)
                yield from _list_acl_rules(files, arguments, fetch[1] or fetch[2] or "str", folder)


def _find_host_variables(lines: Sequence[Directive]) -> set[str]:
    """Return the variables that `set-var` fills with the requested host name."""
    variables = set()
    for line in lines:
        for action, expression in pairwise(line.words):
            assignment = _SET_VARIABLE.match(action)
            if assignment and _HOST_FETCH.fullmatch(_HOST_NORMALIZER.sub("", expression)):
                variables.add(assignment[1])
    return variables


def _list_acl_rules(files: ConfigFiles, arguments: Iterator[str], method: str, folder: Path) -> Iterator[_HostRule]:
    patterns: list[str] = []
    for argument in arguments:
        if argument == "-m":
            method = next(arguments, method)
        elif argument == "-f":
            patterns += _read_name_list(files, folder / next(arguments, ""))
        elif not argument.startswith("-"):
            patterns.append(_normalize_host_header(argument))
    if method in {"str", "reg", *_PARTIAL_MATCHERS}:
        yield from (_HostRule(method, pattern) for pattern in patterns)


def _read_name_list(files: ConfigFiles, path: Path) -> list[str]:
    return [_normalize_host_header(line.name) for line in parse_lines(files.read_text(path), path)]


def _normalize_host_header(host: str) -> str:
    return host.lower().partition(":")[0]
