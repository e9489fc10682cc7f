"""What the settings of services on this host name: files that they need, and certificates that are not ours.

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
_HOUR = 3600.0  # seconds
_LARGEST = 1 << 20  # bytes in the settings of a service; people write shorter ones
_PATIENCE = 10.0  # seconds for a search
_HUNG = list[Thread]()  # searches that a file holds up, as one on a network drive that is away does
_UNUSED = re.compile(r"mtab|set-ups|[.#].*|.*(-available|~|\.(bak|old|orig|save|dpkg-\w+|rpm\w+))")  # folders and files


def place_of(files: Iterable[Path]) -> str:
    """Return the first settings that have one of these files, outside of comments; empty if none do.

    If settings can't be read in time, they may.
    """
    there = [re.escape(os.fsencode(one)) for one in files if one.exists()]
    if not there:
        return ""
    pattern = re.compile(rb"^[ \t]*[^#; \t\n][^\n]*(?:%b)(?![\w-]|\.\w)" % b"|".join(there), re.MULTILINE)
    found, _HUNG[:] = list[str](), filter(Thread.is_alive, _HUNG)
    if not _HUNG:
        search = (str(path) for path in _settings() if pattern.search(_text_of(path)))
        searching = Thread(target=lambda: found.append(next(search, "")), daemon=True)
        searching.start()
        searching.join(_PATIENCE)
        _HUNG.extend([searching] if searching.is_alive() else [])
    return found[0] if found else f"a file in {_SETTINGS} that could not be read in time"


class OtherFiles:
    """The certificates in files that the settings of services name, and that are not ours: read once an hour."""

    def __init__(self) -> None:
        self._found, self._again = dict[str, Leaf](), -math.inf

    def read(self, ours: Path | None) -> Mapping[str, Leaf]:
        """Return them by path, without those in a folder of `ours`."""
        if time.monotonic() >= self._again:
            texts = [text for path in _settings() if any(map((text := _text_of(path)).__contains__, _ENDINGS))]
            named = {Path(os.fsdecode(one)) for text in texts for one in _NAMED.findall(_COMMENT.sub(b"", text))}
            self._found, self._again = {}, time.monotonic() + _HOUR
            for path in sorted(one for one in named if ours not in one.parents):
                with suppress(OSError, ValueError):
                    leaf = next((Leaf.of(one.certificate) for one in leaves_in(path.read_bytes())), None)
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
