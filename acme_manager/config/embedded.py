"""The section `storage.embedded`, and the storage secret from which all keys of embedded storage are derived."""

from __future__ import annotations

import ipaddress
import os
import re
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Annotated, Any

import attrs

from acme_manager.config import readers
from acme_manager.config.readers import Duration
from acme_manager.domain.encoding import from_base64
from acme_manager.domain.sanitize import unwrapped
from acme_manager.util.files import in_utf8, unreadable

VARIABLE = "ACME_MANAGER_STORAGE_SECRET"
CREDENTIAL = "storage-secret"
SERVER_ROLE = "manager"
SOCKET = "api.sock"
NO_SECRET = (
    f"is missing: set it to the file that contains the storage secret (or set the variable {VARIABLE}, or systemd's "
    f"credential {CREDENTIAL}, which only the service can read). For new storage, generate one secret for all nodes, "
    "and keep a backup copy: openssl rand -base64 32"
)
_FILES_BY_SYSTEMD = "CREDENTIALS_DIRECTORY"  # systemd.exec(5)
_LENGTH = 32
_HOST_NAME = re.compile(r"[A-Za-z0-9]([A-Za-z0-9.-]*[A-Za-z0-9])?")
_CONTEXT = b"acme-manager embedded storage v1"


@attrs.frozen
class StorageSecret:
    """The secret that all nodes of a cluster share. Each use has a key of its own, derived from it."""

    value: bytes = attrs.field(repr=False)

    def derive(self, purpose: str) -> bytes:
        """Return 32 bytes for one purpose (HKDF-SHA256, RFC 5869)."""
        from cryptography.hazmat.primitives.hashes import SHA256  # noqa: PLC0415 few configurations need them
        from cryptography.hazmat.primitives.kdf.hkdf import HKDF  # noqa: PLC0415

        return HKDF(SHA256(), 32, _CONTEXT, purpose.encode()).derive(self.value)

    def secret_id(self, role: str) -> str:
        """Return the secret ID of one of the roles in embedded storage. Its role ID is its name."""
        return self.derive(f"secret-id {role}").hex()

    @classmethod
    def read(cls, content: bytes) -> StorageSecret:
        """Read 32 bytes, raw or as base64. Raises ValueError, which says what is valid."""
        if len(content) == _LENGTH:
            return cls(content)
        value = from_base64(unwrapped(in_utf8(content).decode(errors="replace")))
        if len(value) != _LENGTH:
            remedy = "copy the secret from another node, or generate a secret for new storage: openssl rand -base64 32"
            raise ValueError(f"must be 32 bytes, raw or in base64; {remedy}")
        return cls(value)


@attrs.frozen(kw_only=True)
class EmbeddedConfig:
    """`storage.embedded`."""

    path: Annotated[Path, _folder] = Path("/var/lib/acme-manager/storage")
    secret_file: Path | None = None  # or the variable, or systemd's credential
    previous_secret_file: Path | None = None  # the old secret, during a rotation
    # Addresses of all nodes; empty: this one, and those of -ring.join-members.
    members: Annotated[tuple[str, ...], _members] = ()
    # Where the other nodes' OpenBaos reach this one's; `port` + 1 is for Raft.
    port: Annotated[int, readers.whole(1, 65534)] = 8200
    snapshot_path: Annotated[Path | None, _folder] = None  # folder for regular snapshots of the whole storage
    snapshot_interval: Duration = 86400.0
    snapshot_keep: Annotated[int, readers.whole(1, 10_000)] = 7
    secret: StorageSecret | None = None  # None if no source provides a secret
    previous_secret: StorageSecret | None = None

    @property
    def socket(self) -> Path:
        """The path of the Unix socket on which this node's OpenBao listens."""
        return self.path / SOCKET


def _folder(value: Any) -> Path:
    return Path(readers.folder(value)).absolute()


def _members(value: Any) -> tuple[str, ...]:
    return tuple(sorted(_host(readers.text(entry)) for entry in readers.entries(value)))


def _host(text: str) -> str:
    try:
        return str(ipaddress.ip_address(text))
    except ValueError:
        if _HOST_NAME.fullmatch(text):
            return text.lower()
    raise ValueError(f"'{text}' must be an IP address or a host name, without a port") from None


NOT_IN_FILE: Mapping[type, set[str]] = {EmbeddedConfig: {"secret", "previous_secret"}}


def read_previous(file: Path | None) -> StorageSecret | None:
    """Return the previous storage secret, or None without its file, which only a rotation needs. Raises ValueError."""
    try:
        return StorageSecret.read(file.read_bytes()) if file else None
    except FileNotFoundError:
        return None
    except OSError as error:
        raise ValueError(f"{file} {unreadable(error)}") from None


def find_secret(file: Path | None, environ: Mapping[str, str]) -> StorageSecret | None:
    """Return the secret from its only source; None if there is none. Raises ValueError, which names the sources."""
    sources = dict(_sources(file, environ))
    if len(sources) > 1:
        raise ValueError(f"the storage secret is set in several places; keep only one of: {', '.join(sources)}")
    for source, content in sources.items():
        try:
            return StorageSecret.read(content if isinstance(content, bytes) else content.read_bytes())
        except OSError as error:
            raise ValueError(f"{source} {unreadable(error)}") from None
        except ValueError as error:
            raise ValueError(f"{source} {error}") from None
    return None


def _sources(file: Path | None, environ: Mapping[str, str]) -> Iterator[tuple[str, Path | bytes]]:
    if file is not None:
        yield f"secret_file ({file})", file
    if environ.get(VARIABLE):
        yield f"the variable {VARIABLE}", environ[VARIABLE].encode()
    credential = Path(environ.get(_FILES_BY_SYSTEMD) or os.devnull, CREDENTIAL)
    if os.path.exists(credential):  # noqa: PTH110 Path raises an error where systemd denies access
        yield f"systemd's credential {CREDENTIAL}", credential
