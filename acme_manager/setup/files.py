"""Where the files of an installation are, who may read them, and the flags of its service that all nodes need."""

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

_CONFIG, _ENV = "config.yml", ".env"  # the defaults of -config-path and -env-config-path
_PACKAGED = Path("/etc/acme-manager")  # made by the package; its unit reads the files there
FLAGS = "FLAGS"  # the variable with the service's flags
_LISTEN = "server.listen-address"
_STATE = Path("/var/lib/acme-manager")
_UNITS = (Path("/etc/systemd/system"), Path("/usr/lib/systemd/system"))
_UNIT = "acme-manager.service"
NOT_WRITABLE = "can't be written to: run this as root, or mount it writable"


@attrs.frozen
class Places:
    """The files of one node. `state` is the folder that its server writes to, `defaults` has the service's flags."""

    config: Path
    env: Path
    state: Path
    defaults: Path | None = None

    @classmethod
    def of(cls, config_path: str, env_path: str, packaged: Path = _PACKAGED) -> Places:
        """Return the places that flags name. Without them, they are those of the package if it is installed."""
        folder = packaged if config_path == _CONFIG and packaged.is_dir() else Path()
        config = (folder / config_path).absolute()
        env = config.with_name(_ENV) if env_path == _ENV else Path(env_path).absolute()
        if config.parent != packaged:
            return cls(config, env, config.parent)
        return cls(config, env, _STATE, packaged.parent / "default" / packaged.name)

    @property
    def folder(self) -> Path:
        """The folder of the configuration, which also has the secrets."""
        return self.config.parent

    @property
    def secret(self) -> Path:
        """The file with the secret of embedded storage."""
        return self.folder / "storage.secret"

    def variables(self) -> dict[str, str]:
        """Read the variables of the server. Raises ConfigInvalid."""
        try:
            return dotenv.read(self.env) if self.env.exists() else {}
        except (OSError, dotenv.DotenvInvalid) as error:
            raise ConfigInvalid(str(self.env), [Complaint(str(self.env), str(error))]) from None

    def require_writable(self) -> None:
        """Raise ConfigInvalid unless files can be written to the folder."""
        if not self.folder.is_dir():
            raise wrong_flag("-config-path", f"the directory {self.folder} does not exist; create it first")
        if not os.access(self.folder, os.W_OK):
            raise wrong_flag("-config-path", f"{self.folder} {NOT_WRITABLE}")

    def drop_ins(self) -> list[Path]:
        """Return the files with which people have changed the service."""
        return sorted(_UNITS[0].glob(f"{_UNIT}.d/*.conf")) if self.defaults else []

    def service_flags(self) -> Sequence[str]:
        """Return the flags of the service, if there is one. Raises OSError and ValueError."""
        if self.defaults is None or not self.defaults.exists():
            return []
        return split(dotenv.read(self.defaults, literal=True).get(FLAGS, ""))  # like systemd: quotes count

    def set_service_flags(self, flags: Sequence[str]) -> bool:
        """Write flags, and return whether that was possible: those that are there stay. Raises as `service_flags`."""
        if self.defaults is None or not self.defaults.exists() or self.service_flags():
            return False
        write(self.defaults, with_variable(read_text(self.defaults), FLAGS, join(flags)).encode())
        return True

    @property
    def storage(self) -> Path:
        """The folder of embedded storage."""
        return self.state / "storage"

    @property
    def has_service(self) -> bool:
        """Whether a service of this host has these files, and systemd runs."""
        return self.folder == _PACKAGED and SYSTEMD.is_dir() and any((units / _UNIT).exists() for units in _UNITS)

    def start(self, flags: Sequence[str] = ()) -> str:
        """Return the command that starts the server with these files; a service has its flags in a file."""
        if self.has_service:
            return "systemctl enable --now acme-manager"
        return " ".join((f"acme-manager-server{self._named}", *map(quote, flags)))

    @property
    def flags(self) -> str:
        """What a command needs to find these files, after a blank; empty if it looks there anyway."""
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
        """Where the files are, or are written to."""
        return Places.of(self.config_path, self.env_config_path)


def write(path: Path, content: bytes) -> None:
    """Replace a file as a whole. Its owner and mode stay; a new one can be read by the group of its folder.

    The folder's group is that of the server, if a package or an administrator has made it for a server without root.
    """
    path = path.resolve()
    with replacement(path) as file:
        if path.exists():
            old = path.stat()
            owner, group, mode = old.st_uid, old.st_gid, stat.S_IMODE(old.st_mode)
        else:
            owner, group = os.geteuid(), path.parent.stat().st_gid
            mode = 0o640 if owner == 0 and group != 0 else 0o600
        with suppress(PermissionError):  # the owner of a file may replace it, but not give it away
            os.fchown(file.fileno(), owner, group)
        os.fchmod(file.fileno(), mode)
        file.write(content)


def with_variable(text: str, name: str, value: str) -> str:
    """Return the text of such a file with a variable, in the place of the one that is there."""
    line = dotenv.assignment(name, value)
    text, found = re.subn(rf"^{name}=.*\n?", lambda _: line, text, count=1, flags=re.MULTILINE)
    return text if found else f"{text}\n{line}"


def shared(flags: Sequence[str]) -> list[str]:
    """Return those flags that every node should have, each in one word or two as before."""
    known = {one.name: one for one in flags_of(Flags)}
    found, rest = list[str](), list(flags)
    while rest:
        words = [rest.pop(0)]
        name, equals, value = words[0].lstrip("-").partition("=")
        declared = known.get(name)
        if not equals and not (declared and declared.kind is FlagType.BOOL) and rest:
            words.append(value := rest.pop(0))
        if not (declared and declared.own) and not (name == _LISTEN and _is_of_one_host(value)):
            found += words
    return found


def _is_of_one_host(address: str) -> bool:
    try:
        return parse_address(address)[0] is not None
    except ConfigInvalid:
        return True
