"""Searches a host's configuration files, scripts and listening processes for the paths of certificates and keys."""

from __future__ import annotations

import os
import re
from collections.abc import Collection, Iterator, Sequence
from pathlib import Path
from threading import Event, Thread

import attrs

from acme_manager.agent.host.listeners import TcpListener, find_tcp_listeners, read_process_file
from acme_manager.agent.host.service_config import is_ignored_config_name
from acme_manager.agent.setup.inventory.jobs import list_job_scripts
from acme_manager.agent.setup.inventory.model import FileUser
from acme_manager.agent.setup.inventory.postfix import POSTFIX_MAIN_FILE, read_effective_postfix_values
from acme_manager.agent.setup.web_servers.host_files import read_settings_text

SEARCH_TIMEOUT_SECONDS = 60.0
_SCRIPT_FOLDERS = ("usr/local/bin", "usr/local/sbin", "var/spool/cron")
_CONFIG_FOLDERS = ("etc", "usr/local/etc", *_SCRIPT_FOLDERS)
_APPLICATION_FOLDERS = ("opt", "srv")  # these can be huge, so only some files are read
_MAX_APPLICATION_DEPTH = 2
_APPLICATION_SUFFIXES = (".cfg", ".conf", ".env", ".ini", ".properties", ".sh", ".toml", ".xml", ".yaml", ".yml")
_CERTIFICATE_SUFFIXES = (".pem", ".crt", ".cer", ".cert", ".key", ".pfx")
_RELEVANT_TEXT = re.compile(r"\.(?:pem|crt|cer|key|pfx)|letsencrypt|/live|acme\.sh|lego|/certificates")
_ABSOLUTE_PATH = re.compile(r"(?:(?<![\w.@+/*}-])|(?<=file://))(?P<path>/[\w.@+*-][\w.@+*/-]{0,1000})(?P<mount>:/)?")
_APPENDED_OUTPUT = re.compile(r""">>[ \t]*["']?/[^\s;&|]*""")
_POLICY_FOLDERS = frozenset({"apparmor.d", "selinux"})  # these name files without reading them
_MAIL_SERVICES = frozenset({"postfix", "dovecot"})
_FOLDERS_WITHOUT_IMPLICIT_USE = frozenset({"ssl", "pki", "alternatives", *_MAIL_SERVICES})
SEARCHED_PLACES = (
    *(f"/{folder}" for folder in _CONFIG_FOLDERS),
    "the scripts of cron jobs and timers",
    f"configuration files up to {_MAX_APPLICATION_DEPTH} folders below /opt and /srv",
    "the arguments, variables and container mounts of listening processes",
)


@attrs.frozen
class PathReference:
    """A path in a service's settings. A container can read everything below a path that `is_mount`."""

    path: Path
    user: FileUser
    is_mount: bool = False
    real_path: Path = attrs.field(init=False)

    @real_path.default
    def _resolve_links(self) -> Path:
        return Path(os.path.realpath(self.path))


@attrs.frozen
class ServiceSettings:
    """A file, or the arguments of a process, with its `references` to paths that look like those of certificates."""

    user: FileUser
    references: Sequence[PathReference]
    text: str = attrs.field(default="", repr=False)  # may contain secrets

    def list_references(self, folders: Collection[str]) -> Sequence[PathReference]:
        """Return the `references`, and those to any other path that contains one of these folders."""
        mentioned = [folder for folder in folders if folder in self.text]
        if not mentioned:
            return self.references
        pattern = re.compile("|".join(map(re.escape, mentioned)))
        return list(dict.fromkeys([*self.references, *_find_paths(self.text, self.user, pattern)]))


def parse_settings(user: FileUser, text: str) -> ServiceSettings:
    """Return the settings in a text without comment lines."""
    return ServiceSettings(user, list(_find_paths(text, user, _RELEVANT_TEXT)), text)


def search_settings(root: Path) -> tuple[Sequence[ServiceSettings], bool]:
    """Return the host's settings, and whether the search has finished in time. A network drive can block forever."""
    settings = list[ServiceSettings]()
    finished = Event()

    def search() -> None:
        settings.extend(_search_processes(root))
        settings.extend(_search_files(root))
        finished.set()

    thread = Thread(target=search, daemon=True)
    thread.start()
    thread.join(SEARCH_TIMEOUT_SECONDS)
    is_complete = finished.is_set()
    return list(settings), is_complete


def has_running_processes(root: Path) -> bool:
    """Return False if the root is only a folder with files, as with `--root`."""
    return (root / "proc/self").exists()


def get_service_name(listener: TcpListener) -> str:
    """Return the name of a listener's service, which is usually also the name of its folder in /etc."""
    return "postfix" if listener.program == "master" else str(listener)


def _search_files(root: Path) -> Iterator[ServiceSettings]:
    postfix_main_file = root / POSTFIX_MAIN_FILE
    unread_scripts = set(list_job_scripts(root))
    for name in (*_CONFIG_FOLDERS, *_APPLICATION_FOLDERS):
        for file in _list_files(root / name, is_application_folder=name in _APPLICATION_FOLDERS):
            unread_scripts.discard(file)
            folder_name = file.relative_to(root / name).parts[0]
            service = file.name if folder_name.startswith(("systemd", "default", "sysconfig", "cron")) else folder_name
            is_script = name in _SCRIPT_FOLDERS or folder_name.startswith(("cron.", "crontab"))
            user = FileUser(service=service, location=str(file)) if is_script else _build_user(service, str(file))
            if file == postfix_main_file:
                yield parse_settings(user, read_effective_postfix_values(file))
            elif not file.name.endswith(_CERTIFICATE_SUFFIXES):
                yield parse_settings(user, read_settings_text(file))
            elif service not in _FOLDERS_WITHOUT_IMPLICIT_USE and os.path.islink(file):  # noqa: PTH114 never raises
                # The service may read the link by default, or by a relative path.
                yield ServiceSettings(user, [PathReference(file, user)])
    for script in sorted(unread_scripts):
        yield parse_settings(FileUser(service=script.name, location=str(script)), read_settings_text(script))


def _list_files(top: Path, *, is_application_folder: bool) -> Iterator[Path]:
    for folder, subfolders, names in os.walk(top):
        subfolders[:] = sorted(name for name in set(subfolders) - _POLICY_FOLDERS if not is_ignored_config_name(name))
        if is_application_folder:
            selected = [name for name in names if name.endswith((*_APPLICATION_SUFFIXES, *_CERTIFICATE_SUFFIXES))]
            if len(Path(folder).relative_to(top).parts) == _MAX_APPLICATION_DEPTH:
                subfolders.clear()
        else:
            selected = [name for name in names if name == ".env" or not is_ignored_config_name(name)]
        yield from (Path(folder, name) for name in sorted(selected))


def _search_processes(root: Path) -> Iterator[ServiceSettings]:
    if not has_running_processes(root):
        return
    for service, listener in {get_service_name(listener): listener for listener in find_tcp_listeners()}.items():
        if listener.service.container:
            user = FileUser(service=service, location="a mount", target="container")
            lines = read_process_file(listener, "mountinfo").decode(errors="replace").splitlines()
            yield ServiceSettings(user, [PathReference(Path(line.split()[3]), user, is_mount=True) for line in lines])
        elif not listener.network:
            settings = read_process_file(listener, "cmdline") + read_process_file(listener, "environ")
            words = settings.decode(errors="replace").split("\0")
            # A service that a hook has restarted inherits the hook's variables.
            text = "\n".join(word for word in words if not word.startswith(("RENEWED_", "PWD=", "OLDPWD=")))
            yield parse_settings(_build_user(service, "arguments or variables"), text)


def _build_user(service: str, location: str) -> FileUser:
    return FileUser(service=service, location=location, target="mail" if service in _MAIL_SERVICES else "files")


def _find_paths(text: str, user: FileUser, relevant_text: re.Pattern[str]) -> Iterator[PathReference]:
    if relevant_text.search(text):
        for path, mount in dict.fromkeys(_ABSOLUTE_PATH.findall(_APPENDED_OUTPUT.sub("", text))):
            if relevant_text.search(path) and not path.endswith(".log"):  # certbot logs its certificates
                yield PathReference(Path(path), user, is_mount=bool(mount))
