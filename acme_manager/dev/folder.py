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

from acme_manager.errors import AcmeManagerError, EmbeddedStorageFailed
from acme_manager.storage.embedded.folder import claimed
from acme_manager.util.files import Inside, replace_text

_STATE = "state.json"
_LOCK = "lock"
_NEW_DISK = "lost+found"


class DevFailed(AcmeManagerError):
    """Development mode can't start or continue. The message is meant for the user."""


def _secret() -> str:
    return secrets.token_urlsafe(32)


@attrs.frozen(kw_only=True)
class DevState:
    """The secrets and ports that are saved between runs. Ports are preferences, and are 0 before the first run."""

    role_id: str = attrs.field(factory=_secret, repr=False)
    secret_id: str = attrs.field(factory=_secret, repr=False)
    operator_role_id: str = attrs.field(factory=_secret, repr=False)
    operator_secret_id: str = attrs.field(factory=_secret, repr=False)
    tsig_secret: str = attrs.field(factory=lambda: base64.b64encode(secrets.token_bytes(32)).decode(), repr=False)
    api_key: str = attrs.field(factory=_secret, repr=False)
    bearer: str = attrs.field(default="", repr=False)  # the API token; empty before the first one
    acme_bearer: str = attrs.field(default="", repr=False)  # the token with the EAB credentials; empty at first
    openbao_port: int = 0
    dns_port: int = 0
    api_port: int = 0
    acme_port: int = 0


class Folder(msgspec.Struct, frozen=True):
    """The locked data folder of a development server."""

    path: Path
    kept: bool  # False for a temporary folder, which is deleted at the end

    unseal_key = Inside("unseal.key")  # the 32 random bytes that OpenBao unseals itself with
    storage = Inside("storage")  # embedded storage
    former_data = Inside("openbao")  # OpenBao's database from earlier releases
    accounts = Inside("accounts")  # `common.rootpath_account`
    certificates = Inside("certificates")  # `common.rootpath_certificate`
    server_config = Inside("config.yml")  # the server's configuration for this run
    root_certificate = Inside("root.pem")  # the CA's root, for clients that should trust it

    def load(self) -> DevState:
        """Return the state of the last run, or new secrets. Raises DevFailed."""
        if not (self.storage.exists() or self.former_data.exists()):
            return DevState()
        try:
            return DevState(**json.loads((self.path / _STATE).read_text()))
        except (OSError, ValueError, TypeError) as error:
            raise DevFailed(
                f"-dev.data: {self.path / _STATE} can't be read ({error}); restore it or specify another folder"
            ) from error

    def save(self, state: DevState) -> None:
        """Save the state for the next run."""
        replace_text(self.path / _STATE, json.dumps(attrs.asdict(state), indent=2))


@asynccontextmanager
async def open_folder(wanted: str) -> AsyncIterator[Folder]:
    """Lock the folder given by `-dev.data`. If none is given, create a temporary folder and delete it at the end.

    Raises DevModeFailed if the folder can't be used, or if another server still uses it after eight seconds.
    """
    path = _make(wanted)
    async with AsyncExitStack() as stack:
        if not wanted:
            stack.callback(partial(shutil.rmtree, path, ignore_errors=True))
        try:
            await stack.enter_async_context(claimed(path))
        except EmbeddedStorageFailed as error:
            raise DevFailed(f"-dev.data: {error}") from error
        yield Folder(path, kept=bool(wanted))


def _make(wanted: str) -> Path:
    if not wanted:
        return Path(tempfile.mkdtemp(prefix="acme-manager-dev-")).resolve()
    path = Path(wanted).expanduser().absolute()
    try:
        path.mkdir(mode=0o700, parents=True, exist_ok=True)
        file_names = {child.name for child in path.iterdir()}
    except OSError as error:
        raise DevFailed(
            f"-dev.data: {path} can't be used as a folder: {error.strerror}; specify a folder that you can write to"
        ) from error
    if file_names - {_NEW_DISK} and not file_names & {_LOCK, _STATE}:  # a copied folder may lack either file
        raise DevFailed(f"-dev.data: {path} contains other files; specify a new or empty folder")
    return path


HOST = "127.0.0.1"


def free_port(wished: int = 0) -> int:
    """Return `preferred_port` if it is free, otherwise a TCP port that the kernel picks.

    Another program may take the port before it is bound, so callers must be ready to retry.
    """
    with kept_port(wished) as port:
        return port


@contextmanager
def kept_port(wished: int = 0) -> Iterator[int]:
    """Yield a free TCP port that the kernel won't assign during the block. The server's listeners can still bind it."""
    for port in (wished, 0):
        with socket.socket() as reservation:
            reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # as all our listeners do
            try:
                reservation.bind((HOST, port))
            except OSError:
                continue
            yield int(reservation.getsockname()[1])
            return
    raise OSError(f"no port on {HOST} is free")
