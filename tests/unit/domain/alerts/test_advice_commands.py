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
from acme_manager.common.cli.commands import parse_command_line
from acme_manager.domain.alerts.advice import AdviceStep
from acme_manager.domain.alerts.runbook import load_runbook_entries
from acme_manager.server.cli.commands import SERVER
from tests.support.admin_cli import parse_without_running

PROGRAMS = {program.name: program for program in (SERVER, AGENT)}
OTHER_PROGRAMS = {"systemctl", "journalctl", "timedatectl", "vault", "openssl", "./easyrsa"}
PLACEHOLDER_VALUES = {"FILE": __file__, "TIME": "2026-01-01", "DURATION": "30d"}
COMMAND_OR_PAGE = re.compile(r"`(acme-manager|systemctl|journalctl|vault )|[Tt]he [A-Z]\w+( \w+)? page")


def is_accepted(command: str) -> bool:
    program, *arguments = (PLACEHOLDER_VALUES.get(word, word) for word in shlex.split(command))
    try:
        if program == "acme-manager":
            parse_without_running(arguments)
        elif program not in OTHER_PROGRAMS:
            parse_command_line(PROGRAMS[program], arguments)
    except (click.UsageError, SystemExit):
        return False
    return True


def list_runbook_steps() -> list[AdviceStep]:
    return [step for entry in load_runbook_entries().values() for step in entry.alert_steps + entry.user_steps]


def iter_commands_in_code(source: str) -> Iterator[str]:
    """Yield the commands of steps, and the commands in backticks in messages."""
    nodes = list(ast.walk(ast.parse(source)))
    docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
    for node in nodes:
        if isinstance(node, ast.Call) and isinstance(node.func, ast.Name) and node.func.id == AdviceStep.__name__:
            values = node.args[2:3] + [keyword.value for keyword in node.keywords if keyword.arg == "command"]
            yield from (value.value for value in values if isinstance(value, ast.Constant))
        elif isinstance(node, ast.Constant) and isinstance(node.value, str) and node not in docstrings:
            yield from re.findall(r"`(acme-manager(?:-server|-client)? [^`]+)`", node.value)


@pytest.mark.parametrize(
    "command", ["acme-manager host remove", "acme-manager-server storage ca-signed", "acme-manager-client --unknown"]
)
def test_incomplete_or_unknown_command_is_not_accepted(command):
    assert not is_accepted(command)


def test_commands_of_the_runbook_parse():
    assert [step.command for step in list_runbook_steps() if step.command and not is_accepted(step.command)] == []


@pytest.mark.exhaustive
def test_commands_in_the_server_code_parse():
    package = Path(acme_manager.__file__).parent
    sources = [file.read_text() for folder in ("domain", "server") for file in (package / folder).rglob("*.py")]
    commands = {command for source in sources if "acme-manager" in source for command in iter_commands_in_code(source)}
    assert "acme-manager cluster show" in commands
    assert [command for command in sorted(commands) if not is_accepted(command)] == []


def test_commands_and_pages_are_fields_of_a_step():
    for step in list_runbook_steps():
        assert not COMMAND_OR_PAGE.search(step.text), step
        assert step.text.endswith(".") != bool(step.command), step
