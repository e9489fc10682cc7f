from __future__ import annotations

import json
import os
import re
import resource
import shutil
import signal
import subprocess
import sys
from base64 import b64encode
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import ifaddr
import pytest
import trio

from acme_manager.common import plugin_runner
from acme_manager.common.config.model import Config, Flags
from acme_manager.common.errors import ConfigInvalid, StorageUnavailable, ValidationError
from acme_manager.server import app
from acme_manager.server.cli import main as server
from acme_manager.server.cli import offline as cleanup
from acme_manager.server.dev import run as dev_run
from tests.fakes.oidc import FixedClock
from tests.fakes.storage import MemoryStorage
from tests.unit.server.ring.network_adapters import adapter

CONFIG = """
common: {rootpath_account: /var/lib/acme-manager}
issuer: {le: {ca_dir_url: "https://ca.example/dir"}}
storage: {vault: {url: "https://vault", role_id: r, secret_id: s, secret_engine: e, certificate_prefix: c}}
"""


@pytest.fixture
def config(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    file = tmp_path / "config.yml"
    file.write_text(CONFIG)
    return file


class Served:
    """Stands in for the server itself."""

    def __init__(self, error: BaseException | None = None) -> None:
        self.error = error
        self.config: Config | None = None
        self.flags: Flags | None = None

    async def __call__(self, config: Config, flags: Flags) -> None:
        self.config, self.flags = config, flags
        if self.error is not None:
            async with trio.open_nursery():
                raise self.error


@pytest.fixture
def served(monkeypatch: pytest.MonkeyPatch) -> Served:
    stand_in = Served()
    monkeypatch.setattr(app, "run_server_until_signal", stand_in)
    return stand_in


def lines(capsys: pytest.CaptureFixture[str]) -> list[dict[str, Any]]:
    return [json.loads(line) for line in capsys.readouterr().out.splitlines()]


def test_the_server_gets_flags_configuration_and_variables(
    config: Path, served: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    (config.parent / ".env").write_text("FROM_FILE=1\nFROM_BOTH=file\n")
    monkeypatch.setenv("FROM_BOTH", "process")
    assert server.main(["--ring.instance-id=n1"]) == 0
    assert served.config is not None
    assert served.flags is not None
    assert served.flags.ring_instance_id == "n1"
    assert (served.config.environ["FROM_FILE"], served.config.environ["FROM_BOTH"]) == ("1", "process")
    assert "FROM_FILE" not in os.environ


def test_config_check_knows_providers_that_do_not_exist_but_the_server_starts(
    config: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Other issuers may work, and the last release started too."""
    config.write_text(CONFIG.replace('/dir"', '/dir", dns_challenge: cloudflair'))
    assert server.main(["--config-check"]) == 1
    assert capsys.readouterr().out == (
        "issuer.le.dns_challenge: DNS provider 'cloudflair' does not exist; did you mean 'cloudflare'? (line 3)\n"
    )
    monkeypatch.setattr(app, "run_server_until_signal", served := Served())
    assert server.main([]) == 0
    assert served.config is not None


@pytest.mark.parametrize(
    ("members", "seconds", "address"),
    [("[192.0.2.7, 192.0.2.8]", 3, "192.0.2.7"), ("[127.0.0.1, 127.0.0.2]", 0, "127.0.0.1"), ("[]", 0, "")],
)
def test_a_node_that_starts_before_the_network_waits_for_its_address(
    members: str, seconds: int, address: str, config: Path, served: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    here, waited = [adapter("lo", "127.0.0.1"), adapter("eth0", "169.254.7.7")], list[float]()

    def sleep(length: float) -> None:
        waited.append(length)
        if len(waited) == seconds:
            here[1] = adapter("eth0", "192.0.2.7")

    monkeypatch.setattr(ifaddr, "get_adapters", lambda: here)
    monkeypatch.setattr(server.time, "sleep", sleep)
    config.write_text(CONFIG.replace("common: {", f"common: {{ring_members: {members}, "))
    assert server.main([]) == 0
    assert served.flags is not None
    assert (len(waited), served.flags.ring_instance_addr) == (seconds, address)


@pytest.mark.parametrize("words", [[], ["--dev"]])
def test_the_server_may_open_as_many_files_as_in_our_systemd_unit(
    config: Path, served: Served, monkeypatch: pytest.MonkeyPatch, words: list[str]
) -> None:
    async def serve_dev(_flags: Flags) -> None: ...

    monkeypatch.setattr(dev_run, "run_dev_server", serve_dev)
    before = soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    try:
        resource.setrlimit(resource.RLIMIT_NOFILE, (min(soft, 1024), hard))
        assert server.main(words) == 0
        assert resource.getrlimit(resource.RLIMIT_NOFILE) == (min(hard, 65536), hard)
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, before)


def test_version_prints_the_block_and_reads_nothing(capsys: pytest.CaptureFixture[str]) -> None:
    assert server.main(["--version", "--config-path=/nonexistent"]) == 0
    first, *others = capsys.readouterr().out.splitlines()
    assert re.fullmatch(r"acme-manager-server, version \d+\.\d+\.\d+(\+dev)? \(branch: \S+, revision: \S+\)", first)
    assert [line.partition(":")[0].strip() for line in others] == [
        "build user", "build date", "python version", "platform", "tags",
    ]  # fmt: skip


def test_config_check_reports_a_valid_file(config: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert server.main(["--config-check", f"--config-path={config}"]) == 0
    assert capsys.readouterr().out == "config file is valid\n"


def test_config_check_warns_of_variables_that_may_be_set_on_another_host(
    config: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    config.write_text(CONFIG.replace('/dir"', '/dir", dns_challenge: cloudflare'))
    assert server.main(["--config-check"]) == 0
    output = capsys.readouterr()
    assert output.out == "config file is valid\n"
    assert output.err.startswith("warning: CLOUDFLARE_DNS_API_TOKEN: is not set in the server's environment")


def test_config_check_warns_of_storage_that_this_host_can_not_run(
    config: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    config.write_text(re.sub("vault: {.*?}", "embedded: {path: storage}", CONFIG))
    monkeypatch.setenv("ACME_MANAGER_STORAGE_SECRET", b64encode(bytes(32)).decode())
    monkeypatch.setattr("acme_manager.server.embedded_storage.program.find_spec", lambda _: None)
    monkeypatch.setattr("acme_manager.server.embedded_storage.program._SYSTEM_BINARY", "/nonexistent/bao")
    assert server.main(["--config-check"]) == 0
    output = capsys.readouterr()
    assert output.out == "config file is valid\n"
    assert "warning: storage.embedded: OpenBao is not installed" in output.err


def test_config_check_refuses_members_of_storage_without_this_node(
    config: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    config.write_text(re.sub("vault: {.*?}", "embedded: {path: storage, members: [192.0.2.1]}", CONFIG))
    monkeypatch.setenv("ACME_MANAGER_STORAGE_SECRET", b64encode(bytes(32)).decode())
    assert server.main(["--config-check", "--ring.instance-addr=127.0.0.1"]) == 1
    assert "storage.embedded.members: must include this node's address, 127.0.0.1" in capsys.readouterr().out


def test_config_check_starts_the_program_of_a_provider(
    config: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    copy = Path(shutil.copy(plugin_runner.locate_shipped_plugin("exec"), config.parent))
    monkeypatch.setattr(plugin_runner, "_PLUGIN_FOLDERS", (config.parent, *plugin_runner._PLUGIN_FOLDERS))
    monkeypatch.setenv("EXEC_PATH", "/usr/bin/true")
    config.write_text(CONFIG.replace('/dir"', '/dir", dns_challenge: exec'))
    assert server.main(["--config-check"]) == 0
    copy.chmod(0o644)
    capsys.readouterr()
    assert server.main(["--config-check"]) == 1
    output = capsys.readouterr().out
    refused = f"plugin 'exec' was not run: {copy} is not executable (chmod +x)"
    assert output == f"issuer.le.dns_challenge: {refused} (line 3)\n"


def test_config_check_names_a_file_that_can_t_be_read(capsys: pytest.CaptureFixture[str]) -> None:
    assert server.main(["--config-check", "--config-path=/nowhere/config.yml"]) == 1
    assert capsys.readouterr().out.startswith("/nowhere/config.yml: can't be read: No such file or directory; set")


def test_config_check_refuses_flags_with_which_a_server_does_not_start(
    config: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    bound, local = "--ring.memberlist.bind-addr=192.0.2.", "--server.listen-address=127.0.0.1:8989"
    refused = [
        ["--ring.join-members=https://10.0.0.1"],
        ["--ring.memberlist.tls-enabled"],
        [f"{bound}1", f"{bound}2"],
        [local, f"{bound}1", "--ring.join-members=192.0.2.2"],
        ["--server.proxy-protocol-from=proxy"],
        ["--server.tls-alpn-address=443"],
    ]
    for flags in refused:
        assert server.main(["--config-check", *flags]) == 1
        assert capsys.readouterr().out.startswith(f"{flags[0].partition('=')[0]}: ")
    assert server.main(["--config-check", local]) == 0
    config.write_text(CONFIG.replace("common: {", "common: {ring_members: ['https://10.0.0.1'], "))
    assert server.main(["--config-check"]) == 1
    assert "\ncommon.ring_members: " in capsys.readouterr().out


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("old", "new", "variables", "message"),
    [
        ("https://vault", "http://vault.example:8200", "", "must be an https URL"),
        ('dir"', 'dir", description: "${TEAM}"', "", "is a placeholder"),
        ("storage:", "dns_credentials: {lab: {provider: exec, env: {A: b}, owners: []}}\nstorage:", "", "is empty"),
        ("", "", "TOKEN=hidden$VALUE\n", "expands to nothing"),
        ("", "", "FIRST=1\nhidden value\n", "line 2: expected KEY=VALUE"),
        ("", "", "BAO_NAMESPACE=t\u00e9am\n", "printable ASCII"),
    ],
)
def test_server_refuses_at_startup_what_the_check_rejects(
    config: Path, served: Served, capsys: pytest.CaptureFixture[str], old: str, new: str, variables: str, message: str
) -> None:
    config.write_text(CONFIG.replace(old, new))
    (config.parent / ".env").write_text(variables)
    for arguments in ([], ["--config-check"], ["--config-check", "--config-check.lenient"]):
        assert server.main(arguments) == 1
        output = capsys.readouterr().out
        assert message in output
        assert "hidden" not in output
    assert served.config is None


def test_config_check_warns_where_no_administrator_can_log_in(config: Path, capsys: pytest.CaptureFixture[str]) -> None:
    key = f"{{hash: {'ab' * 32}, purpose: Anna"
    for keys, warned in (
        ("", True),
        (f"api_keys: [{key}}}],", False),
        (f"api_keys: [{key}, read_only: true}}],", True),
    ):
        config.write_text(CONFIG.replace("common: {", f"common: {{{keys} "))
        assert server.main(["--config-check"]) == 0
        assert ("nobody can log in as an administrator" in capsys.readouterr().err) is warned


def test_config_check_loads_tls_files_and_reports_missing_tls(config: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert server.main(["--config-check"]) == 0
    assert "warning: tls: is missing: anyone on the network path can read tokens" in capsys.readouterr().err
    config.write_text(f"{CONFIG}\ntls: {{cert_file: {config}, key_file: {config}}}\n")
    assert server.main(["--config-check"]) == 1
    assert capsys.readouterr().out.startswith(f"tls.cert_file: '{config}' contains no certificate in PEM, DER")


def test_reload_fails_only_for_errors_that_the_server_rejects(config: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert server.main(["--config-check", "--config-check.lenient", "--env-config-path=/nowhere/variables"]) == 0
    assert "warning: /nowhere/variables: does not exist" in capsys.readouterr().err
    config.write_text(CONFIG.replace('dir"', 'dir", ca_bundle: /nowhere/ca.pem'))
    assert server.main(["--config-check", "--config-check.lenient"]) == 1
    assert "issuer.le.ca_bundle" in capsys.readouterr().out


def test_a_reload_does_not_fail_for_credentials_that_systemd_shows_only_the_server(
    config: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    hidden = tmp_path / "credentials"
    monkeypatch.setenv("CREDENTIALS_DIRECTORY", str(hidden))
    for more, code in ((f"ca_bundle: {hidden}/ca.pem", 0), (f"ca_bundle: {hidden}/ca.pem, ca_bundel: x", 1)):
        config.write_text(CONFIG.replace('dir"', f'dir", {more}'))
        assert server.main(["--config-check", "--config-check.lenient"]) == code
    hidden.mkdir()
    config.write_text(CONFIG.replace('dir"', f'dir", ca_bundle: {hidden}/ca.pem'))
    assert server.main(["--config-check", "--config-check.lenient"]) == 1


def test_config_check_prints_one_error_per_line(config: Path, capsys: pytest.CaptureFixture[str]) -> None:
    config.write_text(CONFIG.replace("https://ca", "http://ca").replace("role_id", "rol_id"))
    assert server.main(["--config-check"]) == 1
    assert capsys.readouterr().out.splitlines() == [
        "issuer.le.ca_dir_url: must be an https URL; plain http is only allowed for loopback addresses (line 3)",
        "storage.vault.role_id: is missing: the role ID of the AppRole (line 4)",
        "storage.vault.rol_id: unknown key; did you mean 'role_id'? (line 4)",
    ]


def test_config_check_without_storage_names_both_kinds(config: Path, capsys: pytest.CaptureFixture[str]) -> None:
    config.write_text(CONFIG.partition("storage:")[0])
    assert server.main(["--config-check"]) == 1
    (error,) = capsys.readouterr().out.splitlines()
    assert error.startswith("storage: needs the section 'embedded', with a secret_file, or 'vault'")


def test_start_with_an_invalid_config_logs_every_error_and_exits_with_1(
    config: Path, served: Served, capsys: pytest.CaptureFixture[str]
) -> None:
    config.write_text(CONFIG.replace("https://ca", "http://ca").replace("role_id", "rol_id"))
    assert server.main(["--log.format=json"]) == 1
    assert [line["where"] for line in lines(capsys)] == [
        "issuer.le.ca_dir_url",
        "storage.vault.role_id",
        "storage.vault.rol_id",
    ]
    assert served.config is None


def test_unreadable_env_file_is_logged_at_startup(
    config: Path, served: Served, capsys: pytest.CaptureFixture[str]
) -> None:
    (config.parent / ".env").mkdir()
    assert server.main(["--log.format=json"]) == 0
    (line,) = lines(capsys)
    assert (line["level"], line["path"]) == ("error", ".env")
    assert served.config is not None


def test_missing_env_file_is_ignored(config: Path, served: Served, capsys: pytest.CaptureFixture[str]) -> None:
    assert server.main([]) == 0
    assert capsys.readouterr().out == ""
    assert server.main(["--log.level=debug", "--log.format=json"]) == 0
    (line,) = lines(capsys)
    assert line["level"] == "debug"


def test_an_accepted_plugin_without_checksum_is_warned_of(
    config: Path, served: Served, capsys: pytest.CaptureFixture[str]
) -> None:
    plugin = config.parent / "plugin"
    plugin.write_text("#!/bin/sh\n")
    plugin.chmod(0o755)
    config.write_text(CONFIG.replace("common: {", f"common: {{plugins: [{{name: p, path: {plugin}}}], "))
    assert server.main([]) == 1
    capsys.readouterr()
    assert server.main(["--allow-unverified-plugins", "--log.format=json"]) == 0
    (line,) = lines(capsys)
    assert (line["level"], line["plugin"]) == ("warn", "p")


def test_expected_error_is_logged_without_a_traceback(
    config: Path, served: Served, capsys: pytest.CaptureFixture[str]
) -> None:
    served.error = StorageUnavailable("https://vault does not answer")
    assert server.main(["--log.format=json"]) == 1
    (line,) = lines(capsys)
    assert (line["level"], line["err"]) == ("error", "https://vault does not answer")
    assert "exception" not in line


def test_unexpected_error_is_logged_with_a_traceback(
    config: Path, served: Served, capsys: pytest.CaptureFixture[str]
) -> None:
    served.error = ExceptionGroup("inner", [ZeroDivisionError("by zero"), OSError("disk")])
    assert server.main(["--log.format=json"]) == 1
    (line,) = lines(capsys)
    assert line["err"] == "ZeroDivisionError: by zero; OSError: disk"
    assert "Traceback" in line["exception"]


def test_config_rejected_by_a_component_is_reported_as_a_config_error(
    config: Path, served: Served, capsys: pytest.CaptureFixture[str]
) -> None:
    served.error = ConfigInvalid("command line", [ValidationError("--server.listen-address", "is taken")])
    assert server.main(["--log.format=json"]) == 1
    (line,) = lines(capsys)
    assert (line["source"], line["where"], line["err"]) == ("command line", "--server.listen-address", "is taken")


@pytest.mark.parametrize(
    ("source", "code"), [("/etc/acme-manager/config.yml", 78), ("/etc/acme-manager/.env", 78), ("command line", 1)]
)
def test_systemd_learns_from_the_exit_code_that_a_restart_does_not_help(
    config: Path, served: Served, monkeypatch: pytest.MonkeyPatch, source: str, code: int
) -> None:
    """A missing address may appear later, but an invalid file must be corrected."""
    served.error = ConfigInvalid(source, [ValidationError("", "is wrong")])
    assert server.main([]) == 1
    monkeypatch.setenv("NOTIFY_SOCKET", "/run/systemd/notify")
    assert server.main([]) == code
    served.error = StorageUnavailable("https://vault does not answer")
    assert server.main([]) == 1


def test_an_interrupt_ends_quietly_with_130(config: Path, served: Served, capsys: pytest.CaptureFixture[str]) -> None:
    served.error = KeyboardInterrupt()
    assert server.main([]) == 130
    assert capsys.readouterr().out == ""


def test_development_mode_needs_no_configuration(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    started: list[Flags] = []

    async def serve_dev(flags: Flags) -> None:
        started.append(flags)

    monkeypatch.setattr(dev_run, "run_dev_server", serve_dev)
    monkeypatch.chdir(tmp_path)
    assert server.main(["--dev", "--dev.data=/somewhere"]) == 0
    assert started[0].dev_data == "/somewhere"


def test_an_account_is_rolled_over_only_at_an_issuer_that_is_configured(
    config: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cleanup, "open_storage", lambda *_: nullcontext(MemoryStorage(FixedClock())))
    assert server.main(["--account.rollover=other", "--log.format=json"]) == 1
    (line,) = lines(capsys)
    assert (line["where"], line["err"]) == ("--account.rollover", "must be an ACME issuer, not 'other'")


def test_an_account_is_rolled_over_instead_of_serving(
    config: Path, served: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    rolled: list[str] = []

    async def roll_over(config: Config, flags: Flags, name: str) -> None:
        rolled.append(name)

    monkeypatch.setattr(cleanup, "roll_over", roll_over)
    assert server.main(["--account.rollover", "le"]) == 0
    assert rolled == ["le"]
    assert served.config is None


def test_cleanup_preview_is_shown_instead_of_serving(
    config: Path, served: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    previews: list[str] = []

    async def show_cleanup(config: Config, flags: Flags, _requested: bool) -> None:
        previews.append(config.vault.certificate_prefix)

    monkeypatch.setattr(cleanup, "show_cleanup", show_cleanup)
    assert server.main(["--cleanup.dry-run"]) == 0
    assert previews == ["c"]
    assert served.config is None


@pytest.mark.parametrize(("command", "function"), [("backup", "write_backup"), ("restore", "restore_backup")])
def test_a_command_gets_its_file_and_the_usual_flags(
    command: str, function: str, config: Path, monkeypatch: pytest.MonkeyPatch, served: Served
) -> None:
    called: list[tuple[str, str]] = []

    async def stand_in(config: Config, flags: Flags, file: Path) -> None:
        called.append((config.vault.certificate_prefix, str(file)))

    monkeypatch.setattr(f"acme_manager.server.cli.data.{command}.{function}", stand_in)
    assert server.main([command, "b.age", "--config-path", str(config)]) == 0
    assert server.main(["--config-path", str(config), command, "--dry-run", "b.age"]) == 0
    assert called == [("c", "b.age")] * 2
    assert served.config is None


@pytest.mark.parametrize("target", ["missing/", "missing/.", "config.yml/"])
def test_backup_refuses_a_missing_directory(target, config, capfd):
    assert server.main(["backup", f"{config.parent}/{target}", "--config-path", str(config)]) == 1
    assert "there is no directory" in capfd.readouterr().err


@pytest.mark.parametrize(
    ("words", "expected_message"),
    [
        (["backup"], "FILE is missing; usage: acme-manager-server backup FILE"),
        (["restore", "a", "b"], "unexpected argument 'b'; usage: acme-manager-server restore FILE"),
        (["back-up", "a"], "did you mean 'acme-manager-server backup'?"),
    ],
)
def test_invalid_command_exits_with_2(
    words: list[str], expected_message: str, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit) as ended:
        server.main(words)
    assert (ended.value.code, expected_message in capsys.readouterr().err) == (2, True)


@pytest.mark.parametrize("command", ["backup", "restore"])
def test_a_missing_or_wrong_key_is_named_before_storage_is_asked(
    command: str, config: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    for flag, message in {
        ("backup", ""): "--backup.recipient",
        ("backup", "--backup.recipient=AGE-SECRET-KEY-1"): "must be a public key",
        ("restore", ""): "--backup.identity-file",
        ("restore", "--backup.identity-file=nowhere"): "No such file",
        ("restore", "--backup.passphrase-file=nowhere"): "--backup.passphrase-file",
    }.items():
        if flag[0] == command:
            assert server.main([command, "b.age", *filter(None, flag[1:])]) == 1
            output = capsys.readouterr()
            assert message in output.err
            assert "AGE-SECRET" not in output.err + output.out


def test_extra_argument_exits_with_2() -> None:
    with pytest.raises(SystemExit) as ended:
        server.main(["--cleanup", "true"])
    assert ended.value.code == 2


@pytest.mark.exhaustive
def test_package_runs_as_a_module(config: Path) -> None:
    done = subprocess.run(
        [sys.executable, "-m", "acme_manager", "--config-check", f"--config-path={config}"],
        capture_output=True, text=True, timeout=120, check=False,
    )  # fmt: skip
    assert (done.returncode, done.stdout) == (0, "config file is valid\n")


@pytest.mark.exhaustive
def test_an_interrupt_while_the_configuration_is_read_ends_with_130(tmp_path: Path) -> None:
    fifo = tmp_path / "config.yml"
    os.mkfifo(fifo)
    command = [sys.executable, "-m", "acme_manager", f"--config-path={fifo}"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as process:
        # Opening the FIFO returns when the program has opened it for reading. Closing the FIFO ends that read:
        # Python handles a signal that arrives just before a blocking read only after the read.
        with fifo.open("wb"):
            process.send_signal(signal.SIGINT)
        stdout, stderr = process.communicate(timeout=120)
    assert (process.returncode, stdout, stderr) == (130, b"", b"")


@pytest.mark.parametrize("arguments", [[], ["--dev"], ["init"], ["join", "CODE"], ["restore", "backup.age"]])
@pytest.mark.parametrize(("notify_socket", "exit_code"), [("", 1), ("/run/missing", 78)])
def test_no_node_starts_or_is_set_up_in_fips_mode(config, monkeypatch, capsys, arguments, notify_socket, exit_code):
    def openssl_blake2b(string=b"", *, usedforsecurity=True):
        """Has the signature of `hashlib.blake2b` in Red Hat's Python in FIPS mode."""
        raise ValueError("unsupported")

    monkeypatch.setattr("hashlib.blake2b", openssl_blake2b)
    monkeypatch.setenv("NOTIFY_SOCKET", notify_socket)
    assert server.main(arguments) == exit_code
    assert "can't run in FIPS mode" in capsys.readouterr().err
    assert list(config.parent.iterdir()) == [config]
    assert server.main(["version"]) == 0
