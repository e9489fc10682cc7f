"""Turns the folder of a built release into the files of a GitHub release, which has no subfolders."""

from __future__ import annotations

import re
import shutil
import tarfile
from collections.abc import Sequence
from pathlib import Path

from scripts.packages import repository
from scripts.packages.publishing.programs import PublishError, run_program
from scripts.packages.publishing.registry import Artifact
from scripts.packages.release import CHECKSUMS, write_checksums

# These parts of dist/ go into one archive. Unpacked beside the packages, they make the folder a package repository.
_REPOSITORY_FILES = ("Packages", "Release", "InRelease")
_REPOSITORY_FOLDERS = ("repodata", "agent")
# GitHub renames files with other characters, after which the list of checksums would name missing files.
_SAFE_NAME = re.compile(r"[A-Za-z0-9]([A-Za-z0-9._-]*[A-Za-z0-9])?")


def check_build(dist: Path, commit: str, key: str | None) -> None:
    """Raise PublishError unless `dist` is an intact release of the commit, signed with the key or with none."""
    if not (dist / CHECKSUMS).is_file():
        raise PublishError(f"{dist} has no complete release. Run `scripts/publish build` first")
    run_program("sha256sum", "--check", "--quiet", CHECKSUMS, folder=dist)
    if f"Description: {commit}" not in (dist / "Release").read_text(encoding="utf-8").splitlines():
        raise PublishError(f"{dist} was not built from the tag's commit {commit}")
    if (dist / repository.KEY).exists() != (key is not None):
        raise PublishError("the signing key was added or removed after the build. Build the release again")
    if key:
        run_program("gpg", "--batch", "--verify", f"{CHECKSUMS}.asc", CHECKSUMS, folder=dist)


def copy_build(dist: Path, version: str, out: Path) -> None:
    """Copy the files that the build's checksums list into `out`, and archive the repository metadata there."""
    names = [line.partition("  ")[2] for line in (dist / CHECKSUMS).read_text(encoding="utf-8").splitlines()]
    with tarfile.open(out / f"acme-manager-repository_{version}.tar.gz", "w:gz") as archive:
        for name in (*names, *_REPOSITORY_FOLDERS):
            if name in (*_REPOSITORY_FILES, *_REPOSITORY_FOLDERS):
                archive.add(dist / name, name, filter=_reset_owner)
            else:
                shutil.copy(dist / name, out)


def _reset_owner(member: tarfile.TarInfo) -> tarfile.TarInfo:
    member.uid = member.gid = 0
    member.uname = member.gname = "root"
    return member


def write_digests_and_checksums(out: Path, artifacts: Sequence[Artifact], key: str | None) -> None:
    """List the artifacts' digests in a file, so that the signed checksums also cover the images and the chart."""
    (out / "DIGESTS").write_text("".join(f"{artifact.reference}@{artifact.digest}\n" for artifact in artifacts))
    unsafe_names = sorted(path.name for path in out.iterdir() if not _SAFE_NAME.fullmatch(path.name))
    if unsafe_names:
        raise PublishError(f"GitHub would rename {', '.join(unsafe_names)}. Use only letters, digits and `._-`")
    write_checksums(out, key)
