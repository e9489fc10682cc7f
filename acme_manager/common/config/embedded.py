"""The section `storage.embedded`, and the storage secret from which all keys of embedded storage are derived."""

from __future__ import annotations

import ipaddress
import os
import re
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Annotated, Any

import attrs

from acme_manager.common.config import readers
from acme_manager.common.config.kubernetes import SERVICE_ACCOUNT_PATH
from acme_manager.common.config.readers import Duration
from acme_manager.common.config.schema import register_required_keys, register_section
from acme_manager.common.portable.text_files import decode_text
from acme_manager.common.util.files import describe_read_error
from acme_manager.domain.text.encoding import decode_base64_or_empty
from acme_manager.domain.text.sanitize import clean_pasted_secret

SECRET_VARIABLE = "ACME_MANAGER_STORAGE_SECRET"  # noqa: S105 not a secret
SECRET_CREDENTIAL = "storage-secret"  # noqa: S105 not a secret
SERVER_ROLE = "manager"
SOCKET_NAME = "api.sock"
MISSING_SECRET_MESSAGE = (
    f"is missing: set it to the file that contains the storage secret (or set the variable {SECRET_VARIABLE}, or "
    f"systemd's credential {SECRET_CREDENTIAL}, which only the service can read). For new storage, generate one "
    "secret for all nodes, and keep a backup copy: openssl rand -base64 32"
)
_SERVICE_HINT = "the full DNS name of the headless Service, like acme-manager-ring.default.svc.cluster.local"
_SYSTEMD_CREDENTIALS_VARIABLE = "CREDENTIALS_DIRECTORY"  # systemd.exec(5)
_SECRET_BYTES = 32
_HOST_NAME = re.compile(r"[A-Za-z0-9]([A-Za-z0-9.-]*[A-Za-z0-9])?")
_SERVICE_HOST = re.compile(r"[a-z0-9-]+\.[a-z0-9-]+\.svc(\.[a-z0-9-]+)+")
_HKDF_SALT = b"acme-manager embedded storage v1"


@attrs.frozen
class StorageSecret:
    """The secret that all nodes of a cluster share. Each use has a key of its own, derived from it."""

    value: bytes = attrs.field(repr=False)

    def derive_key(self, purpose: str) -> bytes:
        """Return 32 bytes for one purpose (HKDF-SHA256, RFC 5869)."""
        from cryptography.hazmat.primitives.hashes import SHA256  # noqa: PLC0415 few configurations need them
        from cryptography.hazmat.primitives.kdf.hkdf import HKDF  # noqa: PLC0415

        return HKDF(SHA256(), 32, _HKDF_SALT, purpose.encode()).derive(self.value)

    def secret_id(self, role: str) -> str:
        """Return the secret ID of one of the roles in embedded storage. Its role ID is its name."""
        return self.derive_key(f"secret-id {role}").hex()

    @classmethod
    def read(cls, content: bytes) -> StorageSecret:
        """Read 32 bytes, raw or as base64. Raises ValueError, which says what is valid."""
        if len(content) == _SECRET_BYTES:
            return cls(content)
        value = decode_base64_or_empty(clean_pasted_secret(decode_text(content, errors="replace")))
        if len(value) != _SECRET_BYTES:
            remedy = "copy the secret from another node, or generate a secret for new storage: openssl rand -base64 32"
            raise ValueError(f"must be 32 bytes, raw or in base64; {remedy}")
        return cls(value)


@attrs.frozen(kw_only=True)
class KubernetesConfig:
    """`storage.embedded.kubernetes`: the members are the pods of this pod's StatefulSet."""

    # The full DNS name of the StatefulSet's headless Service.
    service: Annotated[str, _parse_service_host]
    # The folder with the files `token` and `ca.crt` for the API server.
    service_account_path: Path = SERVICE_ACCOUNT_PATH

    @property
    def service_name(self) -> str:
        """The name of the Service within its namespace."""
        return self.service.split(".")[0]

    @property
    def namespace(self) -> str:
        """The namespace of the Service and the StatefulSet."""
        return self.service.split(".")[1]

    def build_pod_host(self, pod_name: str) -> str:
        """Return the DNS name of a pod of the StatefulSet."""
        return f"{pod_name}.{self.service}"


@attrs.frozen(kw_only=True)
class EmbeddedConfig:
    """`storage.embedded`."""

    path: Annotated[Path, _parse_absolute_folder] = Path("/var/lib/acme-manager/storage")
    secret_file: Path | None = None  # or the variable, or systemd's credential
    previous_secret_file: Path | None = None  # the old secret, during a rotation
    # Addresses of all nodes; empty: this one, and those of --ring.join-members.
    members: Annotated[tuple[str, ...], _parse_member_hosts] = ()
    kubernetes: KubernetesConfig | None = None  # replaces `members` in a StatefulSet
    # Where the other nodes' OpenBaos reach this one's; `port` + 1 is for Raft.
    port: Annotated[int, readers.make_integer_reader(1, 65534)] = 8200
    snapshot_path: Annotated[Path | None, _parse_absolute_folder] = (
        None  # folder for regular snapshots of the whole storage
    )
    snapshot_interval: Duration = 86400.0
    snapshot_keep: Annotated[int, readers.make_integer_reader(1, 10_000)] = 7
    secret: StorageSecret | None = None  # None if no source provides a secret
    previous_secret: StorageSecret | None = None

    @property
    def socket(self) -> Path:
        """The path of the Unix socket on which this node's OpenBao listens."""
        return self.path / SOCKET_NAME


def _parse_absolute_folder(value: Any) -> Path:
    return Path(readers.read_folder_path(value)).absolute()


def _parse_member_hosts(value: Any) -> tuple[str, ...]:
    return tuple(sorted(_normalize_host(readers.read_string(entry)) for entry in readers.read_list(value)))


def _parse_service_host(value: Any) -> str:
    host = readers.read_string(value).lower()
    if not _SERVICE_HOST.fullmatch(host):
        raise ValueError(f"'{host}' must be {_SERVICE_HINT}")
    return host


def check_member_sources(values: Mapping[str, Any]) -> Iterator[tuple[tuple[str, ...], str]]:
    """Yield an error if `storage.embedded` defines its members twice."""
    if values.get("members") and values.get("kubernetes"):
        yield ("members",), "can't be used together with 'kubernetes': remove one of the two keys"


def _normalize_host(text: str) -> str:
    try:
        return str(ipaddress.ip_address(text))
    except ValueError:
        if _HOST_NAME.fullmatch(text):
            return text.lower()
    raise ValueError(f"'{text}' must be an IP address or a host name, without a port") from None


register_required_keys({"service": _SERVICE_HINT})
register_section(EmbeddedConfig, hidden_fields={"secret", "previous_secret"})


def read_previous_secret(file: Path | None) -> StorageSecret | None:
    """Return the previous storage secret, or None without its file, which only a rotation needs. Raises ValueError."""
    try:
        return StorageSecret.read(file.read_bytes()) if file else None
    except FileNotFoundError:
        return None
    except OSError as error:
        raise ValueError(f"{file} {describe_read_error(error)}") from None


def load_storage_secret(file: Path | None, environ: Mapping[str, str]) -> StorageSecret | None:
    """Return the secret from its only source; None if there is none. Raises ValueError, which names the sources."""
    sources = dict(_find_secret_sources(file, environ))
    if len(sources) > 1:
        raise ValueError(f"the storage secret is set in several places; keep only one of: {', '.join(sources)}")
    for source, content in sources.items():
        try:
            return StorageSecret.read(content if isinstance(content, bytes) else content.read_bytes())
        except OSError as error:
            raise ValueError(f"{source} {describe_read_error(error)}") from None
        except ValueError as error:
            raise ValueError(f"{source} {error}") from None
    return None


def _find_secret_sources(file: Path | None, environ: Mapping[str, str]) -> Iterator[tuple[str, Path | bytes]]:
    if file is not None:
        yield f"secret_file ({file})", file
    if environ.get(SECRET_VARIABLE):
        yield f"the variable {SECRET_VARIABLE}", environ[SECRET_VARIABLE].encode()
    credential = Path(environ.get(_SYSTEMD_CREDENTIALS_VARIABLE) or os.devnull, SECRET_CREDENTIAL)
    if os.path.exists(credential):  # noqa: PTH110 Path raises an error where systemd denies access
        yield f"systemd's credential {SECRET_CREDENTIAL}", credential
