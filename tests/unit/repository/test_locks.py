"""The lock files fit each other and pyproject.toml. `scripts/lock` writes them."""

from __future__ import annotations

import re
import tomllib
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

ROOT = Path(__file__).parents[3]
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())
EXTRAS = PROJECT["project"]["optional-dependencies"]
GROUPS = PROJECT["dependency-groups"]
SERVER = [*PROJECT["project"]["dependencies"], *GROUPS["build"]]
REQUIREMENTS_BY_LOCK_FILE = {
    "requirements.lock": [
        *SERVER,
        *GROUPS["manual"],
        *(requirement for extra in EXTRAS.values() for requirement in extra),
    ],
    "config/locks/server.lock": SERVER,
    "config/locks/embedded.lock": [*SERVER, *EXTRAS["embedded"]],
    "config/locks/lego.lock": [*SERVER, *EXTRAS["lego"], *EXTRAS["lexicon"]],
    "config/locks/lexicon.lock": [*SERVER, *EXTRAS["lexicon"]],
    "config/locks/agent.lock": [*GROUPS["agent"], *GROUPS["build"]],
    "config/locks/destinations.lock": GROUPS["destinations"],
    "config/locks/build.lock": PROJECT["build-system"]["requires"],
}


def locked(file: str) -> dict[str, set[str]]:
    """The versions of each package: one, or several for different Pythons."""
    text = (ROOT / file).read_text().replace("\\\n", "")
    packages = [
        re.fullmatch(r"([\w.-]+)==([\w.]+)( ; [^:]+?)?( +--hash=sha256:\w{64})+", line) for line in text.splitlines()
    ]
    versions: dict[str, set[str]] = {}
    for package in packages:
        assert package is not None, "a line without hashes, or with an address"
        versions.setdefault(package[1], set()).add(package[2])
    return versions


@pytest.mark.exhaustive
@pytest.mark.parametrize("file", REQUIREMENTS_BY_LOCK_FILE)
def test_lock_file_has_its_requirements_in_the_common_version(file: str) -> None:
    locked_versions = locked(file)
    common = locked("requirements.lock")
    assert {name: versions for name, versions in locked_versions.items() if common.get(name) != versions} == {}
    required = [
        requirement
        for requirement in map(Requirement, REQUIREMENTS_BY_LOCK_FILE[file])
        if requirement.name != PROJECT["project"]["name"]
    ]
    assert [
        str(requirement) for requirement in required if not locked_versions.get(canonicalize_name(requirement.name))
    ] == []
    assert [
        str(requirement)
        for requirement in required
        if not is_met(requirement, locked_versions[canonicalize_name(requirement.name)])
    ] == []


def is_met(requirement, versions):
    """A requirement for some Pythons needs only one of the locked versions."""
    matches = list(map(requirement.specifier.contains, versions))
    return any(matches) if requirement.marker else all(matches)


@pytest.mark.parametrize("file", ["config/locks/agent.lock", "config/locks/lexicon.lock"])
def test_a_debian_package_for_all_pythons_has_one_version_of_each_library(file: str) -> None:
    """If a library has two, remove both from requirements.lock and run scripts/lock."""
    assert {name: versions for name, versions in locked(file).items() if len(versions) > 1} == {}


def test_the_tools_for_a_release_are_locked_in_the_common_version() -> None:
    locked_versions = locked("config/locks/release.lock")
    common = locked("requirements.lock")
    assert {
        name: versions for name, versions in locked_versions.items() if common.get(name, versions) != versions
    } == {}
    required = map(Requirement, [*GROUPS["release"], *GROUPS["manual"]])
    assert [
        str(requirement) for requirement in required if not locked_versions.get(canonicalize_name(requirement.name))
    ] == []
