"""Edits nginx's `server` blocks to serve a certificate."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

import msgspec

from acme_manager.agent.setup.certbot import get_certbot_lineage_dir, strip_certbot_comments
from acme_manager.agent.setup.web_servers.change import (
    Replacement,
    WebServerConfigChange,
    WebServerDriver,
    WebServerRefused,
    apply_replacements,
    build_file_edits,
)
from acme_manager.agent.setup.web_servers.key_types import NewCertificate
from acme_manager.agent.setup.web_servers.routing import (
    Address,
    Listener,
    choose_local_address,
)
from acme_manager.agent.setup.web_servers.sites import (
    EditableSite,
    SiteEdit,
    SiteFinder,
    build_site_listeners,
    plan_site_edits,
)
from acme_manager.agent.web_config.commands import CONFIG_TEST_COMMANDS
from acme_manager.agent.web_config.files import ConfigFiles
from acme_manager.agent.web_config.model import (
    ANY_IPV4_ADDRESS,
    Directive,
    list_arguments,
    split_host_and_port,
)
from acme_manager.agent.web_config.nginx import (
    list_server_names,
    parse_listen_directives,
    parse_nginx_config,
    read_nginx_http_context,
)
from acme_manager.common.installation.host_commands import run_host_command
from acme_manager.domain.hosts.service_snippets import NGINX

_DEFAULT_PREFIX = "/usr/local/nginx"
_DEFAULT_MAIN_FILE = "conf/nginx.conf"
_BUILD_OPTION = re.compile(r"(?<!\S)--(prefix|conf-path)=(\S+)")
_CERTIFICATE_DIRECTIVE = "ssl_certificate"
_KEY_DIRECTIVE = "ssl_certificate_key"
_FILE_DIRECTIVES = (_CERTIFICATE_DIRECTIVE, _KEY_DIRECTIVE)
_CODE_DIRECTIVES = {"load_module", "init_by_lua_file", "perl_modules"}
_TLS_PORT = 443
_DEFAULT_SERVER_OPTIONS = {"default_server", "default"}
_COPIED_LISTEN_OPTIONS = {"ssl", "http2", "quic", "proxy_protocol"}  # the others may appear only once per address
_NAMED_GROUP = re.compile(r"\(\?p?<\w+>")


def _locate_configuration() -> tuple[Path, Path]:
    """Return nginx's prefix and main file. `nginx -V` reads no configuration."""
    options = dict(_BUILD_OPTION.findall(run_host_command(["nginx", "-V"], with_stderr=True)))
    prefix = Path(options.get("prefix", _DEFAULT_PREFIX))
    return prefix, prefix / options.get("conf-path", _DEFAULT_MAIN_FILE)


def _list_code_files(files: ConfigFiles) -> Iterator[Path]:
    prefix, main_file = _locate_configuration()
    visited = {main_file}
    pending = list(parse_nginx_config(files.read_text(main_file), main_file))
    while pending:
        directive = pending.pop()
        pending += directive.children
        if directive.name in _CODE_DIRECTIVES:
            yield prefix / directive.words[-1]
        elif directive.name == "include":
            for path in set(files.expand(main_file.parent / directive.words[-1])) - visited:
                visited.add(path)
                pending += parse_nginx_config(files.read_text(path), path)


def _list_sites(http: Sequence[Directive], folder: Path) -> Sequence[EditableSite]:
    servers = [(block, dict(parse_listen_directives(block))) for block in http if block.name == "server"]
    all_tls_addresses = {address for _, listens in servers for address in listens if "ssl" in listens[address]}
    inherited_files = list_arguments(http, _CERTIFICATE_DIRECTIVE)
    sites = []
    for block, listens in servers:
        default_addresses = [address for address in listens if listens[address] & _DEFAULT_SERVER_OPTIONS]
        files = list_arguments(block.children, _CERTIFICATE_DIRECTIVE) or inherited_files
        rejects_clients = "on" in list_arguments(block.children, "ssl_reject_handshake")
        site = EditableSite(
            block=block,
            names=list(dict.fromkeys(list_server_names(block))),
            tls_addresses=[address for address in listens if address in all_tls_addresses],
            certificate_files=[] if rejects_clients else [folder / file for file in files],
            default_addresses=default_addresses,
            is_template=(bool(default_addresses) or len(servers) == 1) and not rejects_clients,
            is_redirect_only=any(code.startswith("30") for code in list_arguments(block.children, "return")[:1]),
        )
        sites.append(site)
    return sites


def _index_sites(sites: Sequence[EditableSite]) -> SiteFinder:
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
        return bool(name and re.search(_NAMED_GROUP.sub("(", expression.removeprefix("~")), name))
    except re.error:
        raise WebServerRefused(
            f"the effect of the change on `server_name {expression}` can't be predicted. To configure nginx yourself, "
            "end the install command with `sudo sh -s -- -web-server=none`"
        ) from None


def _read_listeners(files: ConfigFiles, new: NewCertificate) -> Mapping[Address, Listener]:
    _, main_file = _locate_configuration()
    sites = _list_sites(read_nginx_http_context(files, main_file), main_file.parent)
    return build_site_listeners(sites, new, _index_sites)


def _plan_edits(files: ConfigFiles, new: NewCertificate) -> WebServerConfigChange:
    _, main_file = _locate_configuration()
    http = read_nginx_http_context(files, main_file)
    inherited_pairs = _list_file_pairs(http)
    edits = plan_site_edits(_list_sites(http, main_file.parent), new, _index_sites)
    replacements = defaultdict(list)
    for edit in edits:
        if edit.is_applied(new):
            continue
        block = edit.site.block
        existing = zip(_list_file_pairs(block.children) or inherited_pairs, edit.previous, strict=False)
        pairs = [new.paths, *(pair for pair, certificate in existing if certificate.is_retained)]
        text = _BlockEditor(files, main_file.parent, edit).render(pairs)
        replacements[block.path].append(Replacement(block.start, block.end, text))
    return WebServerConfigChange(
        edits=build_file_edits(replacements),
        check=choose_local_address([address for edit in edits for address in _list_probe_addresses(edit.site)]),
        previous=[certificate for edit in edits for certificate in edit.previous],
    )


def _list_file_pairs(directives: Sequence[Directive]) -> Sequence[Sequence[str]]:
    """Return each certificate file with its key file. nginx matches certificates and keys by their order."""
    return list(zip(*(list_arguments(directives, name) for name in _FILE_DIRECTIVES), strict=False))


def _list_probe_addresses(site: EditableSite) -> Iterator[Address]:
    """Yield the TLS addresses that a site will have, without those that need the PROXY protocol."""
    for (host, port), options in parse_listen_directives(site.block):
        if "proxy_protocol" in options or host.startswith("unix:"):
            continue
        if not site.tls_addresses:
            yield host, _TLS_PORT
        elif (host, port) in site.tls_addresses:
            yield host, port


class _BlockEditor(msgspec.Struct, frozen=True):
    """Applies one edit to the text of a `server` block. Relative includes start at `folder`."""

    files: ConfigFiles
    folder: Path
    edit: SiteEdit

    def render(self, pairs: Sequence[Sequence[str]]) -> str:
        """Return the edited block, followed by its copy if the edit needs a copy. Raises WebServerRefused."""
        site = self.edit.site
        original = self.files.read_text(site.block.path)[site.block.start : site.block.end]
        text = original
        if self.edit.site_names != site.names:
            text = self._set_directives(text, "server_name", [self._spell_names(self.edit.site_names)])
        if self.edit.copy_names:
            return f"{text}\n\n{self._set_files(self._copy_block(original), pairs)}"
        text = self._set_files(text, pairs)
        return text if site.tls_addresses else self._insert_lines(text, _derive_tls_listen_lines(site.block))

    def _spell_names(self, names: Sequence[str]) -> Sequence[str]:
        """Return the names as the block spells them, because case matters in regular expressions."""
        spellings = {word.lower(): word for word in list_arguments(self.edit.site.block.children, "server_name")}
        return [spellings.get(name, name) for name in names]

    def _copy_block(self, text: str) -> str:
        site = self.edit.site
        if any(map(_NAMED_GROUP.search, site.names)):
            raise WebServerRefused(
                f"the `server` block in {site.block.path} can't be copied, because its `server_name` sets variables: "
                f"add a block for {self.edit.copy_names[0]}, and run the install command again"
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
        return self._set_directives(text, _CERTIFICATE_DIRECTIVE, [[certificate] for certificate, _ in pairs])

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
        """Replace the includes that have a directive of this name by their text: other sites may share the files."""
        replacements = []
        for directive in directives:
            if directive.name != "include":
                continue
            included = "\n".join(map(self.files.read_text, self.files.expand(self.folder / directive.words[-1])))
            included = self._inline_includes(included, parse_nginx_config(included, directive.path), name)
            if list_arguments(parse_nginx_config(included, directive.path), name):
                indented = included.strip().replace("\n", f"\n{_get_indentation(text, directive.start)}")
                ending = "" if text.startswith("\n", directive.end) else "\n"  # the text may end in a comment
                replacements.append(Replacement(directive.start, directive.end, indented + ending))
        return apply_replacements(text, replacements)

    def _insert_lines(self, text: str, lines: Sequence[str]) -> str:
        block = self._parse_block(text)
        indentation = _get_indentation(text, block.children[0].start) if block.children else ""
        added = "".join(f"\n{indentation}{line}" for line in lines)
        return text[: block.body_start] + added + text[block.body_start :]

    def _parse_block(self, text: str) -> Directive:
        return parse_nginx_config(text, self.edit.site.block.path)[0]


def _get_indentation(text: str, offset: int) -> str:
    return text[len(text[:offset].rstrip(" \t")) : offset]


def _quote_if_needed(word: str) -> str:
    return f'"{word}"' if re.search(r"[\s;{}#']", word) else word


def _derive_tls_listen_lines(block: Directive) -> Sequence[str]:
    """Return the `listen` directives that add TLS: with the block's addresses and PROXY protocol, on port 443."""
    listens = list(parse_listen_directives(block))
    if not listens:  # the first `listen` ends the implied port 80
        return ["listen 80;", f"listen {_TLS_PORT} ssl;"]
    lines = []
    for (host, _), options in listens:
        if host.startswith("unix:"):
            continue
        address = f"[{host}]:{_TLS_PORT}" if ":" in host else f"{host}:{_TLS_PORT}"
        words = ["listen", address.removeprefix(f"{ANY_IPV4_ADDRESS}:"), *(options & {"proxy_protocol"}), "ssl;"]
        lines.append(" ".join(words))
    return list(dict.fromkeys(lines)) or [f"listen {_TLS_PORT} ssl;"]


WEB_SERVER = WebServerDriver(
    kind=NGINX,
    program="nginx",
    process_names=["nginx"],
    test_command=CONFIG_TEST_COMMANDS["nginx"],
    reload_command=["nginx", "-s", "reload"],
    locate_main_file=lambda: _locate_configuration()[1],
    plan_edits=_plan_edits,
    read_listeners=_read_listeners,
    list_code_files=_list_code_files,
)
