"""Checks that a Git tag names a release, and finds the release's notes."""

from __future__ import annotations

import re
from pathlib import Path
from urllib.parse import urljoin

from scripts.packages import versions
from scripts.packages.publishing.programs import PublishError, run_program


def check_tag(repository: Path, tag: str) -> str:
    """Return the tag's version. Raises PublishError unless the tag is checked out, and its commit sets that version."""
    if not re.fullmatch(r"v\d+\.\d+\.\d+", tag):
        raise PublishError(f"the tag {tag} does not have the form v1.2.3")
    if run_program("git", "rev-parse", "--is-shallow-repository", folder=repository).strip() == "true":
        raise PublishError("the clone is shallow. Run `git fetch --unshallow`")
    if tag not in run_program("git", "tag", "--points-at", "HEAD", folder=repository).split():
        raise PublishError(f"the checked-out commit does not have the tag {tag}")
    version = versions.derive_version(repository, "HEAD")
    if tag != f"v{version}":
        raise PublishError(
            f"the commit with the tag {tag} builds version {version}. "
            f"Delete the tag, and tag the commit that sets the version in {versions.VERSION_FILE}"
        )
    return version


def extract_release_notes(changelog: str, version: str, source_url: str) -> str:
    """Return the changelog's entry for a version, with links into the source tree at `source_url`.

    Wrapped lines of list items are joined, because a release's page shows every line break.
    """
    entry = re.search(rf"(?ms)^## {re.escape(version)} - \d{{4}}-\d\d-\d\d\n(.*?)(?=^## |\Z)", changelog)
    if entry is None or not entry[1].strip():
        raise PublishError(f"CHANGELOG.md has no entry under the heading `## {version} - YYYY-MM-DD`")
    notes = re.sub(r"\n +(?=[^ -])", " ", entry[1].strip())
    return re.sub(r"(?<=\]\()[^)\s]+", lambda link: urljoin(f"{source_url}/CHANGELOG.md", link[0]), notes) + "\n"
