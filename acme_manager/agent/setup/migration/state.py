"""What a host stores about a migration, so that an interrupted migration can be continued or undone."""

from __future__ import annotations

import fcntl
import os
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

import msgspec

from acme_manager.agent.flags import AgentFlags
from acme_manager.agent.setup.agent_files import AgentInstallation, close_interrupted_records
from acme_manager.agent.setup.enroller import ClusterNodes, HostEnroller
from acme_manager.agent.setup.inventory.model import Candidate, ClientCertificate
from acme_manager.common.errors import Conflict
from acme_manager.common.util.files import write_text_atomically
from acme_manager.domain.hosts.migration import MigrationStatus, SelectedCertificate, SwitchOutcome


class MigratedCertificate(msgspec.Struct, kw_only=True, eq=False):
    """The progress of one selected certificate. Each change to the host is stored before the change is made."""

    candidate: Candidate
    selection: SelectedCertificate
    route_names: frozenset[str] = frozenset()
    route_server: str = ""  # the web server that passes the challenges of `route_names` to the relay
    uses_port_80: bool = False  # the relay answers for `route_names` without a web server
    has_route_instructions: bool = False  # the user has got the lines for a host without the relay
    identity: str = ""  # of the agent's entry
    adds_entry: bool = False
    is_in_use: bool = False  # a site or service may read the agent's files, so the entry has to stay
    is_returned: bool = False  # `service remove` has released the route, and resumed any old client in use
    outcome: SwitchOutcome | None = None  # None: in progress
    detail: str = ""

    @property
    def name(self) -> str:
        """The primary name."""
        return self.selection.names[0]

    @property
    def is_abandoned(self) -> bool:
        """Whether the certificate needs no route and no entry."""
        return self.outcome in {SwitchOutcome.NOT_MIGRATED, SwitchOutcome.UNDONE}

    @property
    def needs_route(self) -> bool:
        """Whether the challenges of the certificate's names must keep reaching the server."""
        return not (self.is_abandoned or self.is_returned)

    def fail(self, reason: object) -> None:
        """Leave the certificate out of the remaining steps of this run."""
        self.outcome = SwitchOutcome.MANUAL_STEP if self.is_in_use else SwitchOutcome.NOT_MIGRATED
        self.detail = str(reason)


class Migration(msgspec.Struct, kw_only=True):
    """One migration of this host. `candidates` and the selected `certificates` are by their key in the proposal."""

    id: str
    secret: str
    url: str
    node_urls: tuple[str, ...] | None = None  # as last announced, because the host may have no agent that knows them
    pinned_key: str = ""
    client_cert_file: str = ""
    client_key_file: str = ""
    owner: str = ""
    issuer: str = ""
    candidates: dict[str, Candidate] = {}
    certificates: dict[str, MigratedCertificate] = {}
    may_use_port_80: bool = False
    enrolls_host: bool = False  # the host had no agent configuration before
    is_finished: bool = False

    def __repr__(self) -> str:
        return f"Migration({self.id})"  # without the secret

    @property
    def pending(self) -> Sequence[MigratedCertificate]:
        """The certificates that take part in the next step."""
        return [certificate for certificate in self.certificates.values() if certificate.outcome is None]

    def list_port_80_conflicts(self, certificates: Sequence[MigratedCertificate]) -> Sequence[ClientCertificate]:
        """Return the old certificates whose client needs port 80, if a web server or the relay listens there."""
        has_relay = any(certificate.uses_port_80 for certificate in self.certificates.values())
        if self.may_use_port_80 and not has_relay:
            return []
        renewals = (renewal for certificate in certificates for renewal in certificate.candidate.renewals)
        return [renewal for renewal in renewals if renewal.needs_port_80]

    def update(self, status: MigrationStatus) -> None:
        """Take over the selection and the state of the orders from the server."""
        self.owner = status.owner
        self.issuer = status.issuer
        for selection in status.certificates:
            new = MigratedCertificate(candidate=self.candidates[selection.key], selection=selection)
            certificate = self.certificates.setdefault(selection.key, new)
            certificate.selection = selection
            certificate.route_names |= set(selection.route_names)

    def resume(self, status: MigrationStatus) -> None:
        """Make each selected certificate pending, unless the certificate is migrated."""
        self.update(status)
        for certificate in self.certificates.values():
            if certificate.outcome is not SwitchOutcome.MIGRATED:
                certificate.is_returned = False
                certificate.outcome = None
                certificate.detail = ""
                self.is_finished = False

    def create_enroller(self, places: AgentInstallation) -> HostEnroller:
        """Return the enroller for the migration's server."""
        tls = AgentFlags(
            tls_pinned_key=self.pinned_key, client_cert_file=self.client_cert_file, client_key_file=self.client_key_file
        )
        return HostEnroller(places=places, url=self.url, tls=tls, nodes=ClusterNodes(self.node_urls))

    def get_file(self, places: AgentInstallation) -> Path:
        """Return the file that stores the migration."""
        return places.migrations / f"{self.id}.json"

    def save(self, places: AgentInstallation) -> None:
        """Store the migration in a file that only root can read. Raises OSError."""
        write_text_atomically(self.get_file(places), msgspec.json.encode(self).decode())


def load_migrations(places: AgentInstallation) -> dict[str, Migration]:
    """Return this host's migrations by ID, the most recently continued first. Raises Conflict."""
    migrations = {}
    for file in sorted(places.migrations.glob("*.json"), key=os.path.getmtime, reverse=True):
        try:
            migrations[file.stem] = msgspec.json.decode(file.read_bytes(), type=Migration)
        except msgspec.DecodeError as error:
            raise Conflict(f"{file} is damaged ({error}): restore or delete the file") from None
    return migrations


def find_migration_to_retry(places: AgentInstallation) -> Migration | None:
    """Return the most recent unfinished migration, unless another unfinished setup is more recent. Raises Conflict."""
    other_setup_time = places.unfinished_setup.stat().st_mtime if places.unfinished_setup.exists() else 0
    for migration in load_migrations(places).values():
        if not migration.is_finished and migration.get_file(places).stat().st_mtime > other_setup_time:
            return migration
    return None


@contextmanager
def lock_migrations(places: AgentInstallation) -> Iterator[None]:
    """Keep other migrations and undos out during the block, and clean up after a killed run. Raises Conflict."""
    places.migrations.mkdir(mode=0o700, parents=True, exist_ok=True)
    descriptor = os.open(places.migrations, os.O_RDONLY)
    try:
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise Conflict("another command is migrating this host: wait for that command, or stop it") from None
        close_interrupted_records(places.undo_records)
        yield
    finally:
        os.close(descriptor)
