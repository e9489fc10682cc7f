"""Generates the command reference of `acme-manager` from its Click commands.

`python -m scripts.generators.admin_cli_reference` writes the page. `scripts/generators/man_pages.py` builds the man
page from the same descriptions.
"""

from __future__ import annotations

import inspect
import re
import textwrap
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

import click

from acme_manager.admin_cli.main import PROGRAM_NAME, root
from acme_manager.admin_cli.parsing.command import Command, GlobalOption
from scripts.support.markdown_pages import ROOT, escape_cell, markdown_table

PAGE = "docs/reference/cli.md"
_PAGE_COLUMNS = 130
_MIN_COMMANDS_PER_COMMON_OPTION = 10
_MIN_REFERENCED_CHARACTERS = 90  # shorter descriptions are easier to read again than to look up
_INTRODUCTION_FILE = ROOT / "scripts/generators/introductions/cli.md"


class CommandHelp(NamedTuple):
    """The parts of a command's help. `options` maps each option to its description."""

    title: str
    usage: str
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
        paragraphs=[" ".join(text.split()) for text in inspect.cleandoc(command.help or "").split("\n\n")],
        options=dict(filter(None, records)),
        examples=command.examples,
        is_group=isinstance(command, click.Group),
    )


def render_page() -> str:
    """Return the text of the page."""
    program, *commands = map(describe_command, walk_commands())
    common_options = _find_common_options(commands)
    links = [_format_link(command.title) for command in commands if len(command.title.split()) == 2]
    sections = [
        _INTRODUCTION_FILE.read_text(encoding="utf-8").rstrip(),
        "## Common options",
        "All commands accept these options:",
        _render_option_table(program.options),
        "A command accepts the following options if its usage line names them:",
        _render_option_table(common_options),
        "## Commands",
        _wrap_paragraph(", ".join(links)),
    ]
    tables: dict[str, Mapping[str, str]] = {}
    for command in commands:
        sections.append(f"{'#' * len(command.title.split())} {command.title}")
        sections += [_wrap_paragraph(_format_text(paragraph)) for paragraph in command.paragraphs]
        if not command.is_group:
            sections += _render_usage_and_options(command, common_options, tables)
    return "\n\n".join(sections) + "\n"


def _find_common_options(commands: Iterable[CommandHelp]) -> dict[str, str]:
    """Return the options that many commands have with the same description."""
    counts = Counter(option for command in commands for option in command.options.items())
    return dict(option for option, count in counts.items() if count >= _MIN_COMMANDS_PER_COMMON_OPTION)


def _render_usage_and_options(
    command: CommandHelp, common_options: Mapping[str, str], tables: dict[str, Mapping[str, str]]
) -> Iterator[str]:
    """Yield the rest of a command's section, and add its option table to `tables`, which is keyed by title.

    Options that an earlier table describes are only named, with a link to that table.
    """
    common = _list_shared_options(command.options, common_options)
    options = {option: text for option, text in command.options.items() if option not in common}
    usage = command.usage if options else command.usage.replace(" [OPTIONS]", "")
    usage += "".join(f" [{name}]" for name in _list_long_names(common))
    if command.examples != command.title:
        yield f"```text\nUsage: {usage}\n\n{command.examples}\n```"
    elif usage != command.title:
        yield f"```text\nUsage: {usage}\n```"
    for title, table in tables.items():
        shared = _list_shared_options(options, table)
        if sum(len(options[option]) for option in shared) >= _MIN_REFERENCED_CHARACTERS:
            names = ", ".join(f"`{name}`" for name in _list_long_names(shared))
            yield _wrap_paragraph(f"Options as for {_format_link(title)}: {names}.")
            options = {option: text for option, text in options.items() if option not in shared}
    if options:
        tables[command.title] = options
        yield _render_option_table(options)


def _list_shared_options(options: Mapping[str, str], table: Mapping[str, str]) -> list[str]:
    return [option for option, text in options.items() if table.get(option) == text]


def _list_long_names(options: Sequence[str]) -> list[str]:
    return re.findall(r"--[\w-]+", " ".join(options))


def _format_link(title: str) -> str:
    return f"[`{title.removeprefix(f'{PROGRAM_NAME} ')}`](#{title.replace(' ', '-')})"


def _render_option_table(options: Mapping[str, str]) -> str:
    rows = [[escape_cell(f"`{option}`"), escape_cell(_format_text(text))] for option, text in options.items()]
    return markdown_table([["Option", "Description"], *rows])


def _wrap_paragraph(text: str) -> str:
    return textwrap.fill(text, _PAGE_COLUMNS, break_long_words=False, break_on_hyphens=False)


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
