"""Searches the service configurations in /etc for references to managed files and to unmanaged certificates.

Everything here blocks: call it in a thread.
"""

from __future__ import annotations

import math
import os
import re
import time
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from threading import Thread

from acme_manager.domain.discovery.pem_files import find_leaf_certificates
from acme_manager.domain.hosts.host_report import MAX_UNMANAGED_CERTIFICATES
from acme_manager.tls_probe.leaf import LeafCertificate

_CONFIG_ROOT = Path("/etc")
_CERTIFICATE_PATH_PATTERN = re.compile(rb"(?<![\w.@+/-])(?:/[\w.@+-]{1,99}){1,20}\.(?:pem|crt|cer|cert)\b")
_CERTIFICATE_EXTENSIONS = (b".pem", b".crt", b".cer")
_COMMENT = re.compile(rb"^[ \t]*[#;].*", re.MULTILINE)
_RESCAN_INTERVAL_SECONDS = 3600.0
_MAX_CONFIG_FILE_BYTES = 1 << 20  # manually written files are smaller
_SEARCH_TIMEOUT_SECONDS = 10.0
_HUNG_SEARCHES = list[Thread]()  # blocked on a file, for example on an unreachable network drive
_IGNORED_NAMES = re.compile(r"mtab|set-ups|[.#].*|.*(-available|~|\.(bak|old|orig|save|dpkg-\w+|rpm\w+))")


def find_config_file_referencing(files: Iterable[Path]) -> str:
    """Return the first configuration file that refers to one of `files` outside comments; "" if none does.

    If the search times out, a reference is assumed, and the result describes the timeout.
    """
    escaped_paths = [re.escape(os.fsencode(file)) for file in files if file.exists()]
    if not escaped_paths:
        return ""
    pattern = re.compile(rb"^[ \t]*[^#; \t\n][^\n]*(?:%b)(?![\w-]|\.\w)" % b"|".join(escaped_paths), re.MULTILINE)
    results = list[str]()
    _HUNG_SEARCHES[:] = filter(Thread.is_alive, _HUNG_SEARCHES)
    if not _HUNG_SEARCHES:
        search = (str(path) for path in _list_service_config_files() if pattern.search(_read_small_file_or_empty(path)))
        search_thread = Thread(target=lambda: results.append(next(search, "")), daemon=True)
        search_thread.start()
        search_thread.join(_SEARCH_TIMEOUT_SECONDS)
        if search_thread.is_alive():
            _HUNG_SEARCHES.append(search_thread)
    return results[0] if results else f"a file in {_CONFIG_ROOT} that could not be read in time"


class UnmanagedCertificateScanner:
    """Finds the unmanaged certificates that service configurations refer to. Scans at most once an hour."""

    def __init__(self) -> None:
        self._leaves_by_path = dict[str, LeafCertificate]()
        self._next_scan_at = -math.inf

    def scan_config_files(self, managed_folder: Path | None) -> Mapping[str, LeafCertificate]:
        """Return the unmanaged certificates by path, without those below `managed_folder`."""
        if time.monotonic() >= self._next_scan_at:
            referenced_paths = set[Path]()
            for config_file in _list_service_config_files():
                text = _read_small_file_or_empty(config_file)
                if any(extension in text for extension in _CERTIFICATE_EXTENSIONS):
                    matches = _CERTIFICATE_PATH_PATTERN.findall(_COMMENT.sub(b"", text))
                    referenced_paths.update(Path(os.fsdecode(match)) for match in matches)
            self._leaves_by_path = {}
            self._next_scan_at = time.monotonic() + _RESCAN_INTERVAL_SECONDS
            for path in sorted(file for file in referenced_paths if managed_folder not in file.parents):
                with suppress(OSError, ValueError):
                    leaf = next(
                        (
                            LeafCertificate.from_certificate(parsed.certificate)
                            for parsed in find_leaf_certificates(path.read_bytes())
                        ),
                        None,
                    )
                    if (
                        leaf
                        and leaf not in self._leaves_by_path.values()
                        and len(self._leaves_by_path) < MAX_UNMANAGED_CERTIFICATES
                    ):
                        self._leaves_by_path[str(path)] = leaf
        return self._leaves_by_path


def _read_small_file_or_empty(path: Path) -> bytes:
    with suppress(OSError):
        if path.is_file() and path.stat().st_size <= _MAX_CONFIG_FILE_BYTES:
            return path.read_bytes()
    return b""


def _list_service_config_files() -> Iterator[Path]:
    for folder, folders, names in os.walk(_CONFIG_ROOT):
        folders[:] = [name for name in folders if not _IGNORED_NAMES.fullmatch(name)]
        yield from (Path(folder, name) for name in names if not _IGNORED_NAMES.fullmatch(name))
