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

from acme_manager.agent.verification.probe import Leaf
from acme_manager.domain.host_report import MOST_FOREIGN
from acme_manager.domain.pem_files import leaves_in

_SETTINGS = Path("/etc")
_NAMED = re.compile(rb"(?<![\w.@+/-])(?:/[\w.@+-]{1,99}){1,20}\.(?:pem|crt|cer|cert)\b")
_ENDINGS = (b".pem", b".crt", b".cer")
_COMMENT = re.compile(rb"^[ \t]*[#;].*", re.MULTILINE)
_HOUR = 3600.0
_LARGEST = 1 << 20  # manually written files are smaller
_PATIENCE = 10.0
_HUNG = list[Thread]()  # blocked on a file, for example on an unreachable network drive
_UNUSED = re.compile(r"mtab|set-ups|[.#].*|.*(-available|~|\.(bak|old|orig|save|dpkg-\w+|rpm\w+))")


def place_of(files: Iterable[Path]) -> str:
    """Return the first configuration file that refers to one of `files` outside comments; "" if none does.

    If the search times out, a reference is assumed, and the result describes the timeout.
    """
    escaped_paths = [re.escape(os.fsencode(file)) for file in files if file.exists()]
    if not escaped_paths:
        return ""
    pattern = re.compile(rb"^[ \t]*[^#; \t\n][^\n]*(?:%b)(?![\w-]|\.\w)" % b"|".join(escaped_paths), re.MULTILINE)
    results = list[str]()
    _HUNG[:] = filter(Thread.is_alive, _HUNG)
    if not _HUNG:
        search = (str(path) for path in _settings() if pattern.search(_text_of(path)))
        search_thread = Thread(target=lambda: results.append(next(search, "")), daemon=True)
        search_thread.start()
        search_thread.join(_PATIENCE)
        if search_thread.is_alive():
            _HUNG.append(search_thread)
    return results[0] if results else f"a file in {_SETTINGS} that could not be read in time"


class OtherFiles:
    """Finds the unmanaged certificates that service configurations refer to. Scans at most once an hour."""

    def __init__(self) -> None:
        self._found = dict[str, Leaf]()
        self._again = -math.inf

    def read(self, ours: Path | None) -> Mapping[str, Leaf]:
        """Return the unmanaged certificates by path, without those below `managed_folder`."""
        if time.monotonic() >= self._again:
            referenced_paths = set[Path]()
            for config_file in _settings():
                text = _text_of(config_file)
                if any(extension in text for extension in _ENDINGS):
                    matches = _NAMED.findall(_COMMENT.sub(b"", text))
                    referenced_paths.update(Path(os.fsdecode(match)) for match in matches)
            self._found = {}
            self._again = time.monotonic() + _HOUR
            for path in sorted(file for file in referenced_paths if ours not in file.parents):
                with suppress(OSError, ValueError):
                    leaf = next((Leaf.of(parsed.certificate) for parsed in leaves_in(path.read_bytes())), None)
                    if leaf and leaf not in self._found.values() and len(self._found) < MOST_FOREIGN:
                        self._found[str(path)] = leaf
        return self._found


def _text_of(path: Path) -> bytes:
    with suppress(OSError):
        if path.is_file() and path.stat().st_size <= _LARGEST:
            return path.read_bytes()
    return b""


def _settings() -> Iterator[Path]:
    for folder, folders, names in os.walk(_SETTINGS):
        folders[:] = [name for name in folders if not _UNUSED.fullmatch(name)]
        yield from (Path(folder, name) for name in names if not _UNUSED.fullmatch(name))
