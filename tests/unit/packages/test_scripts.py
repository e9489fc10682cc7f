"""The package maintainer scripts, run against fake folders and programs."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

import pytest

from scripts.packages.builder import PROGRAMS, Program, replace_placeholders

PACKAGES = Path(__file__).parents[3] / "config/packages"
HOME = "files/program/usr/lib/@PACKAGE@"
STUBS = ("systemctl", "systemd-sysusers", "chown", "semodule", "restorecon")


def run(script: str, program: Program, root: Path, *arguments: str) -> list[str]:
    """Run a script on a host whose files are in `root`. Returns the calls of programs that would change the system."""
    stubs, log = root / "stubs", root / "log"
    stubs.mkdir(exist_ok=True)
    for name in STUBS:
        (stubs / name).write_text(f'#!/bin/sh\necho {name} "$@" >>{log}\n')
        (stubs / name).chmod(0o755)
    log.write_text("")
    text = replace_placeholders(script, program.words)
    for folder in ("/etc/", "/usr/lib/", "/usr/bin/", "/run/"):
        text = text.replace(folder, f"{root}{folder}")
    environ = {"PATH": f"{stubs}:{os.environ['PATH']}"}
    subprocess.run(["sh", "-c", text, "script", *arguments], env=environ, check=True)
    return log.read_text().splitlines()


def of_rpm(section: str) -> str:
    """Return one script of our RPMs."""
    spec = (PACKAGES / "rpm/program/package.spec").read_text()
    return spec.partition(f"\n%{section}\n")[2].partition("\n%")[0]


@pytest.mark.parametrize("program", PROGRAMS, ids=lambda program: program.role)
def test_new_installation_prints_the_next_steps_and_protects_the_config(
    program: Program, tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    script, folder = (PACKAGES / HOME / "set-up").read_text(), tmp_path / "etc/acme-manager"
    if program.units[0] == "acme-manager.service":
        (users := tmp_path / "usr/lib/sysusers.d").mkdir(parents=True)
        (users / "acme-manager.conf").touch()
    run(script, program, tmp_path, "new")
    assert capfd.readouterr().out.startswith("To set up this ")
    shared = 0o2000 if program.unit == "acme-manager" else 0  # the server can read what root copies there
    assert folder.stat().st_mode & 0o7777 == 0o750 | shared
    (folder / "token").touch()
    folder.chmod(0o755)
    run(script, program, tmp_path, "")
    assert capfd.readouterr().out == ""
    assert folder.stat().st_mode & 0o777 == 0o755


@pytest.mark.parametrize(
    ("system", "others", "chosen"),
    [
        ("python3.13", ("python3.12",), "python3.13"),
        ("python3.9", ("python3.12",), "python3.12"),
        ("python3.15", ("python3.14",), "python3.14"),
        ("python3.10", (), "python3"),
    ],
)
def test_a_program_uses_a_python_that_its_libraries_are_for(
    tmp_path: Path, system: str, others: tuple[str, ...], chosen: str
) -> None:
    program = PROGRAMS[1]
    home, programs = tmp_path / "usr/lib" / program.package, tmp_path / "usr/bin"
    (home / "bin").mkdir(parents=True)
    (home / "lib").mkdir()
    programs.mkdir()
    for version in range(11, 15):
        (home / f"lib/python3.{version}").mkdir()
    for name in (system, *others):
        (programs / name).write_text("#!/bin/sh\n")
        (programs / name).chmod(0o755)
    (programs / "python3").symlink_to(system)
    (home / "bin/python3").symlink_to(programs / "python3")
    run((PACKAGES / HOME / "compile").read_text(), program, tmp_path)
    assert (home / "bin/python3").readlink() == programs / chosen


def test_an_upgrade_with_rpm_neither_stops_nor_disables_nor_enables_a_service(tmp_path: Path) -> None:
    """rpm runs the old package's scripts after the new package's, and passes the number of remaining packages."""
    program = PROGRAMS[1]
    (tmp_path / "run/systemd/system").mkdir(parents=True)
    home = tmp_path / "usr/lib" / program.package
    home.mkdir(parents=True)
    for name in ("set-up", "compile"):
        (home / name).write_text("#!/bin/sh\n")
        (home / name).chmod(0o755)
    trigger = "transfiletriggerin -- /usr/lib/@PACKAGE@/lib/python3/site-packages"
    sections = (("pre", "2"), ("post", "2"), ("preun", "1"), ("postun", "1"), ("posttrans", "1"), (trigger, "1"))
    calls = [call for section, left in sections for call in run(of_rpm(section), program, tmp_path, left)]
    assert calls == [
        "systemctl daemon-reload",
        "systemctl daemon-reload",
        "systemctl try-restart acme-manager-client.service",
    ]
    assert "systemctl preset acme-manager-client.service" in run(of_rpm("post"), program, tmp_path, "1")
    assert not any("relay" in call for call in run(of_rpm("post"), program, tmp_path, "1"))
    removal = run(of_rpm("preun"), program, tmp_path, "0")
    for suffix in (".service", "-relay.socket", "-relay-public.socket"):
        assert f"systemctl disable --now acme-manager-client{suffix}" in removal
    assert "systemctl stop acme-manager-client-relay.service" in removal
