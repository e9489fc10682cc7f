"""Searches the service configurations in /etc for references to managed files and to unmanaged certificates.

Everything here blocks: call it in a thread.
"""

from __future__ import annotations

import math
import os
import re
import stat
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from functools import cache
from io import FileIO
from itertools import filterfalse, islice
from pathlib import Path
from threading import Thread

from acme_manager.agent.host.listeners import TcpListener, read_process_file
from acme_manager.agent.web_config.client_folders import is_acme_client_folder, is_in_client_folder
from acme_manager.common.tls_probe.leaf import LeafCertificate
from acme_manager.common.util.files import get_file_fingerprints
from acme_manager.domain.discovery.pem_files import find_leaf_certificates
from acme_manager.domain.hosts.report_limits import MAX_UNMANAGED_CERTIFICATES

_CONFIG_ROOT = Path("/etc")
SEARCH_TIMED_OUT = f"the search in {_CONFIG_ROOT} for services that use its files timed out"
_CERTIFICATE_PATH_PATTERN = re.compile(rb"(?<![\w.@+/-])(?:/[\w.@+-]{1,99}){1,20}\.(?:pem|crt|cer|cert)\b")
_CERTIFICATE_EXTENSIONS = (b".pem", b".crt", b".cer")
_SYSTEM_TRUST_STORE_NAMES = frozenset({"ca-certificates.crt", "tls-ca-bundle.pem", "ca-bundle.trust.crt"})
_COMMENT = re.compile(rb"^[ \t]*[#;].*", re.MULTILINE)
_STOPPED_CERTBOT_RENEWAL = re.compile(rb"""(?im)^[ \t]*autorenew[ \t]*=[ \t]*["']*(?:false|no|off|0)\b""")
_RESCAN_INTERVAL_SECONDS = 3600.0
_MAX_CONFIG_FILE_BYTES = 1 << 20  # manually written files are smaller
_SEARCH_TIMEOUT_SECONDS = 10.0
_HUNG_SEARCHES = list[Thread]()  # blocked on a file, for example on an unreachable network drive
_PATH_ARGUMENT = re.compile(rb"(?<=[\0 =])/[^\0 ]+")
_AGENT_PROGRAM = re.compile(rb"(?:^|/)acme-manager-client\0")
_GENERIC_NAMES = {"", "systemd", "acme"}  # /etc/systemd and /etc/acme-manager refer to the files of other services
_IGNORED_NAMES = re.compile(r"mtab|set-ups|[.#].*|.*(-available|~|\.(bak|old|orig|save|dpkg-\w+|rpm\w+))")


def find_config_file_referencing(files: Iterable[Path]) -> str:
    """Return the first configuration file that refers to one of `files` outside comments; "" if none does.

    If the search times out, a reference is assumed, and the result is `SEARCH_TIMED_OUT`.

    This guard of the agent's service looks only for these exact paths, because it runs with each installation.
    Commands ask `HostSurvey.find_readers`, which also reads web servers, scripts and processes.
    """
    paths = [os.fsencode(file) for file in files if file.exists()]
    if not paths:
        return ""
    escaped_paths = map(re.escape, paths)
    pattern = re.compile(rb"^[ \t]*[^#; \t\n][^\n]*(?:%b)(?![\w-]|\.\w)" % b"|".join(escaped_paths), re.MULTILINE)

    def has_reference(config_file: Path) -> bool:
        text = read_small_file_or_empty(config_file)
        return any(path in text for path in paths) and bool(pattern.search(text))  # the pattern is much slower

    results = list[str]()
    _HUNG_SEARCHES[:] = filter(Thread.is_alive, _HUNG_SEARCHES)
    if not _HUNG_SEARCHES:
        search = map(str, filter(has_reference, _list_config_files(_CONFIG_ROOT)))
        search_thread = Thread(target=lambda: results.append(next(search, "")), daemon=True)
        search_thread.start()
        search_thread.join(_SEARCH_TIMEOUT_SECONDS)
        if search_thread.is_alive():
            _HUNG_SEARCHES.append(search_thread)
    return results[0] if results else SEARCH_TIMED_OUT


def find_certificates_in_service_settings(listener: TcpListener, folder: Path, identities: Collection[str]) -> set[str]:
    """Return the certificates in `folder` that a running service is configured to use.

    This finds the services that opened their files before the agent started. A reference to a whole directory counts
    for all certificates in that directory.
    """
    paths = set(_iter_referenced_paths(listener, folder))
    stems = {stem for path in paths for stem in _list_possible_stems(path)}
    return {identity for identity in identities if _is_referenced(identity, stems)}


def _iter_referenced_paths(listener: TcpListener, folder: Path) -> Iterator[str]:
    """Yield the paths in a service's settings, relative to `folder`. The folder itself is the empty path."""
    reference = re.compile(re.escape(os.fsencode(folder)) + rb"(?![\w.-])/*([\w.*@+/-]*)")
    for text in _read_service_settings(listener):
        for path in reference.findall(_COMMENT.sub(b"", text)):
            yield os.fsdecode(path).rstrip("/")


def _list_possible_stems(path: str) -> list[str]:
    """Return `a`, `a.example` and `a.example.crt` for `a.example.crt`, because any dot may start the extension."""
    parts = path.split(".")
    return [".".join(parts[: count + 1]) for count in range(len(parts))]


def _is_referenced(identity: str, stems: Collection[str]) -> bool:
    """Return True if `stems` names a certificate's file, the folder of its issuer, or the whole folder."""
    issuer_folder = identity.partition("/")[0]
    return identity in stems or issuer_folder in stems or "" in stems


def _read_service_settings(listener: TcpListener) -> Iterator[bytes]:
    """Yield a service's mounts if it is a container, and its arguments, environment and configuration files."""
    arguments = read_process_file(listener, "cmdline")
    if _AGENT_PROGRAM.search(arguments):  # the port has an agent's metrics
        return
    if listener.service.container:
        yield read_process_file(listener, "mountinfo")
    if listener.network:  # its paths are not those of this host
        return
    yield arguments
    yield read_process_file(listener, "environ")
    paths = {Path(os.path.normpath(os.fsdecode(argument))) for argument in _PATH_ARGUMENT.findall(arguments)}
    service_names = {_get_first_word(listener.program), _get_first_word(listener.service.unit)} - _GENERIC_NAMES
    with suppress(OSError):
        paths.update(path for path in _CONFIG_ROOT.iterdir() if _get_first_word(path.name) in service_names)
    for path in paths:
        yield read_small_file_or_empty(path)
        if _CONFIG_ROOT in path.parents:
            yield from map(read_small_file_or_empty, _list_config_files(path))


def _get_first_word(name: str) -> str:
    """Return `redis` for `redis-server`, `redis@6380` and `redis.conf`."""
    return re.split(r"[-.@]", name)[0]


class UnmanagedCertificateScanner:
    """Finds the unmanaged certificates that service configurations refer to.

    Configurations are searched once an hour, and when certbot's renewals change. The certificate files are read again
    as soon as one of them changes.

    An ACME client's own settings and hooks name the files that the client writes. Such a reference counts only while
    no installed certificate replaces the client's certificate.
    """

    def __init__(self) -> None:
        self._service_paths = set[Path]()
        self._client_paths = set[Path]()
        self._next_scan_at = -math.inf
        self._renewals_version: object = None
        self._file_versions: object = None
        self._leaves_by_path: Mapping[Path, LeafCertificate] = {}

    def scan_config_files(
        self, managed_folder: Path | None, is_replaced: Callable[[LeafCertificate], object] = lambda _: False
    ) -> Mapping[str, LeafCertificate]:
        """Return the unmanaged certificates by path, without those below `managed_folder`."""
        renewals_version = get_file_fingerprints(_CONFIG_ROOT / "letsencrypt/renewal")
        if time.monotonic() >= self._next_scan_at or renewals_version != self._renewals_version:
            self._renewals_version = renewals_version
            self._service_paths, self._client_paths = _find_referenced_certificate_files()
            self._next_scan_at = time.monotonic() + _RESCAN_INTERVAL_SECONDS
        referenced_paths = [*sorted(self._service_paths), *sorted(self._client_paths - self._service_paths)]
        paths = [path for path in referenced_paths if managed_folder not in path.parents]
        file_versions = paths, get_file_fingerprints(*paths)
        if file_versions != self._file_versions:
            self._leaves_by_path = _read_distinct_leaves(paths)
            self._file_versions = file_versions
        unmanaged = (
            (str(path), leaf)
            for path, leaf in self._leaves_by_path.items()
            if path in self._service_paths or not is_replaced(leaf)
        )
        return dict(islice(unmanaged, MAX_UNMANAGED_CERTIFICATES))


def _find_referenced_certificate_files() -> tuple[set[Path], set[Path]]:
    """Return the files that services name, and the files that ACME clients name in their own folders."""
    service_paths = set[Path]()
    client_paths = set[Path]()
    is_client_folder = cache(is_acme_client_folder)  # most files have the same folders
    is_trust_store = cache(is_system_trust_store)
    for config_file in _list_config_files(_CONFIG_ROOT):
        text = read_small_file_or_empty(config_file)
        if not any(extension in text for extension in _CERTIFICATE_EXTENSIONS):
            continue
        if config_file.parent.name == "renewal" and not is_autorenew_enabled(config_file):
            continue  # these files are kept only for an undo
        paths = (Path(os.fsdecode(match)) for match in _CERTIFICATE_PATH_PATTERN.findall(_COMMENT.sub(b"", text)))
        is_client_file = is_in_client_folder(config_file, _CONFIG_ROOT / config_file.name, is_client_folder)
        (client_paths if is_client_file else service_paths).update(filterfalse(is_trust_store, paths))
    return service_paths, client_paths


def _read_distinct_leaves(paths: Iterable[Path]) -> Mapping[Path, LeafCertificate]:
    """Return each certificate with the first of its paths."""
    paths_by_leaf = dict[LeafCertificate, Path]()
    for path in paths:
        leaf = read_first_leaf(path)
        if leaf is not None:
            paths_by_leaf.setdefault(leaf, path)
    return {path: leaf for leaf, path in paths_by_leaf.items()}


def read_first_leaf(path: Path) -> LeafCertificate | None:
    """Return the first certificate in a file that is not a CA certificate; None if the file has none."""
    with suppress(ValueError):
        for parsed in find_leaf_certificates(read_small_file_or_empty(path)):
            return LeafCertificate.from_certificate(parsed.certificate)
    return None


def is_autorenew_enabled(renewal_file: Path) -> bool:
    """Return False if a renewal file of certbot turns the automatic renewal off."""
    return not _STOPPED_CERTBOT_RENEWAL.search(read_small_file_or_empty(renewal_file))


def is_system_trust_store(path: Path) -> bool:
    """Return True for Debian's or Red Hat's CA bundle, which may contain the certificates of other machines."""
    return Path(os.path.realpath(path)).name in _SYSTEM_TRUST_STORE_NAMES


def is_ignored_config_name(name: str) -> bool:
    """Return True for the name of a file or folder that services don't load, such as a backup."""
    return bool(_IGNORED_NAMES.fullmatch(name))


def read_small_file_or_empty(path: Path) -> bytes:
    """Return the content of a regular file; empty if the file is unreadable, or too large for a configuration."""
    with suppress(OSError, ValueError):
        status = path.stat()
        if stat.S_ISREG(status.st_mode) and 0 < status.st_size <= _MAX_CONFIG_FILE_BYTES:  # /proc has no sizes
            with FileIO(path) as file:  # a buffer would double the time of a search in /etc
                return file.readall()
    return b""


def _list_config_files(root: Path) -> Iterator[Path]:
    for folder, folders, names in os.walk(root):
        folders[:] = [name for name in folders if not is_ignored_config_name(name)]
        yield from map(Path(folder).joinpath, filterfalse(is_ignored_config_name, names))
