"""Creates and signs package repositories for apt, dnf and zypper."""

from __future__ import annotations

import subprocess
from collections.abc import Iterable
from email.utils import formatdate
from pathlib import Path

KEY = "acme-manager.asc"  # stored beside the signed files


def write_repository_index(folder: Path, description: str, epoch: int) -> None:
    """Write the repository metadata for apt, dnf and zypper into a folder of packages."""
    (folder / "Packages").write_bytes(_run_command("apt-ftparchive", "packages", ".", folder=folder))
    settings = {"Origin": "ACME Manager", "Description": description, "Date": formatdate(epoch, usegmt=True)}
    options = [f"--option=APT::FTPArchive::Release::{name}={value}" for name, value in settings.items()]
    (folder / "Release").write_bytes(_run_command("apt-ftparchive", *options, "release", ".", folder=folder))
    stamp = [f"--revision={epoch}", "--set-timestamp-to-revision"]
    _run_command("createrepo_c", "--quiet", "--no-database", "--simple-md-filenames", *stamp, ".", folder=folder)


def sign_rpm_packages(packages: Iterable[Path], key: str) -> None:
    """Embed a signature in each RPM package."""
    _run_command(
        "rpmsign", "--define=__gpg /usr/bin/gpg", f"--define=_gpg_name {key}", "--addsign", *map(str, packages)
    )


def sign_repository(folder: Path, key: str) -> None:
    """Sign the top-level metadata for apt, dnf and zypper, and export the public key into the folder."""
    gpg = ("gpg", "--batch", "--yes", "--armor", f"--local-user={key}")
    _run_command(*gpg, "--output=InRelease", "--clearsign", "Release", folder=folder)
    _run_command(*gpg, "--detach-sign", "repodata/repomd.xml", folder=folder)
    (folder / KEY).write_bytes(_run_command("gpg", "--armor", "--export", key))


def sign_file(path: Path, key: str) -> None:
    """Write a detached signature that users can verify."""
    _run_command("gpg", "--batch", "--yes", "--armor", f"--local-user={key}", "--detach-sign", str(path))


def _run_command(*command: str, folder: Path | None = None) -> bytes:
    return subprocess.run(command, cwd=folder, stdout=subprocess.PIPE, check=True).stdout
