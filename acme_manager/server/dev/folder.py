"""The local resources of a development server: its data folder, its saved state and its ports."""

from __future__ import annotations

import base64
import json
import secrets
import shutil
import socket
import tempfile
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager
from functools import partial
from pathlib import Path

import attrs
import msgspec

from acme_manager.common.errors import AcmeManagerError, EmbeddedStorageFailed
from acme_manager.common.util.files import ChildPathDescriptor, write_text_atomically
from acme_manager.server.embedded_storage.folder import lock_storage_folder

_STATE_FILE = "state.json"
_LOCK_FILE = "lock"
_LOST_AND_FOUND = "lost+found"


class DevModeFailed(AcmeManagerError):
    """Development mode can't start or continue. The message is meant for the user."""


def _generate_random_secret() -> str:
    return secrets.token_urlsafe(32)


@attrs.frozen(kw_only=True)
class PersistedDevState:
    """The secrets and ports that are saved between runs. Ports are preferences, and are 0 before the first run."""

    role_id: str = attrs.field(factory=_generate_random_secret, repr=False)
    secret_id: str = attrs.field(factory=_generate_random_secret, repr=False)
    operator_role_id: str = attrs.field(factory=_generate_random_secret, repr=False)
    operator_secret_id: str = attrs.field(factory=_generate_random_secret, repr=False)
    tsig_secret: str = attrs.field(factory=lambda: base64.b64encode(secrets.token_bytes(32)).decode(), repr=False)
    api_key: str = attrs.field(factory=_generate_random_secret, repr=False)
    bearer: str = attrs.field(default="", repr=False)  # the API token; empty before the first one
    acme_bearer: str = attrs.field(default="", repr=False)  # the token with the EAB credentials; empty at first
    openbao_port: int = 0
    dns_port: int = 0
    api_port: int = 0
    acme_port: int = 0


class DevDataFolder(msgspec.Struct, frozen=True):
    """The locked data folder of a development server."""

    path: Path
    is_persistent: bool  # False for a temporary folder, which is deleted at the end

    unseal_key = ChildPathDescriptor("unseal.key")  # the 32 random bytes that OpenBao unseals itself with
    storage = ChildPathDescriptor("storage")  # embedded storage
    legacy_data = ChildPathDescriptor("openbao")  # OpenBao's database from earlier releases
    accounts = ChildPathDescriptor("accounts")  # `common.rootpath_account`
    certificates = ChildPathDescriptor("certificates")  # `common.rootpath_certificate`
    server_config = ChildPathDescriptor("config.yml")  # the server's configuration for this run
    root_certificate = ChildPathDescriptor("root.pem")  # the CA's root, for clients that should trust it

    def load_state(self) -> PersistedDevState:
        """Return the state of the last run, or new secrets. Raises DevFailed."""
        if not (self.storage.exists() or self.legacy_data.exists()):
            return PersistedDevState()
        try:
            return PersistedDevState(**json.loads((self.path / _STATE_FILE).read_text()))
        except (OSError, ValueError, TypeError) as error:
            raise DevModeFailed(
                f"--dev.data: {self.path / _STATE_FILE} can't be read ({error}); restore it or specify another folder"
            ) from error

    def save_state(self, state: PersistedDevState) -> None:
        """Save the state for the next run."""
        write_text_atomically(self.path / _STATE_FILE, json.dumps(attrs.asdict(state), indent=2))


@asynccontextmanager
async def open_dev_data_folder(requested_path: str) -> AsyncIterator[DevDataFolder]:
    """Lock the folder given by `--dev.data`. If none is given, create a temporary folder and delete it at the end.

    Raises DevModeFailed if the folder can't be used, or if another server still uses it after eight seconds.
    """
    path = _create_data_folder(requested_path)
    async with AsyncExitStack() as stack:
        if not requested_path:
            stack.callback(partial(shutil.rmtree, path, ignore_errors=True))
        try:
            await stack.enter_async_context(lock_storage_folder(path))
        except EmbeddedStorageFailed as error:
            raise DevModeFailed(f"--dev.data: {error}") from error
        yield DevDataFolder(path, is_persistent=bool(requested_path))


def _create_data_folder(requested_path: str) -> Path:
    if not requested_path:
        return Path(tempfile.mkdtemp(prefix="acme-manager-dev-")).resolve()
    path = Path(requested_path).expanduser().absolute()
    try:
        path.mkdir(mode=0o700, parents=True, exist_ok=True)
        file_names = {child.name for child in path.iterdir()}
    except OSError as error:
        raise DevModeFailed(
            f"--dev.data: {path} can't be used as a folder: {error.strerror}; specify a folder that you can write to"
        ) from error
    # A copied folder may lack either file.
    if file_names - {_LOST_AND_FOUND} and not file_names & {
        _LOCK_FILE,
        _STATE_FILE,
    }:
        raise DevModeFailed(f"--dev.data: {path} contains other files; specify a new or empty folder")
    return path


LOOPBACK_HOST = "127.0.0.1"


def find_free_tcp_port(preferred_port: int = 0) -> int:
    """Return `preferred_port` if it is free, otherwise a TCP port that the kernel picks.

    Another program may take the port before it is bound, so callers must be ready to retry.
    """
    with reserve_tcp_port(preferred_port) as port:
        return port


@contextmanager
def reserve_tcp_port(preferred_port: int = 0) -> Iterator[int]:
    """Yield a free TCP port that the kernel won't assign during the block. The server's listeners can still bind it."""
    for port in (preferred_port, 0):
        with socket.socket() as reservation:
            reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # as all our listeners do
            try:
                reservation.bind((LOOPBACK_HOST, port))
            except OSError:
                continue
            yield int(reservation.getsockname()[1])
            return
    raise OSError(f"no port on {LOOPBACK_HOST} is free")
