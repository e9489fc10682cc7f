"""Help, version, flag order, typos and error output of both programs."""

from __future__ import annotations

import os
import re
import shlex
import sys
import tty

import pytest

from acme_manager.agent.cli import main as agent
from acme_manager.agent.cli.commands import AGENT
from acme_manager.common.cli.commands import ParsedCommandLine, parse_command_line
from acme_manager.server.cli import main as server
from acme_manager.server.cli.commands import SERVER

READ_ONLY_SERVER_COMMANDS = {
    "backup-key",
    "help",
    "version",
    "storage status",
    "kubernetes-secret",
}  # never changes a Secret


def command_paths(command, names=()):
    yield names, command
    for subcommand in command.commands:
        yield from command_paths(subcommand, (*names, subcommand.name))


def run_until_exit(program, words, capsys):
    with pytest.raises(SystemExit) as exited:
        parse_command_line(program, words)
    return exited.value.code, *capsys.readouterr()


@pytest.mark.exhaustive
@pytest.mark.parametrize("program", [SERVER, AGENT], ids=["server", "agent"])
def test_every_command_has_its_own_help_with_valid_examples(program, capsys):
    for names, command in command_paths(program):
        code, text, errors = run_until_exit(program, [*names, "--help"], capsys)
        assert (code, errors) == (0, "")
        assert text.startswith(" ".join(("Usage:", program.name, *names)))
        assert command.summary in " ".join(text.split())
        assert run_until_exit(program, ["help", *names], capsys) == (0, text, "")
        assert run_until_exit(program, ["--h", *names], capsys) == (0, text, "")
        for name in (*command.shown_flags, *command.main_flags):
            assert re.search(rf"^  --{name}\s", text, re.MULTILINE), name
        for subcommand in command.commands:
            assert f"\n  {subcommand.name} " in text  # the install script looks for `setup` in this way
        assert command.examples
        if command.name != "help":
            for example in command.examples:
                parse_command_line(program, [*names, *shlex.split(example.partition(">")[0], comments=True)])


@pytest.mark.parametrize("program", [SERVER, AGENT], ids=["server", "agent"])
def test_examples_mean_the_same_with_a_single_dash(program):
    for names, command in command_paths(program):
        if command.name == "help":
            continue
        for example in command.examples:
            words = [*names, *shlex.split(example.partition(">")[0], comments=True)]
            expected = parse_command_line(program, words)
            parsed = parse_command_line(program, [re.sub("^--", "-", word) for word in words])
            assert (parsed.path, parsed.arguments) == (expected.path, expected.arguments)


@pytest.mark.parametrize(
    ("program", "words", "example", "main_flag", "other_flag"),
    [
        (SERVER, [], "init", "--dev", "--check-config-interval"),
        (AGENT, [], "sync", "--dry-run", "--client.cleanup-enabled"),
        (AGENT, ["setup"], "setup --stop-old-client", "--undo", "--copy-tls-options"),
    ],
)
def test_help_starts_with_examples_and_the_main_flags(program, words, example, main_flag, other_flag, capsys):
    text = run_until_exit(program, [*words, "--help"], capsys)[1]
    _usage, _description, examples, *_ = text.split("\n\n")
    assert f"\n  {program.name} {example} " in examples
    assert text.index(f"\n  {main_flag}\n") < text.index("\nOther flags") < text.index(f"\n  {other_flag}")


def test_install_script_finds_setup_in_the_help(capsys):
    assert "\n  setup " in run_until_exit(AGENT, ["-help"], capsys)[1]


def test_help_shows_the_flags_of_the_command_and_help_all_shows_the_rest(capsys):
    restore = run_until_exit(SERVER, ["restore", "--backup.interval=bad", "-h"], capsys)[1]
    assert "  --backup.identity-file string\n" in restore
    assert "--dns.list" not in restore
    assert "--ring.memberlist.join" not in run_until_exit(SERVER, ["--help"], capsys)[1]
    assert "--ring.memberlist.join" in run_until_exit(SERVER, ["--help-all"], capsys)[1]


@pytest.mark.parametrize("program", [server, agent])
def test_version_is_a_command_and_a_flag(program, capsys):
    assert program.main(["version"]) == 0
    printed = capsys.readouterr().out
    assert printed.startswith(f"{program.PROGRAM}, version ")
    assert program.main(["--version"]) == 0
    assert capsys.readouterr().out == printed


@pytest.mark.parametrize(
    ("program", "words", "command", "arguments"),
    [
        (AGENT, "--json status", "status", []),
        (AGENT, "--client.config-path list renew --yes status", "renew", ["status"]),
        (AGENT, "--client.config-path list", "", []),
        (AGENT, "--web-server nginx setup", "setup", []),
        (AGENT, "renew help", "renew", ["help"]),
        (SERVER, "--ring.instance-id init", "", []),
        (SERVER, "--issuer backup init", "init", []),
        (SERVER, "--storage embedded init", "init", []),
        (SERVER, "--new api-key anna", "api-key", ["anna"]),
        (
            SERVER,
            "--config-path c.yml storage --ring.instance-port 1 restore-snapshot status",
            "storage restore-snapshot",
            ["status"],
        ),
    ],
)
def test_flags_may_come_before_or_after_the_command(program, words, command, arguments):
    invocation = parse_command_line(program, words.split())
    assert invocation.title == f"{program.name} {command}".strip()
    assert invocation.arguments == arguments


@pytest.mark.parametrize(
    ("program", "words", "advice"),
    [
        (SERVER, "bakup file -typo", "did you mean 'acme-manager-server backup'?"),
        (SERVER, "status", "did you mean 'acme-manager-server storage status'?"),
        (SERVER, "config-check", "did you mean 'acme-manager-server --config-check'?"),
        (SERVER, "help restor", "did you mean 'acme-manager-server restore'?"),
        (SERVER, "xyzzy", "'acme-manager-server --help' lists the commands"),
        (SERVER, "storage snapshto", "did you mean 'acme-manager-server storage snapshot'?"),
        (SERVER, "storage", "COMMAND is missing; choose one of: status, create,"),
        (SERVER, "storage forget", "ADDRESS is missing; usage: acme-manager-server storage forget ADDRESS"),
        (SERVER, "-confg-path c.yml", "did you mean --config-path?"),
        (SERVER, "init -contcat a@example.com", "did you mean --contact?"),
        (SERVER, "join", "HOST is missing"),
        (AGENT, "-jsno status", "did you mean --json?"),
    ],
)
def test_a_typo_gets_one_line_with_advice(program, words, advice, capsys):
    code, output, errors = run_until_exit(program, words.split(), capsys)
    assert (code, output, errors.count("\n")) == (2, "", 1)
    assert advice in errors


def run_on_terminal(program, words):
    """Return the exit code, and everything that the program wrote to a pseudo-terminal."""
    reader, terminal = os.openpty()
    tty.setraw(terminal)
    with os.fdopen(terminal, "w", encoding="utf-8") as stream, pytest.MonkeyPatch.context() as patch:
        patch.setattr(sys, "stdout", stream)
        patch.setattr(sys, "stderr", stream)
        code = program.main(words)
        stream.write("\0")
        stream.flush()
        output = b""
        while not output.endswith(b"\0"):
            output += os.read(reader, 4096)
    os.close(reader)
    return code, output.decode().removesuffix("\0")


def test_errors_are_sentences_on_a_terminal_and_log_records_elsewhere(tmp_path, capsys):
    config = tmp_path / "config.yml"
    config.write_text("isuer: {}\n")
    words = [f"--config-path={config}"]
    code, output = run_on_terminal(server, words)
    assert code == 1
    assert f"Error in {config}: isuer: unknown key" in output
    assert "level=" not in output
    assert run_on_terminal(server, [*words, "--log.format=json"])[1].startswith('{"ts":')
    assert server.main(words) == 1
    assert capsys.readouterr().out.startswith("ts=")


def test_warnings_of_a_command_are_sentences_on_a_terminal(tmp_path):
    words = ["renew", f"--client.config-path={tmp_path}/none.yml", "--client.manager-token=secret"]
    code, output = run_on_terminal(agent, [*words, "--client.manager-url=ftp://127.0.0.1"])
    assert code == 1
    assert [line.partition(":")[0] for line in output.splitlines()] == ["Warning", "Error"]


@pytest.mark.parametrize(
    ("program", "words"),
    [(SERVER, "backup folder --backup.keep=30 --backup.keep=1"), (AGENT, "delete mail --dry-run --dry-run=false")],
)
def test_a_command_refuses_two_values_for_a_safeguard(program, words, capsys):
    code, _, errors = run_until_exit(program, words.split(), capsys)
    assert (code, "twice with different values" in errors) == (2, True)


@pytest.mark.parametrize(
    ("program", "command", "flag"),
    [(SERVER, [], "--config-path"), (SERVER, ["init"], "--server-domain"), (AGENT, [], "--client.manager-token")],
)
def test_an_overridden_flag_causes_a_warning_without_its_values(program, command, flag, capsys):
    parse_command_line(program, [f"{flag}=secret1", *command, flag, "secret2"])
    output, errors = capsys.readouterr()
    assert f"warning: {flag} was given twice" in errors
    assert (output, "secret" in errors) == ("", False)


def test_equal_values_and_lists_cause_no_warning(capsys):
    parse_command_line(SERVER, ["--cleanup", "--cleanup=true", "--backup.recipient=a", "--backup.recipient=b"])
    assert capsys.readouterr() == ("", "")


def test_every_server_command_that_changes_data_has_a_dry_run():
    without_dry_run = {
        " ".join(names)
        for names, command in command_paths(SERVER)
        if not command.commands
        and "dry-run" not in {flag.name for flag in ParsedCommandLine((SERVER, command), []).declared_flags}
    }
    assert without_dry_run <= READ_ONLY_SERVER_COMMANDS, "add --dry-run, or list the command as read-only"


def test_every_server_command_has_a_handler():
    """A command without a handler would start the server."""
    handled = {*server._MODULE_COMMANDS, *server._BACKUP_COMMANDS, "help", "version"}
    assert {command.name for command in SERVER.commands} == handled, "list the command's module in _MODULE_COMMANDS"
