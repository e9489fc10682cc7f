"""The facts about a host that a plan follows from."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from functools import cache, cached_property
from pathlib import Path

import trio

from acme_manager.agent.config.model import AgentConfig, CommonSection
from acme_manager.agent.flags import AgentFlags
from acme_manager.agent.operations.access_release import HostAccess
from acme_manager.agent.server.client import HostEnrollment
from acme_manager.agent.setup.challenges.relay_service import RelaySocket, explain_unavailable_relay, is_relay_enabled
from acme_manager.agent.setup.enrollment.enrolled_entry import EnrolledEntry, EntryChooser
from acme_manager.agent.setup.enrollment.enroller import HostEnroller
from acme_manager.agent.setup.installation.agent_files import AgentInstallation
from acme_manager.agent.setup.inventory.model import ClientCertificate, FileUser
from acme_manager.agent.setup.inventory.readers import FileReaders
from acme_manager.agent.setup.inventory.references import PathReference
from acme_manager.agent.setup.inventory.renewals import (
    describe_manual_resumption,
    find_replaced_certificates,
    is_stopped_certbot_renewal,
)
from acme_manager.agent.setup.inventory.survey import HostSurvey
from acme_manager.agent.setup.journal.changes import ChangeRecord
from acme_manager.agent.setup.journal.requests import HostRequest
from acme_manager.agent.setup.journal.store import Journal
from acme_manager.agent.setup.old_clients import StopPlan, examine_stops, list_valid_names
from acme_manager.agent.setup.sites.switching import AgentConfigs, SiteSwitch, render_agent_configs
from acme_manager.agent.setup.web_server_facts import WebServerFacts
from acme_manager.agent.setup.web_servers.change import ConfigFileEdit, read_text_losslessly
from acme_manager.agent.state.state_file import open_state_file
from acme_manager.agent.trust.trust_store import read_trusted_roots
from acme_manager.common.errors import AcmeManagerError
from acme_manager.common.util.clock import SystemClock
from acme_manager.domain.certificates.client_validation import TrustStore
from acme_manager.domain.hosts.service_snippets import AGENT_CERTIFICATE_FOLDER

_INSTALLED_MARKER_FILE = "installed"  # in the journal's folder; web/hosts/install.sh creates the file


class HostFacts:
    """One observation of a host. Nothing here changes the host, and a change needs a new observation.

    Each fact is read when a plan first asks for it, because some facts take a search of the host. `tls` has the
    settings with which the command connects to the server. Facts raise AcmeManagerError and OSError.
    """

    def __init__(self, places: AgentInstallation, tls: AgentFlags | None = None) -> None:
        self.places = places
        self.web_servers = WebServerFacts(places)
        self.now = SystemClock().now()
        self._tls = tls or AgentFlags()
        self._entries = EntryChooser(places)
        self._examine_stops = cache(self._read_stops)
        self._explain_unavailable_relay = cache(lambda socket: explain_unavailable_relay(places, socket, self._tls))

    @cached_property
    def changes(self) -> Sequence[ChangeRecord]:
        """The journal's changes, the most recent first."""
        return Journal(self.places).list_changes()

    @cached_property
    def host_requests(self) -> Mapping[str, HostRequest]:
        """The requests of the journal's migrations and syncs, by ID."""
        return Journal(self.places).index_host_requests()

    @cached_property
    def was_package_installed_by_script(self) -> bool:
        """Whether the install command has also installed the agent's package."""
        return (self.places.journal / _INSTALLED_MARKER_FILE).exists()

    @cached_property
    def config_text(self) -> str | None:
        """The text of the agent's configuration; None on a new host."""
        return read_text_losslessly(self.places.config) if self.places.config.exists() else None

    @cached_property
    def config(self) -> AgentConfig | None:
        """The agent's configuration; None if it is invalid, which must not prevent an undo."""
        with suppress(AcmeManagerError):
            return self.places.load_config(pull_only=True)
        return None

    @cached_property
    def common(self) -> CommonSection:
        """The section `common`, or the defaults of the install command if the configuration is invalid."""
        if self.config is None:
            return CommonSection(certificate_dir=self.places.path / AGENT_CERTIFICATE_FOLDER.strip("/"))
        return self.config.common

    @cached_property
    def installs_all_certificates(self) -> bool:
        """Whether the agent also installs the certificates that have no entry."""
        return self.places.has_pull_only_flag()

    @cached_property
    def certificate_files(self) -> Sequence[Path]:
        """The agent's certificate folder, and everything in that folder."""
        folder = self.common.certificate_dir
        return [folder, *folder.rglob("*")] if folder else []

    @cached_property
    def installed_names(self) -> Mapping[str, Collection[str]]:
        """The current names of the installed certificates by identity, as far as the agent's files can be read."""
        with suppress(AcmeManagerError, OSError):
            entries = trio.run(lambda: open_state_file(self.common, read_only=True)).entries
            return {identity: {entry.domain, *entry.san.split(",")} - {""} for identity, entry in entries.items()}
        return {}

    @cached_property
    def valid_names(self) -> Collection[str]:
        """The names of the installed server certificates that have not expired."""
        return list_valid_names(self.places)

    @cached_property
    def trust_store(self) -> TrustStore:
        """The roots that the system and the agent trust."""
        return TrustStore(read_trusted_roots(self.common.certificate_dir))

    @cached_property
    def relay_sockets(self) -> Collection[RelaySocket]:
        """The relay's sockets that a setup has enabled."""
        return {socket for socket in RelaySocket if is_relay_enabled(self.places, socket)}

    @property
    def client_certificates(self) -> Sequence[ClientCertificate]:
        """The certificates of certbot, acme.sh and lego."""
        return self._survey.client_certificates

    @cached_property
    def site_names(self) -> Collection[str]:
        """The names that the web servers' sites list, with or without TLS."""
        return {name for sites in self._survey.web_servers for names, _ in sites.site_files for name in names}

    def explain_unavailable_relay(self, socket: RelaySocket) -> str:
        """Return why the relay can't work on a socket; empty if the relay can."""
        return self._explain_unavailable_relay(socket)

    def choose_entry(self, enrollment: HostEnrollment) -> EnrolledEntry:
        """Return the existing or new entry for a certificate."""
        return self._entries.choose(enrollment)

    def render_configs(self, identities: Sequence[str], switches: Sequence[SiteSwitch]) -> AgentConfigs:
        """Return the agent's configuration with the entries of some switches, or else with plain entries."""
        if switches:
            return render_agent_configs(self.places, switches)
        config = self.places.render_config_with_certificates([{"install": identity} for identity in identities], {})
        return AgentConfigs(initial=config, fallback=config, final=config)

    def has_file(self, file: str) -> bool:
        """Return True if a file exists."""
        return Path(file).exists()

    def list_manual_resumptions(self, renewal_files: Sequence[str]) -> Sequence[str]:
        """Return what the user has to do for the renewals that no command can resume."""
        return list(describe_manual_resumption(renewal_files))

    def can_download(self, identity: str) -> bool:
        """Return True if the server gives this host a certificate for an entry."""
        return trio.run(self.load_access().can_read, identity)

    def load_access(self) -> HostAccess:
        """Return the host's credentials and installed certificates."""
        return trio.run(HostAccess.load, HostEnroller.for_enrolled_host(self.places).create_agent_runner(), self.common)

    def find_readers(
        self, files: Collection[Path] | ClientCertificate, edits: Sequence[ConfigFileEdit] = ()
    ) -> FileReaders:
        """Return what would read the agent's files or folders, or another client's certificate, after some edits."""
        return self._survey.find_readers(files, edits)

    def list_users(self, references: Sequence[PathReference]) -> Sequence[FileUser]:
        """Return the services and web servers that have these references."""
        return self._survey.list_users(references)

    def is_renewal_stopped(self, renewal_file: str) -> bool:
        """Return True for a renewal file of certbot that turns the renewal off."""
        return is_stopped_certbot_renewal(Path(renewal_file))

    def find_replaced_certificates(self, names: Collection[str]) -> Sequence[ClientCertificate]:
        """Return the renewed certificates of other clients that have one of these names."""
        return find_replaced_certificates(self._survey, names)

    def examine_stops(self, certificates: Collection[ClientCertificate]) -> StopPlan:
        """Return what still serves or reads each of these certificates, unless its renewal is already off."""
        return self._examine_stops(frozenset(certificate.file for certificate in certificates))

    @cached_property
    def _survey(self) -> HostSurvey:
        return HostSurvey(self.places)

    def _read_stops(self, files: Collection[str]) -> StopPlan:
        if not files:
            return StopPlan(())
        renewed = [current for current in self.client_certificates if current.file in files and current.is_renewed]
        return examine_stops(self.places, self._survey, renewed)
