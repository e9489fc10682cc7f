"""The journal's records of what commands have changed."""

from __future__ import annotations

import enum
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

import msgspec

from acme_manager.agent.setup.installation.agent_files import AgentInstallation
from acme_manager.agent.setup.installation.service_permissions import ServicePermissions
from acme_manager.agent.setup.web_servers.change import read_text_losslessly

JOURNAL_VERSION = 1
BEFORE_FOLDER = "before"
AFTER_FOLDER = "after"
PUBLIC_RELAY = "relay"
"""The `route_listener` of a certificate whose challenges the relay answers on port 80, without a web server."""


class CommandKind(enum.StrEnum):
    """The command that has made a change. `install` is the install command of a single certificate."""

    INSTALL = "install"
    MIGRATION = "migration"
    SYNC = "sync"
    SERVICE_UPDATE = "service_update"
    SERVICE_REMOVAL = "service_removal"
    OLD_CLIENT_STOP = "old_client_stop"


class RecordedBinding(msgspec.Struct, frozen=True, kw_only=True):
    """A certificate that a command has given to this host."""

    names: tuple[str, ...]
    identity: str = ""  # of the agent's entry; empty until the certificate is issued
    request_key: str = msgspec.field(default="", name="migration_key")  # of the certificate in its host request
    adds_entry: bool = False
    needs_route: bool | None = None  # whether its challenges pass this host's relay; None: unknown
    route_listener: str = ""  # the web server that the command has given the route, or PUBLIC_RELAY
    routed_names: tuple[str, ...] = ()  # whose route has worked there; stored after the change
    # These keep the route without a certificate, until DNS changes, a person confirms, or an order succeeds.
    waiting_names: tuple[str, ...] = ()


class ChangeMetadata(msgspec.Struct, frozen=True, kw_only=True):
    """The description of a change.

    A command's first record has the agent's files, their permissions and the bindings. The sites of each certificate
    have a further record, so that `service remove` can restore the sites of one certificate.
    """

    name: str  # of the certificate or service
    web_server: str = ""
    own: Sequence[str] = ()  # the agent's files
    edited: Sequence[str] = ()  # the web server's files
    uses: Sequence[str] = ()  # the certificate files that the web server reads since the change
    newly_covered_names: Sequence[str] = ()  # for which the web server had no certificate before the change
    was_enabled: bool = False  # whether the agent's service was enabled before the change
    version: int = 0  # 0: written by release 0.5.0 or earlier
    kind: CommandKind
    command: str = ""  # the number of the command's first record
    modules: Sequence[str] = ()  # of Apache, which the change has enabled
    permissions: ServicePermissions = {}  # before the change
    description: str = ""  # a phrase for the change, without secrets
    removed_identity: str = ""  # of the entry from which `service remove` has removed a local service
    changed_service: str = ""  # the key that a local service had before `service update`
    request_id: str = msgspec.field(default="", name="migration")  # consecutive commands of a request share an undo
    group: str = ""  # shared by the steps of one `sync`, which are undone together
    bindings: Sequence[RecordedBinding] = ()
    renewal_files: Sequence[str] = ()  # of the other ACME clients' certificates that an undo needs again
    stopped_renewal_files: Sequence[str] = ()  # those of `renewal_files` whose renewal the command has stopped

    @property
    def enrolls_host(self) -> bool:
        """Whether the change is by an install command or a migration, which may write the connection settings."""
        return self.kind in {CommandKind.INSTALL, CommandKind.MIGRATION}


class ChangeRecord(msgspec.Struct, frozen=True, kw_only=True):
    """A recorded change, and the folder with the copies of its files."""

    folder: Path
    metadata: ChangeMetadata

    @property
    def undo_group(self) -> str:
        """What the consecutive records that one undo reverts have in common."""
        metadata = self.metadata
        return metadata.group or metadata.request_id or metadata.command or self.folder.name

    @property
    def is_complete(self) -> bool:
        """Whether the record has the copies from after the change, which a killed command may lack."""
        return (self.folder / AFTER_FOLDER).exists()

    def read_saved_copies(self, path: Path) -> tuple[str | None, str | None]:
        """Return a file's text before and after this change. None stands for a missing file."""
        return self._read_saved_copy(BEFORE_FOLDER, path), self._read_saved_copy(AFTER_FOLDER, path)

    def get_copy_from_before(self, path: Path) -> Path:
        """Return where a file's copy from before this change is, if the file existed."""
        return self._get_saved_copy_path(BEFORE_FOLDER, path)

    def list_saved_web_server_files(self) -> Iterator[Mapping[Path, Path]]:
        """Yield the copies from before this change, and those from afterwards, by the web server's file."""
        for stage in (BEFORE_FOLDER, AFTER_FOLDER):
            copies = {path: self._get_saved_copy_path(stage, path) for path in map(Path, self.metadata.edited)}
            yield {path: copy for path, copy in copies.items() if copy.exists()}

    def list_saved_installations(self, places: AgentInstallation) -> Sequence[AgentInstallation]:
        """Return the copies of the agent's files from before and after this change."""
        root = places.path.absolute()
        return [AgentInstallation(self._get_saved_copy_path(stage, root)) for stage in (BEFORE_FOLDER, AFTER_FOLDER)]

    def _read_saved_copy(self, stage: str, path: Path) -> str | None:
        copy = self._get_saved_copy_path(stage, path)
        return read_text_losslessly(copy) if copy.exists() else None

    def _get_saved_copy_path(self, stage: str, path: Path) -> Path:
        return self.folder / stage / path.relative_to("/")


def list_bindings(records: Sequence[ChangeRecord]) -> Sequence[RecordedBinding]:
    """Return the bindings of these records, in their order."""
    return [binding for record in records for binding in record.metadata.bindings]


def index_request_bindings(records: Sequence[ChangeRecord], request_id: str) -> Mapping[str, RecordedBinding]:
    """Return what all runs of a host request have recorded about each certificate, by key. The newest record wins."""
    merged: dict[str, RecordedBinding] = {}
    for binding in list_bindings([record for record in records if record.metadata.request_id == request_id]):
        newer = merged.get(binding.request_key, binding)
        merged[binding.request_key] = msgspec.structs.replace(
            newer,
            identity=newer.identity or binding.identity,
            adds_entry=newer.adds_entry or binding.adds_entry,
            route_listener=newer.route_listener or binding.route_listener,
        )
    return merged
