"""Default paths for commands: without path flags, a command uses its package's files and its service's flags."""

from __future__ import annotations

import os
import sys
from collections.abc import Collection, Iterator, Mapping, MutableMapping, Sequence
from itertools import zip_longest
from pathlib import Path
from shlex import split
from typing import TypeVar

import attrs

from acme_manager.cli.goflags import read_or_exit
from acme_manager.config import dotenv
from acme_manager.setup.files import FLAGS

T = TypeVar("T", bound=attrs.AttrsInstance)

_FOLDER = Path("/etc/acme-manager")
_ENV = ".env"


@attrs.frozen
class InstalledPackage:
    """The default files and service flags of an installed package.

    `files` maps flag names to paths, with the configuration file first. If a flag or variable in `opt_out_settings` is
    set, the user has chosen another setup, and the defaults don't apply.
    """

    files: Mapping[str, Path]
    defaults: Path  # the service's environment file, which includes its flags
    own: Collection[str] = ()

    def read(self, declared_in: type[T], program: str, given: Sequence[str]) -> T:
        """Parse a command line with the package's defaults.

        Exit if the flags or the service's variables are invalid.
        """
        try:
            words = self.words(given, os.environ)
        except (OSError, ValueError) as error:
            print(f"{self.defaults}: {error.strerror if isinstance(error, OSError) else error}", file=sys.stderr)
            raise SystemExit(1) from None
        return read_or_exit(declared_in, program, words)

    def words(self, given: Sequence[str], environ: MutableMapping[str, str]) -> list[str]:
        """Return the command line with the package's defaults, if they apply, and add its variables to `environ`.

        Raises OSError and ValueError.
        """
        (config_flag, package_config), *_ = self.files.items()
        flag_values = _values(given)
        if config_flag in flag_values:
            uses_package_config = Path(flag_values[config_flag]) == package_config
        else:
            # A configuration file in the working directory takes precedence.
            uses_package_config = not Path(package_config.name).exists()
        if (
            not uses_package_config
            or not _is_there(package_config)
            or any(setting in flag_values or environ.get(setting) for setting in self.own)
        ):
            return [*_variables(flag_values), *given]
        variables = self._of_service(environ) if self.defaults.exists() else {}
        for name, value in variables.items():
            environ.setdefault(name, value)
        file_flags = [f"-{name}={file}" for name, file in self.files.items() if name not in flag_values]
        return [*split(variables.get(FLAGS, "")), *file_flags, *given]

    def _of_service(self, environ: Mapping[str, str]) -> Mapping[str, str]:
        """Return the service's variables. A command that systemd started with them may be unable to read their file."""
        try:
            return dotenv.read(self.defaults, literal=True)
        except (OSError, ValueError):
            if FLAGS not in environ:
                raise
            return {FLAGS: environ[FLAGS]}


INSTALLED_SERVER = InstalledPackage(
    {"config-path": _FOLDER / "config.yml", "env-config-path": _FOLDER / _ENV}, Path("/etc/default/acme-manager")
)
INSTALLED_CLIENT = InstalledPackage(
    {"client.config-path": _FOLDER / "client-config.yml", "client.token-file": _FOLDER / "token"},
    Path("/etc/default/acme-manager-client"),
    own=(
        *("client.manager-url", "client.manager-token", "client.token-file"),
        *("ACME_MANAGER_URL", "ACME_MANAGER_TOKEN", "CREDENTIALS_DIRECTORY"),
    ),
)


def _variables(named: Mapping[str, str]) -> Iterator[str]:
    """Yield the flag for the `.env` next to the named configuration, unless the working directory has a `.env`."""
    if "config-path" in named and "env-config-path" not in named and not Path(_ENV).exists():
        env_file = Path(named["config-path"]).with_name(_ENV)
        if os.access(env_file, os.R_OK):
            yield f"-env-config-path={env_file}"


def _values(given: Sequence[str]) -> dict[str, str]:
    """Return the raw value of each flag by name: the text after `=`, or else the next word."""
    values = {}
    for word, next_word in zip_longest(given, given[1:], fillvalue=""):
        name, equals, value = word.lstrip("-").partition("=")
        if word.startswith("-"):
            values[name] = value if equals else next_word
    return values


def _is_there(file: Path) -> bool:
    """Return True if a file exists or access is denied, so that the user sees the permission error later."""
    try:
        file.stat()
    except PermissionError:
        return True
    except OSError:
        return False
    return True
