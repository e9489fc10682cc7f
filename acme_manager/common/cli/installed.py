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

from acme_manager.common.cli.goflags import parse_flags_or_exit
from acme_manager.common.config import dotenv
from acme_manager.common.installation.files import FLAGS_VARIABLE

T = TypeVar("T", bound=attrs.AttrsInstance)

_CONFIG_DIR = Path("/etc/acme-manager")
_ENV_FILE_NAME = ".env"


@attrs.frozen
class InstalledPackageDefaults:
    """The default files and service flags of an installed package.

    `files` maps flag names to paths, with the configuration file first. If a flag or variable in `opt_out_settings` is
    set, the user has chosen another setup, and the defaults don't apply.
    """

    files: Mapping[str, Path]
    defaults_file: Path  # the service's environment file, which includes its flags
    opt_out_settings: Collection[str] = ()
    unit_flags: Mapping[str, str] = attrs.Factory(dict)  # the other flags in the systemd unit
    applies_in_config_dir: bool = False  # False for a service that runs there, and passes no path flags

    def parse_flags_with_defaults(self, flags_class: type[T], program: str, arguments: Sequence[str]) -> T:
        """Parse a command line with the package's defaults.

        Exit if the flags or the service's variables are invalid.
        """
        try:
            words = self.add_default_flags(arguments, os.environ)
        except (OSError, ValueError) as error:
            print(f"{self.defaults_file}: {error.strerror if isinstance(error, OSError) else error}", file=sys.stderr)
            raise SystemExit(1) from None
        return parse_flags_or_exit(flags_class, program, words)

    def add_default_flags(self, arguments: Sequence[str], environ: MutableMapping[str, str]) -> list[str]:
        """Return the command line with the package's defaults, if they apply, and add its variables to `environ`.

        Raises OSError and ValueError.
        """
        (config_flag, package_config), *_ = self.files.items()
        flag_values = _extract_flag_values(arguments)
        if config_flag in flag_values:
            uses_package_config = Path(flag_values[config_flag]) == package_config
        else:
            uses_package_config = not self._prefers_working_directory(package_config)
        if (
            not uses_package_config
            or not _exists_or_is_inaccessible(package_config)
            or any(setting in flag_values or environ.get(setting) for setting in self.opt_out_settings)
        ):
            return [*_find_adjacent_env_file_flag(flag_values), *arguments]
        variables = self._read_service_variables(environ) if self.defaults_file.exists() else {}
        for name, value in variables.items():
            environ.setdefault(name, value)
        file_flags = [f"--{name}={file}" for name, file in self.files.items() if name not in flag_values]
        words = [*split(variables.get(FLAGS_VARIABLE, "")), *file_flags, *arguments]
        set_flags = _extract_flag_values(words)
        return [*(f"--{name}={value}" for name, value in self.unit_flags.items() if name not in set_flags), *words]

    def _prefers_working_directory(self, package_config: Path) -> bool:
        """Return True if a configuration file in the working directory takes precedence over the defaults."""
        if not Path(package_config.name).exists():
            return False
        is_in_config_dir = Path.cwd() == package_config.parent.resolve()
        # A container also runs in that directory, but has no service.
        return not (self.applies_in_config_dir and is_in_config_dir and self.defaults_file.exists())

    def _read_service_variables(self, environ: Mapping[str, str]) -> Mapping[str, str]:
        """Return the service's variables. A command that systemd started with them may be unable to read their file."""
        try:
            return dotenv.read_dotenv(self.defaults_file, literal=True)
        except (OSError, ValueError):
            if FLAGS_VARIABLE not in environ:
                raise
            return {FLAGS_VARIABLE: environ[FLAGS_VARIABLE]}


INSTALLED_SERVER = InstalledPackageDefaults(
    {"config-path": _CONFIG_DIR / "config.yml", "env-config-path": _CONFIG_DIR / _ENV_FILE_NAME},
    Path("/etc/default/acme-manager"),
)
INSTALLED_CLIENT = InstalledPackageDefaults(
    {"client.config-path": _CONFIG_DIR / "client-config.yml", "client.token-file": _CONFIG_DIR / "token"},
    Path("/etc/default/acme-manager-client"),
    opt_out_settings=(
        *("client.manager-url", "client.manager-token", "client.token-file"),
        *("ACME_MANAGER_URL", "ACME_MANAGER_TOKEN", "CREDENTIALS_DIRECTORY"),
    ),
    unit_flags={"server.listen-address": "127.0.0.1:8990"},
    applies_in_config_dir=True,
)


def _find_adjacent_env_file_flag(flag_values: Mapping[str, str]) -> Iterator[str]:
    """Yield the flag for the `.env` next to the named configuration, unless the working directory has a `.env`."""
    if "config-path" in flag_values and "env-config-path" not in flag_values and not Path(_ENV_FILE_NAME).exists():
        env_file = Path(flag_values["config-path"]).with_name(_ENV_FILE_NAME)
        if os.access(env_file, os.R_OK):
            yield f"--env-config-path={env_file}"


def _extract_flag_values(arguments: Sequence[str]) -> dict[str, str]:
    """Return the raw value of each flag by name: the text after `=`, or else the next word."""
    values = {}
    for word, next_word in zip_longest(arguments, arguments[1:], fillvalue=""):
        name, equals, value = word.lstrip("-").partition("=")
        if word.startswith("-"):
            values[name] = value if equals else next_word
    return values


def _exists_or_is_inaccessible(file: Path) -> bool:
    """Return True if a file exists or access is denied, so that the user sees the permission error later."""
    try:
        file.stat()
    except PermissionError:
        return True
    except OSError:
        return False
    return True
