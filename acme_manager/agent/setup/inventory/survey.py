"""Combines the sites, the other references and the ACME clients of a host, to tell who uses which certificate."""

from __future__ import annotations

import functools
import os
from collections.abc import Iterable, Iterator, Sequence
from fnmatch import fnmatchcase
from pathlib import Path

from msgspec.structs import replace

from acme_manager.agent.setup.agent_files import AgentInstallation
from acme_manager.agent.setup.inventory import acme_sh, certbot, lego
from acme_manager.agent.setup.inventory.host_files import read_chain
from acme_manager.agent.setup.inventory.jobs import find_scheduled_jobs
from acme_manager.agent.setup.inventory.model import ACME_SH, CERTBOT, LEGO, ClientCertificate, FileUser
from acme_manager.agent.setup.inventory.references import SEARCH_TIMEOUT_SECONDS, PathReference, search_references
from acme_manager.agent.setup.inventory.sites import WebServerSites, read_web_server_sites
from acme_manager.agent.setup.web_servers.change import ConfigFileEdit
from acme_manager.agent.setup.web_servers.detection import detect_web_servers
from acme_manager.common.errors import AcmeManagerError
from acme_manager.common.tls_probe.leaf import LeafCertificate
from acme_manager.domain.text.name_lists import format_truncated_name_list

SEARCH_INCOMPLETE = f"the search for users of certificate files did not finish within {SEARCH_TIMEOUT_SECONDS:g} s"
_READER_BY_CLIENT = {
    CERTBOT: certbot.read_certificates,
    ACME_SH: acme_sh.read_certificates,
    LEGO: lego.read_certificates,
}


class HostSurvey:
    """The use of unmanaged certificate files at one moment. Raises ConfigInvalid for the agent's configuration.

    `leftovers` are references in a web server's files that its configuration does not include.
    """

    def __init__(self, places: AgentInstallation) -> None:
        root = places.path.absolute()
        self.read_chain = functools.cache(read_chain)
        self.web_servers, self.problems = read_web_servers(root)
        found, self.is_complete = search_references(root)
        if not self.is_complete:
            self.problems.append(SEARCH_INCOMPLETE)
        of_sites = list_site_references(self.web_servers)
        used_files = [reference.path for reference in (*of_sites, *found)]
        self.client_certificates = [
            replace(certificate, names=sorted(LeafCertificate.from_certificate(leaf).names))
            for certificate in _read_client_certificates(root, used_files)
            for leaf in self.read_chain(Path(certificate.file))[:1]
        ]
        self.references = list[PathReference]()
        self.leftovers = list[PathReference]()
        managed_folders = list_managed_folders(places)
        for reference in (*of_sites, *found):
            location = Path(reference.user.location)
            if is_below_any(reference.real_path, managed_folders):
                continue
            is_leftover = any(sites.ignores(location) for sites in self.web_servers)
            (self.leftovers if is_leftover else self.references).append(reference)

    def select_references(
        self, certificate: ClientCertificate, references: Iterable[PathReference]
    ) -> Sequence[PathReference]:
        """Return the references to a certificate's files, to a copy, or to a folder from which a service may choose."""
        real_paths = (f"{os.path.realpath(path.parent)}/{path.name}" for path in map(Path, certificate.paths))
        own_paths = {*certificate.paths, *real_paths}
        leaf = self.read_chain(Path(certificate.file))[:1]
        collection = Path(certificate.paths[0]).parent  # such as letsencrypt/live

        def matches(reference: PathReference) -> bool:
            if is_below_any(reference.path, own_paths) or is_below_any(reference.real_path, own_paths):
                return True
            if reference.path == collection:  # followed by a variable
                return reference.is_mount or str(collection) != certificate.home
            if reference.is_mount and str(reference.path) == certificate.home:
                return True
            if reference.path.is_relative_to(collection) and fnmatchcase(certificate.file, str(reference.path)):
                return True
            return bool(leaf) and self.read_chain(reference.real_path)[:1] == leaf

        return [
            reference for reference in filter(matches, references) if not is_part_of_renewal(reference, certificate)
        ]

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


def list_site_references(web_servers: Iterable[WebServerSites]) -> list[PathReference]:
    """Return a reference for each certificate that a site serves."""
    return [PathReference(file, sites.user) for sites in web_servers for file in sites.certificate_files]


def _read_client_certificates(root: Path, used_files: Sequence[Path]) -> Iterator[ClientCertificate]:
    """Yield the certificates of certbot, acme.sh and lego. `used_files` can reveal a client's unusual folder."""
    jobs = find_scheduled_jobs(root, list(_READER_BY_CLIENT))
    for client, read_certificates in _READER_BY_CLIENT.items():
        yield from read_certificates(root, [job for job in jobs if job.runs(client)], used_files)


def list_managed_folders(places: AgentInstallation) -> set[str]:
    """Return the folders that the agent writes, with links resolved."""
    exports = [export.folder for entry in places.load_config(pull_only=True).certificates for export in entry.exports]
    return set(map(os.path.realpath, [places.get_certificate_dir(), *exports]))


def is_below_any(path: Path, parents: Iterable[str]) -> bool:
    """Return True if a path is one of `parents`, or inside one of them."""
    return f"{path}/".startswith(tuple(f"{parent}/" for parent in parents))


def is_part_of_renewal(reference: PathReference, certificate: ClientCertificate) -> bool:
    """Return True for a reference in the client's own files or in the certificate's hooks, which is no sign of use."""
    settings = [f"{certificate.home}/{name}" for name in ("live", "renewal", "renewal-hooks", "cli.ini")]
    return is_below_any(Path(reference.user.location), [*settings, *certificate.paths, *certificate.scripts])
