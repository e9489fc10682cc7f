"""Finds the sites of the running web servers, in the configuration files that their processes name.

No program is run: the default paths are read from the program's file. Everything here blocks: call it in a thread.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

import msgspec

from acme_manager.agent.host.listeners import TcpListener, find_main_process
from acme_manager.agent.web_config.apache import APACHE_PROCESS_NAMES, read_apache_sites
from acme_manager.agent.web_config.arguments import get_option, list_option_values, read_process_strings
from acme_manager.agent.web_config.certificates import read_site_leaves
from acme_manager.agent.web_config.files import ConfigFiles
from acme_manager.agent.web_config.haproxy import read_haproxy_sites
from acme_manager.agent.web_config.haproxy_service import list_config_arguments
from acme_manager.agent.web_config.model import ServerSites, Site, WebConfigBroken, WebConfigUnreadable
from acme_manager.agent.web_config.nginx import read_nginx_sites
from acme_manager.agent.web_config.site_roles import is_catch_all
from acme_manager.common.tls_probe.leaf import LeafCertificate
from acme_manager.domain.text.name_lists import format_truncated_name_list

_MAX_PROGRAM_BYTES = 32 << 20
_NGINX_TITLE = "nginx: master process "
_NGINX_DEFAULTS = re.compile(rb" --(prefix|conf-path)='?([^\s\0']+)")
_APACHE_DEFAULTS = re.compile(rb' -D (HTTPD_ROOT|SERVER_CONFIG_FILE|DEFAULT_PIDLOG)="([^"\0]*)"')


class WebServerConfig(msgspec.Struct, frozen=True, kw_only=True, eq=False):
    """One reading of a web server's configuration. If `error` is set, the sites are unknown."""

    files: ConfigFiles
    sites: Sequence[Site] = ()
    leaves: Mapping[Path, LeafCertificate] = {}  # in the sites' certificate files
    error: str = ""
    load_error: str = ""  # why the web server itself can't load the configuration, as far as the files show that
    server_sites: ServerSites | None = None  # the whole result of the reading
    tls_names: frozenset[str] = frozenset()  # of all `sites`
    plain_site_files: Mapping[str, Path] = {}  # of the sites without TLS, by name or pattern
    server_id: str = ""  # tells a host's web servers apart, across restarts; empty if the sites without TLS are unknown

    def list_leaves(self, site: Site) -> list[LeafCertificate]:
        """Return the certificates that a site is configured with, as far as their files are readable."""
        return [self.leaves[file] for file in site.certificate_files if file in self.leaves]


class WebServerConfigCache:
    """Reads a configuration again only after a change of its files."""

    def __init__(self) -> None:
        self._configs: Mapping[tuple[Path, int], WebServerConfig] = {}  # by main process

    def read_configs(self, listeners: Sequence[TcpListener]) -> Mapping[TcpListener, WebServerConfig]:
        """Return the configuration of each listener that belongs to nginx, Apache or HAProxy."""
        by_process: dict[tuple[Path, int], WebServerConfig] = {}
        by_listener = {}
        for listener in listeners:
            process = find_main_process(listener) if listener.program in _READER_BY_PROGRAM else None
            if process is None:
                continue
            if process not in by_process:
                config = self._configs.get(process)
                if config is None or config.error or config.files.have_changed():
                    config = _read_config(listener, process[0], config)
                by_process[process] = config
            by_listener[listener] = by_process[process]
        self._configs = by_process
        return by_listener

    def have_files_changed(self) -> bool:
        """Return True if a file has changed since the last call of `read_configs`."""
        return any(config.files.have_changed() for config in self._configs.values())


RUNNING_CONFIGS = WebServerConfigCache()
"""The cache of a setup command, which plans several times, and then runs the agent."""


def _read_config(listener: TcpListener, process: Path, earlier: WebServerConfig | None) -> WebServerConfig:
    files = ConfigFiles(process / "root") if listener.service.container else ConfigFiles()
    try:
        sites = _READER_BY_PROGRAM[listener.program](files, process)
    except WebConfigBroken as error:
        return WebServerConfig(files=files, error=str(error), load_error=str(error))
    except WebConfigUnreadable as error:
        return WebServerConfig(files=files, error=str(error))
    except OSError as error:
        return WebServerConfig(files=files, error=f"{error.filename} can't be read: {error.strerror}")
    except ValueError:
        return WebServerConfig(files=files, error="the configuration contains an invalid path or number")
    plain_site_files = {name: block.path for block, names in sites.plain for name in names}
    for block, _ in sites.plain:
        if is_catch_all(block):
            plain_site_files.setdefault("*", block.path)
    return WebServerConfig(
        files=files,
        sites=sites.tls,
        load_error=_describe_missing_files(files, sites),
        server_sites=sites,
        leaves=_read_leaves(files, sites.tls, earlier),
        tls_names=frozenset(name for site in sites.tls for name in site.names),
        plain_site_files=plain_site_files,
        server_id=f"{listener.service.container}:{sites.main_file}" if sites.main_file else "",
    )


def _read_leaves(
    files: ConfigFiles, sites: Sequence[Site], earlier: WebServerConfig | None
) -> Mapping[Path, LeafCertificate]:
    """Return the certificate in each readable file of the sites. An unchanged file is not parsed again."""
    leaves = {}
    for path in {path for site in sites for path in site.certificate_files}:
        with suppress(WebConfigUnreadable):
            if earlier and path in earlier.leaves and files.is_unchanged_since(earlier.files, path):
                leaves[path] = earlier.leaves[path]
    unread_sites = [site for site in sites if not all(path in leaves for path in site.certificate_files)]
    leaves.update(read_site_leaves(files, unread_sites))
    return leaves


def _describe_missing_files(files: ConfigFiles, sites: ServerSites) -> str:
    """Return a clause that names the missing files among those that the reading has not needed; empty for none."""
    if sites.main_file is None:  # HAProxy's `crt` may name an alias, or several files by their common stem
        return ""
    paths = {reference.path for reference in sites.references}
    paths.update(file for site in sites.tls for file in site.certificate_files)
    missing = sorted(map(str, filter(files.is_missing, paths)))
    return f"{format_truncated_name_list(missing)} can't be found" if missing else ""


def _read_nginx(files: ConfigFiles, process: Path) -> ServerSites:
    arguments = read_process_strings(process / "cmdline")
    if arguments[0].startswith(_NGINX_TITLE):  # the title joins the arguments with spaces
        arguments = [word for option in re.split(r" (?=-)", arguments[0].strip()) for word in option.split(" ", 1)]
    elif arguments[0].startswith("nginx: "):
        raise WebConfigUnreadable("nginx has no master process: restart nginx")
    defaults = _read_compiled_defaults(process, _NGINX_DEFAULTS)
    prefix = get_option(arguments, "-p", defaults.get("prefix", "/usr/local/nginx"))
    main_file = get_option(arguments, "-c", defaults.get("conf-path", "conf/nginx.conf"))
    return read_nginx_sites(files, (process / "cwd").readlink() / prefix / main_file)


def _read_apache(files: ConfigFiles, process: Path) -> ServerSites:
    arguments = read_process_strings(process / "cmdline")
    environ = _read_environment(process)
    defaults = _read_compiled_defaults(process, _APACHE_DEFAULTS)
    server_root = _find_start_folder(process, environ) / get_option(arguments, "-d", defaults.get("HTTPD_ROOT", ""))
    sites = read_apache_sites(
        files,
        Path(get_option(arguments, "-f", defaults.get("SERVER_CONFIG_FILE", "conf/httpd.conf"))),
        server_root=server_root,
        defines=list_option_values(arguments, "-D"),
        environ=environ,
        before="\n".join(list_option_values(arguments, "-C")),
        after="\n".join(list_option_values(arguments, "-c")),
    )
    if sites.pid_file is None and "DEFAULT_PIDLOG" in defaults:
        return msgspec.structs.replace(sites, pid_file=server_root / defaults["DEFAULT_PIDLOG"])
    return sites


def _read_haproxy(files: ConfigFiles, process: Path) -> ServerSites:
    arguments = read_process_strings(process / "cmdline")
    environ = _read_environment(process)
    folder = _find_start_folder(process, environ) / get_option(arguments, "-C", "")
    paths = [folder / path for path in list_config_arguments(arguments)]
    if not paths:  # a result without files would stay cached, because none of its files could change
        raise WebConfigUnreadable("HAProxy's command line names no file, as for a moment during each reload")
    sites = read_haproxy_sites(files, paths, folder=folder, environ=environ)
    tcp_sites = [site for site in sites if not site.is_quic_only]  # the probes use TCP
    return ServerSites(tls=tcp_sites, haproxy_paths=paths)


_READER_BY_PROGRAM: Mapping[str, Callable[[ConfigFiles, Path], ServerSites]] = {
    **dict.fromkeys(("nginx", "nginx-debug", "openresty"), _read_nginx),
    **dict.fromkeys(APACHE_PROCESS_NAMES, _read_apache),
    "haproxy": _read_haproxy,
}
WEB_SERVER_PROGRAMS = frozenset(_READER_BY_PROGRAM)
"""The process names of the web servers whose sites the agent reads."""


def _read_environment(process: Path) -> Mapping[str, str]:
    return dict(variable.split("=", 1) for variable in read_process_strings(process / "environ") if "=" in variable)


def _find_start_folder(process: Path, environ: Mapping[str, str]) -> Path:
    """Return the folder in which a process was started. A daemon has since changed to the root folder."""
    folder = (process / "cwd").readlink()
    return folder if folder.name else folder / environ.get("PWD", "")


def _read_compiled_defaults(process: Path, pattern: re.Pattern[bytes]) -> Mapping[str, str]:
    """Return the build options that the program would print for -V."""
    with (process / "exe").open("rb") as program:
        content = program.read(min(os.fstat(program.fileno()).st_size, _MAX_PROGRAM_BYTES))
    return {name.decode(): os.fsdecode(value) for name, value in pattern.findall(content)}
