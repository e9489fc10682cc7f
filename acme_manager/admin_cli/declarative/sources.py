"""Finds and reads the resource files that `-f` names: files, directories and standard input."""

from __future__ import annotations

import os
import re
import stat
from collections.abc import Iterator, Sequence
from pathlib import Path

from acme_manager.admin_cli.declarative.mistakes import InvalidFile, Mistake
from acme_manager.admin_cli.declarative.model import KINDS
from acme_manager.admin_cli.declarative.parser import Declaration, Sections, parse_resource_file
from acme_manager.admin_cli.local_io.files import STANDARD_STREAM, read_text_file
from acme_manager.admin_cli.local_io.output import print_note
from acme_manager.admin_cli.messages.errors import InvalidInput
from acme_manager.common.portable.text_files import decode_text

_RESOURCE_SUFFIXES = (".yml", ".yaml", ".json")
_DOCUMENTATION_SUFFIXES = (".md", ".rst", ".adoc")  # their examples look like resource files
_SECTION_KEY = re.compile(
    r"""(?:^|[{,])[ \t]*["']?(?:""" + "|".join(kind.section for kind in KINDS) + r""")["']?[ \t]*:""", re.MULTILINE
)
_INSPECTED_BYTES = 1024 * 1024


def read_declarations(names: Sequence[str], *, prune: bool) -> Sections:
    """Return the resources of all files together. Raises InvalidFile with the mistakes of all files, InvalidInput."""
    sections: dict[str, list[Declaration]] = {}
    mistakes: list[Mistake] = []
    for name in _list_files(names, prune=prune):
        try:
            file_sections = parse_resource_file(read_text_file(name), "<stdin>" if name == STANDARD_STREAM else name)
        except InvalidFile as error:
            mistakes += error.mistakes
            continue
        for section, declarations in file_sections.items():
            sections.setdefault(section, []).extend(declarations)
    if mistakes:
        raise InvalidFile(mistakes)
    return sections


def _list_files(names: Sequence[str], *, prune: bool) -> list[str]:
    """Return the names of the files to read. A file that several names or links lead to is listed once."""
    files = []
    skipped: list[Path] = []
    for name in names:
        if not name:
            raise InvalidInput("the value of --file is empty", "Give the name of a file or a directory.")
        if name == STANDARD_STREAM or not os.path.isdir(name):  # noqa: PTH112 reading the file reports any error
            files.append(name)
            continue
        search = _DirectorySearch()
        try:
            found = list(search.find_files(Path(name)))
        except OSError as error:
            raise InvalidInput(f"can't read {error.filename}: {error.strerror}") from None
        if not found:
            raise InvalidInput(
                f"the directory {name} has no resource files. Nothing was changed",
                f"Check the path. The names of resource files end in {', '.join(_RESOURCE_SUFFIXES)}.",
            )
        files += map(str, found)
        skipped += search.skipped
    file_by_real_path: dict[str, str] = {}
    for file in files:
        file_by_real_path.setdefault(file if file == STANDARD_STREAM else os.path.realpath(file), file)
    _report_skipped([path for path in skipped if os.path.realpath(path) not in file_by_real_path], prune=prune)
    return list(file_by_real_path.values())


class _DirectorySearch:
    """Searches a directory and its subdirectories, and follows links. `skipped` has the entries that are not read."""

    def __init__(self) -> None:
        self.skipped: list[Path] = []
        self._visited: set[Path] = set()

    def find_files(self, directory: Path) -> Iterator[Path]:
        """Yield the resource files, sorted by name. Raises OSError, also for a broken link."""
        if directory.resolve() in self._visited:
            return
        self._visited.add(directory.resolve())
        entries = sorted(directory.iterdir())
        if not entries:
            self.skipped.append(directory)
        for entry in entries:
            if entry.name == ".git":
                continue
            if entry.name.startswith("."):
                self.skipped.append(entry)
                continue
            mode = entry.stat().st_mode
            if stat.S_ISDIR(mode):
                yield from self.find_files(entry)
            elif stat.S_ISREG(mode) and entry.suffix.lower() in _RESOURCE_SUFFIXES:
                yield entry
            else:
                self.skipped.append(entry)


def _report_skipped(paths: Sequence[Path], *, prune: bool) -> None:
    """Name the skipped entries. With `prune`, raise InvalidInput for an entry whose resources would be deleted."""
    for path in paths if prune else ():
        if path.is_dir() and not path.name.startswith("."):
            raise InvalidInput(
                f"the directory {path} is empty, so --prune would delete the resources that belong there",
                "Nothing was changed. If the directory is a Git submodule, check it out. Otherwise remove it.",
            )
        if _looks_like_resource_file(path):
            raise InvalidInput(
                f"{path} looks like a resource file, but is not read, so --prune would delete its resources",
                "Nothing was changed. Move the file out of the directory, or give it a name that ends in .yml and "
                "doesn't begin with a dot.",
            )
    if paths:
        print_note(f"Skipped, because hidden, empty, or not YAML or JSON: {', '.join(map(str, paths))}")


def _looks_like_resource_file(path: Path) -> bool:
    if path.suffix.lower() in _DOCUMENTATION_SUFFIXES or not path.is_file():
        return False
    try:
        with path.open("rb") as file:
            content = file.read(_INSPECTED_BYTES)
    except OSError as error:
        raise InvalidInput(f"can't read {path}: {error.strerror}") from None
    return _SECTION_KEY.search(decode_text(content, errors="replace")) is not None
