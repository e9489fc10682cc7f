"""Reads which certificates the sites of this host's web servers have."""

from __future__ import annotations

import os
from collections.abc import Collection, Iterator, Sequence
from pathlib import Path

import attrs

from acme_manager.agent.setup.inventory.model import FileUser
from acme_manager.agent.setup.web_servers import apache
from acme_manager.agent.setup.web_servers.apache_placement import is_copy_of_disabled_site
from acme_manager.agent.setup.web_servers.change import ConfigFileEdit, PlannedConfigFiles, WebServerDriver
from acme_manager.agent.setup.web_servers.key_types import NewCertificate
from acme_manager.agent.setup.web_servers.processes import list_running_config_files
from acme_manager.agent.setup.web_servers.routing import UNKNOWN_NAME, Listener
from acme_manager.agent.web_config.apache import list_mod_md_domains
from acme_manager.domain.certificates.wildcards import is_name_covered
from acme_manager.domain.hosts.placeholders import PLACEHOLDER_FILE_NAMES


@attrs.frozen(kw_only=True)
class WebServerSites:
    """One web server's certificate files, names and configuration files."""

    user: FileUser
    certificate_files: Collection[Path]
    site_files: Sequence[tuple[Sequence[str], Path]]  # the names and the file of each site
    covered_names: Collection[str]  # that get a certificate for that name
    mod_md_names: Collection[str] = ()  # whose certificates Apache orders itself
    folder: Path
    loaded_files: Collection[str]  # by any instance, with links resolved

    def ignores(self, config_file: Path) -> bool:
        """Return True for a file in the web server's folder that the configuration does not include."""
        return config_file.is_relative_to(self.folder) and os.path.realpath(config_file) not in self.loaded_files


class _LoadedFiles(PlannedConfigFiles):
    """Remembers the files that were read. `accessed_paths` lacks those whose text comes from an edit."""

    def __init__(self, edits: Sequence[ConfigFileEdit]) -> None:
        super().__init__(edits)
        self.read_paths = set[Path]()

    def read_text(self, path: Path) -> str:
        self.read_paths.add(path)
        return super().read_text(path)


def read_web_server_sites(name: str, server: WebServerDriver, edits: Sequence[ConfigFileEdit] = ()) -> WebServerSites:
    """Read the configuration that setup would edit, as it is after `edits`. Raises AcmeManagerError."""
    server.require_safe_to_run(())
    files = _LoadedFiles(edits)
    listeners = server.read_listeners(files, NewCertificate(names=(), paths=[os.devnull]))
    certificate_files = {
        certificate.path
        for listener in listeners.values()
        for site_name in (*listener.names, UNKNOWN_NAME)
        for certificate in listener.select_certificates(site_name)
    }
    loaded_files = [*server.list_code_files(files), *files.accessed_paths, *files.read_paths]
    loaded_files += [path for paths in list_running_config_files(server.process_names) for path in paths]
    disabled_files = [
        path for path in list(files.read_paths) if name == "apache" and is_copy_of_disabled_site(files, path)
    ]
    main_file = server.locate_main_file()
    has_own_folder = main_file.parent.name in {*server.process_names, "conf"}
    return WebServerSites(
        user=FileUser(service=server.kind.name, location=str(main_file), web_server=name),
        certificate_files=sorted(certificate_files),
        site_files=list(_list_site_files(listeners.values(), main_file)),
        covered_names=_list_covered_names(listeners.values(), has_own_acme_client=name == "caddy"),
        mod_md_names=_list_mod_md_names(files, listeners.values()) if name == "apache" else (),
        folder=main_file.parent if has_own_folder else main_file,
        loaded_files=set(map(os.path.realpath, loaded_files)) - set(map(os.path.realpath, disabled_files)),
    )


def _list_covered_names(listeners: Collection[Listener], *, has_own_acme_client: bool) -> set[str]:
    def is_covered(name: str, listener: Listener) -> bool:
        certificates = listener.select_certificates(name)
        has_tls_site = listener.has_tls and name in listener.site_names
        if has_tls_site and (has_own_acme_client or any("$" in str(file.path) for file in certificates)):
            return True  # the certificate is chosen at run time
        real = (certificate for certificate in certificates if certificate.path.name not in PLACEHOLDER_FILE_NAMES)
        return any(is_name_covered(certificate.names, name) for certificate in real)

    names = {name for listener in listeners for name in listener.names}
    return {name for name in names if any(is_covered(name, listener) for listener in listeners)}


def _list_mod_md_names(files: PlannedConfigFiles, listeners: Collection[Listener]) -> set[str]:
    """Return the names of the sites with a managed domain, to which mod_md adds the site's other names by default."""
    directives, _ = apache.read_configuration(files)
    managed = list_mod_md_domains(directives)
    sites = (names for listener in listeners for names, _ in listener.site_files)
    return {name for names in sites if any(is_name_covered(managed, name) for name in names) for name in names}


def _list_site_files(listeners: Collection[Listener], main_file: Path) -> Iterator[tuple[Sequence[str], Path]]:
    """Yield the names and the file of each site. HAProxy has no sites, so each name is a group."""
    for listener in listeners:
        yield from listener.site_files or [([name], main_file) for name in sorted(listener.site_names)]
