"""Builds Debian packages."""

from __future__ import annotations

import hashlib
import os
import subprocess
from pathlib import Path

from scripts.packages.package import Package


def build_deb(root: Path, package: Package, out: Path) -> None:
    """Write a package with everything in `root`, where `DEBIAN` has its scripts and half of the control file.

    `postinst` makes the settings of a service: dpkg would ask about files that programs write, whenever ours change.
    """
    for settings in (root / "etc/default").glob("*"):
        settings.rename(root / "usr/share" / package.name / "default")
    _write_control(root, package)
    compression = ["-Zzstd", "-z10", "--threads-max=1"] if package.compressed else ["-Znone"]
    command = ["dpkg-deb", "--root-owner-group", *compression, "--build", root, out]
    environ = {**os.environ, "SOURCE_DATE_EPOCH": str(package.epoch)}
    subprocess.run(command, check=True, stdout=subprocess.DEVNULL, env=environ)


def compute_content_digest(path: Path) -> str:
    """Return a digest of the package's content that does not depend on its compression."""
    parts = (
        subprocess.run(["dpkg-deb", part, path], capture_output=True, check=True).stdout
        for part in ("--ctrl-tarfile", "--fsys-tarfile")
    )
    return " ".join(hashlib.sha256(part).hexdigest() for part in parts)


def _write_control(root: Path, package: Package) -> None:
    files = sorted(path for path in (root / "usr").rglob("*") if path.is_file() and not path.is_symlink())
    kibibytes = sum(-(-path.stat().st_size // 1024) for path in files)
    fields = {
        "Package": package.name,
        "Version": package.version,
        "Architecture": package.architecture,
        "Maintainer": "The developers of ACME Manager",
        "Installed-Size": kibibytes,
        "Section": "net",
        "Priority": "optional",
    }
    control = root / "DEBIAN/control"
    control.write_text("".join(f"{name}: {value}\n" for name, value in fields.items()) + control.read_text())
    sums = [f"{hashlib.md5(path.read_bytes()).hexdigest()}  {path.relative_to(root)}\n" for path in files]
    (root / "DEBIAN/md5sums").write_text("".join(sums))
    (root / "DEBIAN/md5sums").chmod(0o644)
