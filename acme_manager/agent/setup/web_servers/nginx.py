"""Edits nginx's `server` blocks to serve a certificate."""

from __future__ import annotations

import re
import signal
from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from functools import lru_cache, partial
from pathlib import Path

import msgspec

from acme_manager.agent.setup.web_servers.aliases import AliasPlanner
from acme_manager.agent.setup.web_servers.certbot_lines import get_certbot_lineage_dir, strip_certbot_comments
from acme_manager.agent.setup.web_servers.change import (
    Replacement,
    WebServerConfigChange,
    WebServerDriver,
    WebServerRefused,
    apply_replacements,
    build_file_edits,
    convert_newlines,
    explain_generated_file,
    get_body_indentation,
)
from acme_manager.agent.setup.web_servers.host_files import is_chain_of
from acme_manager.agent.setup.web_servers.key_types import NewCertificate
from acme_manager.agent.setup.web_servers.local_proxies import find_nginx_proxied_names
from acme_manager.agent.setup.web_servers.name_planner import NamePlanner
from acme_manager.agent.setup.web_servers.redirect_files import FOLDER_NAME, RedirectFiles
from acme_manager.agent.setup.web_servers.redirect_rules import format_nginx_rules
from acme_manager.agent.setup.web_servers.redirects import RedirectContext, RedirectPlanner
from acme_manager.agent.setup.web_servers.routing import Address, Listener
from acme_manager.agent.setup.web_servers.sites import (
    EditableSite,
    SiteEdit,
    SiteFinder,
    build_site_listeners,
    find_default_site,
    group_by_address,
)
from acme_manager.agent.setup.web_servers.snippets import find_editable_snippets
from acme_manager.agent.web_config.commands import find_test_command
from acme_manager.agent.web_config.files import ConfigFiles, join_path
from acme_manager.agent.web_config.long_lists import ListPlaceholders
from acme_manager.agent.web_config.model import (
    ANY_IPV4_ADDRESS,
    ANY_IPV6_ADDRESS,
    HTTP_PORT,
    HTTPS_PORT,
    Directive,
    FileReference,
    list_arguments,
    split_host_and_port,
    walk_directives,
)
from acme_manager.agent.web_config.nginx import (
    NAMED_GROUP,
    list_server_names,
    matches_expression,
    parse_listen_directives,
    parse_nginx_config,
    read_nginx_http_context,
    read_nginx_sites,
    walk_configuration,
    walk_with_includes,
)
from acme_manager.agent.web_config.site_roles import (
    find_redirect_to_http,
    is_catch_all,
    is_nginx_https_redirect,
    list_names_without_certbot_redirect,
)
from acme_manager.common.installation.host_commands import find_executable, run_host_command
from acme_manager.common.util.files import get_file_fingerprints
from acme_manager.domain.hosts.service_snippets import NGINX

_DEFAULT_PREFIX = "/usr/local/nginx"
_DEFAULT_MAIN_FILE = "conf/nginx.conf"
_BUILD_OPTION = re.compile(r"(?<!\S)--(prefix|conf-path)=(\S+)")
_CERTIFICATE_DIRECTIVE = "ssl_certificate"
_KEY_DIRECTIVE = "ssl_certificate_key"
_TRUSTED_DIRECTIVE = "ssl_trusted_certificate"
_VERIFY_CLIENT_DIRECTIVE = "ssl_verify_client"
_FILE_DIRECTIVES = (_CERTIFICATE_DIRECTIVE, _KEY_DIRECTIVE)
_CODE_DIRECTIVES = {"load_module", "init_by_lua_file", "perl_modules"}
_DEFAULT_SERVER_OPTIONS = {"default_server", "default"}
_COPIED_LISTEN_OPTIONS = {"ssl", "http2", "quic", "proxy_protocol"}  # the others may appear only once per address
_REST_OF_LINE = re.compile(r"[ \t]*(?:#[^\r\n]*)?(?=\r?\n)")


def _locate_configuration() -> tuple[Path, Path]:
    """Return nginx's prefix and main file."""
    return _read_build_paths(get_file_fingerprints(find_executable("nginx")))


@lru_cache(1)
def _read_build_paths(_program_fingerprint: object) -> tuple[Path, Path]:
    """Run `nginx -V`, which reads no configuration, once for each version of the program."""
    options = dict(_BUILD_OPTION.findall(run_host_command(["nginx", "-V"], with_stderr=True)))
    prefix = Path(options.get("prefix", _DEFAULT_PREFIX))
    return prefix, prefix / options.get("conf-path", _DEFAULT_MAIN_FILE)


def _apply_includes(
    files: ConfigFiles, folder: Path, directives: Sequence[Directive], including_files: Collection[Path] = ()
) -> Sequence[Directive]:
    """Return some directives with the included directives in place of each `include`. Nested blocks are unchanged."""
    applied = []
    for directive in directives:
        if directive.name != "include":
            applied.append(directive)
            continue
        for path in files.expand(join_path(folder, directive.words[-1])):
            if path not in including_files:
                included = parse_nginx_config(files.read_text(path), path)
                applied += _apply_includes(files, folder, included, {*including_files, path})
    return applied


def _list_code_files(files: ConfigFiles) -> Iterator[Path]:
    prefix, main_file = _locate_configuration()
    for directive in walk_configuration(files, main_file):
        if directive.name in _CODE_DIRECTIVES:
            yield prefix / directive.words[-1]


def _list_references(files: ConfigFiles, main_file: Path) -> Iterator[FileReference]:
    """Yield the references of the sites, and the includes that the reading of sites skips, such as in `stream`."""
    references = read_nginx_sites(files, main_file).references
    yield from references
    known = {(reference.directive.path, reference.directive.start) for reference in references}
    for directive in walk_configuration(files, main_file):
        if directive.name == "include" and (directive.path, directive.start) not in known:
            yield FileReference(directive, main_file.parent / directive.words[-1], None)


def read_listens(block: Directive) -> Mapping[Address, set[str]]:
    """Return the options of each address of a block. A Unix socket has no port."""
    if not list_arguments(block.children, "listen"):
        return {(ANY_IPV4_ADDRESS, HTTP_PORT): set()}
    listens = parse_listen_directives(block)
    return {(host, 0 if host.startswith("unix:") else port): options for (host, port), options in listens}


def _pair_with_listens(block: Directive) -> tuple[Directive, Mapping[Address, set[str]]]:
    """Return a block with its addresses. While the result is kept, the block's `id` is not reused."""
    return block, read_listens(block)


def _read_sites(files: ConfigFiles, main_file: Path) -> Sequence[EditableSite]:
    return files.read_once(("nginx editable sites", main_file), partial(_list_sites, files, main_file))


def _list_sites(files: ConfigFiles, main_file: Path) -> Sequence[EditableSite]:
    folder = main_file.parent
    http = read_nginx_http_context(files, main_file)
    servers = [
        files.read_once(("nginx listens", id(block)), partial(_pair_with_listens, block))
        for block in http
        if block.name == "server"
    ]
    all_tls_addresses = {address for _, listens in servers for address in listens if "ssl" in listens[address]}
    inherited_files = list_arguments(http, _CERTIFICATE_DIRECTIVE)
    dual_stack_ports = {
        port for _, listens in servers for (_, port), options in listens.items() if "ipv6only=off" in options
    }
    has_implied_ipv4 = HTTP_PORT in dual_stack_ports and HTTPS_PORT not in dual_stack_ports
    redirect_files = _describe_redirect_files(files, folder)

    def describe_site(block: Directive, listens: Mapping[Address, set[str]]) -> EditableSite:
        http_addresses = [
            address for address in listens if address[1] == HTTP_PORT and address not in all_tls_addresses
        ]
        if has_implied_ipv4 and (ANY_IPV6_ADDRESS, HTTP_PORT) in http_addresses:  # port 443 needs two sockets
            http_addresses.append((ANY_IPV4_ADDRESS, HTTP_PORT))
        paths = list_arguments(block.children, _CERTIFICATE_DIRECTIVE) or inherited_files
        rejects_clients = "on" in list_arguments(block.children, "ssl_reject_handshake")
        names = list(dict.fromkeys(list_server_names(block)))
        obstacle = explain_generated_file(block.path, files.read_text(block.path))
        if any("$" in path for path in paths):
            obstacle = f"the site in {block.path} selects its certificate with a variable"
        return EditableSite(
            block=block,
            names=names,
            tls_addresses=[address for address in listens if address in all_tls_addresses],
            certificate_files=[] if rejects_clients else [join_path(folder, path) for path in paths],
            default_addresses=[address for address in listens if listens[address] & _DEFAULT_SERVER_OPTIONS],
            http_addresses=http_addresses,
            proxy_addresses=[address for address in listens if "proxy_protocol" in listens[address]],
            is_catch_all=is_catch_all(block),
            redirects_to_https=is_nginx_https_redirect(block, names),
            redirect=redirect_files.read_redirect(block, names),
            rejected_names=list_names_without_certbot_redirect(block, names),
            obstacle=obstacle,
        )

    surroundings = (folder, frozenset(all_tls_addresses), tuple(inherited_files), has_implied_ipv4)
    return [  # a site holds its block, so that the block's `id` is not reused
        files.read_once(("nginx editable site", id(block), surroundings), partial(describe_site, block, listens))
        for block, listens in servers
    ]


def index_sites(sites: Sequence[EditableSite]) -> SiteFinder:
    """Match as nginx does: the exact name, the longest `*.suffix`, the longest `prefix.*`, then regular expressions."""
    by_name = {name: site for site in reversed(sites) for name in site.names}
    expressions = [(name, site) for site in sites for name in site.names if name.startswith("~")]

    def find_site(name: str) -> EditableSite | None:
        dots = [index for index, character in enumerate(name) if character == "."]
        for key in (name, *(f"*{name[dot:]}" for dot in dots), *(f"{name[:dot]}.*" for dot in reversed(dots))):
            if key in by_name:
                return by_name[key]
        return next((site for expression, site in expressions if _matches_expression(expression, name)), None)

    return find_site


def _matches_expression(expression: str, name: str) -> bool:
    try:
        return matches_expression(expression, name)
    except re.error:
        raise WebServerRefused(f"the effect of the change on `server_name {expression}` can't be predicted") from None


def read_editable_sites(files: ConfigFiles) -> Sequence[EditableSite]:
    """Return all `server` blocks. Raises WebConfigUnreadable."""
    _, main_file = _locate_configuration()
    return _read_sites(files, main_file)


def _read_listeners(files: ConfigFiles, new: NewCertificate) -> Mapping[Address, Listener]:
    return build_site_listeners(read_editable_sites(files), new, index_sites)


def _plan_edits(files: ConfigFiles, new: NewCertificate) -> WebServerConfigChange:
    _, main_file = _locate_configuration()
    http = read_nginx_http_context(files, main_file)
    inherited_pairs = _list_file_pairs(http)
    sites = _read_sites(files, main_file)
    edits, change = NamePlanner(sites, new, index_sites).plan()
    snippets = find_editable_snippets(
        files,
        main_file,
        edits,
        new,
        file_directives=_FILE_DIRECTIVES,
        list_references=lambda: _list_references(files, main_file),
    )
    snippets_by_site = {edit.site: snippet for snippet, group in snippets.items() for edit in group}
    replacements = defaultdict(list)
    texts = {}
    lists = ListPlaceholders()
    for edit in edits:
        block = edit.site.block
        existing = zip(_list_file_pairs(block.children) or inherited_pairs, edit.previous, strict=False)
        pairs = [new.paths, *(pair for pair, certificate in existing if certificate.is_retained)]
        editor = _BlockEditor(files, main_file.parent, http, edit)
        snippet = snippets_by_site.get(edit.site)
        if snippet is None:
            texts[edit.site] = editor.render(_read_block(files, edit.site, lists), pairs)
            continue
        texts[edit.site] = editor.switch_stapling_chain(_read_block(files, edit.site, lists), new.paths[0])
        if edit is max(snippets[snippet], key=lambda user: _verifies_clients(user.site, http)):  # the strictest user
            replacements[snippet].append(editor.edit_snippet(snippet, pairs))
    for address, site in _find_overtaken_defaults(sites, edits):
        texts[site] = _declare_default(texts.get(site) or _read_block(files, site, lists), site.block.path, address)
    context = _build_redirect_context(files, main_file.parent, http, sites)
    planner = RedirectPlanner(context, new, edits)
    planner.plan_certificate(change.left_out)
    for site, redirect in planner.redirects.items():
        text = texts.get(site) or _read_block(files, site, lists)
        block = parse_nginx_config(text, site.block.path)[0]
        texts[site] = apply_replacements(text, context.redirect_files.plan_include_line(text, block, redirect))
    for site, text in texts.items():
        replacements[site.block.path].append(Replacement(site.block.start, site.block.end, lists.restore(text)))
    file_edits = [
        *build_file_edits(files, replacements),
        *context.redirect_files.plan_file_edits(planner.redirects.values()),
    ]
    return msgspec.structs.replace(
        change,
        edits=file_edits,
        redirected_names=planner.list_redirected_names(),
        warnings=[*change.warnings, *planner.notes],
    )


def _insert_names(text: str, block: Directive, names: Sequence[str]) -> Replacement:
    """Return the insertion of names after a block's other names, because the first name is `$server_name`."""
    last = [directive for directive in block.children if directive.name == "server_name"][-1]
    if last.path == block.path:
        return Replacement(last.end - 1, last.end - 1, f" {' '.join(names)}")
    line = f"{get_body_indentation(text, block)}server_name {' '.join(names)};\n"
    offset = block.end - 1 - len(_get_indentation(text, block.end - 1))
    return Replacement(offset, offset, line if text.endswith("\n", 0, offset) else f"\n{line}")


def read_redirect_context(files: ConfigFiles) -> RedirectContext:
    """Return what the redirects to HTTPS depend on. Raises WebConfigUnreadable."""
    _, main_file = _locate_configuration()
    http = read_nginx_http_context(files, main_file)
    return _build_redirect_context(files, main_file.parent, http, _read_sites(files, main_file))


def _build_redirect_context(
    files: ConfigFiles, folder: Path, http: Sequence[Directive], sites: Sequence[EditableSite]
) -> RedirectContext:
    def search_site(site: EditableSite, names: Collection[str]) -> Path | None:
        return find_redirect_to_http(walk_with_includes(files, folder, site.block.children), names)

    return RedirectContext(
        redirect_files=_describe_redirect_files(files, folder),
        sites=sites,
        inherited=http,
        index_sites=index_sites,
        find_redirect_to_http=search_site,
        find_proxied_names=partial(find_nginx_proxied_names, sites, http, partial(_apply_includes, files, folder)),
    )


def _describe_redirect_files(files: ConfigFiles, folder: Path) -> RedirectFiles:
    return RedirectFiles(
        files=files,
        folder=folder / FOLDER_NAME,
        include_prefix=f"include {FOLDER_NAME}/",
        include_suffix=";",
        format_rule=format_nginx_rules,
    )


def _read_block(files: ConfigFiles, site: EditableSite, lists: ListPlaceholders) -> str:
    """Return the text of a `server` block, with placeholders for its long lists."""
    block = site.block
    directives = (directive for directive in walk_directives(block.children) if directive.path == block.path)
    return convert_newlines(lists.shorten(files.read_text(block.path), directives, block.start, block.end))


def _list_file_pairs(directives: Sequence[Directive]) -> Sequence[Sequence[str]]:
    """Return each certificate file with its key file. nginx matches certificates and keys by their order."""
    return list(zip(*(list_arguments(directives, name) for name in _FILE_DIRECTIVES), strict=False))


def _verifies_clients(site: EditableSite, http: Sequence[Directive]) -> bool:
    own_modes = list_arguments(site.block.children, _VERIFY_CLIENT_DIRECTIVE)
    return any(mode != "off" for mode in own_modes or list_arguments(http, _VERIFY_CLIENT_DIRECTIVE))


def _find_overtaken_defaults(
    sites: Sequence[EditableSite], edits: Sequence[SiteEdit]
) -> Iterator[tuple[Address, EditableSite]]:
    """Yield the sites that are the default only as the first site at an address, where an earlier site gets TLS."""
    for (host, port), group in group_by_address(sites).items():
        default = find_default_site(group, (host, port))
        if port != HTTPS_PORT or (host, port) in default.default_addresses or default.obstacle:
            continue
        if any(host in edit.https_hosts and sites.index(edit.site) < sites.index(default) for edit in edits):
            yield (host, port), default


def _declare_default(text: str, path: Path, address: Address) -> str:
    block = parse_nginx_config(text, path)[0]
    for directive in block.children:
        if address in read_listens(msgspec.structs.replace(block, children=[directive])):
            return f"{text[: directive.end - 1]} default_server{text[directive.end - 1 :]}"
    return text


class _BlockEditor(msgspec.Struct, frozen=True):
    """Applies one edit to the text of a `server` block. Relative includes start at `folder`."""

    files: ConfigFiles
    folder: Path
    http: Sequence[Directive]
    edit: SiteEdit

    def render(self, original: str, pairs: Sequence[Sequence[str]]) -> str:
        """Return the edited block, followed by its copy if the edit needs a copy. Raises WebServerRefused."""
        site = self.edit.site
        text = original
        if self.edit.site_names != site.names:
            text = self._set_directives(text, "server_name", [self._spell_names(self.edit.site_names)])
        if self.edit.copy_names:
            return f"{text}\n\n{self._set_files(self._copy_block(original), pairs)}"
        if site.tls_addresses:
            return self._set_files(text, pairs)
        text = self._set_files(self._spread_directives(text), pairs)
        return self._insert_lines(text, _derive_tls_listen_lines(site, self.edit.https_hosts))

    def edit_snippet(self, snippet: Path, pairs: Sequence[Sequence[str]]) -> Replacement:
        """Return the new text of the included file that has the site's certificate."""
        text = self.files.read_text(snippet)
        start = "server {\n"
        end = "\n}"
        block = self._set_files(start + convert_newlines(text) + end, pairs)
        return Replacement(0, len(text), block.removeprefix(start).removesuffix(end))

    def _spell_names(self, names: Sequence[str]) -> Sequence[str]:
        """Return the names as the block spells them, because case matters in regular expressions."""
        spellings = {word.lower(): word for word in list_arguments(self.edit.site.block.children, "server_name")}
        catch_all = ["_"] if self.edit.site.is_catch_all else []
        return [spellings.get(name, name) for name in (*names, *catch_all)]

    def _copy_block(self, text: str) -> str:
        site = self.edit.site
        if any(map(NAMED_GROUP.search, site.names)):
            raise WebServerRefused(
                f"the `server` block in {site.block.path} can't be copied, because its `server_name` sets variables: "
                f"add a block for {self.edit.copy_names[0]}"
            )
        # A name that leaves the block needs the block's plain ports too.
        moves_names = not set(site.names) <= set(self.edit.site_names)
        tls_ports = {port for _, port in site.tls_addresses}
        listens = []
        for directive in site.block.children:
            if directive.name == "listen":
                _, address, *options = directive.words
                if moves_names or "ssl" in options or split_host_and_port(address, 0)[1] in tls_ports:
                    listens.append([address, *(option for option in options if option in _COPIED_LISTEN_OPTIONS)])
        text = self._set_directives(text, "server_name", [self.edit.copy_names])
        return self._set_directives(text, "listen", listens)

    def _set_files(self, text: str, pairs: Sequence[Sequence[str]]) -> str:
        if not any(get_certbot_lineage_dir(Path(certificate)) for certificate, _ in pairs):
            text = strip_certbot_comments(text)
        text = self._set_directives(text, _KEY_DIRECTIVE, [[key] for _, key in pairs])
        text = self._set_directives(text, _CERTIFICATE_DIRECTIVE, [[certificate] for certificate, _ in pairs])
        return self.switch_stapling_chain(text, pairs[0][0])

    def switch_stapling_chain(self, text: str, new_file: str) -> str:
        """Give the new chain to the block's own `ssl_trusted_certificate`, if that line has a replaced chain.

        In a site that verifies clients, the line also decides which clients are trusted, and so stays.
        """
        if _verifies_clients(self.edit.site, self.http):
            return text
        replaced_files = [certificate.path for certificate in self.edit.previous if not certificate.is_retained]
        replacements = [
            Replacement(directive.start, directive.end, f"{_TRUSTED_DIRECTIVE} {_quote_if_needed(new_file)};")
            for directive in self._parse_block(text).children
            if directive.name == _TRUSTED_DIRECTIVE
            and any(is_chain_of(self.folder / directive.words[-1], file) for file in replaced_files)
        ]
        return apply_replacements(text, replacements)

    def _set_directives(self, text: str, name: str, argument_lists: Sequence[Sequence[str]]) -> str:
        """Return the block with these directives in place of all its directives of that name."""
        lines = [f"{name} {' '.join(map(_quote_if_needed, arguments))};" for arguments in argument_lists]
        text = self._inline_includes(text, self._parse_block(text).children, name)
        existing = [directive for directive in self._parse_block(text).children if directive.name == name]
        if not existing:
            return self._insert_lines(text, lines)
        first, *others = existing
        replacements = [Replacement(first.start, first.end, f"\n{_get_indentation(text, first.start)}".join(lines))]
        for directive in others:
            start = directive.start - len(_get_indentation(text, directive.start))
            is_whole_line = text[start - 1] == text[directive.end] == "\n"
            replacements.append(Replacement(start - 1 if is_whole_line else start, directive.end, ""))
        return apply_replacements(text, replacements)

    def _inline_includes(self, text: str, directives: Sequence[Directive], name: str) -> str:
        """Replace the includes that have a directive of this name by their text: other sites still need the files."""
        replacements = []
        for directive in directives:
            if directive.name != "include":
                continue
            if list_arguments(_apply_includes(self.files, self.folder, [directive]), name):
                included = "\n".join(map(self.files.read_text, self.files.expand(self.folder / directive.words[-1])))
                included = self._inline_includes(included, parse_nginx_config(included, directive.path), name)
                indented = included.strip().replace("\n", f"\n{_get_indentation(text, directive.start)}")
                ending = "" if text.startswith("\n", directive.end) else "\n"  # the text may end in a comment
                replacements.append(Replacement(directive.start, directive.end, indented + ending))
        return apply_replacements(text, replacements)

    def _spread_directives(self, text: str) -> str:
        """Return the block with one directive on each line, if its first directive is on the line of the brace."""
        block = self._parse_block(text)
        if not block.children or "\n" in text[block.body_start : block.children[0].start]:
            return text
        file_text = self.files.read_text(block.path)
        line_start = file_text.rfind("\n", 0, self.edit.site.block.start) + 1
        line = file_text[line_start : self.edit.site.block.body_start]
        outer = line.removesuffix(line.lstrip(" \t"))
        inner = outer + ("\t" if "\n\t" in file_text else "    ")
        gap_starts = [block.body_start, *(directive.end for directive in block.children)]
        gap_ends = [*((directive.start, inner) for directive in block.children), (block.end - 1, outer)]
        replacements = [
            Replacement(start, end, f"\n{indentation}")
            for start, (end, indentation) in zip(gap_starts, gap_ends, strict=True)
            if not text[start:end].strip()  # a comment keeps its place
        ]
        return apply_replacements(text, replacements)

    def _insert_lines(self, text: str, lines: Sequence[str]) -> str:
        """Return the block with these lines below its last `listen` or `server_name`, or else at its top."""
        block = self._parse_block(text)
        listen_ends = [directive.end for directive in block.children if directive.name == "listen"]
        name_ends = [directive.end for directive in block.children if directive.name == "server_name"]
        line_ends = (_REST_OF_LINE.match(text, end) for end in (*(listen_ends or name_ends)[-1:], block.body_start))
        offset = next((line_end.end() for line_end in line_ends if line_end), block.body_start)
        indentation = get_body_indentation(text, block)
        return text[:offset] + "".join(f"\n{indentation}{line}" for line in lines) + text[offset:]

    def _parse_block(self, text: str) -> Directive:
        return parse_nginx_config(text, self.edit.site.block.path)[0]


def _get_indentation(text: str, offset: int) -> str:
    return text[len(text[:offset].rstrip(" \t")) : offset]


def _quote_if_needed(word: str) -> str:
    return f'"{word}"' if re.search(r"[\s;{}#']", word) else word


def _derive_tls_listen_lines(site: EditableSite, hosts: Sequence[str]) -> Sequence[str]:
    """Return the `listen` directives for port 443 at these addresses, with the PROXY protocol of port 80."""
    lines = [] if list_arguments(site.block.children, "listen") else ["listen 80;"]  # any `listen` ends the implied one
    for host in hosts:
        address = f"[{host}]:{HTTPS_PORT}" if ":" in host else f"{host}:{HTTPS_PORT}"
        options = "proxy_protocol ssl" if (host, HTTP_PORT) in site.proxy_addresses else "ssl"
        lines.append(f"listen {address.removeprefix(f'{ANY_IPV4_ADDRESS}:')} {options};")
    return lines


WEB_SERVER = WebServerDriver(
    kind=NGINX,
    program="nginx",
    process_names=["nginx"],
    build_test_command=lambda: find_test_command("nginx"),
    reload_command=["nginx", "-s", "reload"],
    reload_signal=signal.SIGHUP,
    validating_reload_arguments=" -s reload ; ignore_errors=no ",  # as `systemctl show` prints them
    locate_main_file=lambda: _locate_configuration()[1],
    plan_edits=AliasPlanner(
        read_sites=read_editable_sites, insert_names=_insert_names, plan_certificate=_plan_edits
    ).plan,
    read_listeners=_read_listeners,
    list_code_files=_list_code_files,
    read_sites=lambda files: read_nginx_sites(files, _locate_configuration()[1]),
)
