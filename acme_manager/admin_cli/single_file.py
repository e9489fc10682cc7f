"""Packs `acme-manager` and its libraries into one executable file: a zip application (PEP 441) in pure Python.

The server builds the file from its own installation, so every kind of installation offers the client of its version.
"""

from __future__ import annotations

import io
import sys
import zipfile
from collections.abc import Iterator, Sequence
from functools import cache
from pathlib import Path

FILE_NAME = "acme-manager.pyz"
# Rich's own dependencies serve Markdown and syntax highlighting, which this program doesn't use.
PACKAGE_BY_LIBRARY = {"click": "click", "pyasn1": "pyasn1", "pyyaml": "yaml", "rich": "rich"}

_OWN_SOURCES = (
    "__init__.py",
    "common/__init__.py",
    "common/portable/*.py",
    "admin_cli/**/*.py",
)
_INTERPRETER_LINE = b"#!/usr/bin/env python3\n"
_MAIN_MODULE = b"""\
import sys

if sys.version_info < (3, 11):
    sys.exit("acme-manager needs Python 3.11 or newer. Install it, and run for example: python3.11 " + sys.argv[0])

from acme_manager.admin_cli.main import main

sys.exit(main())
"""


@cache
def build_from_installation() -> bytes:
    """Return the file for the running installation. The first call blocks. Raises OSError."""
    return build_single_file([Path(__file__).parents[2], *map(Path, sys.path)])


def build_single_file(search_path: Sequence[Path]) -> bytes:
    """Return the file, from the packages in these folders. Equal sources give equal bytes. Raises OSError."""
    contents = {"__main__.py": _MAIN_MODULE, **dict(_read_files(search_path))}
    output = io.BytesIO()
    output.write(_INTERPRETER_LINE)
    with zipfile.ZipFile(output, "w") as archive:
        for name, content in sorted(contents.items()):
            archive.writestr(zipfile.ZipInfo(name), content, zipfile.ZIP_DEFLATED)  # with a fixed date
    return output.getvalue()


def _read_files(search_path: Sequence[Path]) -> Iterator[tuple[str, bytes]]:
    for library, package in {"acme_manager": "acme_manager", **PACKAGE_BY_LIBRARY}.items():
        folder = next((folder for folder in search_path if (folder / package / "__init__.py").is_file()), None)
        if folder is None:
            raise FileNotFoundError(f"the source files of the Python package '{package}' are not installed")
        for pattern in ("**/*.py",) if library in PACKAGE_BY_LIBRARY else _OWN_SOURCES:
            for file in (folder / package).glob(pattern):
                yield file.relative_to(folder).as_posix(), file.read_bytes()
        for file in _find_licenses(library, search_path):
            yield f"licenses/{library}/{file.name}", file.read_bytes()


def _find_licenses(library: str, search_path: Sequence[Path]) -> list[Path]:
    for folder in search_path:
        for metadata in folder.glob("*.dist-info"):
            if metadata.name.lower().startswith(f"{library}-"):
                return [file for file in metadata.rglob("LICENSE*") if file.is_file()]
    return []
