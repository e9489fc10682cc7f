"""The help, the examples and the imports of `acme-manager`."""

from __future__ import annotations

import re
import shlex
import subprocess
import sys
from pathlib import Path

import click
import pytest

from acme_manager import admin_cli
from acme_manager.admin_cli.commands.local.shell import render_completion_script
from acme_manager.admin_cli.main import PROGRAM_NAME, root
from acme_manager.admin_cli.parsing.command import GlobalOption, get_summary
from scripts.generators.admin_cli_reference import describe_command, walk_commands
from tests.support.admin_cli import parse_without_running, run_cli
from tests.support.program import WAIT_TIMEOUT_SECONDS

COMMANDS = [describe_command(context) for context in walk_commands()]


def list_invocations(script: str) -> list[list[str]]:
    """Return the arguments of each `acme-manager` in shell commands, up to a pipe or a redirection."""
    invocations = []
    for line in script.splitlines():
        words = shlex.split(line, comments=True)
        if PROGRAM_NAME in words and "--help" not in words:
            arguments = words[words.index(PROGRAM_NAME) + 1 :]
            end = next((index for index, word in enumerate(arguments) if word[0] in "|>&"), len(arguments))
            invocations.append(arguments[:end])
    return invocations


@pytest.mark.exhaustive
def test_every_help_has_an_example_of_its_command_and_all_examples_parse():
    assert len(COMMANDS) > 100
    for command in COMMANDS:
        titles = [parse_without_running(arguments) for arguments in list_invocations(command.examples)]
        assert any(title.startswith(command.title) for title in titles), command.title
        assert all(command.options.values()), command.title


@pytest.mark.exhaustive
def test_every_help_lists_only_options_as_options():
    for context in walk_commands():
        section = context.get_help().partition("\nOptions:\n")[2].partition("\n\n")[0]
        terms = re.findall(r"(?m)^  (\S+)", section)
        assert terms, context.command_path
        assert all(term.startswith("-") for term in terms), context.command_path


def test_every_summary_is_a_sentence():
    for context in walk_commands():
        assert get_summary(context.command).endswith("."), context.command_path


@pytest.mark.exhaustive
def test_no_command_ignores_a_repeated_option():
    for context in walk_commands():
        for option in context.command.params:
            takes_one_value = isinstance(option, click.Option) and not (option.multiple or option.is_flag)
            if takes_one_value and not isinstance(option, GlobalOption):
                arguments = [*context.command_path.split()[1:], option.opts[0], "1", option.opts[-1], "2"]
                with pytest.raises(click.UsageError, match="can be given only once"):
                    parse_without_running(arguments)
    assert parse_without_running(["diff", "-f", "a.yml", "--file=a.yml", "--timeout=1", "--timeout=2"])


def test_commands_that_messages_recommend_exist():
    titles = {command.title for command in COMMANDS}
    groups = {command.title for command in COMMANDS if command.is_group}
    sources = "".join(file.read_text() for file in Path(admin_cli.__file__).parent.rglob("*.py"))
    mentions = re.findall(r"(?:'|: )(acme-manager [a-z-]+)( [a-z][a-z-]*)?", sources)
    assert len(mentions) > 30
    for top_level, subcommand in mentions:
        assert (top_level + subcommand if top_level in groups else top_level) in titles


def test_no_option_takes_a_secret():
    options = {option.split()[0] for command in COMMANDS for option in command.options}
    secret_options = {option for option in options if re.search("secret|password|api-key|url", option)}
    assert secret_options
    assert all(re.search("-(file|dir)$|print", option) for option in secret_options), secret_options


async def test_help_and_typing_errors_need_no_server():
    assert "-o www.pfx" in (await run_cli("help", "certificate", "download")).stdout
    typo = await run_cli("certifcate")
    assert (typo.exit_code, "Did you mean 'certificate'?" in typo.stderr) == (2, True)
    without_login = await run_cli("certificate", "list")
    assert (without_login.exit_code, "acme-manager login URL" in without_login.stderr) == (3, True)


@pytest.mark.parametrize(
    ("words", "expected"), [("cert", "certificate"), ("certificate download x --part pk", "pkcs12")]
)
async def test_shell_completion(words, expected):
    environ = {
        "_ACME_MANAGER_COMPLETE": "bash_complete",
        "COMP_WORDS": f"acme-manager {words}",
        "COMP_CWORD": str(len(words.split())),
    }
    assert (await run_cli(environ=environ)).stdout.split() == [f"plain,{expected}"]


@pytest.mark.exhaustive
def test_certificate_list_loads_no_slow_library():
    code = (
        "import sys; from acme_manager.admin_cli.main import main; main(['certificate', 'list']); print(*sys.modules)"
    )
    environ = {"ACME_MANAGER_CONFIG_DIR": "/nonexistent"}
    done = subprocess.run(
        [sys.executable, "-c", code], capture_output=True, env=environ, timeout=WAIT_TIMEOUT_SECONDS, check=True
    )
    modules = set(done.stdout.decode().split())
    assert "acme_manager.admin_cli.commands.certificates.certificate" in modules
    assert modules & {"rich", "httpx", "yaml", "cryptography", "urllib.request"} == set()


@pytest.mark.parametrize("shell", ["bash", "zsh", "fish", "powershell"])
def test_completion_script_exists_for_each_shell(shell: str) -> None:
    assert "_ACME_MANAGER_COMPLETE" in render_completion_script(shell, root)
