"""Edits `bind` lines to serve a certificate, in the files of the host's HAProxy service."""

from __future__ import annotations

import re
import signal
from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from itertools import chain, count, pairwise, product
from pathlib import Path

import msgspec

from acme_manager.agent.setup.web_servers.change import (
    ConfigFileEdit,
    PlannedConfigFiles,
    Replacement,
    WebServerConfigChange,
    WebServerDriver,
    WebServerRefused,
    build_file_edits,
    merge_edits,
)
from acme_manager.agent.setup.web_servers.key_types import NameMatch, NewCertificate, SiteCertificate, find_best_match
from acme_manager.agent.setup.web_servers.redirects import describe_missing_redirect
from acme_manager.agent.setup.web_servers.routing import UNKNOWN_NAME, Address, Listener, sort_by_client_preference
from acme_manager.agent.web_config.commands import build_haproxy_test_command
from acme_manager.agent.web_config.files import ConfigFiles
from acme_manager.agent.web_config.haproxy import (
    CRT_LIST_OPTIONS,
    expand_crt_path,
    has_strict_sni,
    list_enabled_sections,
    list_http_binds,
    list_plain_only_names,
    parse_bind_addresses,
    parse_lines,
    read_haproxy_sections,
    read_haproxy_sites,
)
from acme_manager.agent.web_config.haproxy_service import HAPROXY_CONFIG, find_service_config_paths
from acme_manager.agent.web_config.model import HTTPS_PORT, Directive, Site, list_arguments
from acme_manager.domain.certificates.wildcards import get_covering_wildcard, is_name_covered
from acme_manager.domain.hosts.service_snippets import HAPROXY

CONFIG = HAPROXY_CONFIG
_SERVICE_DEFAULTS = Path("/etc/default/haproxy")  # `service haproxy` runs the file as a script
_MAX_WORDS_PER_LINE = 64  # HAProxy's MAX_LINE_ARGS
_CRT_OPTION = re.compile(r"""#.*|(?<!\S)(?P<kind>crt|crt-list)[ \t]+["']?(?P<place>[^\s"'#]+)["']?""")
_SOCKET_OPTION = re.compile(r" (?:accept-proxy|transparent|v4v6|v6only|(?:interface|namespace) \S+)")
_TLS_1_3_WARNING = (
    "Warning: some versions of HAProxy, such as 2.6, still send {file} to clients that offer only TLS 1.3. To prevent "
    "that, move the file out of its folder or bundle. If other names need the file, list them with it in a `crt-list`."
)
_DEFAULT_WARNING = (
    "Warning: HAProxy's default certificate, which clients without SNI get, changes from {old} to {new}. The default "
    "is the first certificate of the `bind` line."
)
_LINK_NOTE = (
    "HAProxy still loads the link {file} with its folder. Before you stop the old ACME client or delete its files, "
    "remove {files}, and reload HAProxy. An undo needs the link again."
)


class _Entry(msgspec.Struct, frozen=True, kw_only=True):
    """A certificate of a `bind`. `option` is its `crt` or `crt-list` option, and `list_line` its line in the list."""

    certificate: SiteCertificate
    option: Directive
    list_line: Directive | None
    filters: Sequence[str]
    is_single_file: bool  # not one of the files of a folder or a bundle

    @property
    def is_own_option(self) -> bool:
        """Whether the certificate has a `crt` option that loads nothing else."""
        return self.is_single_file and self.list_line is None

    @property
    def list_options(self) -> Sequence[str]:
        """The TLS options of the line in the list, with their brackets, such as `[verify required]`."""
        return CRT_LIST_OPTIONS.findall(" ".join(self.list_line.words)) if self.list_line else []

    @property
    def names(self) -> Sequence[str]:
        """The names for which HAProxy selects the certificate, and with a leading `!`, the exceptions."""
        return self.filters or self.certificate.names


class _Bind:
    """A `bind` line with TLS, and its certificates in order."""

    def __init__(self, site: Site, entries: Sequence[_Entry]) -> None:
        self.site = site
        self.entries = entries
        self.strict_sni = has_strict_sni(site)
        self._entries_by_name: dict[str, list[_Entry]] = {}
        for entry in entries:
            for name in entry.names:
                self._entries_by_name.setdefault(name, []).append(entry)
        self.names = site.names | {name.removeprefix("!") for name in self._entries_by_name}

    def find_entries(self, name: str) -> Sequence[_Entry]:
        """Return the entries that list a name, followed by those that have a wildcard for the name."""
        wildcards = self._entries_by_name.get(get_covering_wildcard(name), ())
        return [*self._entries_by_name.get(name, ()), *(entry for entry in wildcards if f"!{name}" not in entry.names)]

    def select_entries(self, name: str) -> Sequence[_Entry]:
        """Select as HAProxy does: the first match of each key algorithm, or else the first certificate."""
        default = [] if self.strict_sni else self.entries[:1]
        entries = self.find_entries(name) or default
        return list({entry.certificate.algorithm: entry for entry in reversed(entries)}.values())

    def select_certificates(self, name: str) -> Sequence[SiteCertificate]:
        """Return the certificates that HAProxy serves for a name."""
        return [entry.certificate for entry in self.select_entries(name)]


def _list_config_paths() -> Sequence[Path]:
    return find_service_config_paths(CONFIG)


def read_sections(files: ConfigFiles) -> Sequence[Directive]:
    """Return the sections in all files of the service. Raises WebConfigUnreadable."""
    return list(read_haproxy_sections(files, _list_config_paths()))


def _read_lines(files: ConfigFiles, *section_names: str) -> Sequence[Directive]:
    return [line for section in read_sections(files) if section.name in section_names for line in section.children]


def _list_code_files(files: ConfigFiles) -> Iterator[Path]:
    yield _SERVICE_DEFAULTS
    for line in _read_lines(files, "global"):
        if line.name.startswith("lua-load"):
            yield from map(Path, line.words[1:2])
    for line in _read_lines(files, "frontend", "listen"):
        yield from (Path(value) for option, value in pairwise(line.words) if option == "crt-list")


def _read_binds(files: ConfigFiles, new: NewCertificate) -> Sequence[_Bind]:
    folder = Path("/", *list_arguments(_read_lines(files, "global"), "crt-base")[-1:])
    sites = read_haproxy_sites(files, _list_config_paths())
    return [_Bind(site, list(_read_entries(files, site.block, folder, new))) for site in sites]


def list_crt_options(text: str, bind: Directive) -> Iterator[Directive]:
    """Yield the `crt` and `crt-list` options of a `bind` line in a file's text."""
    for match in _CRT_OPTION.finditer(text, bind.start, bind.end):
        if match["kind"]:
            yield Directive([match["kind"], match["place"]], bind.path, *match.span())


def _read_entries(files: ConfigFiles, bind: Directive, folder: Path, new: NewCertificate) -> Iterator[_Entry]:
    for option in list_crt_options(files.read_text(bind.path), bind):
        place = Path(option.words[1])
        list_lines = parse_lines(files.read_text(place), place) if option.name == "crt-list" else [None]
        for line in list_lines:
            name, *filters = CRT_LIST_OPTIONS.sub(" ", " ".join(line.words)).split() if line else [str(place)]
            path = folder / name
            for file in [path] if new.is_planned_file(path) else expand_crt_path(files, path):
                yield _Entry(
                    certificate=new.read_certificate(file),
                    option=option,
                    list_line=line,
                    filters=[word.lower() for word in filters],
                    is_single_file=file == path,
                )


def _read_listeners(files: ConfigFiles, new: NewCertificate) -> Mapping[Address, Listener]:
    listeners = {}
    for bind in _read_binds(files, new):
        addresses = [(address.host, address.port) for address in bind.site.addresses]
        names = frozenset(name for name in bind.names if not name.startswith("~"))
        proxy_protocol = "accept-proxy" in bind.site.block.words
        for address in addresses or [(bind.site.block.words[1], 0)]:
            listeners[address] = Listener(
                names,
                bind.select_certificates,
                bind.site.names,
                proxy_protocol=proxy_protocol,
                strict_sni=bind.strict_sni,
            )
    routed_names = frozenset(name for listener in listeners.values() for name in listener.site_names)
    plain_names = frozenset(list_plain_only_names(files, _list_config_paths()))
    for line in chain.from_iterable(_list_http_binds_by_frontend(files)):
        for plain in parse_bind_addresses(line):
            listener = Listener(
                routed_names | plain_names, site_names=plain_names, has_tls=False, proxy_protocol=plain.proxy_protocol
            )
            listeners.setdefault((plain.host, plain.port), listener)
    return listeners


def _plan_edits(files: PlannedConfigFiles, new: NewCertificate) -> WebServerConfigChange:
    binds = _read_binds(files, new)
    targets = [bind for bind in binds if any(map(new.match, bind.names)) or any(map(bind.find_entries, new.names))]
    targets = targets or [bind for bind in binds if re.search(r":443(,|$)", bind.site.block.words[1])]
    http_frontends = _list_http_binds_by_frontend(files)
    if not targets and len(http_frontends) == 1 and not _binds_https_port(files):
        return _add_tls_binds(files, http_frontends[0], new)
    if not targets and len(binds) != 1:
        raise WebServerRefused(
            "HAProxy has no `bind` with `ssl` for the name, and no single frontend that could get one"
        )
    targets = targets or list(binds)
    if _read_lines(files, "crt-store") or list_arguments(_read_lines(files, "frontend", "listen"), "ssl-f-use"):
        raise WebServerRefused("HAProxy loads certificates with `crt-store` or `ssl-f-use`")
    routed = {name for bind in targets for name in bind.site.names}
    plain_names = filter(new.match, list_plain_only_names(files, _list_config_paths()) if routed else ())
    left_out = {
        name: "only a frontend without TLS has a rule for the name"
        for name in plain_names
        if not is_name_covered(routed, name)
    }
    if left_out.keys() >= set(new.names):
        return WebServerConfigChange(edits=(), left_out=left_out)
    replacements = defaultdict(list)
    reviewed_by_bind: dict[_Bind, Sequence[SiteCertificate]] = {}
    for bind in targets:
        loaded = [entry for entry in bind.entries if entry.certificate.path == new.file]
        is_applied = loaded and all(map(bind.find_entries, new.names))  # SNI filters may lack an added name
        if not is_applied or (new.replaces_exact and all(entry.is_own_option for entry in loaded)):
            reviewed = _review_competing_certificates(bind, new)
            for path, replacement in _add_certificate(files, bind, reviewed, new):
                replacements[path].append(replacement)
            reviewed_by_bind[bind] = reviewed
    edits = build_file_edits(files, replacements)
    replaced_files = [_list_replaced_files(reviewed_by_bind.get(bind, ())) for bind in binds]
    edits = merge_edits([*edits, *_plan_sni_filters(PlannedConfigFiles([*files.edits, *edits]), new, replaced_files)])
    warnings = list[str]()
    changed_binds = _read_binds(PlannedConfigFiles([*files.edits, *edits]), new)
    for before, after, replaced in zip(binds, changed_binds, replaced_files, strict=True):
        _require_word_limit_kept(files, before, after)
        _require_list_options_kept(before, after)
        warnings += _describe_changed_default(before, after)
        warnings += _describe_replaced_links(after, replaced, new)
        warnings += (
            _TLS_1_3_WARNING.format(file=entry.certificate.path)
            for entry in after.entries
            if entry.certificate.algorithm == "RSA" and _list_lingering_names(after, entry, new, replaced)
        )
    previous = list(chain.from_iterable(reviewed_by_bind.values()))
    return WebServerConfigChange(
        edits=edits, previous=previous, left_out=left_out, warnings=list(dict.fromkeys(warnings))
    )


def _binds_https_port(files: ConfigFiles) -> bool:
    binds = (line for section in read_sections(files) for line in section.children if line.name == "bind")
    return any(re.search(r":443\b", address) for bind in binds for address in bind.words[1:2])


def _require_word_limit_kept(files: ConfigFiles, before: _Bind, after: _Bind) -> None:
    """Raise WebServerRefused if a `bind` line would have more words than HAProxy accepts."""
    if len(after.site.block.words) <= _MAX_WORDS_PER_LINE:
        return
    bind = before.site.block
    list_paths = (CONFIG.with_name(f"certificates-{number}.crt-list") for number in count(1))
    list_path = next(path for path in list_paths if not files.exists(path))
    raise WebServerRefused(
        f"the line `bind {bind.words[1]}` in {bind.path} would exceed HAProxy's limit of {_MAX_WORDS_PER_LINE} words. "
        f"Write the paths of its last two `crt` files into {list_path}, one per line, and replace these two options "
        f"with `crt-list {list_path}` in each `bind` line that has them. Then run this command again"
    )


def _require_list_options_kept(before: _Bind, after: _Bind) -> None:
    """Raise WebServerRefused if clients could bypass a `crt-list` line with options after the change.

    Options such as `verify required` apply only to the connections for which HAProxy selects that line.
    """
    for name in [*sorted(before.names | after.names), UNKNOWN_NAME]:
        old_entries = before.select_entries(name)
        old_selection = [(entry.certificate.path, entry.list_options) for entry in old_entries]
        added = [
            entry
            for entry in after.select_entries(name)
            if (entry.certificate.path, entry.list_options) not in old_selection
        ]
        for entry, successor in product(old_entries, added):
            if entry.list_line and entry.list_options and entry.list_options != successor.list_options:
                raise WebServerRefused(
                    f"{name or 'names without a site'} would lose the options {' '.join(entry.list_options)}, which "
                    f"{entry.list_line.path} sets for {entry.certificate.path}: add the certificate to that "
                    "list with the options that its names need"
                )


def _list_http_binds_by_frontend(files: ConfigFiles) -> Sequence[Sequence[Directive]]:
    sections = list_enabled_sections(read_sections(files))
    return [binds for binds in map(list_http_binds, sections) if binds]


def _add_tls_binds(files: ConfigFiles, binds: Sequence[Directive], new: NewCertificate) -> WebServerConfigChange:
    """Repeat the `bind` lines of port 80 for port 443, with the options that decide who can connect."""
    replacements = []
    for bind in binds:
        hosts = [address.removesuffix(":80") for address in bind.words[1].split(",") if address.endswith(":80")]
        margin = files.read_text(bind.path)[bind.start : bind.end].partition("bind")[0]
        options = "".join(_SOCKET_OPTION.findall(" ".join(bind.words)))
        line = f"\n{margin}bind {','.join(f'{host}:{HTTPS_PORT}' for host in hosts)}{options} ssl crt {new.file}"
        replacements.append(Replacement(bind.end, bind.end, line))
    reason = (
        "a frontend of HAProxy has no list of its names. Add the rule `http-request redirect scheme https code 308 "
        "unless { ssl_fc }` yourself"
    )
    warnings = [describe_missing_redirect(new.names, reason)] if new.redirects_to_https else []
    return WebServerConfigChange(edits=build_file_edits(files, {binds[0].path: replacements}), warnings=warnings)


def _review_competing_certificates(bind: _Bind, new: NewCertificate) -> Sequence[SiteCertificate]:
    """Return the certificates that list a name which the new certificate takes, marked if they stay beside it."""
    competing = [
        (entry.certificate.path, name)
        for entry in bind.entries
        for name in entry.names
        if f"*.{name}" not in entry.names and new.takes_name(name, [entry.certificate])
    ]
    return new.mark_retained_certificates(dict(competing), [name for _, name in competing])


def _list_replaced_files(reviewed: Sequence[SiteCertificate]) -> Collection[Path]:
    return {certificate.path for certificate in reviewed if not certificate.is_retained}


def _add_certificate(
    files: ConfigFiles, bind: _Bind, reviewed: Sequence[SiteCertificate], new: NewCertificate
) -> Iterator[tuple[Path, Replacement]]:
    """Put the new file in the place of the certificates that it replaces, or before those that other names need.

    A file that replaces nothing comes last. If the `bind` line is full, that file goes into the line's last `crt-list`.
    """
    replaced_files = _list_replaced_files(reviewed)
    missing_names = set(new.names)
    offsets = []
    for entry in (entry for entry in bind.entries if entry.certificate.path in replaced_files):
        is_redundant = all("!" not in name and new.takes_name(name, [entry.certificate]) for name in entry.names)
        if is_redundant and entry.list_line and entry.filters:  # a filter for an exact name would hide a new wildcard
            line = entry.list_line
            words = [str(new.file), *entry.list_options, *entry.filters]
            yield line.path, Replacement(line.start, line.end, " ".join(words))
            missing_names -= set(entry.filters)
            continue
        offsets.append(entry.option.start - 1)  # an option starts after a space
        if is_redundant and entry.is_own_option:
            yield entry.option.path, Replacement(offsets[-1], entry.option.end, "")
    list_lines = [entry.list_line for entry in bind.entries if entry.list_line]
    is_line_full = len(bind.site.block.words) + len(["crt", new.file]) > _MAX_WORDS_PER_LINE
    if missing_names and not offsets and is_line_full and list_lines:
        line = list_lines[-1]
        yield line.path, Replacement(line.end, line.end, f"\n{new.file}")
    elif offsets or missing_names:
        line = bind.site.block
        text = files.read_text(line.path)[line.start : line.end]
        end = bind.entries[-1].option.end if bind.entries else line.start + len(text.partition("#")[0].rstrip())
        offset = min(offsets, default=end)
        files_to_add = [new.file]
        if bind.entries and offset < bind.entries[0].option.start and _needs_default_option(bind, replaced_files):
            files_to_add.insert(0, bind.entries[0].certificate.path)
        yield line.path, Replacement(offset, offset, "".join(f" crt {file}" for file in files_to_add))


def _needs_default_option(bind: _Bind, replaced_files: Collection[Path]) -> bool:
    """Return True if the first certificate of a folder or list needs its own `crt` option to remain the default."""
    default = bind.entries[0]
    if bind.strict_sni or default.certificate.path in replaced_files:
        return False
    return not (default.filters or default.list_options or re.search(r"""[\s"'#\\]""", str(default.certificate.path)))


def _describe_changed_default(before: _Bind, after: _Bind) -> Iterator[str]:
    """Yield a warning if the certificate for clients without SNI loses a name."""
    for old, successor in product(before.select_certificates(UNKNOWN_NAME), after.select_certificates(UNKNOWN_NAME)):
        if old.is_usable and not all(is_name_covered(successor.names, name) for name in old.names):
            yield _DEFAULT_WARNING.format(old=old.path, new=successor.path)


def _describe_replaced_links(bind: _Bind, replaced_files: Collection[Path], new: NewCertificate) -> Iterator[str]:
    """Yield a note for each link in a folder that HAProxy keeps loading, although no name needs its certificate."""
    for entry in bind.entries:
        file = entry.certificate.path
        is_redundant = file in replaced_files and all(new.takes_name(name, [entry.certificate]) for name in entry.names)
        if is_redundant and not entry.is_single_file and file.is_symlink():
            key_file = Path(f"{file}.key")
            yield _LINK_NOTE.format(file=file, files=f"{file} and {key_file}" if key_file.exists() else file)


def _plan_sni_filters(
    files: ConfigFiles, new: NewCertificate, replaced_files: Sequence[Collection[Path]]
) -> Sequence[ConfigFileEdit]:
    """Return the edits that add SNI filters to the certificates that would hide a better certificate from clients.

    HAProxy prefers an ECDSA wildcard to an RSA certificate for the exact name, and keeps serving a replaced certificate
    of the other key algorithm. `replaced_files` has the files of each `bind`. Only a `crt-list` can have filters.
    """
    list_paths = (CONFIG.with_name(f"acme-manager-{number}.crt-list") for number in count(1))
    replacements = defaultdict(list)
    for bind, replaced in zip(_read_binds(files, new), replaced_files, strict=True):
        for entry, names in _find_hiding_entries(bind, new, replaced):
            filters = _format_filters(entry, names)
            line = entry.list_line
            if line:
                words = [line.words[0].partition("[")[0], *entry.list_options, filters]
                replacements[line.path].append(Replacement(line.start, line.end, " ".join(words)))
            else:
                path = next(path for path in list_paths if not files.exists(path))
                replacements[path].append(Replacement(0, 0, f"{entry.certificate.path} {filters}\n"))
                option = entry.option
                replacements[option.path].append(Replacement(option.start, option.end, f"crt-list {path}"))
    return build_file_edits(files, replacements)


def _find_hiding_entries(
    bind: _Bind, new: NewCertificate, replaced_files: Collection[Path]
) -> Iterator[tuple[_Entry, Collection[str]]]:
    """Yield each entry that clients would get instead of a better certificate, with the names concerned."""
    names_by_certificate = defaultdict(set)
    for name in filter(new.match, bind.names):
        certificates = sort_by_client_preference(entry.certificate for entry in bind.find_entries(name))
        if find_best_match(certificates, name) is not NameMatch.EXACT:
            continue
        for certificate in certificates:
            if certificate.match(name) is NameMatch.EXACT:
                break
            names_by_certificate[certificate].add(name)
    for entry in bind.entries:
        names = {name for name in names_by_certificate[entry.certificate] if entry in bind.find_entries(name)}
        if entry.is_single_file:
            names.update(_list_lingering_names(bind, entry, new, replaced_files))
        if names:
            yield entry, names


def _list_lingering_names(
    bind: _Bind, entry: _Entry, new: NewCertificate, replaced_files: Collection[Path]
) -> Collection[str]:
    """Return the names for which HAProxy still selects a replaced entry beside the new certificate."""
    if entry.certificate.path not in replaced_files or entry.certificate.path == new.file or not new.algorithm:
        return ()
    names = []
    for name in entry.names:
        selected = bind.select_entries(name)
        gets_both = entry in selected and any(other.certificate.path == new.file for other in selected)
        if gets_both and new.takes_name(name, [entry.certificate]):
            names.append(name)
    return names


def _format_filters(entry: _Entry, excluded: Collection[str]) -> str:
    """Return the SNI filters that select an entry for all its names but the excluded names. Raises WebServerRefused."""
    if not entry.is_single_file:
        raise WebServerRefused(
            f"HAProxy would prefer {entry.certificate.path} for {min(excluded)}, and a file in a folder or bundle "
            "can't have an SNI filter: move the file elsewhere, and load it with its own `crt` option"
        )
    kept = [name for name in entry.names if name not in excluded]
    return " ".join([*kept, *(f"!{name}" for name in sorted(excluded))])


WEB_SERVER = WebServerDriver(
    kind=HAPROXY,
    program="haproxy",
    process_names=["haproxy"],
    build_test_command=lambda: build_haproxy_test_command(_list_config_paths()),
    reload_command=["service", "haproxy", "reload"],
    reload_signal=signal.SIGUSR2,
    locate_main_file=lambda: CONFIG,
    plan_edits=_plan_edits,
    read_listeners=_read_listeners,
    list_code_files=_list_code_files,
    helper_programs=["service", "/etc/init.d/haproxy"],
)
