"""Builds the packages of the last release and of the last commit, for the checks that upgrade machines in the lab."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

from scripts.packages import release
from scripts.packages.lab.machines import prepare_base_systems
from scripts.packages.lab.steps import locate_release_file

_EARLIER_COMMIT = "31ce9318"  # the last release
_EARLIER_BUILD_SCRIPT = """
import sys
from pathlib import Path
from scripts.packages.release import build_debian_packages
build_debian_packages(Path(sys.argv[1]), sys.argv[2])
"""


def prepare_releases(folder: Path) -> None:
    """Build the packages of both commits and the base systems, unless they exist. The lab has no network for that."""
    builds = (("earlier", _EARLIER_COMMIT, _build_earlier_packages), ("current", "HEAD", release.build_debian_packages))
    for name, revision, build in builds:
        commit = release.run_git("rev-parse", revision)
        index = folder / name / "Release"
        if not index.exists() or commit not in index.read_text():
            build(folder / name, commit)
    prepare_base_systems()


def _build_earlier_packages(out: Path, commit: str) -> None:
    with TemporaryDirectory() as checkout:
        release.run_git("clone", "--shared", "--no-checkout", str(release.ROOT), checkout)
        release.run_git("-C", checkout, "checkout", "--detach", commit)
        subprocess.run([sys.executable, "-c", _EARLIER_BUILD_SCRIPT, out, commit], cwd=checkout, check=True)


def read_version(name: str) -> str:
    """Return the version of the packages of the build `earlier` or `current`."""
    return locate_release_file(f"{name}/acme-manager-server_*.deb").name.split("_")[1]
