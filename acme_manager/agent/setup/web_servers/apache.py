"""Edits Apache's virtual hosts to serve a certificate. A plain virtual host is copied, as TLS needs another port."""

from __future__ import annotations

import re
import signal
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from fnmatch import fnmatchcase
from functools import cache, lru_cache, partial
from itertools import chain
from pathlib import Path
from typing import TypeVar

import msgspec

from acme_manager.agent.setup.web_servers.aliases import AliasPlanner
from acme_manager.agent.setup.web_servers.apache_copies import (
    FILE_DIRECTIVES,
    NAME_DIRECTIVES,
    format_copy_comment,
    is_written_in,
    read_copied_body,
)
from acme_manager.agent.setup.web_servers.apache_placement import CopyPlacer, inherit_mode, list_replaced_defaults
from acme_manager.agent.setup.web_servers.change import (
    Replacement,
    WebServerConfigChange,
    WebServerDriver,
    WebServerRefused,
    apply_replacements,
    build_file_edits,
    explain_generated_file,
    get_body_indentation,
)
from acme_manager.agent.setup.web_servers.key_types import NewCertificate
from acme_manager.agent.setup.web_servers.local_proxies import find_apache_proxied_names
from acme_manager.agent.setup.web_servers.name_planner import NamePlanner
from acme_manager.agent.setup.web_servers.redirect_files import FOLDER_NAME, RedirectFiles
from acme_manager.agent.setup.web_servers.redirect_rules import format_apache_rules
from acme_manager.agent.setup.web_servers.redirects import RedirectContext, RedirectPlanner, describe_missing_redirect
from acme_manager.agent.setup.web_servers.routing import ANY_HOSTS, Address, Listener, find_listening_host
from acme_manager.agent.setup.web_servers.sites import EditableSite, SiteEdit, SiteFinder, build_site_listeners
from acme_manager.agent.setup.web_servers.snippets import find_editable_snippets
from acme_manager.agent.web_config.access_files import read_access_files
from acme_manager.agent.web_config.apache import (
    APACHE_PROCESS_NAMES,
    find_inherited_name,
    is_name_pattern,
    list_server_names,
    list_tls_sites,
    parse_apache_config,
    read_apache_configuration,
    read_apache_sites,
    uses_proxy_protocol,
)
from acme_manager.agent.web_config.commands import find_test_command
from acme_manager.agent.web_config.files import ConfigFiles
from acme_manager.agent.web_config.long_lists import ListPlaceholders
from acme_manager.agent.web_config.model import (
    ANY_ADDRESS,
    ANY_IPV4_ADDRESS,
    ANY_IPV6_ADDRESS,
    ANY_PORT,
    HTTP_PORT,
    HTTPS_PORT,
    Directive,
    FileReference,
    list_arguments,
    split_host_and_port,
    walk_directives,
)
from acme_manager.agent.web_config.site_roles import (
    find_redirect_to_http,
    is_catch_all,
    list_apache_https_redirects,
    list_content_sources,
)
from acme_manager.common.installation.host_commands import find_executable, run_host_command
from acme_manager.domain.hosts.service_snippets import APACHE

_Result = TypeVar("_Result")

_RED_HAT_SERVER_ROOT = Path("/etc/httpd")
_DEBIAN_SERVER_ROOT = Path("/etc/apache2")  # also SUSE's
_MAIN_FILES = ("apache2.conf", "httpd.conf", "conf/httpd.conf")
_SYSCONFIG_FILES = (Path("/etc/sysconfig/apache2"), Path("/etc/sysconfig/httpd"))  # apachectl runs them as scripts
_EXPORTED_VARIABLE = re.compile(r"""^export (\w+)=["']?([^\s"']*)""", re.MULTILINE)
_ASSUME_SSL_MODULE = "LoadModule ssl_module"  # the change enables the module, and with it the sites that depend on it
REWRITE_MODULE_WARNING = (
    "Warning: {purpose} needs Apache's module `rewrite`. Enabling that module also activates the rules "
    "inside `<IfModule mod_rewrite.c>` in all sites and `.htaccess` files. Check your sites if they have such rules."
)


def _get_config_folder() -> Path:
    return _RED_HAT_SERVER_ROOT if _RED_HAT_SERVER_ROOT.is_dir() else _DEBIAN_SERVER_ROOT


def _locate_main_file(files: ConfigFiles) -> Path:
    candidates = [_get_config_folder() / name for name in _MAIN_FILES]
    return next(filter(files.exists, candidates), candidates[0])


def read_configuration(files: ConfigFiles) -> tuple[Sequence[Directive], Path]:
    """Return the directives that are in effect once TLS is enabled, and the server root."""
    configuration = _read_with_start_options(read_apache_configuration, files)
    return configuration.directives, configuration.server_root


def _read_with_start_options(read: Callable[..., _Result], files: ConfigFiles) -> _Result:
    folder = _get_config_folder()
    script = files.read_text(folder / "envvars") if files.exists(folder / "envvars") else ""
    environ = dict(_EXPORTED_VARIABLE.findall(script.replace("$SUFFIX", "")))
    defines = ["SSL"]
    before = _ASSUME_SSL_MODULE
    after = ""
    generated = folder / "sysconfig.d"
    if files.exists(generated / "loadmodule.conf"):  # SUSE's start_apache2 passes these files as options
        defines.append("SYSCONFIG")
        before += f"\nInclude {generated}/loadmodule.conf\nInclude {generated}/global.conf"
        after = f"Include {generated}/include.conf"
    main_file = _locate_main_file(files)
    return read(files, main_file, server_root=folder, defines=defines, environ=environ, before=before, after=after)


def _list_code_files(files: ConfigFiles) -> Iterator[Path]:
    directives, server_root = read_configuration(files)
    yield from _SYSCONFIG_FILES
    yield from files.list_folder(_get_config_folder() / "mods-available")  # a2enmod adds some of these files
    for directive in directives:
        if directive.name == "loadmodule":
            yield from (server_root / file for file in directive.words[2:])
    yield from (server_root / file for file in list_arguments(directives, "loadfile"))


def list_editable_sites(
    files: ConfigFiles, directives: Sequence[Directive], server_root: Path
) -> Sequence[EditableSite]:
    """Return the virtual hosts among the directives of a whole configuration."""
    tls_sites = {id(site.block): site for site in list_tls_sites(directives, server_root)}
    redirect_files = _describe_redirect_files(files)
    inherited = [directive for directive in directives if directive.name != "virtualhost"]
    inherited_name = cache(partial(find_inherited_name, inherited))
    proxy_settings = [directive for directive in inherited if directive.name == "remoteipproxyprotocol"]
    sites = []
    for block in directives:
        if block.name != "virtualhost":
            continue
        tls_site = tls_sites.get(id(block))
        names = list(dict.fromkeys(list_server_names(block)))
        addresses = list_addresses(block, HTTPS_PORT if tls_site else HTTP_PORT)
        inherits_name = tls_site and ANY_ADDRESS in dict(addresses) and not list_arguments(block.children, "servername")
        text = files.read_text(block.path)
        obstacle = explain_generated_file(block.path, text)
        if any(block.start in span for span in _find_macro_spans(text, block.path)):
            obstacle = f"the virtual host in {block.path} is part of a macro, which other sites may use"
        redirect_rules = list(list_apache_https_redirects(block, names))
        has_pages = bool(redirect_rules and not tls_site and list_content_sources(block))
        site = EditableSite(
            block=block,
            names=names,
            tls_addresses=addresses if tls_site else [],
            certificate_files=tls_site.certificate_files if tls_site else [],
            http_addresses=[address for address in addresses if address[1] == HTTP_PORT and not tls_site],
            proxy_addresses=addresses if uses_proxy_protocol(block, proxy_settings) else [],
            inherited_name=inherited_name() if inherits_name else "",
            is_catch_all=is_catch_all(block),
            redirects_to_https=bool(redirect_rules),
            has_pages_behind_redirect=has_pages and all(is_written_in(block, rule) for rule in redirect_rules),
            redirect=redirect_files.read_redirect(block, names),
            obstacle=obstacle,
        )
        sites.append(site)
    return sites


def list_addresses(block: Directive, default_port: int) -> Sequence[Address]:
    """Return the addresses of a virtual host, with one spelling for "any address"."""
    addresses = (split_host_and_port(word, default_port) for word in block.words[1:])
    return [(ANY_ADDRESS if host in {*ANY_HOSTS, "_default_"} else host, port) for host, port in addresses]


def explain_hidden_site(site: EditableSite, sites: Sequence[EditableSite]) -> str:
    """Return why a virtual host without a port gets no request on port 80; empty if it gets requests."""

    def list_hosts_with_port_80(candidate: EditableSite) -> set[str]:
        return {host for host, port in list_addresses(candidate.block, ANY_PORT) if port == HTTP_PORT}

    if not site.http_addresses or list_hosts_with_port_80(site):
        return ""
    hosts = {host for host, _ in site.http_addresses}
    hiding = next((other for other in sites if hosts <= list_hosts_with_port_80(other)), None)
    if hiding is None:
        return ""
    return (
        f"`<{' '.join(hiding.block.words)}>` in {hiding.block.path} hides `<{' '.join(site.block.words)}>` in "
        f"{site.block.path}, because Apache prefers an address with a port: add `:80` to the hidden site's address"
    )


def index_sites(sites: Sequence[EditableSite]) -> SiteFinder:
    """Match as Apache does: the first virtual host wins, even if only a wildcard alias matches."""
    positions = {
        name: position
        for position, site in reversed(list(enumerate(sites)))
        for name in (*site.names, site.inherited_name)
        if name
    }
    patterns = [name for name in positions if is_name_pattern(name)]

    def find_site(name: str) -> EditableSite | None:
        matches = [positions[key] for key in (name, *patterns) if key in positions and fnmatchcase(name, key)]
        return sites[min(matches)] if matches else None

    return find_site


def read_editable_sites(files: ConfigFiles) -> Sequence[EditableSite]:
    """Return all virtual hosts. Raises WebConfigUnreadable."""
    return files.read_once("Apache editable sites", lambda: list_editable_sites(files, *read_configuration(files)))


def _read_listeners(files: ConfigFiles, new: NewCertificate) -> Mapping[Address, Listener]:
    return build_site_listeners(read_editable_sites(files), new, index_sites)


def _plan_edits(files: ConfigFiles, new: NewCertificate) -> WebServerConfigChange:
    directives, server_root = read_configuration(files)
    sites = read_editable_sites(files)
    edits, change = NamePlanner(sites, new, index_sites).plan()
    editor = _VirtualHostEditor(files, server_root, directives, sites, new)
    replacements = defaultdict(list)
    for path, replacement in editor.list_replacements(edits):
        replacements[path].append(replacement)

    def list_missing(module: str) -> Sequence[str]:
        return files.read_once(("Apache module", module), partial(list_modules_to_enable, [module]))

    modules = list_missing("ssl") if edits or change.previous else []
    context = _build_redirect_context(files, directives, server_root, sites)
    planner = RedirectPlanner(context, new, edits)
    planner.plan_certificate(change.left_out)
    redirects = planner.redirects
    warnings = [*change.warnings, *planner.notes]
    try:
        modules = [*modules, *(list_missing("rewrite") if redirects else ())]
    except WebServerRefused as refusal:
        warnings = [*change.warnings, describe_missing_redirect(new.names, str(refusal))]
        redirects = {}
    for site, redirect in redirects.items():
        text = files.read_text(site.block.path)
        replacements[site.block.path] += context.redirect_files.plan_include_line(text, site.block, redirect)
    redirect_edits = context.redirect_files.plan_file_edits(redirects.values())
    warnings += (
        f"Warning: the HTTPS site for {edit.site_names[0]} must precede the wildcard in {default.block.path}, and so "
        "becomes the default site of port 443, which answers for the names that no site has."
        for edit in edits
        for default in list_replaced_defaults(sites, edit, new)
    )
    if "rewrite" in modules:
        warnings.append(REWRITE_MODULE_WARNING.format(purpose="the redirect to HTTPS"))
    return msgspec.structs.replace(
        change,
        edits=[*map(inherit_mode, build_file_edits(files, replacements)), *redirect_edits],
        modules=modules,
        redirected_names=planner.list_redirected_names() if redirects else (),
        warnings=warnings,
    )


def _insert_names(text: str, block: Directive, names: Sequence[str]) -> Replacement:
    """Return the insertion of aliases below a virtual host's last name, or at its top if the names are included."""
    (virtual_host,) = parse_apache_config(text[block.start : block.end], block.path)  # without includes and macros
    ends = [block.start + directive.end for directive in virtual_host.children if directive.name in NAME_DIRECTIVES]
    offset = max(ends, default=block.body_start)
    indentation = get_body_indentation(text, block)
    return Replacement(offset, offset, "".join(f"{indentation}ServerAlias {name}\n" for name in names))


def read_redirect_context(files: ConfigFiles) -> RedirectContext:
    """Return what the redirects to HTTPS depend on. Raises WebConfigUnreadable."""
    directives, server_root = read_configuration(files)
    return _build_redirect_context(files, directives, server_root, read_editable_sites(files))


def _build_redirect_context(
    files: ConfigFiles, directives: Sequence[Directive], server_root: Path, sites: Sequence[EditableSite]
) -> RedirectContext:
    inherited = [directive for directive in directives if directive.name != "virtualhost"]

    def search_site(site: EditableSite, names: Collection[str]) -> Path | None:
        sections = [directive for directive in inherited if directive.children]
        rules = chain(site.block.children, sections, read_access_files(site.block, inherited, server_root))
        return find_redirect_to_http(walk_directives(rules), names)

    return RedirectContext(
        redirect_files=_describe_redirect_files(files),
        sites=sites,
        inherited=inherited,
        index_sites=index_sites,
        find_redirect_to_http=search_site,
        find_proxied_names=partial(find_apache_proxied_names, sites, inherited),
        find_closed_host=partial(_find_host_without_port_443, inherited),
    )


def _find_host_without_port_443(directives: Sequence[Directive], site_host: str) -> str:
    """Return an address of a virtual host at which `Listen` opens port 80, but not port 443; otherwise nothing."""
    hosts_by_port = defaultdict[int, list[str]](list)
    for directive in directives:
        if directive.name == "listen":
            host, port = split_host_and_port(directive.words[1], 0)
            is_dual_stack = host in {"", ANY_ADDRESS, ANY_IPV6_ADDRESS}
            hosts_by_port[port] += [ANY_IPV4_ADDRESS, ANY_IPV6_ADDRESS] if is_dual_stack else [host]
    hosts = hosts_by_port[HTTP_PORT] if site_host == ANY_ADDRESS else [site_host]
    return next((host for host in hosts if not find_listening_host(host, hosts_by_port[HTTPS_PORT])), "")


def _describe_redirect_files(files: ConfigFiles) -> RedirectFiles:
    folder = _locate_main_file(files).parent / FOLDER_NAME  # a relative path would start at /srv/www on SUSE
    return RedirectFiles(
        files=files, folder=folder, include_prefix=f"IncludeOptional {folder}/", format_rule=format_apache_rules
    )


def list_modules_to_enable(names: Sequence[str]) -> Sequence[str]:
    """Return the modules among these that Apache does not load, for Debian's `a2enmod`.

    Raises HostCommandFailed, and WebServerRefused if the user must enable the modules manually.
    """
    if all((_get_config_folder() / f"mods-enabled/{name}.load").exists() for name in names):
        return []  # without the query, for which Apache reads all sites
    # Red Hat's apachectl only starts and stops Apache.
    program = "httpd" if _RED_HAT_SERVER_ROOT.is_dir() else "apachectl"
    loaded = run_host_command([program, "-M"]).split()
    missing = [name for name in names if f"{name}_module" not in loaded]
    if not missing:
        return []
    problem = "Apache has no TLS yet" if "ssl" in missing else f"Apache has not loaded the modules {', '.join(missing)}"
    if find_executable("a2enflag"):  # SUSE's a2enmod takes one module, and with -q only queries
        commands = [f"a2enmod {name}" for name in missing]
        if "ssl" in missing:
            commands.append("a2enflag SSL")
        raise WebServerRefused(f"{problem}: run `{'; '.join(commands)}; systemctl restart apache2` as root")
    if not find_executable("a2enmod"):
        remedy = "install mod_ssl" if "ssl" in missing else "add their `LoadModule` lines"
        raise WebServerRefused(f"{problem}: {remedy}, and restart httpd")
    return missing


class _VirtualHostEditor(msgspec.Struct, frozen=True):
    """Turns the edits of sites into replacements in Apache's files. Methods raise WebServerRefused."""

    files: ConfigFiles
    server_root: Path
    global_directives: Sequence[Directive]
    sites: Sequence[EditableSite]
    new: NewCertificate

    def list_replacements(self, edits: Sequence[SiteEdit]) -> Iterator[tuple[Path, Replacement]]:
        """Yield the changes for these edits, each with its file."""
        snippets = find_editable_snippets(
            self.files,
            _locate_main_file(self.files),
            edits,
            self.new,
            file_directives=FILE_DIRECTIVES,
            list_references=self._list_references,
        )
        finished_sites = set[EditableSite]()
        for snippet, users in snippets.items():
            replacements = self._edit_snippet(snippet, users[0])
            yield from ((snippet, replacement) for replacement in replacements)
            finished_sites.update(edit.site for edit in users if replacements)
        for edit in edits:
            if edit.site not in finished_sites:
                yield from self._edit_site(edit)

    def _list_references(self) -> Sequence[FileReference]:
        return _read_with_start_options(read_apache_configuration, self.files).references

    def _edit_snippet(self, snippet: Path, edit: SiteEdit) -> Sequence[Replacement]:
        """Return the changes in the included file that has a site's certificate; none if the file is a template."""
        text = self.files.read_text(snippet)
        first, *others = (directive for directive in edit.site.block.children if directive.name in FILE_DIRECTIVES)
        if any("$" in text[directive.start : directive.end] for directive in (first, *others)):
            return []
        line = text[first.start : first.end]
        indentation = line.removesuffix(line.lstrip())
        lines = "".join(f"{indentation}{line.strip()}\n" for line in self._format_file_lines(edit).splitlines())
        deletions = (Replacement(directive.start, directive.end, "") for directive in others)
        return [Replacement(first.start, first.end, lines), *deletions]

    def _edit_site(self, edit: SiteEdit) -> Iterator[tuple[Path, Replacement]]:
        site = edit.site
        block = site.block
        text = self.files.read_text(block.path)
        start_tag = text[block.start : block.body_start]
        tag_indentation = start_tag[: start_tag.index("<")]
        body_end = text.rindex("\n", 0, block.end - 1) + 1
        body = read_copied_body(text, site)
        lists = ListPlaceholders()
        body = lists.shorten(body, walk_directives(parse_apache_config(body, block.path)), 0, len(body))
        new_body = self._format_file_lines(edit) + self._remove_directives(body, block.path, FILE_DIRECTIVES)
        names = edit.copy_names
        if not site.tls_addresses:
            hosts = (f"[{host}]" if ":" in host else host for host in edit.https_hosts)
            start_tag = f"{tag_indentation}<VirtualHost {' '.join(f'{host}:{HTTPS_PORT}' for host in hosts)}>\n"
            other_lines = self._remove_directives(new_body, block.path, {"sslengine"})
            new_body = self._indent(["SSLEngine on"], block) + other_lines
            names = self.new.names if site.is_catch_all and edit.site_names == site.names else edit.site_names
        elif not names:
            yield block.path, Replacement(block.body_start, body_end, lists.restore(new_body))
            return
        elif edit.site_names != site.names:
            renamed_body = self._set_names(body, block, edit.site_names)
            yield block.path, Replacement(block.body_start, body_end, lists.restore(renamed_body))
        new_body = self._set_names(new_body, block, names)  # also drops a port, which Apache would use in redirects
        if not site.tls_addresses:
            new_body = self._indent(format_copy_comment(text, site), block) + new_body
        placer = CopyPlacer(self.files, self.global_directives, self.sites, self._list_references, self.new)
        yield placer.place(lists.restore(f"{start_tag}{new_body}{tag_indentation}</VirtualHost>\n"), edit, names)

    def _format_file_lines(self, edit: SiteEdit) -> str:
        block = edit.site.block
        scope = block.children if list_arguments(block.children, "sslcertificatefile") else self.global_directives
        lines = [f"SSLCertificateFile {self.new.paths[0]}", f"SSLCertificateKeyFile {self.new.paths[1]}"]
        has_global_chain = bool(list_arguments(self.global_directives, "sslcertificatechainfile"))
        if has_global_chain:  # the virtual host would send that chain in place of the new certificate's chain
            lines.append(f"SSLCertificateChainFile {self.new.paths[0]}")
        for index, certificate in enumerate(edit.previous):
            if not certificate.is_retained:
                continue
            if has_global_chain or list_arguments(scope, "sslcertificatechainfile"):
                place = "the global configuration" if has_global_chain else block.path
                raise WebServerRefused(
                    f"the SSLCertificateChainFile in {place} would give the new certificate the wrong chain: "
                    f"append the chain file to the existing certificate {certificate.path}, and remove the directive"
                )
            keys = list_arguments(scope, "sslcertificatekeyfile")
            key = keys[index] if index < len(keys) else certificate.path  # Apache matches them by their order
            lines += [f'SSLCertificateFile "{certificate.path}"', f'SSLCertificateKeyFile "{key}"']
        return self._indent(lines, block)

    def _indent(self, lines: Sequence[str], block: Directive) -> str:
        indentation = get_body_indentation(self.files.read_text(block.path), block)
        return "".join(f"{indentation}{line}\n" for line in lines)

    def _set_names(self, body: str, block: Directive, names: Sequence[str]) -> str:
        # Only an alias can be a pattern, and without a ServerName, the virtual host would take the machine's name.
        server_name = next((name for name in names if not is_name_pattern(name)), re.sub(r"[*?]", "wildcard", names[0]))
        lines = [f"ServerName {server_name}", *(f"ServerAlias {name}" for name in names if name != server_name)]
        directives = [directive for directive in block.children if directive.name in NAME_DIRECTIVES]
        listed_names = list_server_names(block)
        if set(listed_names) <= set(names) and any(directive.path != block.path for directive in directives):
            # The include stays, so that its later edits apply to both ports. The last ServerName wins.
            has_port = any(":" in name for name in list_arguments(directives, "servername"))
            lines = [f"ServerName {server_name}"] if has_port else []
            lines += [f"ServerAlias {name}" for name in names if name not in listed_names]
            return body + self._indent(lines, block)
        return self._indent(lines, block) + self._remove_directives(body, block.path, NAME_DIRECTIVES)

    def _remove_directives(self, text: str, path: Path, names: Collection[str]) -> str:
        """Return the text without these directives. An include that has any is replaced by the rest of its text."""
        replacements = []
        for directive in walk_directives(parse_apache_config(text, path)):
            if directive.name in names:
                replacements.append(Replacement(directive.start, directive.end, ""))
            elif directive.name in {"include", "includeoptional"}:
                paths = self.files.expand(self.server_root / directive.words[-1])
                included = "".join(f"{self.files.read_text(file).rstrip()}\n" for file in paths if file.is_file())
                with self.files.enter_block(path):
                    rest = self._remove_directives(included, path, names)
                if rest != included:
                    replacements.append(Replacement(directive.start, directive.end, rest))
        return apply_replacements(text, replacements)


@lru_cache(maxsize=2)  # one file may have all virtual hosts
def _find_macro_spans(text: str, path: Path) -> Sequence[range]:
    directives = walk_directives(parse_apache_config(text, path))
    return [range(directive.start, directive.end) for directive in directives if directive.name == "macro"]


WEB_SERVER = WebServerDriver(
    kind=APACHE,
    program="apachectl",
    process_names=APACHE_PROCESS_NAMES,
    build_test_command=lambda: find_test_command("apache"),
    reload_command=["apachectl", "graceful"],
    reload_signal=signal.SIGUSR1,
    locate_main_file=lambda: _locate_main_file(ConfigFiles()),
    plan_edits=AliasPlanner(
        read_sites=read_editable_sites, insert_names=_insert_names, plan_certificate=_plan_edits
    ).plan,
    read_listeners=_read_listeners,
    list_code_files=_list_code_files,
    read_sites=partial(_read_with_start_options, read_apache_sites),
    helper_programs=["a2enmod", "a2dismod", "start_apache2"],
    shares_ports=True,
)
