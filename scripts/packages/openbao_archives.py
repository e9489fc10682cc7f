"""Takes OpenBao from the project's own release archives instead of the wheel: `scripts/release --openbao`."""

from __future__ import annotations

import hashlib
import os
import shutil
import tarfile
import tomllib
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from tempfile import mkdtemp
from typing import NamedTuple

from packaging.requirements import Requirement

from scripts.packages import go_sbom
from scripts.support.go_binaries import OPENBAO, GoBinaryError

_PROJECT_FILE = Path(__file__).parents[2] / "pyproject.toml"
_MODE_BY_MEMBER = {"bao": 0o755, "LICENSE": 0o644}

# The module keeps the wheel's name and interface, because a rollback of the server leaves this package installed.
_LOCATOR_MODULE = '''\
"""Tells ACME Manager where OpenBao is."""

from pathlib import Path

__openbao_version__ = {version!r}


def get_binary_path() -> str:
    return str(Path(__file__).parent / "bin/bao")


def is_installed() -> bool:
    return Path(get_binary_path()).is_file()
'''


class OpenBaoArchiveError(Exception):
    """The given archives can't be used for this build."""


class OpenBaoArchive(NamedTuple):
    """A verified release archive, unpacked in `folder`."""

    folder: Path
    version: str
    platform: str
    origin: go_sbom.Component

    def install(self, site: Path) -> None:
        """Install the binary and its licence into a site-packages folder."""
        binary_folder = (site / OPENBAO.binary_pattern).parent
        shutil.copytree(self.folder, binary_folder, copy_function=os.link)
        (binary_folder.parent / "__init__.py").write_text(_LOCATOR_MODULE.format(version=self.version))


OpenBaoArchives = Mapping[str, OpenBaoArchive]  # by architecture; empty if OpenBao comes from the wheel


def unpack_archives(
    paths_and_checksums: Sequence[Sequence[str]], architectures: Collection[str], work: Path
) -> OpenBaoArchives:
    """Verify and unpack one archive for each architecture, if any archive is given. Raises OpenBaoArchiveError."""
    archives = [_unpack_archive(Path(path).absolute(), sha256.lower(), work) for path, sha256 in paths_and_checksums]
    if not archives:
        return {}
    given_platforms = sorted(archive.platform for archive in archives)
    needed_platforms = sorted({f"linux/{architecture}" for architecture in architectures})
    if given_platforms != needed_platforms:
        raise OpenBaoArchiveError(
            f"the OpenBao archives are for {', '.join(given_platforms)}: "
            f"give --openbao exactly once for each platform of this build ({', '.join(needed_platforms)})"
        )
    versions = sorted({archive.version for archive in archives})
    if len(versions) > 1:
        raise OpenBaoArchiveError(f"the OpenBao archives have the versions {', '.join(versions)}: use one release")
    return {archive.platform.removeprefix("linux/"): archive for archive in archives}


def _unpack_archive(path: Path, sha256: str, work: Path) -> OpenBaoArchive:
    folder = Path(mkdtemp(dir=work))
    try:
        _extract_verified_members(path, sha256, folder)
        build = OPENBAO.read_build(folder / "bao")
    except (OSError, EOFError, KeyError, tarfile.TarError, GoBinaryError) as error:
        raise OpenBaoArchiveError(
            f"can't take OpenBao from {path}: {error}. Use a release's openbao_VERSION_linux_ARCHITECTURE.tar.gz"
        ) from error
    version = build.main.version.removeprefix("v")
    extras = tomllib.loads(_PROJECT_FILE.read_text(encoding="utf-8"))["project"]["optional-dependencies"]
    (requirement,) = map(Requirement, extras["embedded"])  # the wheel has the version of its binary
    if version not in requirement.specifier:
        raise OpenBaoArchiveError(f"{path} contains OpenBao {version}: use a release {requirement.specifier}")
    origin = go_sbom.describe_archive(OPENBAO, path.name, version, sha256)
    return OpenBaoArchive(folder, version, build.platform, origin)


def _extract_verified_members(path: Path, expected_sha256: str, folder: Path) -> None:
    with path.open("rb") as file:
        sha256 = hashlib.file_digest(file, "sha256").hexdigest()
        if sha256 != expected_sha256:
            raise OpenBaoArchiveError(
                f"{path} has the SHA-256 {sha256}, not {expected_sha256!r}: "
                "download the archive again, and take its checksum from the release's signed checksums.txt"
            )
        file.seek(0)
        with tarfile.open(fileobj=file, mode="r:gz") as archive:
            for name, mode in _MODE_BY_MEMBER.items():
                content = archive.extractfile(name)
                if content is None:
                    raise tarfile.ExtractError(f"{name} is not a file")
                with (folder / name).open("wb") as target:
                    shutil.copyfileobj(content, target)
                (folder / name).chmod(mode)
