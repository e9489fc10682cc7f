from __future__ import annotations

import re
import subprocess
from itertools import pairwise

import pytest
import yaml
from packaging.version import Version

from acme_manager import __version__
from acme_manager.common.build import is_older_version
from scripts.packages.versions import DEVELOPMENT_SUFFIX, VERSION_FILE, derive_version, stamp_version
from scripts.support.markdown_pages import ROOT, blocks, pages

LAST_RELEASE = __version__.removesuffix(DEVELOPMENT_SUFFIX)


def run_git(repository, *arguments):
    settings = ["-c", "user.name=Test", "-c", "user.email=test@example.com", "-c", "commit.gpgsign=false"]
    subprocess.run(["git", *settings, *arguments], cwd=repository, check=True, capture_output=True)


def commit_version(repository, version):
    """Commit a version file with this version, and return the version of the commit's build."""
    (repository / VERSION_FILE).parent.mkdir(parents=True, exist_ok=True)
    (repository / VERSION_FILE).write_text(f'__version__ = "{version}"\n')
    run_git(repository, "init")
    run_git(repository, "add", ".")
    run_git(repository, "commit", "--allow-empty", "--message=Change")
    return derive_version(repository, "HEAD")


@pytest.mark.exhaustive
def test_only_the_commit_that_sets_a_version_is_the_release(tmp_path):
    builds = [commit_version(tmp_path, version) for version in ("1.1.0+dev", "1.2.0", "1.2.0", "1.2.0+dev", "1.3.0")]
    assert [build.partition(".g")[0] for build in builds] == ["1.1.0+1", "1.2.0", "1.2.0+3", "1.2.0+4", "1.3.0"]
    for earlier, later in pairwise(builds):
        assert Version(earlier) < Version(later)
        assert is_older_version(earlier, later)


@pytest.mark.exhaustive
def test_shallow_clone_of_a_later_commit_is_not_the_release(tmp_path):
    for version in ("1.1.0+dev", "1.2.0", "1.2.0"):
        commit_version(tmp_path / "origin", version)
    run_git(tmp_path, "clone", "--depth=1", (tmp_path / "origin").as_uri(), "shallow")
    assert derive_version(tmp_path / "shallow", "HEAD").startswith("1.2.0+")


def test_stamped_code_has_the_version_and_the_revision():
    code = (ROOT / VERSION_FILE).read_text()
    names = {}
    exec(stamp_version(code, "1.2.3", "1a2b3c4d"), names)
    assert (names["__version__"], names["__revision__"]) == ("1.2.3", "1a2b3c4d")
    assert names["__doc__"] in code


def test_checkout_with_unreleased_changes_has_a_development_version():
    changelog = (ROOT / "CHANGELOG.md").read_text()
    releases = re.findall(r"(?m)^(?:##|\|) (\S+) [-|] \d{4}-\d\d-\d\d\b", changelog)  # a heading or a table row
    suffix = DEVELOPMENT_SUFFIX if "\n## Unreleased\n" in changelog else ""
    assert __version__ == releases[0] + suffix


def test_deployment_files_name_the_last_release():
    chart = yaml.safe_load((ROOT / "config/helm/acme-manager/Chart.yaml").read_text())
    collection = yaml.safe_load((ROOT / "config/ansible/galaxy.yml").read_text())
    assert {chart["version"], chart["appVersion"], collection["version"]} == {LAST_RELEASE}
    for path in ("containers/compose.yaml", "kubernetes/acme-manager.yaml", "kubernetes/agent.yaml"):
        tags = re.findall(r"localhost/acme-manager[\w-]*:([\d.]+)", (ROOT / "config" / path).read_text())
        assert set(tags) == {LAST_RELEASE}, path


def test_commands_in_the_manual_work_with_the_images_of_any_build():
    commands = [block for page in pages() for block in blocks(page) if block.language == "bash"]
    assert not [block.page for block in commands if re.search(r"localhost/acme-manager[\w-]*:\d", block.text)]
