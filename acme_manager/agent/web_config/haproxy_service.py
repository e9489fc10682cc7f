"""Finds the files and folders that the host's HAProxy service loads. Red Hat's unit, for example, adds `conf.d`."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path

from acme_manager.agent.web_config.arguments import get_option, list_option_values, read_process_strings

HAPROXY_CONFIG = Path("/etc/haproxy/haproxy.cfg")
_PID_FILE = Path("/run/haproxy.pid")  # tells the service from the instances that any user can start
_UNIT_FOLDERS = (Path("/etc/systemd/system"), Path("/usr/lib/systemd/system"))  # the first takes precedence
_UNIT_NAME = "haproxy.service"
_ASSIGNMENT = re.compile(r"^[ \t]*(\w+)[ \t]*=(.*)", re.MULTILINE)
_VARIABLE = re.compile(r"\$\{?(\w+)\}?")


def list_config_arguments(arguments: Sequence[str]) -> Sequence[Path]:
    """Return the configuration files and folders in HAProxy's command line, in their order."""
    paths = list_option_values(arguments, "-f")
    if "--" in arguments:
        paths += arguments[arguments.index("--") + 1 :]
    return [Path(path) for path in paths]


def find_service_config_paths(main_file: Path) -> Sequence[Path]:
    """Return the files and folders of the running service, or else of its unit, if they include the main file."""
    for read_arguments in (_read_running_arguments, _read_unit_arguments):
        with suppress(OSError, ValueError):
            arguments = read_arguments()
            folder = Path("/", get_option(arguments, "-C", ""))
            paths = [folder / path for path in list_config_arguments(arguments)]
            if main_file in paths or main_file.parent in paths:
                return paths
    return [main_file]


def _read_running_arguments() -> Sequence[str]:
    pid = int(_PID_FILE.read_text().partition("\n")[0])
    return read_process_strings(Path(f"/proc/{pid}/cmdline"))


def _read_unit_arguments() -> Sequence[str]:
    """Return the unit's `ExecStart`, with the values of its variables."""
    command = ""
    environ = dict[str, str]()
    file_environ = dict[str, str]()
    for key, value in _read_unit_settings():
        if key == "ExecStart":
            command = value
        elif key == "Environment":
            environ.update(_ASSIGNMENT.findall("\n".join(shlex.split(value))))
        elif key == "EnvironmentFile":
            file_environ.update((name, text.strip("\"'")) for name, text in _read_settings(Path(value.lstrip("-"))))
    environ.update(file_environ)
    return shlex.split(_VARIABLE.sub(lambda reference: environ.get(reference[1], ""), command))


def _read_unit_settings() -> Iterator[tuple[str, str]]:
    units = [folder / _UNIT_NAME for folder in _UNIT_FOLDERS if (folder / _UNIT_NAME).exists()]
    drop_ins = {file.name: file for folder in reversed(_UNIT_FOLDERS) for file in folder.glob(f"{_UNIT_NAME}.d/*.conf")}
    for file in (*units[:1], *(drop_ins[name] for name in sorted(drop_ins))):
        yield from _read_settings(file)


def _read_settings(file: Path) -> Sequence[tuple[str, str]]:
    text = file.read_text(errors="replace") if file.is_file() else ""
    return [(key, value.strip()) for key, value in _ASSIGNMENT.findall(text.replace("\\\n", " "))]
