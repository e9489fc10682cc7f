"""Provides build information for `--version` and metrics, and locates the files of this installation."""

from __future__ import annotations

import hashlib
import json
import platform
import re
import shlex
import subprocess
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import cache, lru_cache
from pathlib import Path
from typing import NamedTuple

from acme_manager import __revision__, __version__

_SHARE_FOLDER = Path(sys.prefix, "share", "acme-manager")
_CHECKOUT_ROOT = Path(__file__).parents[2]
_CONFIG_FOLDERS = (_CHECKOUT_ROOT / "config", _SHARE_FOLDER)  # in a checkout, in any other installation
_MANUAL_FOLDERS = (_CHECKOUT_ROOT / "docs", _SHARE_FOLDER / "docs")
_MANUAL_SITE_FOLDERS = (_CHECKOUT_ROOT / "build/manual/site", _SHARE_FOLDER / "manual")
_AGENT_PACKAGE_FOLDERS = (_CHECKOUT_ROOT / "dist/agent", _SHARE_FOLDER / "agent")
_INSTALL_HINTS_FILE = _SHARE_FOLDER / "parts.json"  # in Debian packages and images: how to add each optional part
_GIT_TIMEOUT_SECONDS = 5.0

OLDEST_SUPPORTED_VERSION = "0.7.0"
"""The oldest release whose agents and CLIs work with this server."""

UNKNOWN = "unknown"  # what a Go program reports if its build was not labelled


class BuildInfo(NamedTuple):
    """The version, revision and branch of this program, as far as they are known.

    This is a NamedTuple because `--version` needs it, and imports no third-party package.
    """

    version: str = __version__
    revision: str = UNKNOWN
    branch: str = UNKNOWN


def get_build_info() -> BuildInfo:
    """Return the build information of a release, of a Git checkout, or else of the installed package.

    A package's metadata has a revision and a branch if the package was installed from a repository (PEP 610).
    """
    if __revision__:
        return BuildInfo(revision=__revision__)
    if (_CHECKOUT_ROOT / ".git").exists():
        return _read_checkout_info(_CHECKOUT_ROOT)
    from importlib.metadata import PackageNotFoundError, distribution  # noqa: PLC0415 slow, and not needed in a release

    try:
        origin = json.loads(distribution("acme-manager").read_text("direct_url.json") or "{}")
    except (PackageNotFoundError, ValueError):
        return BuildInfo()
    vcs = origin.get("vcs_info", {})
    return BuildInfo(revision=vcs.get("commit_id", UNKNOWN), branch=vcs.get("requested_revision", UNKNOWN))


@cache
def _read_checkout_info(root: Path) -> BuildInfo:
    """Return the commit and branch that are checked out, if Git can tell. Uncommitted changes are not detected."""
    command = ["git", "-C", str(root), "rev-parse", "HEAD", "--abbrev-ref", "HEAD"]
    try:
        result = subprocess.run(command, capture_output=True, text=True, check=True, timeout=_GIT_TIMEOUT_SECONDS)
        revision, branch = result.stdout.split()
    except (OSError, ValueError, subprocess.SubprocessError):
        return BuildInfo()
    return BuildInfo(revision=revision, branch=UNKNOWN if branch == "HEAD" else branch)


def locate_shipped_config_file(name: str) -> Path:
    """Return the path of a file of `config/` in this installation."""
    return _find_file_in_folders(name, _CONFIG_FOLDERS) or Path("config", name)


def locate_manual_page(page: str) -> Path:
    """Return the path of a page of `docs/` in this installation."""
    return _find_file_in_folders(page, _MANUAL_FOLDERS) or Path("docs", page)


def find_manual_site_folder() -> Path | None:
    """Return the folder with the manual as a website, or None if it has not been built."""
    index = _find_file_in_folders("index.html", _MANUAL_SITE_FOLDERS)
    return index.parent if index else None


def _find_file_in_folders(name: str, folders: Sequence[Path]) -> Path | None:
    return next(((folder / name).resolve() for folder in folders if (folder / name).is_file()), None)


def format_install_command(optional_part: str) -> str:
    """Return the command that installs an optional part: `embedded`, `lego`, `lexicon` or `agent`.

    The part's lock file is in the checkout, or came with the wheel. Packages and images have no pip, and ship their own
    instructions.
    """
    if _INSTALL_HINTS_FILE.is_file():
        return str(json.loads(_INSTALL_HINTS_FILE.read_text(encoding="utf-8"))[optional_part])
    if optional_part == "agent":
        return (
            "install the agent on the host first, from its deb or RPM package or from the server's wheel, which "
            "contains the agent. `sudo acme-manager-client --version` must work there. To offer the packages from this "
            "server, set `--server.agent-packages`"
        )
    lock_file = locate_shipped_config_file(f"{optional_part}.lock")
    pip = Path(sys.prefix, "bin", "pip")
    command = [str(pip)] if pip.exists() else ["pip", "--python", sys.prefix]  # uv makes environments without one
    return shlex.join([*command, "install", "-r", str(lock_file)])


def locate_agent_package_folder() -> Path:
    """Return the folder with the agent's packages that came with this installation, or were built in its checkout."""
    return next((folder for folder in _AGENT_PACKAGE_FOLDERS if folder.is_dir()), _AGENT_PACKAGE_FOLDERS[-1])


def version_block(program: str) -> str:
    """Return the lines that `--version` prints."""
    build_info = get_build_info()
    return (
        f"{program}, version {build_info.version} (branch: {build_info.branch}, revision: {build_info.revision})\n"
        f"  build user:       {UNKNOWN}\n"
        f"  build date:       {UNKNOWN}\n"
        f"  python version:   {platform.python_version()}\n"
        f"  platform:         {platform.system().lower()}/{platform.machine()}\n"
        f"  tags:             {UNKNOWN}\n"
    )


_PACKAGE_FILE_PATTERNS = {
    ("deb", "amd64"): "acme-manager-client_*_amd64.deb",
    ("deb", "arm64"): "acme-manager-client_*_arm64.deb",
    ("rpm", "x86_64"): "acme-manager-client-[0-9]*.x86_64.rpm",
    ("rpm", "aarch64"): "acme-manager-client-[0-9]*.aarch64.rpm",
}
_FILE_VERSION_PATTERN = re.compile(r"acme-manager-client[_-]([^_-]*)")
_VERSION_PATTERN = re.compile(r"v?(?P<release>\d{1,9}(?:\.\d{1,9})+)(?:\+(?P<commits>\d{1,9}))?")


class AgentPackage(NamedTuple):
    """A package file of the agent."""

    format: str
    architecture: str
    file: str
    version: str
    sha256: str


class AgentPackageRepository:
    """A folder of agent packages, which is also a repository for apt, dnf and zypper.

    The folder is scanned on every call, because packages may be built or installed while the server runs.
    """

    def __init__(self, configured_folder: str) -> None:
        self._configured_folder = configured_folder

    @property
    def folder(self) -> Path:
        """The folder of the packages, which may not exist."""
        return Path(self._configured_folder) if self._configured_folder else locate_agent_package_folder()

    def find_newest_files(self) -> Mapping[tuple[str, str], str]:
        """Return the file name of the newest package for each platform that has a package.

        A platform is a package format and an architecture, as `dpkg --print-architecture` or `uname -m` prints it.
        """
        names_by_platform = {
            target: [file.name for file in self.folder.glob(pattern)]
            for target, pattern in _PACKAGE_FILE_PATTERNS.items()
        }
        return {target: max(names, key=_make_file_sort_key) for target, names in names_by_platform.items() if names}

    def get_upgrade_version(self) -> str:
        """Return the version that agents of all systems can be upgraded to; empty if there are no packages."""
        return min(
            map(_parse_version_from_file_name, self.find_newest_files().values()),
            key=_make_version_sort_key,
            default="",
        )

    def list_with_checksums(self) -> Sequence[AgentPackage]:
        """Return the newest readable packages with their checksums. Blocks, because each file is hashed once."""
        packages = []
        for (package_format, architecture), name in self.find_newest_files().items():
            with suppress(OSError):  # the file is being replaced
                status = (self.folder / name).stat()
                checksum = _compute_file_sha256(self.folder / name, (status.st_size, status.st_ctime_ns))
                packages.append(
                    AgentPackage(package_format, architecture, name, _parse_version_from_file_name(name), checksum)
                )
        return packages


def is_older_version(version: str, other: str) -> bool:
    """Return True if both are versions like `1.2.0` or `1.2.0+15.gabc123`, and the first is the older one."""
    key = _make_version_sort_key(version)
    return bool(key) and key < _make_version_sort_key(other)


def _make_version_sort_key(version: str) -> tuple[tuple[int, ...], ...]:
    """Return a sort key: the release, then the number of commits since. It is empty for any other text."""
    match = _VERSION_PATTERN.match(version)
    if match is None:
        return ()
    return tuple(map(int, match["release"].split("."))), (int(match["commits"] or 0),)


def _parse_version_from_file_name(file_name: str) -> str:
    match = _FILE_VERSION_PATTERN.match(file_name)
    return match[1] if match else ""


def _make_file_sort_key(file_name: str) -> tuple[tuple[int, ...], ...]:
    return _make_version_sort_key(_parse_version_from_file_name(file_name))


@lru_cache(maxsize=2 * len(_PACKAGE_FILE_PATTERNS))
def _compute_file_sha256(file: Path, _cache_key: tuple[int, int]) -> str:
    with file.open("rb") as content:
        return hashlib.file_digest(content, "sha256").hexdigest()
