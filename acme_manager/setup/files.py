"""The paths and permissions of a server installation's files, and the service flags that all nodes share."""

from __future__ import annotations

import os
import re
import stat
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from shlex import join, quote, split

import attrs

from acme_manager.config import dotenv
from acme_manager.config.address import parse_address
from acme_manager.config.flag_types import FlagType, flag, flags_of
from acme_manager.config.flags import Flags
from acme_manager.errors import Complaint, ConfigInvalid, wrong_flag
from acme_manager.setup.host_commands import SYSTEMD
from acme_manager.util.files import read_text, replacement

# the defaults of -config-path and -env-config-path
_CONFIG = "config.yml"
_ENV = ".env"
_PACKAGED = Path("/etc/acme-manager")  # created by the package, and read by its systemd unit
FLAGS = "FLAGS"  # the variable with the service's flags
_LISTEN = "server.listen-address"
_STATE = Path("/var/lib/acme-manager")
_UNITS = (Path("/etc/systemd/system"), Path("/usr/lib/systemd/system"))
_UNIT = "acme-manager.service"
NOT_WRITABLE = "can't be written to: run this as root, or mount it writable"


@attrs.frozen
class Places:
    """The file paths of a node. The server writes to `state_dir`; `defaults_file` has the service's flags."""

    config: Path
    env: Path
    state: Path
    defaults: Path | None = None

    @classmethod
    def of(cls, config_path: str, env_path: str, packaged: Path = _PACKAGED) -> Places:
        """Return the paths that the flags name. With default flags, use the package's paths if it is installed."""
        folder = packaged if config_path == _CONFIG and packaged.is_dir() else Path()
        config = (folder / config_path).absolute()
        env = config.with_name(_ENV) if env_path == _ENV else Path(env_path).absolute()
        if config.parent != packaged:
            return cls(config, env, config.parent)
        return cls(config, env, _STATE, packaged.parent / "default" / packaged.name)

    @property
    def folder(self) -> Path:
        """The directory with the configuration and the secrets."""
        return self.config.parent

    @property
    def secret(self) -> Path:
        """The file with the secret of embedded storage."""
        return self.folder / "storage.secret"

    def variables(self) -> dict[str, str]:
        """Read the variables in the server's `.env`. Raises ConfigInvalid."""
        try:
            return dotenv.read(self.env) if self.env.exists() else {}
        except (OSError, dotenv.DotenvInvalid) as error:
            raise ConfigInvalid(str(self.env), [Complaint(str(self.env), str(error))]) from None

    def require_writable(self) -> None:
        """Raise ConfigInvalid unless the configuration directory is writable."""
        if not self.folder.is_dir():
            raise wrong_flag("-config-path", f"the directory {self.folder} does not exist; create it first")
        if not os.access(self.folder, os.W_OK):
            raise wrong_flag("-config-path", f"{self.folder} {NOT_WRITABLE}")

    def drop_ins(self) -> list[Path]:
        """Return the systemd drop-in files that override the server's unit."""
        return sorted(_UNITS[0].glob(f"{_UNIT}.d/*.conf")) if self.defaults else []

    def service_flags(self) -> Sequence[str]:
        """Return the flags of the service, if there is one. Raises OSError and ValueError."""
        if self.defaults is None or not self.defaults.exists():
            return []
        return split(dotenv.read(self.defaults, literal=True).get(FLAGS, ""))  # quotes are interpreted as by systemd

    def set_service_flags(self, flags: Sequence[str]) -> bool:
        """Write the service's flags and return True, unless it already has flags or has no defaults file.

        Raises OSError and ValueError.
        """
        if self.defaults is None or not self.defaults.exists() or self.service_flags():
            return False
        write(self.defaults, with_variable(read_text(self.defaults), FLAGS, join(flags)).encode())
        return True

    @property
    def storage(self) -> Path:
        """The directory of embedded storage."""
        return self.state / "storage"

    @property
    def has_service(self) -> bool:
        """Whether systemd is running and the server's service uses these files."""
        return self.folder == _PACKAGED and SYSTEMD.is_dir() and any((units / _UNIT).exists() for units in _UNITS)

    def start(self, flags: Sequence[str] = ()) -> str:
        """Return the command that starts the server with these files; a service has its flags in a file."""
        if self.has_service:
            return "systemctl enable --now acme-manager"
        return " ".join((f"acme-manager-server{self._named}", *map(quote, flags)))

    @property
    def flags(self) -> str:
        """The flags that a command needs to find these files, with a leading space. Empty for the default paths."""
        return "" if self == Places.of(_CONFIG, _ENV) else self._named

    @property
    def _named(self) -> str:
        return f" -config-path={quote(str(self.config))} -env-config-path={quote(str(self.env))}"


@attrs.frozen(kw_only=True, eq=False, repr=False)
class InstallationFlags:
    """The flags of a command that changes the files of an installation."""

    config_path: str = flag(
        "config-path",
        _CONFIG,
        "Path of this node's configuration file. With the package installed, the default is in /etc/acme-manager.",
    )
    env_config_path: str = flag(
        "env-config-path",
        _ENV,
        "File with environment variables. The default is in the directory of the configuration file.",
    )

    @property
    def places(self) -> Places:
        """The paths of the installation's existing or future files."""
        return Places.of(self.config_path, self.env_config_path)


def write(path: Path, content: bytes) -> None:
    """Replace a file atomically, keeping its owner and mode. A new file gets the group of its directory.

    If a package or an administrator prepared the directory for a non-root server, that group is the server's, so a file
    that root creates is readable by the group.
    """
    path = path.resolve()
    with replacement(path) as file:
        if path.exists():
            old_stat = path.stat()
            owner = old_stat.st_uid
            group = old_stat.st_gid
            mode = stat.S_IMODE(old_stat.st_mode)
        else:
            owner = os.geteuid()
            group = path.parent.stat().st_gid
            mode = 0o640 if owner == 0 and group != 0 else 0o600
        with suppress(PermissionError):  # only root may change a file's owner
            os.fchown(file.fileno(), owner, group)
        os.fchmod(file.fileno(), mode)
        file.write(content)


def with_variable(text: str, name: str, value: str) -> str:
    """Return the text of an environment file with a variable replaced or appended."""
    line = dotenv.assignment(name, value)
    text, replacement_count = re.subn(rf"^{name}=.*\n?", lambda _: line, text, count=1, flags=re.MULTILINE)
    return text if replacement_count else f"{text}\n{line}"


def shared(flags: Sequence[str]) -> list[str]:
    """Return the flags that all nodes should share, without node-specific ones. Each keeps its one or two words."""
    declared_by_name = {declared_flag.name: declared_flag for declared_flag in flags_of(Flags)}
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
        if not (declared and declared.own) and not (name == _LISTEN and _is_of_one_host(value)):
            shared_words += words
    return shared_words


def _is_of_one_host(address: str) -> bool:
    try:
        return parse_address(address)[0] is not None
    except ConfigInvalid:
        return True
