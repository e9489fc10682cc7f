"""Reads the files of one configuration, within limits, and notices when they change."""

from __future__ import annotations

import os
import re
import stat
from collections.abc import Callable, Hashable, Iterator
from contextlib import contextmanager
from fnmatch import fnmatchcase
from functools import lru_cache
from pathlib import Path
from typing import Any, TypeVar

from acme_manager.agent.web_config.model import WebConfigBroken, WebConfigUnreadable
from acme_manager.common.util.files import get_file_fingerprints

_Result = TypeVar("_Result")

_MAX_TOTAL_BYTES = 64 << 20
_MAX_STEPS = 200_000  # file accesses and nested blocks
_MAX_NESTING = 50
_MAX_LINKS_PER_PATH = 40
_MAX_SHARED_PATHS = 8192
_MAX_PARSED_FILES = 4096
_MIN_SHARED_FILE_BYTES = 64 << 10
_MAX_SHARED_FILES = _MAX_TOTAL_BYTES // _MIN_SHARED_FILE_BYTES
_HOST_ROOT = Path("/")
_COMMENT_LINE = re.compile(r"^#.*\n", re.MULTILINE)


class ConfigFiles:
    """The files that a service sees below `root`, which may be a container's. Methods raise WebConfigUnreadable."""

    def __init__(self, root: Path = _HOST_ROOT) -> None:
        self._root = root
        self._is_host = root == _HOST_ROOT
        self._fingerprints: dict[Path, object] = {}
        self._contents: dict[Path, tuple[str, int]] = {}  # each text, and its size without comment lines
        self._matches: dict[Path, list[Path]] = {}  # by pattern, because all sites may have the same include
        self._bytes_left = _MAX_TOTAL_BYTES
        self._steps_left = _MAX_STEPS
        self._nesting = 0

    @property
    def accessed_paths(self) -> list[Path]:
        """The files and folders that were read or looked for."""
        return list(self._fingerprints)

    @property
    def texts(self) -> dict[Path, str]:
        """The text of each file that was read."""
        return {path: text for path, (text, _) in self._contents.items()}

    def have_changed(self) -> bool:
        """Return True if a file or folder has changed since it was accessed."""
        try:
            return any(
                get_file_fingerprints(self._resolve(path)) != known for path, known in self._fingerprints.items()
            )
        except WebConfigUnreadable:
            return True

    def is_unchanged_since(self, earlier: ConfigFiles, path: Path) -> bool:
        """Return True if a file is as it was when an earlier reading has accessed the file."""
        self._access(path)
        return self._fingerprints[path] == earlier._fingerprints.get(path)

    def read_once(self, _key: Hashable, read: Callable[[], _Result], /) -> _Result:
        """Return the result of `read`, which must depend only on the key and on what these methods return.

        A subclass may keep the result until one of those files gets an edit, so callers must not change the result.
        """
        return read()

    def record_access(self, _path: Path, _fingerprint: object, /) -> None:
        """Do nothing. A subclass that keeps results learns here which version of a file each result has seen."""

    def read_text(self, path: Path) -> str:
        """Return a file's text, with its line endings and any bytes that are not UTF-8. Special files are empty.

        A file is read once, and counts towards the size limit at each use. Its comments count only once, because all
        sites include the route's file, whose comments list all sites.
        """
        if path in self._contents:
            text, size = self._contents[path]
            self._count_step()
            self.count_bytes(size)
        else:
            text = self._read_file(path)
            comment_size = sum(comment.end() - comment.start() for comment in _COMMENT_LINE.finditer(text))
            self._contents[path] = text, len(text) - comment_size
        return text

    def _read_file(self, path: Path) -> str:
        file = self._access(path)
        try:
            status = file.stat()
            if not (status.st_size and stat.S_ISREG(status.st_mode)):
                return ""
            self.count_bytes(status.st_size)
            if status.st_size < _MIN_SHARED_FILE_BYTES:
                return _read_text(file, status.st_size)
            return _get_caching_reader(file)(status.st_size, get_file_fingerprints(file))
        except OSError as error:
            is_missing = isinstance(error, FileNotFoundError) and _is_literal(path)
            error_class = WebConfigBroken if is_missing else WebConfigUnreadable
            raise error_class(f"{path} can't be read: {error.strerror}") from error

    def is_missing(self, path: Path) -> bool:
        """Return True only if a file certainly doesn't exist, and not if this process can't tell."""
        try:
            self._access(path).stat()
        except (OSError, ValueError, WebConfigUnreadable) as error:
            return isinstance(error, FileNotFoundError) and _is_literal(path)
        return False

    def exists(self, path: Path) -> bool:
        """Return True if a file or folder exists."""
        return os.path.exists(self._access(path))  # noqa: PTH110 never raises

    def is_folder(self, path: Path) -> bool:
        """Return True if the path leads to a folder."""
        return os.path.isdir(self._access(path))  # noqa: PTH112 never raises

    def expand(self, pattern: Path) -> list[Path]:
        """Return the sorted paths that match a shell pattern. A path without wildcards need not exist."""
        if pattern not in self._matches:
            self._matches[pattern] = self._find_matches(pattern)
        return list(self._matches[pattern])

    def _find_matches(self, pattern: Path) -> list[Path]:
        if not _has_wildcard(str(pattern)):
            return [pattern]
        paths = [Path()]
        for part in pattern.parts:
            if _has_wildcard(part):
                paths = [entry for folder in paths for entry in self.list_folder(folder, part)]
            else:
                paths = [join_path(folder, part) for folder in paths]
        return [path for path in paths if self.exists(path)]

    def list_folder(self, folder: Path, pattern: str = "*") -> list[Path]:
        """Return the sorted entries that match a pattern, without hidden files; empty if there is no such folder."""
        try:
            names = sorted(os.listdir(self._access(folder)))  # noqa: PTH208 much faster
        except (FileNotFoundError, NotADirectoryError):
            return []
        except OSError as error:
            raise WebConfigUnreadable(f"{folder} can't be read: {error.strerror}") from error
        return [join_path(folder, name) for name in names if fnmatchcase(name, pattern) and not name.startswith(".")]

    @contextmanager
    def enter_block(self, path: Path) -> Iterator[None]:
        """Count a block, an include or a macro in the file `path`, so that a cycle ends with an error."""
        self._count_step()
        if self._nesting == _MAX_NESTING:
            raise WebConfigUnreadable(f"{path} is nested too deeply: check whether the file includes itself")
        self._nesting += 1
        try:
            yield
        finally:
            self._nesting -= 1

    def count_bytes(self, size: int) -> None:
        """Count text from a file or a variable towards the size limit of the configuration."""
        self._bytes_left -= size
        if self._bytes_left < 0:
            raise WebConfigUnreadable(f"the configuration is larger than {_MAX_TOTAL_BYTES >> 20} MiB")

    def _count_step(self) -> None:
        self._steps_left -= 1
        if self._steps_left < 0:
            raise WebConfigUnreadable(f"the configuration has more than {_MAX_STEPS} files and blocks")

    def _access(self, path: Path) -> Path:
        self._count_step()
        file = self._resolve(path)
        if path not in self._fingerprints:
            self._fingerprints[path] = get_file_fingerprints(file)
        self.record_access(path, self._fingerprints[path])
        return file

    def _resolve(self, path: Path) -> Path:
        """Return the path on this host. The kernel would resolve a container's absolute links from the host's root."""
        if self._is_host:
            return path
        resolved = Path()
        remaining = list(reversed(path.parts))
        links = 0
        while remaining:
            part = remaining.pop()
            if part.startswith("/"):
                resolved = Path()
            elif part == "..":
                resolved = resolved.parent
            else:
                try:
                    remaining += reversed((self._root / resolved / part).readlink().parts)
                    links += 1
                except OSError:  # not a link
                    resolved /= part
            if links > _MAX_LINKS_PER_PATH:
                raise WebConfigUnreadable(f"{path} can't be read: too many levels of symbolic links")
        return self._root / resolved


@lru_cache(_MAX_SHARED_PATHS)
def join_path(folder: Path, name: str) -> Path:
    """Return `folder / name`. All readings share the result, because creating and hashing a Path is slow."""
    return folder / name


def parse_once(parse: Callable[[str, Path], _Result], text: str, path: Path) -> _Result:
    """Return `parse(text, path)`, and keep the result for a file's latest text, which one plan reads many times."""
    result: _Result = _get_caching_parser(parse, path)(text)
    return result


@lru_cache(_MAX_PARSED_FILES)
def _get_caching_parser(parse: Callable[[str, Path], object], path: Path) -> Callable[[str], Any]:
    return lru_cache(1)(lambda text: parse(text, path))


def _read_text(file: Path, size: int) -> str:
    with os.fdopen(os.open(file, os.O_RDONLY | os.O_NONBLOCK), "rb") as stream:
        return stream.read(size).decode("utf-8", "surrogateescape")


@lru_cache(_MAX_SHARED_FILES)
def _get_caching_reader(file: Path) -> Callable[[int, Hashable], str]:
    """Return a reader that keeps the text of a large file's latest version, so that all readings share one copy."""
    return lru_cache(1)(lambda size, _fingerprint: _read_text(file, size))


def _is_literal(path: Path) -> bool:
    """Return False for a pattern, a path with a variable, and a value such as `data:…` or `pkcs11:…`."""
    return not _has_wildcard(str(path)) and set(str(path)).isdisjoint("$:")


def _has_wildcard(text: str) -> bool:
    return "*" in text or "?" in text or "[" in text
