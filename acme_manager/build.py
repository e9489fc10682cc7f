"""Facts about the build and the installation of this program, for `-version` and for metrics."""

from __future__ import annotations

import hashlib
import json
import platform
import re
import shlex
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import lru_cache
from importlib.metadata import PackageNotFoundError, distribution
from pathlib import Path
from typing import NamedTuple

from acme_manager import __revision__, __version__

_OURS = Path(sys.prefix, "share", "acme-manager")
_CHECKOUT = Path(__file__).parents[1]
_FOLDERS = (_CHECKOUT / "config", _OURS)  # in a checkout, in any other installation
_MANUAL = (_CHECKOUT / "docs", _OURS / "docs")
_MANUAL_SITE = (_CHECKOUT / "build/manual/site", _OURS / "manual")
_AGENT = (_CHECKOUT / "dist/agent", _OURS / "agent")
_PARTS = _OURS / "parts.json"  # Debian packages and images have it: what to do for each part

UNKNOWN = "unknown"  # what a Go program reports if its build was not labelled


class Build(NamedTuple):
    """How this program was built and installed, as far as is known. `-version` needs it, and imports no package."""

    version: str = __version__
    revision: str = UNKNOWN
    branch: str = UNKNOWN


def build() -> Build:
    """Return what a release knows of itself, or else the metadata of the installed package.

    Revision and branch are known there if it was installed from a repository (PEP 610).
    """
    if __revision__:
        return Build(revision=__revision__)
    try:
        origin = json.loads(distribution("acme-manager").read_text("direct_url.json") or "{}")
    except (PackageNotFoundError, ValueError):
        return Build()
    vcs = origin.get("vcs_info", {})
    return Build(revision=vcs.get("commit_id", UNKNOWN), branch=vcs.get("requested_revision", UNKNOWN))


def shipped(name: str) -> Path:
    """Return where a file of `config/` is in this installation."""
    return _find(name, _FOLDERS) or Path("config", name)


def manual(page: str) -> Path:
    """Return where a page of `docs/` is in this installation."""
    return _find(page, _MANUAL) or Path("docs", page)


def manual_site() -> Path | None:
    """Return the folder with the manual as a website, or None if it has not been built."""
    index = _find("index.html", _MANUAL_SITE)
    return index.parent if index else None


def _find(name: str, folders: Sequence[Path]) -> Path | None:
    return next(((folder / name).resolve() for folder in folders if (folder / name).is_file()), None)


def how_to_add(part: str) -> str:
    """Return the command that adds an optional part (`embedded`, `lego`, `lexicon`) to this installation, or `agent`.

    Its lock file is in the checkout, or came with the wheel. Packages and images have no pip, but say what to do.
    """
    if _PARTS.is_file():
        return str(json.loads(_PARTS.read_text(encoding="utf-8"))[part])
    if part == "agent":
        return "build them in a checkout: `scripts/release --agent`"
    lock, pip = shipped(f"{part}.lock"), Path(sys.prefix, "bin", "pip")
    command = [str(pip)] if pip.exists() else ["pip", "--python", sys.prefix]  # uv makes environments without one
    return shlex.join([*command, "install", "-r", str(lock)])


def agent_packages() -> Path:
    """Return the folder with the agent's packages that came with this installation, or were built in its checkout."""
    return next((folder for folder in _AGENT if folder.is_dir()), _AGENT[-1])


def version_block(program: str) -> str:
    """Return the lines that `-version` prints."""
    known = build()
    return (
        f"{program}, version {known.version} (branch: {known.branch}, revision: {known.revision})\n"
        f"  build user:       {UNKNOWN}\n"
        f"  build date:       {UNKNOWN}\n"
        f"  python version:   {platform.python_version()}\n"
        f"  platform:         {platform.system().lower()}/{platform.machine()}\n"
        f"  tags:             {UNKNOWN}\n"
    )


_FILES = {
    ("deb", "amd64"): "acme-manager-client_*_amd64.deb",
    ("deb", "arm64"): "acme-manager-client_*_arm64.deb",
    ("rpm", "x86_64"): "acme-manager-client-[0-9]*.x86_64.rpm",
    ("rpm", "aarch64"): "acme-manager-client-[0-9]*.aarch64.rpm",
}
_FILE_VERSION = re.compile(r"acme-manager-client[_-]([^_-]*)")
_VERSION = re.compile(r"v?(?P<release>\d{1,9}(?:\.\d{1,9})+)(?:\+(?P<commits>\d{1,9}))?")


class AgentPackage(NamedTuple):
    """A package file of the agent."""

    format: str
    architecture: str
    file: str
    version: str
    sha256: str


class AgentPackages:
    """A folder with them, which is at the same time a repository for apt, dnf and zypper.

    It is looked at each time: packages may be built or installed while the server runs.
    """

    def __init__(self, given: str) -> None:
        self._given = given

    @property
    def folder(self) -> Path:
        """Where they are, or would be."""
        return Path(self._given) if self._given else agent_packages()

    def newest(self) -> Mapping[tuple[str, str], str]:
        """Return the newest package for each kind of host that has one.

        The kinds are formats, each with an architecture as `dpkg --print-architecture` or `uname -m` calls it.
        """
        found = {kind: [file.name for file in self.folder.glob(pattern)] for kind, pattern in _FILES.items()}
        return {kind: max(names, key=_file_version_key) for kind, names in found.items() if names}

    def version(self) -> str:
        """Return the version that agents of all systems can be upgraded to; empty if there are no packages."""
        return min(map(_version_of, self.newest().values()), key=_version_key, default="")

    def with_checksums(self) -> Sequence[AgentPackage]:
        """Return the newest packages that can be read. It blocks: each file is hashed once."""
        packages = []
        for (package_format, architecture), name in self.newest().items():
            with suppress(OSError):  # the file is being replaced
                status = (self.folder / name).stat()
                checksum = _sha256(self.folder / name, (status.st_size, status.st_ctime_ns))
                packages.append(AgentPackage(package_format, architecture, name, _version_of(name), checksum))
        return packages


def is_older_version(version: str, other: str) -> bool:
    """Return True if both are versions like `1.2.0` or `1.2.0+15.gabc123`, and the first is the older one."""
    key = _version_key(version)
    return bool(key) and key < _version_key(other)


def _version_key(version: str) -> tuple[tuple[int, ...], ...]:
    """Return a sort key: the release, then the number of commits since. It is empty for any other text."""
    parts = _VERSION.match(version)
    if parts is None:
        return ()
    return tuple(map(int, parts["release"].split("."))), (int(parts["commits"] or 0),)


def _version_of(file_name: str) -> str:
    found = _FILE_VERSION.match(file_name)
    return found[1] if found else ""


def _file_version_key(file_name: str) -> tuple[tuple[int, ...], ...]:
    return _version_key(_version_of(file_name))


@lru_cache(maxsize=2 * len(_FILES))
def _sha256(file: Path, _state: tuple[int, int]) -> str:
    with file.open("rb") as content:
        return hashlib.file_digest(content, "sha256").hexdigest()
