"""The package maintainer scripts, run against fake folders and programs."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from scripts.packages.builder import AGENT, PROGRAMS, SERVER, Program, render_template_folder, replace_placeholders
from tests.unit.common.config.samples import CLEAN

PACKAGES = Path(__file__).parents[3] / "config/packages"
HOME = "files/program/usr/lib/@PACKAGE@"
SELINUX_SCRIPT = PACKAGES / "rpm/program/usr/lib/@PACKAGE@/set-up-selinux"
STUBS = ("systemctl", "systemd-sysusers", "chown", "semodule", "restorecon", "deb-systemd-helper", "deb-systemd-invoke")
STUB_ANSWERS = 'case "$*" in is-active*) echo "${STATE-active}" ;; *InvocationID*) echo 1234 ;; esac\n'


def run(script: str, program: Program, root: Path, *arguments: str, failing: str = "", status: int = 0) -> list[str]:
    """Run a script on a host whose files are in `root`. Returns the calls of programs that would change the system.

    Calls whose arguments match the shell pattern `failing` fail. The script must exit with `status`.
    """
    stubs, log = root / "stubs", root / "log"
    stubs.mkdir(exist_ok=True)
    failure = f'case "$*" in {failing}) exit 1; esac\n' if failing else ""
    for name in STUBS:
        (stubs / name).write_text(f'#!/bin/sh\necho {name} "$@" >>{log}\n{failure}{STUB_ANSWERS}')
        (stubs / name).chmod(0o755)
    log.write_text("")
    text = relocate_script(script, program, root)
    environ = {"PATH": f"{stubs}:{os.environ['PATH']}"}
    assert subprocess.run(["sh", "-c", text, "script", *arguments], env=environ, check=False).returncode == status
    return log.read_text().replace(str(root), "").splitlines()


def relocate_script(script: str, program: Program, root: Path) -> str:
    """Return a program's script for a host whose files are in `root`."""
    text = replace_placeholders(script, program.words)
    for folder in ("/etc/", "/usr/lib/", "/usr/bin/", "/usr/share/", "/var/lib/", "/run/"):
        text = text.replace(folder, f"{root}{folder}")
    return text


def of_rpm(section: str, program: Program = AGENT) -> str:
    """Return one script of a program's RPM."""
    spec = re.sub(
        r'(?s)%if "@PACKAGE@" == "([\w-]+)"\n(.*?)%endif\n',
        lambda block: block[2] if block[1] == program.package else "",
        (PACKAGES / "rpm/program/package.spec").read_text(),
    )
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
    for name in ("set-up", "set-up-selinux", "compile", "may-restart"):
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


def install_with_config(root: Path, program: Program, config: str) -> None:
    """Install a program's restart check with the real server, and stubs of the package's other scripts."""
    home = root / "usr/lib" / program.package
    for folder in (home / "bin", root / "run/systemd/system", root / "etc/acme-manager"):
        folder.mkdir(parents=True, exist_ok=True)
    (root / "etc/acme-manager/config.yml").write_text(config)
    scripts = {
        "set-up": "#!/bin/sh\n",
        "compile": "#!/bin/sh\n",
        "may-restart": relocate_script((PACKAGES / HOME / "may-restart").read_text(), program, root),
        f"bin/{program.package}": f'#!/bin/sh\nexec {Path(sys.prefix, "bin", SERVER.package)} "$@"\n',
    }
    for name, text in scripts.items():
        (home / name).write_text(text)
        (home / name).chmod(0o755)


def list_restarts(root: Path, program: Program, script: str, *arguments: str) -> list[str]:
    calls = run(script, program, root, *arguments)
    return [call for call in calls if call.endswith(f"restart {program.unit}.service")]


POSTINST = (PACKAGES / "debian/program/DEBIAN/postinst").read_text()
RESTARTING_SCRIPTS = {
    "deb upgrade": (POSTINST, "configure", "0.6.0"),
    "deb library": (POSTINST, "triggered"),
    "deb Python": (
        (PACKAGES / "debian/program/usr/share/python3/runtime.d/@PACKAGE@.rtupdate").read_text(),
        "post-rtupdate",
    ),
    "rpm upgrade": (of_rpm("transfiletriggerin -- /usr/lib/@PACKAGE@/lib/python3/site-packages", SERVER),),
    "rpm Python": (of_rpm("transfiletriggerpostun -- /usr/bin/python3.", SERVER),),
}
MISREAD_CONFIG = CLEAN.replace("secret_id: secret", "secret_id: ${SECRET_ID}")


@pytest.mark.exhaustive
@pytest.mark.parametrize("script", RESTARTING_SCRIPTS.values(), ids=RESTARTING_SCRIPTS)
def test_upgrade_keeps_a_server_running_whose_configuration_is_refused(
    script: tuple[str, ...], tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    install_with_config(tmp_path, SERVER, MISREAD_CONFIG)
    assert list_restarts(tmp_path, SERVER, *script) == []
    message = capfd.readouterr().err
    assert "was NOT restarted" in message
    assert "storage.vault.secret_id: is a placeholder" in message
    assert (tmp_path / "run/acme-manager.restart-pending").read_text() == "1234\n"
    install_with_config(tmp_path, AGENT, MISREAD_CONFIG)
    assert len(list_restarts(tmp_path, AGENT, *script)) == 1, "the server's file is not the agent's"


@pytest.mark.exhaustive
def test_upgrade_restarts_a_server_that_is_valid_or_has_failed(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    install_with_config(tmp_path, SERVER, CLEAN)
    assert len(list_restarts(tmp_path, SERVER, *RESTARTING_SCRIPTS["deb upgrade"])) == 1
    install_with_config(tmp_path, SERVER, MISREAD_CONFIG)
    assert len(list_restarts(tmp_path, SERVER, f"export STATE=failed\n{POSTINST}", "configure", "0.6.0")) == 1
    assert capfd.readouterr().err == ""


@pytest.fixture
def selinux_host(tmp_path: Path) -> Path:
    """A host with SELinux and the policy modules of both RPMs."""
    for folder in ("etc/selinux", "var/lib"):
        (tmp_path / folder).mkdir(parents=True)
    (tmp_path / "etc/selinux/config").touch()
    for program in PROGRAMS:
        render_template_folder(PACKAGES / "rpm" / program.package, tmp_path, program.words)
    return tmp_path


@pytest.mark.parametrize("program", PROGRAMS, ids=lambda program: program.role)
@pytest.mark.parametrize("installed_versions", ["1", "2"], ids=["installation", "upgrade"])
def test_an_rpm_sets_up_selinux_before_any_unit_starts(
    program: Program, installed_versions: str, tmp_path: Path
) -> None:
    render_template_folder(PACKAGES / "rpm/program", tmp_path, program.words)
    home = tmp_path / "usr/lib" / program.package
    (home / "set-up").symlink_to("/bin/true")
    (home / "set-up-selinux").write_text("#!/bin/sh\nsemodule; exit 1\n")  # keeps the shipped file's mode
    assert run(of_rpm("post", program), program, tmp_path, installed_versions)[0] == "semodule"


def test_selinux_modules_are_installed_before_the_files_are_relabeled(selinux_host: Path) -> None:
    assert run(SELINUX_SCRIPT.read_text(), SERVER, selinux_host) == [
        "semodule --priority=200 --install=/usr/share/acme-manager-server/acme-manager-server.cil",
        "restorecon -R /usr/lib/acme-manager-server/bin",
    ]
    assert run(SELINUX_SCRIPT.read_text(), AGENT, selinux_host) == [
        "semodule --priority=200 --install=/usr/share/acme-manager-client/acme-manager-client.cil"
        " --install=/usr/share/acme-manager-client/acme-manager-client-relay.cil",
        "restorecon -R /usr/lib/acme-manager-client/bin",
        "restorecon -R /var/lib/acme-manager-client",
    ]
    assert (selinux_host / "var/lib/acme-manager-client").stat().st_mode & 0o777 == 0o755


def test_a_rejected_port_rule_leaves_the_labels(selinux_host: Path, capfd: pytest.CaptureFixture[str]) -> None:
    assert run(SELINUX_SCRIPT.read_text(), AGENT, selinux_host, failing="*relay.cil*", status=1)[1:] == [
        "semodule --priority=200 --install=/usr/share/acme-manager-client/acme-manager-client.cil",
        "restorecon -R /usr/lib/acme-manager-client/bin",
        "restorecon -R /var/lib/acme-manager-client",
    ]
    assert "setsebool -P httpd_can_network_connect on" in capfd.readouterr().err


@pytest.mark.parametrize("program", PROGRAMS, ids=lambda program: program.role)
def test_rejected_labels_are_reported(program: Program, selinux_host: Path, capfd: pytest.CaptureFixture[str]) -> None:
    run(SELINUX_SCRIPT.read_text(), program, selinux_host, failing="*.cil", status=1)
    assert f"restart {program.unit}.service" in capfd.readouterr().err


@pytest.mark.parametrize("program", PROGRAMS, ids=lambda program: program.role)
def test_a_host_without_selinux_gets_no_module(program: Program, tmp_path: Path) -> None:
    assert run(SELINUX_SCRIPT.read_text(), program, tmp_path) == []
    assert run(of_rpm("postun", program), program, tmp_path, "0") == []


def test_removal_keeps_only_the_module_that_labels_remaining_certificates(selinux_host: Path) -> None:
    def list_removed_modules(program: Program, remaining_versions: str) -> list[str]:
        calls = run(of_rpm("postun", program), program, selinux_host, remaining_versions)
        return [call.removeprefix("semodule --priority=200 --remove=") for call in calls]

    certificate = selinux_host / "var/lib/acme-manager-client/site.crt"
    certificate.parent.mkdir()
    certificate.touch()
    assert list_removed_modules(SERVER, "1") == list_removed_modules(AGENT, "1") == []
    assert list_removed_modules(SERVER, "0") == ["acme-manager-server"]
    assert list_removed_modules(AGENT, "0") == ["acme-manager-client-relay"]
    certificate.unlink()
    assert list_removed_modules(AGENT, "0") == ["acme-manager-client-relay", "acme-manager-client"]
    assert not certificate.parent.exists()
