"""Generates the command reference of `acme-manager` from its Click commands.

`python -m scripts.generators.admin_cli_reference` writes the page. `scripts/generators/man_pages.py` builds the man
page from the same descriptions.
"""

from __future__ import annotations

import inspect
import re
import textwrap
from collections.abc import Iterator
from typing import NamedTuple

import click

from acme_manager.admin_cli.command import Command, GlobalOption, get_summary
from acme_manager.admin_cli.main import PROGRAM_NAME, root
from scripts.support.markdown_pages import ROOT, escape_cell, markdown_table

PAGE = "docs/reference/cli.md"
_PAGE_COLUMNS = 130
_INTRODUCTION_FILE = ROOT / "scripts/generators/introductions/cli.md"


class CommandHelp(NamedTuple):
    """The parts of a command's help. `options` maps each option to its description."""

    title: str
    usage: str
    summary: str
    paragraphs: list[str]
    options: dict[str, str]
    examples: str
    is_group: bool


def walk_commands(context: click.Context | None = None) -> Iterator[click.Context]:
    """Yield a context for the program, and for each command after its group."""
    context = context or click.Context(root, info_name=PROGRAM_NAME, **root.context_settings)
    yield context
    if isinstance(context.command, click.Group):
        for name, command in context.command.commands.items():
            yield from walk_commands(click.Context(command, parent=context, info_name=name))


def describe_command(context: click.Context) -> CommandHelp:
    """Return the help of a command. Only the program itself lists the global options."""
    command = context.command
    assert isinstance(command, Command)
    parameters = [
        parameter for parameter in command.params if context.parent is None or not isinstance(parameter, GlobalOption)
    ]
    records = [parameter.get_help_record(context) for parameter in parameters if isinstance(parameter, click.Option)]
    return CommandHelp(
        title=context.command_path,
        usage=" ".join([context.command_path, *command.collect_usage_pieces(context)]),
        summary=get_summary(command),
        paragraphs=[" ".join(text.split()) for text in inspect.cleandoc(command.help or "").split("\n\n")],
        options=dict(filter(None, records)),
        examples=command.examples,
        is_group=isinstance(command, click.Group),
    )


def render_page() -> str:
    """Return the text of the page."""
    program, *commands = map(describe_command, walk_commands())
    index = [
        [f"[`{command.title.split()[1]}`](#{command.title.replace(' ', '-')})", _format_text(command.summary)]
        for command in commands
        if len(command.title.split()) == 2
    ]
    introduction = _INTRODUCTION_FILE.read_text(encoding="utf-8").rstrip()
    sections = [introduction, _render_options(program), markdown_table([["Command", "Purpose"], *index])]
    for command in commands:
        sections += _render_command(command)
    return "\n\n".join(sections) + "\n"


def _render_command(command: CommandHelp) -> Iterator[str]:
    yield f"{'#' * len(command.title.split())} {command.title}"
    for paragraph in command.paragraphs:
        yield textwrap.fill(_format_text(paragraph), _PAGE_COLUMNS, break_long_words=False, break_on_hyphens=False)
    if command.is_group:
        return
    yield f"```text\nUsage: {command.usage}\n\n{command.examples}\n```"
    if command.options:
        yield _render_options(command)


def _render_options(command: CommandHelp) -> str:
    rows = [
        [f"`{option}`".replace("|", r"\|"), escape_cell(_format_text(text))] for option, text in command.options.items()
    ]
    return markdown_table([["Option", "Description"], *rows])


def _format_text(text: str) -> str:
    """Convert help text to Markdown: quoted commands and options become code, and Click's notes become sentences."""
    text = re.sub(r"(?<!\w)'([^']+)'(?!\w)|(?<![\w-])(--[a-z][a-z-]*)", lambda match: f"`{match[1] or match[2]}`", text)
    return re.sub(r" +\[([^]]*)\]$", lambda match: _format_notes(match[1]), text)


def _format_notes(notes: str) -> str:
    """Keep the default and `required` from a list such as `default: 50; x>=1`."""
    listed_notes = [note for note in notes.split("; ") if note.startswith(("default", "required"))]
    return "".join(f" {note[0].upper()}{note[1:]}." for note in listed_notes)


if __name__ == "__main__":
    (ROOT / PAGE).write_text(render_page(), encoding="utf-8")
