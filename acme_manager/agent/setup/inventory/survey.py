"""Combines the sites, the other references and the ACME clients of a host, to tell who uses which certificate."""

from __future__ import annotations

import functools
import os
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from msgspec.structs import replace

from acme_manager.agent.host.certificate_chains import read_chain
from acme_manager.agent.setup.installation.agent_files import AgentInstallation
from acme_manager.agent.setup.inventory import acme_sh, certbot, lego
from acme_manager.agent.setup.inventory.file_sets import Use, build_agent_file_set, build_client_file_set, is_below_any
from acme_manager.agent.setup.inventory.jobs import find_scheduled_jobs
from acme_manager.agent.setup.inventory.model import ACME_SH, CERTBOT, LEGO, ClientCertificate, FileUser
from acme_manager.agent.setup.inventory.readers import FileReaders, describe_references
from acme_manager.agent.setup.inventory.references import (
    SEARCH_TIMEOUT_SECONDS,
    PathReference,
    ServiceSettings,
    parse_settings,
    search_settings,
)
from acme_manager.agent.setup.inventory.sites import WebServerSites, read_web_server_sites
from acme_manager.agent.setup.web_servers.change import ConfigFileEdit
from acme_manager.agent.setup.web_servers.detection import detect_web_servers
from acme_manager.agent.setup.web_servers.host_files import read_settings_text, strip_comment_lines
from acme_manager.common.errors import AcmeManagerError
from acme_manager.common.tls_probe.leaf import LeafCertificate
from acme_manager.domain.text.name_lists import format_truncated_name_list

_SEARCH_INCOMPLETE = f"the search for users of certificate files did not finish within {SEARCH_TIMEOUT_SECONDS:g} s"
_READER_BY_CLIENT = {
    CERTBOT: certbot.read_certificates,
    ACME_SH: acme_sh.read_certificates,
    LEGO: lego.read_certificates,
}


class HostSurvey:
    """One observation of who reads certificate files. The first question blocks, because it searches the host.

    `agent_config` is the agent's configuration, if that file is not in its usual place.
    """

    def __init__(self, places: AgentInstallation, agent_config: Path | None = None) -> None:
        self._places = places
        self._root = places.path.absolute()
        self._agent_config = agent_config or places.config
        self._search_settings = functools.cache(lambda: search_settings(self._root))
        self._read_web_servers = functools.cache(lambda: read_web_servers(self._root))
        self.read_chain = functools.cache(read_chain)

    @property
    def web_servers(self) -> Sequence[WebServerSites]:
        """The web servers whose sites can be read."""
        web_servers, _ = self._read_web_servers()
        return web_servers

    @property
    def problems(self) -> Sequence[str]:
        """What could not be examined."""
        _, unreadable_web_servers = self._read_web_servers()
        return [*unreadable_web_servers, *self._list_timeouts()]

    @functools.cached_property
    def client_certificates(self) -> Sequence[ClientCertificate]:
        """The certificates of certbot, acme.sh and lego."""
        used_files = [reference.path for reference in _list_references(self.web_servers, self._settings)]
        return [
            replace(certificate, names=sorted(LeafCertificate.from_certificate(leaf).names))
            for certificate in _read_client_certificates(self._root, used_files)
            for leaf in self.read_chain(Path(certificate.file))[:1]
        ]

    def list_unmanaged_references(self) -> Sequence[PathReference]:
        """Return the references to the files that the agent does not write. Raises ConfigInvalid."""
        managed_folders = list_managed_folders(self._places)
        return [
            reference
            for reference in _list_references(self.web_servers, self._settings)
            if not is_below_any(reference.real_path, managed_folders) and not _is_leftover(reference, self.web_servers)
        ]

    def find_readers(
        self,
        files: Collection[Path] | ClientCertificate,
        edits: Sequence[ConfigFileEdit] = (),
        *,
        only_direct: bool = False,
    ) -> FileReaders:
        """Return what would read the agent's files or folders, or another client's certificate, after some edits.

        `only_direct` omits the readers that keep working without the files, such as the reader of a copy.
        """
        if not files:
            return FileReaders()
        certificate_dir, managed_folders = self._agent_folders
        if isinstance(files, ClientCertificate):
            file_set = build_client_file_set(files)
        else:
            file_set = build_agent_file_set(files, self._agent_config, certificate_dir)
        planned_texts = {os.path.realpath(edit.path): strip_comment_lines(edit.after) for edit in edits}
        web_servers, unreadable = read_web_servers(self._root, edits) if edits else self._read_web_servers()
        settings = self._list_settings(web_servers, planned_texts) if edits else self._settings
        uses = {Use.DIRECT} if only_direct else set(Use)
        matches = [
            reference
            for reference in _list_references(web_servers, settings, file_set.list_folders())
            if file_set.match(reference, managed_folders, self.read_chain) in uses
        ]
        references = [reference for reference in matches if not _is_leftover(reference, web_servers)]
        is_agent_file = not isinstance(files, ClientCertificate)
        return FileReaders(
            references=references,
            readers=describe_references(references, web_servers, planned_texts, with_advice=is_agent_file),
            leftovers=[reference for reference in matches if reference not in references],
            timeouts=self._list_timeouts(),
            unreadable_web_servers=unreadable,
        )

    def list_users(self, references: Iterable[PathReference]) -> Sequence[FileUser]:
        """Return the users of some references. A web server's sites stand for all its configuration files."""
        users = dict.fromkeys(reference.user for reference in references)
        web_users = []
        other_users = [user for user in users if not user.web_server]
        for sites in self.web_servers:
            if sites.user not in users:
                continue
            site_users = [user for user in other_users if os.path.realpath(user.location) in sites.loaded_files]
            other_users = [user for user in other_users if user not in site_users]
            files = sorted({os.path.realpath(user.location) for user in site_users}) or [sites.user.location]
            web_users.append(replace(sites.user, location=format_truncated_name_list(files)))
        return [*web_users, *other_users]

    @functools.cached_property
    def _agent_folders(self) -> tuple[Path | None, Collection[str]]:
        """The certificate folder, and all folders that the agent writes. An undo accepts an invalid configuration."""
        with suppress(AcmeManagerError):
            return self._places.get_certificate_dir().absolute(), list_managed_folders(self._places)
        return None, ()

    @functools.cached_property
    def _settings(self) -> Sequence[ServiceSettings]:
        return self._list_settings(self.web_servers, {})

    def _list_timeouts(self) -> Sequence[str]:
        _, is_complete = self._search_settings()
        return [] if is_complete else [_SEARCH_INCOMPLETE]

    def _list_settings(
        self, web_servers: Iterable[WebServerSites], planned_texts: Mapping[str, str]
    ) -> Sequence[ServiceSettings]:
        """Return the settings with their planned texts, and those that a web server loads from other places."""
        found, _ = self._search_settings()
        unread_files = {file: sites.user.web_server for sites in web_servers for file in sites.loaded_files}
        result = []
        for settings in found:
            # A file with a text has been read, so resolving its path can't block.
            file = os.path.realpath(settings.user.location) if settings.text else ""
            unread_files.pop(file, None)
            result.append(parse_settings(settings.user, planned_texts[file]) if file in planned_texts else settings)
        for file, service in sorted(unread_files.items()):
            text = planned_texts.get(file, read_settings_text(Path(file)))
            result.append(parse_settings(FileUser(service=service, location=file, target="files"), text))
        return result


def read_web_servers(root: Path, edits: Sequence[ConfigFileEdit] = ()) -> tuple[list[WebServerSites], list[str]]:
    """Return the sites of this host's web servers after some edits, and why the other sites can't be read."""
    web_servers = []
    problems = []
    for name, server in detect_web_servers().items():
        try:
            sites = read_web_server_sites(name, server, edits)
        except AcmeManagerError as error:
            problems.append(f"the sites of {server.kind.name} can't be read: {error}")
            continue
        if sites.folder.is_relative_to(root):
            web_servers.append(sites)
    return web_servers, problems


def _list_references(
    web_servers: Iterable[WebServerSites], all_settings: Iterable[ServiceSettings], folders: Collection[str] = ()
) -> Iterator[PathReference]:
    """Yield the certificates that sites serve, and the paths that look like certificates or are in these folders."""
    for sites in web_servers:
        yield from (PathReference(file, sites.user) for file in sites.certificate_files)
    for settings in all_settings:
        yield from settings.list_references(folders)


def _is_leftover(reference: PathReference, web_servers: Iterable[WebServerSites]) -> bool:
    return any(sites.ignores(Path(reference.user.location)) for sites in web_servers)


def _read_client_certificates(root: Path, used_files: Sequence[Path]) -> Iterator[ClientCertificate]:
    """Yield the certificates of certbot, acme.sh and lego. `used_files` can reveal a client's unusual folder."""
    jobs = find_scheduled_jobs(root, list(_READER_BY_CLIENT))
    for client, read_certificates in _READER_BY_CLIENT.items():
        yield from read_certificates(root, [job for job in jobs if job.runs(client)], used_files)


def list_managed_folders(places: AgentInstallation) -> set[str]:
    """Return the folders that the agent writes, with links resolved."""
    exports = [export.folder for entry in places.load_config(pull_only=True).certificates for export in entry.exports]
    return set(map(os.path.realpath, [places.get_certificate_dir(), *exports]))
