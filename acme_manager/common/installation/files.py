"""The paths and permissions of a server installation's files, and the service flags that all nodes share."""

from __future__ import annotations

import os
import re
from collections.abc import Sequence
from pathlib import Path
from shlex import join, quote, split

import attrs

from acme_manager.common.config import dotenv
from acme_manager.common.config.address import parse_listen_address
from acme_manager.common.config.flag_types import FlagType, flag, list_declared_flags
from acme_manager.common.config.writing import write_config_file_atomically
from acme_manager.common.errors import ConfigInvalid, ValidationError, make_flag_error
from acme_manager.common.installation.host_commands import SYSTEMD_RUNTIME_DIR
from acme_manager.common.util.files import describe_read_error, read_text_file
from acme_manager.common.util.service_manager import is_in_pod

# the defaults of --config-path and --env-config-path
_DEFAULT_CONFIG_PATH = "config.yml"
_DEFAULT_ENV_PATH = ".env"
_PACKAGE_CONFIG_DIR = Path("/etc/acme-manager")  # created by the package, and read by its systemd unit
FLAGS_VARIABLE = "FLAGS"  # the variable with the service's flags
_LISTEN_ADDRESS_FLAG = "server.listen-address"
_PACKAGE_STATE_DIR = Path("/var/lib/acme-manager")
_SYSTEMD_UNIT_DIRS = (Path("/etc/systemd/system"), Path("/usr/lib/systemd/system"))
_SERVER_UNIT = "acme-manager.service"
NOT_WRITABLE_MESSAGE = "can't be written to: run this as root, or mount it writable"
_READ_ONLY_IN_POD_MESSAGE = (
    "is read-only in a pod, so this command can't run here. Change the Helm values or the Secret instead, and add "
    "nodes by scaling the StatefulSet"
)


@attrs.frozen
class ServerInstallationPaths:
    """The file paths of a node. The server writes to `state_dir`; `defaults_file` has the service's flags."""

    config: Path
    env: Path
    state_dir: Path
    defaults_file: Path | None = None

    @classmethod
    def from_flags(
        cls, config_path: str, env_path: str, package_dir: Path = _PACKAGE_CONFIG_DIR
    ) -> ServerInstallationPaths:
        """Return the paths that the flags name. With default flags, use the package's paths if it is installed."""
        folder = package_dir if config_path == _DEFAULT_CONFIG_PATH and package_dir.is_dir() else Path()
        config = (folder / config_path).absolute()
        env = config.with_name(_DEFAULT_ENV_PATH) if env_path == _DEFAULT_ENV_PATH else Path(env_path).absolute()
        if config.parent != package_dir:
            return cls(config, env, config.parent)
        return cls(config, env, _PACKAGE_STATE_DIR, package_dir.parent / "default" / package_dir.name)

    @property
    def config_dir(self) -> Path:
        """The directory with the configuration and the secrets."""
        return self.config.parent

    @property
    def storage_secret_file(self) -> Path:
        """The file with the secret of embedded storage."""
        return self.config_dir / "storage.secret"

    def read_env_variables(self) -> dict[str, str]:
        """Read the variables in the server's `.env`. Raises ConfigInvalid."""
        try:
            return dotenv.read_dotenv(self.env) if self.env.exists() else {}
        except OSError as error:
            raise ConfigInvalid(str(self.env), [ValidationError(str(self.env), describe_read_error(error))]) from None
        except dotenv.DotenvInvalid as error:
            raise ConfigInvalid(str(self.env), [ValidationError(str(self.env), str(error))]) from None

    def require_writable(self) -> None:
        """Raise ConfigInvalid unless the configuration directory is writable."""
        if not self.config_dir.is_dir():
            raise make_flag_error("--config-path", f"the directory {self.config_dir} does not exist; create it first")
        if not os.access(self.config_dir, os.W_OK):
            message = _READ_ONLY_IN_POD_MESSAGE if is_in_pod() else NOT_WRITABLE_MESSAGE
            raise make_flag_error("--config-path", f"{self.config_dir} {message}")

    def list_systemd_drop_ins(self) -> list[Path]:
        """Return the systemd drop-in files that override the server's unit."""
        return sorted(_SYSTEMD_UNIT_DIRS[0].glob(f"{_SERVER_UNIT}.d/*.conf")) if self.defaults_file else []

    def read_service_flags(self) -> Sequence[str]:
        """Return the flags of the service, if there is one. Raises OSError and ValueError."""
        if self.defaults_file is None or not self.defaults_file.exists():
            return []
        # Quotes are interpreted as by systemd.
        return split(dotenv.read_dotenv(self.defaults_file, literal=True).get(FLAGS_VARIABLE, ""))

    def has_service_flags(self, flags: Sequence[str]) -> bool:
        """Return True if the service has all these flags, with one or two dashes. Raises OSError and ValueError."""
        return {word.lstrip("-") for word in flags} <= {word.lstrip("-") for word in self.read_service_flags()}

    def write_service_flags_if_unset(self, flags: Sequence[str]) -> bool:
        """Write the service's flags and return True, unless it already has flags or has no defaults file.

        Raises OSError and ValueError.
        """
        if self.defaults_file is None or not self.defaults_file.exists() or self.read_service_flags():
            return False
        write_config_file_atomically(
            self.defaults_file,
            set_variable_in_env_text(read_text_file(self.defaults_file), FLAGS_VARIABLE, join(flags)).encode(),
        )
        return True

    @property
    def storage_dir(self) -> Path:
        """The directory of embedded storage."""
        return self.state_dir / "storage"

    @property
    def has_systemd_service(self) -> bool:
        """Whether systemd is running and the server's service uses these files."""
        return (
            self.config_dir == _PACKAGE_CONFIG_DIR
            and SYSTEMD_RUNTIME_DIR.is_dir()
            and any((units / _SERVER_UNIT).exists() for units in _SYSTEMD_UNIT_DIRS)
        )

    def format_start_command(self, flags: Sequence[str] = ()) -> str:
        """Return the command that starts the server with these files; a service has its flags in a file."""
        if self.has_systemd_service:
            return "systemctl enable --now acme-manager"
        return " ".join((f"acme-manager-server{self._explicit_path_flags}", *map(quote, flags)))

    @property
    def path_flags_suffix(self) -> str:
        """The flags that a command needs to find these files, with a leading space. Empty for the default paths."""
        return (
            ""
            if self == ServerInstallationPaths.from_flags(_DEFAULT_CONFIG_PATH, _DEFAULT_ENV_PATH)
            else self._explicit_path_flags
        )

    @property
    def _explicit_path_flags(self) -> str:
        return f" --config-path={quote(str(self.config))} --env-config-path={quote(str(self.env))}"


@attrs.frozen(kw_only=True, eq=False, repr=False)
class InstallationFlags:
    """The flags of a command that changes the files of an installation."""

    config_path: str = flag(
        "config-path",
        _DEFAULT_CONFIG_PATH,
        "Path of this node's configuration file. With the package installed, the default is in /etc/acme-manager.",
    )
    env_config_path: str = flag(
        "env-config-path",
        _DEFAULT_ENV_PATH,
        "File with environment variables. The default is in the directory of the configuration file.",
    )

    @property
    def installation_paths(self) -> ServerInstallationPaths:
        """The paths of the installation's existing or future files."""
        return ServerInstallationPaths.from_flags(self.config_path, self.env_config_path)


def set_variable_in_env_text(env_text: str, name: str, value: str) -> str:
    """Return the text of an environment file with a variable replaced or appended."""
    line = dotenv.format_assignment(name, value)
    env_text, replacement_count = re.subn(rf"^{name}=.*\n?", lambda _: line, env_text, count=1, flags=re.MULTILINE)
    return env_text if replacement_count else f"{env_text}\n{line}"


def select_cluster_wide_flags(flags: Sequence[str]) -> list[str]:
    """Return the flags that all nodes should share, without node-specific ones. Each keeps its one or two words."""
    from acme_manager.common.config.flags import Flags  # noqa: PLC0415 the agent needs none of the server's flags

    declared_by_name = {declared_flag.name: declared_flag for declared_flag in list_declared_flags(Flags)}
    shared_words = list[str]()
    remaining = list(flags)
    while remaining:
        words = [remaining.pop(0)]
        name, equals, value = words[0].lstrip("-").partition("=")
        declared = declared_by_name.get(name)
        is_boolean = declared is not None and declared.kind is FlagType.BOOL
        if not equals and not is_boolean and remaining:
            value = remaining.pop(0)
            words.append(value)
        if not (declared and declared.own) and not (name == _LISTEN_ADDRESS_FLAG and _is_host_specific_address(value)):
            shared_words += words
    return shared_words


def _is_host_specific_address(address: str) -> bool:
    try:
        return parse_listen_address(address)[0] is not None
    except ConfigInvalid:
        return True
