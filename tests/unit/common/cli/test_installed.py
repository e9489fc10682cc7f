"""Commands on a host with the package installed use the service's flags and variables by default."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import Mock

import attrs
import pytest

from acme_manager.agent.cli import main as agent
from acme_manager.agent.flags import AgentFlags
from acme_manager.common.cli import installed
from acme_manager.common.cli.installed import INSTALLED_CLIENT, INSTALLED_SERVER, InstalledPackageDefaults


@pytest.fixture(name="package")
def fixture_package(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> InstalledPackageDefaults:
    """Provide a package whose service has a flag and a variable. Commands run in an empty folder."""
    for name in ("etc", "here"):
        (tmp_path / name).mkdir()
    monkeypatch.chdir(tmp_path / "here")
    (tmp_path / "etc/client-config.yml").touch()
    (tmp_path / "etc/default").write_text("ACME_MANAGER_URL=https://acme.test/api/v1\nFLAGS='--client.pull-only'\n")
    files = {flag: tmp_path / "etc" / file.name for flag, file in INSTALLED_CLIENT.files.items()}
    return InstalledPackageDefaults(files, tmp_path / "etc/default", INSTALLED_CLIENT.opt_out_settings)


def test_command_uses_the_settings_of_the_service(package: InstalledPackageDefaults) -> None:
    environ = {"PATH": "/bin"}
    config, token = package.files.values()
    expected = ["--client.pull-only", f"--client.config-path={config}", f"--client.token-file={token}", "--json"]
    assert package.add_default_flags(["--json"], environ) == expected
    assert environ["ACME_MANAGER_URL"] == "https://acme.test/api/v1"
    named = ["-client.config-path", str(config)]
    assert package.add_default_flags(named, {}) == ["--client.pull-only", f"--client.token-file={token}", *named]


def test_quotes_and_dollars_are_read_like_systemd_does(package: InstalledPackageDefaults) -> None:
    flags = "FLAGS='--client.tls-ca-file=\"/etc/my ca/root.pem\" --client.pull-only'\n"
    for value in ("http://u:pa$WORD@proxy", '"http://u:pa\\$WORD@proxy"', "'http://u:pa$WORD@proxy'"):
        package.defaults_file.write_text(f"https_proxy={value}\n{flags}")
        environ = {"PATH": "/bin"}
        assert package.add_default_flags([], environ)[:2] == [
            "--client.tls-ca-file=/etc/my ca/root.pem",
            "--client.pull-only",
        ]
        assert environ["https_proxy"] == "http://u:pa$WORD@proxy"


def test_explicit_settings_take_precedence(package: InstalledPackageDefaults) -> None:
    for given in (
        ["--client.config-path=/other.yml"],
        ["-client.token-file", "x"],
        ["--client.manager-url=https://x"],
    ):
        assert package.add_default_flags(given, {}) == given
    for name in ("ACME_MANAGER_TOKEN", "ACME_MANAGER_URL", "CREDENTIALS_DIRECTORY"):
        assert package.add_default_flags(["--json"], {name: "x"}) == ["--json"]
    Path("client-config.yml").touch()
    assert package.add_default_flags([], {}) == []


def test_only_an_installed_agent_gets_the_defaults_in_the_configuration_directory(package, monkeypatch) -> None:
    client = attrs.evolve(INSTALLED_CLIENT, files=package.files, defaults_file=package.defaults_file)
    server = attrs.evolve(INSTALLED_SERVER, files=package.files, defaults_file=package.defaults_file)
    expected = client.add_default_flags([], {})
    monkeypatch.chdir(package.files["client.config-path"].parent)
    assert client.add_default_flags([], {}) == expected
    assert server.add_default_flags([], {}) == []
    package.defaults_file.unlink()
    assert client.add_default_flags([], {}) == []


def test_without_a_package_nothing_is_added(package: InstalledPackageDefaults) -> None:
    next(iter(package.files.values())).unlink()
    assert package.add_default_flags(["--json"], {}) == ["--json"]


def test_permission_error_is_not_reported_as_a_missing_file(
    package: InstalledPackageDefaults, monkeypatch: pytest.MonkeyPatch
) -> None:
    def denied(_path: Path, **_: object) -> None:
        raise PermissionError

    monkeypatch.setattr(Path, "stat", denied)
    monkeypatch.setattr(Path, "exists", lambda _: False)
    assert package.add_default_flags([], {})[0].startswith("--client.config-path=")


def test_variables_that_can_not_be_read_are_named_unless_systemd_has_passed_them_on(
    package: InstalledPackageDefaults, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    package.defaults_file.write_text("FLAGS='--client.pull-only")
    monkeypatch.delenv("FLAGS", raising=False)
    with pytest.raises(SystemExit, match="1"):
        package.parse_flags_with_defaults(AgentFlags, "acme-manager-client", [])
    assert capsys.readouterr().err == f"{package.defaults_file}: line 1: the value of FLAGS is missing its closing '\n"
    monkeypatch.setenv("FLAGS", "--client.pull-only")
    assert package.parse_flags_with_defaults(AgentFlags, "acme-manager-client", []).pull_only


def test_env_file_beside_the_config_is_used(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "here").mkdir()
    monkeypatch.chdir(tmp_path / "here")
    given = [f"--config-path={tmp_path / 'config.yml'}"]
    assert INSTALLED_SERVER.add_default_flags(given, {}) == given
    (tmp_path / ".env").touch()
    assert INSTALLED_SERVER.add_default_flags(given, {}) == [f"--env-config-path={tmp_path / '.env'}", *given]
    assert INSTALLED_SERVER.add_default_flags([*given, "--env-config-path=x"], {}) == [*given, "--env-config-path=x"]
    Path(".env").touch()  # what a server has read until now
    assert INSTALLED_SERVER.add_default_flags(given, {}) == given


def test_daemon_without_a_config_path_runs_like_the_service(
    package: InstalledPackageDefaults, monkeypatch: pytest.MonkeyPatch
) -> None:
    run = Mock()
    monkeypatch.setattr(agent, "_run_agent_or_command", run)
    monkeypatch.setattr(
        installed,
        "INSTALLED_CLIENT",
        attrs.evolve(INSTALLED_CLIENT, files=package.files, defaults_file=package.defaults_file),
    )
    config = str(package.files["client.config-path"])

    def start(*words: str) -> tuple[str, bool, str]:
        monkeypatch.setattr("os.environ", {})
        agent.main(words)
        flags = run.call_args.args[0]
        return flags.config_path, flags.pull_only, flags.listen_address

    assert start() == (config, True, "127.0.0.1:8990")
    assert start(f"--client.config-path={config}") == (config, False, ":8989")
    package.defaults_file.write_text("FLAGS=--server.listen-address=:9000\n")
    assert start() == (config, False, ":9000")
    Path("client-config.yml").touch()
    assert start() == ("client-config.yml", False, ":8989")
