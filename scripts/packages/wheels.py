"""Installs libraries for several Python versions into one directory.

Wheels of a library for different Python versions have the same files, except for compiled modules, whose names contain
the version. So all wheels fit into one `site-packages`.
"""

from __future__ import annotations

import hashlib
import os
import re
import shutil
import subprocess
from collections.abc import Collection
from pathlib import Path
from tempfile import TemporaryDirectory

PYTHONS = ("3.11", "3.12", "3.13", "3.14")
MACHINES = {"amd64": "x86_64", "arm64": "aarch64"}

# Metadata files that the installer writes, or that differ between the wheels of a library.
_INSTALLER_METADATA_FILES = frozenset(
    {"RECORD", "WHEEL", "INSTALLER", "REQUESTED", "direct_url.json", "uv_cache.json", "uv_build.json"}
)

# Hatchling and its dependencies.
_BUILD_DEPENDENCIES = frozenset(
    {"editables", "hatchling", "packaging", "pathspec", "pluggy", "tomlkit", "trove-classifiers"}
)


class WheelConflictError(Exception):
    """Two wheels have different files of the same name."""


def install_locked_libraries(
    uv: Path, store: Path, lock: str, architecture: str, site: Path, pythons: Collection[str]
) -> None:
    """Install every library in the text of a lock file into `site`. Raises WheelConflictError.

    The libraries are unpacked once, into `store`; `site` gets hard links to those files.
    """
    unpacked = store / hashlib.sha256(repr((lock, architecture, *pythons)).encode()).hexdigest()
    if not unpacked.exists():
        with TemporaryDirectory(dir=store) as folder:
            _unpack_wheels(uv, lock, architecture, Path(folder, "all"), pythons)
            Path(folder, "all").rename(unpacked)
    shutil.copytree(unpacked, site, copy_function=os.link, dirs_exist_ok=True)


def _unpack_wheels(uv: Path, lock: str, architecture: str, site: Path, pythons: Collection[str]) -> None:
    for python in pythons:
        with TemporaryDirectory(dir=site.parent) as folder:
            lock_file = Path(folder, "lock")
            target = Path(folder, "one")
            lock_file.write_text(lock)
            command = [uv, "pip", "install", "--quiet", "--no-config", "--link-mode=copy", f"--target={target}"]
            command += [f"--python-version={python}", f"--python-platform={MACHINES[architecture]}-manylinux_2_28"]
            command += ["--only-binary=:all:", "--no-deps", "--require-hashes", f"--requirements={lock_file}"]
            subprocess.run(command, check=True)
            merge_site_packages(target, site)


def merge_site_packages(source: Path, site: Path) -> None:
    """Move all modules from `source` to `site`. Raises WheelConflictError if an existing file differs."""
    for file in sorted(path for path in source.rglob("*") if path.is_file()):
        name = file.relative_to(source)
        if (
            (len(name.parts) == 1 and name.name.startswith("."))
            or name.parts[0] == "bin"
            or _is_installer_metadata(name)
        ):
            continue
        destination = site / name
        if destination.exists() and destination.read_bytes() != file.read_bytes():
            raise WheelConflictError(f"{name} is not the same in all wheels, so the Pythons can't share it")
        destination.parent.mkdir(parents=True, exist_ok=True)
        file.replace(destination)


def _is_installer_metadata(name: Path) -> bool:
    return name.parts[0].endswith(".dist-info") and len(name.parts) == 2 and name.name in _INSTALLER_METADATA_FILES


def split_lock_by_library(lock: str) -> dict[str, str]:
    """Return the part of a lock file about each library, by name."""
    return {match[1]: match[0] for match in re.finditer(r"(?m)^([\w.-]+)==.*(?:\n +--hash=.*)+\n?", lock)}


def remove_build_dependencies(lock: str) -> str:
    """Return the lock file's text without the libraries that are only needed to build the project's wheel."""
    return "".join(text for name, text in split_lock_by_library(lock).items() if name not in _BUILD_DEPENDENCIES)
