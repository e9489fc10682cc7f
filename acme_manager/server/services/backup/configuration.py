"""The configuration files in a backup. They include `tls.secret`, which is the server's identity."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from shlex import split

import msgspec

from acme_manager.common.config import dotenv
from acme_manager.common.config.document import read_yaml_document
from acme_manager.common.config.model import Config, Flags
from acme_manager.common.config.server_checks import list_optional_ca_files
from acme_manager.common.errors import ConfigInvalid
from acme_manager.common.installation.files import FLAGS_VARIABLE, ServerInstallationPaths, select_cluster_wide_flags
from acme_manager.common.installation.referenced_files import list_referenced_files
from acme_manager.domain.cluster.server_identity import ServerIdentity

_RESTORABLE_FILE_NAME = re.compile(r"\w[\w.@+-]*\.(secret|pem|crt|key)")
_MAX_FILE_BYTES = 1 << 20


class BackupConfiguration(msgspec.Struct, frozen=True, kw_only=True):
    """The configuration of the node that made a backup, without the files of the storage secret."""

    config_dir: str
    state_dir: str
    config: bytes
    env: bytes = b""
    files: Mapping[str, bytes] = {}  # the referenced files in `config_dir`, by name
    omitted_files: Sequence[str] = ()  # the paths of all other referenced files
    service_files: Sequence[str] = ()  # the paths of the files that customize the systemd service
    service_flags: Sequence[str] = ()
    pin: str = ""

    def __repr__(self) -> str:
        return f"BackupConfiguration(config_dir={self.config_dir!r})"  # the files contain secrets


def is_restorable_file_name(name: str) -> bool:
    """Return True if a restore may create a file with this name beside `config.yml` and `.env`."""
    return _RESTORABLE_FILE_NAME.fullmatch(name) is not None


def get_server_pin(config: Config) -> str:
    """Return the public key pin by which agents know the server, or an empty string without `tls.secret`."""
    return ServerIdentity(config.tls.secret).pin if config.tls.secret else ""


def read_node_configuration(config: Config, flags: Flags) -> BackupConfiguration:
    """Read this node's configuration files. Raises OSError if `config.yml` can't be read."""
    places = ServerInstallationPaths.from_flags(
        str(Path(flags.config_path).absolute()), str(Path(flags.env_config_path).absolute())
    )
    service_flags: Sequence[str] = ()
    with suppress(ValueError):  # outside the service, the variable may have another meaning
        service_flags = split(config.environ.get(FLAGS_VARIABLE, "")) if places.defaults_file else ()
    service_flags = select_cluster_wide_flags(service_flags)
    needed_files = _list_needed_files(config, places, service_flags)
    contents = {}
    for path in needed_files:
        if path == places.env or (path.parent == places.config_dir and is_restorable_file_name(path.name)):
            with suppress(OSError):  # the restore lists the file as omitted
                if path.stat().st_size <= _MAX_FILE_BYTES:
                    contents[path] = path.read_bytes()
    return BackupConfiguration(
        config_dir=str(places.config_dir),
        state_dir=str(places.state_dir),
        config=places.config.read_bytes(),
        env=contents.get(places.env, b""),
        files={path.name: content for path, content in contents.items() if path != places.env},
        omitted_files=[str(path) for path in needed_files if path not in contents],
        service_files=[str(path) for path in _list_service_files(places)],
        service_flags=service_flags,
        pin=get_server_pin(config),
    )


def _list_needed_files(config: Config, places: ServerInstallationPaths, service_flags: Sequence[str]) -> list[Path]:
    """Return `.env`, and the files that the loaded configuration or the files on disk refer to."""
    paths = [
        *(reference.file for reference in config.referenced_secrets),
        *(file for _, file in list_optional_ca_files(config.issuers, config.ui)),
        config.common.endpoint_ca_bundle,
        config.tls.cert_file,
        config.tls.key_file,
        config.tls.client_ca_file,
    ]
    with suppress(OSError):
        if places.env.is_file():
            paths.append(places.env)
    with suppress(ConfigInvalid, ValueError):  # an unfinished edit must not prevent the backup of the data
        content = read_yaml_document(places.config, "config-path").content
        paths += list_referenced_files(content, places.config_dir, places.read_env_variables(), service_flags)
    secret_files = (config.embedded.secret_file, config.embedded.previous_secret_file) if config.embedded else ()
    excluded_files = {path.absolute() for path in (places.storage_secret_file, *secret_files) if path}
    return sorted({path.absolute() for path in paths if path} - excluded_files)


def _list_service_files(places: ServerInstallationPaths) -> list[Path]:
    """Return the service's drop-ins, and its environment file unless that file is known to have only flags."""
    files = places.list_systemd_drop_ins()
    if places.defaults_file is None or not places.defaults_file.exists():
        return files
    with suppress(OSError, ValueError):
        if dotenv.read_dotenv(places.defaults_file, literal=True).keys() <= {FLAGS_VARIABLE}:
            return files
    return [*files, places.defaults_file]
