from __future__ import annotations

import os
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from acme_manager.common import build
from acme_manager.common.build import AgentPackageRepository


def test_install_command_uses_lock_file_of_this_installation(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "prefix", str(tmp_path / "our venv"))
    monkeypatch.setattr(build, "_CONFIG_FOLDERS", (tmp_path / "checkout", tmp_path / "share"))
    (tmp_path / "share").mkdir()
    (tmp_path / "share/lego.lock").touch()
    assert (
        build.format_install_command("lego")
        == f"pip --python '{tmp_path}/our venv' install -r {tmp_path}/share/lego.lock"
    )
    pip = tmp_path / "our venv/bin/pip"
    pip.parent.mkdir(parents=True)
    pip.touch()
    assert build.format_install_command("lego") == f"'{pip}' install -r {tmp_path}/share/lego.lock"


def test_shipped_config_file_is_located(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    assert build.locate_shipped_config_file("vault-policy.hcl").read_text().startswith("#")
    (tmp_path / "usr/share").mkdir(parents=True)
    (tmp_path / "usr/share/vault-policy.hcl").touch()
    (tmp_path / "prefix").symlink_to("usr/share")
    monkeypatch.setattr(build, "_CONFIG_FOLDERS", (tmp_path / "checkout", tmp_path / "prefix"))
    assert build.locate_shipped_config_file("vault-policy.hcl") == tmp_path.resolve() / "usr/share/vault-policy.hcl"
    assert build.locate_shipped_config_file("other.yml") == Path("config/other.yml")


@pytest.mark.parametrize("part", ["lego", "lexicon", "embedded"])
def test_every_part_has_a_lock_file(part: str) -> None:
    *_, command, flag, lock = shlex.split(build.format_install_command(part))
    assert (command, flag) == ("install", "-r")
    assert Path(lock).is_absolute()
    assert Path(lock).name == f"{part}.lock"


def test_package_can_override_install_command(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(build, "_INSTALL_HINTS_FILE", tmp_path / "parts.json")
    (tmp_path / "parts.json").write_text('{"lego": "install its package"}')
    assert build.format_install_command("lego") == "install its package"


def test_a_release_knows_its_revision(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(build, "__revision__", "0123456789abcdef")
    assert build.get_build_info().revision == "0123456789abcdef"
    assert "revision: 0123456789abcdef)" in build.version_block("acme-manager-server")


@pytest.mark.skipif(shutil.which("git") is None, reason="needs git")
@pytest.mark.parametrize(("git_switch", "branch"), [(["-c", "feature"], "feature"), (["--detach"], build.UNKNOWN)])
def test_checkout_reports_its_commit_and_branch(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, git_switch: list[str], branch: str
) -> None:
    def git(*arguments: str) -> str:
        command = ["git", "-c", "user.name=Test", "-c", "user.email=test@example.com", *arguments]
        environment = {"PATH": os.environ["PATH"]}
        return subprocess.check_output(command, cwd=tmp_path, env=environment, text=True, timeout=60).strip()

    git("init", "--quiet")
    git("commit", "--quiet", "--allow-empty", "--message=First")
    git("switch", "--quiet", *git_switch)
    monkeypatch.setattr(build, "_CHECKOUT_ROOT", tmp_path)
    assert f"(branch: {branch}, revision: {git('rev-parse', 'HEAD')})" in build.version_block("acme-manager-server")


def test_revision_of_a_checkout_is_unknown_without_git(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / ".git").mkdir()
    monkeypatch.setattr(build, "_CHECKOUT_ROOT", tmp_path)
    monkeypatch.setenv("PATH", str(tmp_path))
    assert build.get_build_info() == build.BuildInfo()


def test_manual_page_is_located(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    assert build.locate_manual_page("certificates/dns-01.md").read_text().startswith("#")
    monkeypatch.setattr(build, "_MANUAL_FOLDERS", (tmp_path / "checkout", tmp_path))
    (tmp_path / "dns.md").touch()
    assert build.locate_manual_page("dns.md") == tmp_path / "dns.md"
    assert build.locate_manual_page("other.md") == Path("docs/other.md")


FILES = (
    "acme-manager-client_0.9.0_amd64.deb",
    "acme-manager-client_0.10.0_amd64.deb",
    "acme-manager-client_0.10.0_arm64.deb",
    "acme-manager-client-0.10.0-1.x86_64.rpm",
    "acme-manager-client-packages-0.10.0-1.x86_64.rpm",
    "acme-manager-server_0.11.0_amd64.deb",
)


def test_hosts_get_the_newest_package_of_their_kind(tmp_path: Path) -> None:
    for name in FILES:
        (tmp_path / name).touch()
    assert AgentPackageRepository(str(tmp_path)).find_newest_files() == {
        ("deb", "amd64"): "acme-manager-client_0.10.0_amd64.deb",
        ("deb", "arm64"): "acme-manager-client_0.10.0_arm64.deb",
        ("rpm", "x86_64"): "acme-manager-client-0.10.0-1.x86_64.rpm",
    }
