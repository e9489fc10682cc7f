"""Every command that advice prints is accepted by the parser of its program."""

from __future__ import annotations

import ast
import re
import shlex
from collections.abc import Iterator
from pathlib import Path

import click
import pytest

import acme_manager
from acme_manager.agent.cli.commands import AGENT
from acme_manager.agent.setup.installation.service_lookup import SERVICE_COMMAND
from acme_manager.common.cli.commands import parse_command_line
from acme_manager.domain.alerts.advice import AdviceStep
from acme_manager.domain.alerts.runbook import load_runbook_entries
from acme_manager.server.cli.commands import SERVER
from tests.support.admin_cli import parse_without_running

PROGRAMS = {program.name: program for program in (SERVER, AGENT)}
OTHER_PROGRAMS = {"systemctl", "journalctl", "timedatectl", "vault", "openssl", "./easyrsa"}
PLACEHOLDER_VALUES = {"FILE": __file__, "DIR": ".", "TIME": "2026-01-01", "DURATION": "30d"}
COMPUTED = "COMPUTED"
PROGRAM = "acme-manager(?:-server|-client)?"
COMMAND_PATTERNS = [
    re.compile(rf"`(?:sudo )?({PROGRAM} [^`]+)`"),
    re.compile(rf"'(?:sudo )?({PROGRAM} [^']+)'"),
    re.compile(rf'"(?:sudo )?({PROGRAM} [^"]+)"'),
    # Without quotes. A colon follows the name of the command that reports a usage error.
    re.compile(rf"(?:^|: |  |[Rr]un )(?:sudo )?({PROGRAM} (?![\w -]+: ).+?)(?:[.,;] |  |\.?$)", re.MULTILINE),
]
COMMAND_BUILDERS = {
    "format_command": "acme-manager",
    "_format_command": "acme-manager",
    "format_certificate_command": "acme-manager certificate",
}
# Only a command's own test knows a computed subcommand or flag.
COMPUTED_SYNTAX = re.compile(rf"^\S+ (alert |certificate |team )?{COMPUTED}|--{COMPUTED}")
NOT_ADVICE = {
    f"acme-manager invitation {COMPUTED}",  # the input of a hash
    "acme-manager certificate request",  # named in a help text
    "acme-manager-client service",  # these four are titles
    "acme-manager-server join",
    "acme-manager-server kubernetes-secret",
    "acme-manager-server storage",
}
COMMAND_OR_PAGE = re.compile(r"`(acme-manager|systemctl|journalctl|vault )|[Tt]he [A-Z]\w+( \w+)? page")


def is_accepted(command: str) -> bool:
    program, *arguments = (PLACEHOLDER_VALUES.get(word, word) for word in shlex.split(command.removeprefix("sudo ")))
    try:
        if program == "acme-manager":
            parse_without_running(arguments)
        elif program not in OTHER_PROGRAMS:
            parse_command_line(PROGRAMS[program], arguments)
    except click.exceptions.Exit:  # --help
        return True
    except (click.UsageError, SystemExit):
        return False
    return True


def list_runbook_steps() -> list[AdviceStep]:
    entries = load_runbook_entries().values()
    steps = [step for entry in entries for step in entry.alert_steps + entry.user_steps + entry.more_steps]
    return steps + [step for entry in entries for case in entry.cases.values() for step in case.steps]


def render_text(node: ast.AST) -> str:
    """Return a string literal or an f-string, with a placeholder for each computed part."""
    if isinstance(node, ast.JoinedStr):
        return "".join(map(render_text, node.values))
    if isinstance(node, ast.FormattedValue) and ast.unparse(node.value) == "SERVICE_COMMAND":
        return SERVICE_COMMAND
    return str(node.value) if isinstance(node, ast.Constant) else COMPUTED


def iter_commands_in_code(node: ast.AST) -> Iterator[str]:
    """Yield the commands of steps, of `format_command` and of messages, but not of docstrings."""
    match node:
        case ast.Expr(ast.Constant()) | ast.keyword("examples"):  # test_help.py parses the examples
            return
        case ast.Constant(str()) | ast.JoinedStr():
            text = re.sub(r"\{\w*\}", COMPUTED, render_text(node))
            text = re.sub(rf"(?<=[a-z]){COMPUTED}", "", text)  # a suffix with optional flags
            for pattern in COMMAND_PATTERNS:
                yield from pattern.findall(text)
            for part in ast.iter_child_nodes(node):
                if isinstance(part, ast.FormattedValue):
                    yield from iter_commands_in_code(part)
            return
        case ast.Call(ast.Name("AdviceStep"), arguments, keywords):
            values = arguments[2:3] + [keyword.value for keyword in keywords if keyword.arg == "command"]
            yield from (value.value for value in values if isinstance(value, ast.Constant))
        case ast.Call(ast.Name(name), [ast.Constant(), *_] as arguments) if name in COMMAND_BUILDERS:
            words = [render_text(argument) for argument in arguments]
            if any(isinstance(argument, ast.Starred) for argument in arguments):  # any number of words
                words.append("--help")
            yield f"{COMMAND_BUILDERS[name]} {shlex.join(words)}"
    for child in ast.iter_child_nodes(node):
        yield from iter_commands_in_code(child)


@pytest.mark.parametrize(
    "command", ["acme-manager host remove", "acme-manager-server storage ca-import", "acme-manager-client --unknown"]
)
def test_incomplete_or_unknown_command_is_not_accepted(command):
    assert not is_accepted(command)


@pytest.mark.exhaustive
def test_commands_of_the_runbook_parse():
    assert [step.command for step in list_runbook_steps() if step.command and not is_accepted(step.command)] == []


@pytest.mark.exhaustive
def test_commands_in_the_code_of_all_programs_parse():
    commands = set()
    for file in Path(acme_manager.__file__).parent.rglob("*.py"):
        source = file.read_text()
        if any(word in source for word in ("acme-manager", "SERVICE_COMMAND", *COMMAND_BUILDERS)):
            commands.update(iter_commands_in_code(ast.parse(source)))
    assert {"acme-manager cluster show", "acme-manager context show", *NOT_ADVICE} <= commands
    checked = [command for command in sorted(commands - NOT_ADVICE) if not COMPUTED_SYNTAX.search(command)]
    assert [command for command in checked if not is_accepted(command)] == []


def test_commands_and_pages_are_fields_of_a_step():
    for step in list_runbook_steps():
        assert not COMMAND_OR_PAGE.search(step.text), step
        assert step.text.endswith(".") != bool(step.command), step
