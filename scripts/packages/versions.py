"""Derives the version of a build, so that exactly one commit has each plain version such as 1.2.0."""

from __future__ import annotations

import re
import subprocess
from pathlib import Path

VERSION_FILE = "acme_manager/__init__.py"
DEVELOPMENT_SUFFIX = "+dev"


def derive_version(repository: Path, commit: str) -> str:
    """Return the plain version for the commit that sets it, and `VERSION+COMMITS.gREVISION` for every other commit.

    Debian, RPM and Python all sort the second form after the release, and by the number of commits in the history.
    The first commit of a shallow clone is never a release, because its parents are unknown.
    """
    version = _read_version(repository, commit)
    parents = _run_git(repository, "rev-parse", f"{commit}^@").split()
    sets_version = bool(parents) and all(_read_version(repository, parent) != version for parent in parents)
    if sets_version and not version.endswith(DEVELOPMENT_SUFFIX):
        return version
    commit_count = _run_git(repository, "rev-list", "--count", commit)
    revision = _run_git(repository, "rev-parse", "--short=8", commit)
    return f"{version.removesuffix(DEVELOPMENT_SUFFIX)}+{commit_count}.g{revision}"


def stamp_version(code: str, version: str, revision: str) -> str:
    """Return the code of the version file with the given version and revision."""
    values = {"__version__": version, "__revision__": revision}
    lines = []
    for line in code.splitlines():
        name = line.partition(" = ")[0]
        lines.append(f'{name} = "{values[name]}"' if name in values else line)
    return "\n".join([*lines, ""])


def _read_version(repository: Path, commit: str) -> str:
    code = _run_git(repository, "show", f"{commit}:{VERSION_FILE}")
    (version,) = re.findall(r'(?m)^__version__ = "(.+?)"', code)
    return str(version)


def _run_git(repository: Path, *arguments: str) -> str:
    return subprocess.check_output(["git", *arguments], cwd=repository, text=True).strip()
