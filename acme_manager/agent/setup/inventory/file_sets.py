"""The rule that decides whether a path in a service's settings reads a certificate's files."""

from __future__ import annotations

import enum
import os
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

import attrs
from cryptography import x509

from acme_manager.agent.setup.installation.agent_files import AGENT_SERVICE
from acme_manager.agent.setup.inventory.model import ClientCertificate
from acme_manager.agent.setup.inventory.references import PathReference

ReadChain = Callable[[Path], Sequence[x509.Certificate]]


class Use(enum.Enum):
    """How a service reads a file."""

    DIRECT = enum.auto()  # by the file's path or by a link
    INDIRECT = enum.auto()  # as a copy, by a pattern, or from a folder with many certificates


@attrs.frozen(kw_only=True, eq=False)
class FileSet:
    """The files that the agent or another ACME client renews."""

    paths: Collection[str]
    trees: Collection[str]  # everything below these paths belongs to the set
    collections: Collection[str]  # folders from which a service may choose, by a variable or a pattern
    mountable_folders: Collection[str] = ()  # further folders that give a container the files
    originals: Mapping[Path, float]  # a file with the same certificate is a copy if it was written after this time
    is_own_setting: Callable[[Path], bool]  # True for a file that belongs to the renewal, and so is no reader

    def list_folders(self) -> set[str]:
        """Return the folders that a text has to mention to name one of the files."""
        parents = (path if os.path.isdir(path) else str(Path(path).parent) for path in self.paths)  # noqa: PTH112 never raises
        return {*parents, *self.collections, *self.mountable_folders}

    def match(self, reference: PathReference, managed_folders: Collection[str], read_chain: ReadChain) -> Use | None:
        """Return how a reference reads the files; None if it reads none of them."""
        if self.is_own_setting(Path(reference.user.location)):
            return None
        if self._contains(reference.real_path):
            return Use.DIRECT
        if self._may_select(reference):
            return Use.INDIRECT
        if is_below_any(reference.real_path, managed_folders):  # the agent keeps renewing that file
            return None
        if self._contains(reference.path):
            return Use.DIRECT
        return Use.INDIRECT if self._is_copy(reference.real_path, read_chain) else None

    def _contains(self, path: Path) -> bool:
        return str(path) in self.paths or is_below_any(path, self.trees)

    def _may_select(self, reference: PathReference) -> bool:
        path = str(reference.path)
        if path in self.collections or (reference.is_mount and path in self.mountable_folders):
            return True
        return "*" in path and any(Path(file).match(path) for file in self.paths)

    def _is_copy(self, file: Path, read_chain: ReadChain) -> bool:
        leaf = read_chain(file)[:1] if self.originals else ()
        times = [time for original, time in self.originals.items() if leaf and read_chain(original)[:1] == leaf]
        with suppress(OSError):
            return bool(times) and file.stat().st_ctime > min(times)
        return False


def build_client_file_set(certificate: ClientCertificate) -> FileSet:
    """Return the files of another ACME client's certificate."""
    real_paths = (f"{os.path.realpath(path.parent)}/{path.name}" for path in map(Path, certificate.paths))
    trees = {*certificate.paths, *real_paths}
    collection = str(Path(certificate.paths[0]).parent)  # such as letsencrypt/live
    return FileSet(
        paths={certificate.file, *certificate.paths},
        trees=trees,
        collections={collection} - {certificate.home},  # the client's own job names its folder
        mountable_folders=[certificate.home],
        originals={Path(certificate.file): 0.0},
        is_own_setting=lambda file: is_part_of_renewal(file, certificate),
    )


def build_agent_file_set(paths: Iterable[Path], agent_config: Path, certificate_dir: Path | None) -> FileSet:
    """Return some files and folders of the agent. A folder stands for all its files, unless `paths` has some of them.

    Only the files in `certificate_dir` have copies, because a certificate is still renewed without one of its exports.
    """
    given = {path.absolute() for path in paths}
    folders = given - {path.parent for path in given}
    stored = [path for path in given if certificate_dir in path.parents]
    originals = {}
    for path in stored:
        with suppress(OSError):
            originals[path] = path.stat().st_mtime  # an older file is the source of an import
    collections = {path.parent for path in stored} | ({certificate_dir} if stored else set())
    return FileSet(
        paths={*map(str, given), *map(os.path.realpath, given)},
        trees=set(map(os.path.realpath, folders)),
        collections=set(map(str, collections)),
        originals=originals,
        # The agent's links are found as references if its folder is below /etc.
        is_own_setting=lambda file: file in given or _is_agent_setting(file, agent_config),
    )


def is_below_any(path: Path, parents: Iterable[str]) -> bool:
    """Return True if a path is one of `parents`, or inside one of them."""
    return f"{path}/".startswith(tuple(f"{parent}/" for parent in parents))


def is_part_of_renewal(file: Path, certificate: ClientCertificate) -> bool:
    """Return True for the client's own files, the certificate's hooks, and the scripts that run the client."""
    settings = [f"{certificate.home}/{name}" for name in ("live", "renewal", "renewal-hooks", "cli.ini")]
    return is_below_any(file, [*settings, *certificate.paths, *certificate.scripts])


def _is_agent_setting(file: Path, agent_config: Path) -> bool:
    """Return True for the agent's configuration, its copies, and the settings of the agent's service."""
    is_service_file = file.name.startswith(AGENT_SERVICE) or file.parent.name == f"{AGENT_SERVICE}.service.d"
    return is_service_file or str(file).startswith(str(agent_config.absolute()))
