"""Generates the command-line reference from the commands and flags that both programs declare.

`python -m scripts.generators.command_reference` writes the page.
"""

from __future__ import annotations

import textwrap
from collections.abc import Iterable, Iterator
from itertools import groupby

from acme_manager.agent.cli.commands import AGENT
from acme_manager.common.cli.commands import CliCommand, ParsedCommandLine
from acme_manager.common.cli.goflags import format_flag_value
from acme_manager.common.config.flag_types import Flag
from acme_manager.server.cli.commands import SERVER
from scripts.support.markdown_pages import ROOT, escape_cell, markdown_table

PAGE = "docs/reference/command-line.md"
_PAGE_COLUMNS = 130
_GOSSIP_PREFIX = "ring.memberlist."
_GOSSIP_NOTE = "These flags tune the gossip protocol between nodes. Most clusters need none of them."


def render_command_line_page() -> str:
    """Return the text of the page."""
    introduction = (ROOT / "scripts/generators/introductions/command-line.md").read_text(encoding="utf-8").rstrip()
    return "\n\n".join([introduction, *_render_program_section(SERVER), *_render_program_section(AGENT)]) + "\n"


def _render_program_section(program: CliCommand) -> Iterator[str]:
    invocation = ParsedCommandLine((program,), [])
    commands = list(_walk_subcommands(invocation))
    yield f"## {program.name}"
    yield _render_description(program)
    yield _render_usage(invocation)
    yield markdown_table([["Command", "Purpose"], *map(_build_index_row, commands)])
    for is_gossip, flags in groupby(sorted(invocation.declared_flags, key=_is_gossip_flag), key=_is_gossip_flag):
        if is_gossip:
            yield f"### Gossip flags of {program.name}"
            yield _GOSSIP_NOTE
        else:
            yield f"### Flags of {program.name}"
        yield _render_flag_table(flags)
    for command in commands:
        yield from _render_command_section(command)


def _is_gossip_flag(flag: Flag) -> bool:
    return flag.name.startswith(_GOSSIP_PREFIX)


def _walk_subcommands(parent: ParsedCommandLine) -> Iterator[ParsedCommandLine]:
    """Yield each command, followed by its subcommands."""
    for command in parent.path[-1].commands:
        invocation = ParsedCommandLine((*parent.path, command), [])
        yield invocation
        yield from _walk_subcommands(invocation)


def _build_index_row(invocation: ParsedCommandLine) -> list[str]:
    name = invocation.title.partition(" ")[2]
    anchor = invocation.title.replace(" ", "-")
    return [f"[`{name}`](#{anchor})", invocation.path[-1].summary]


def _render_command_section(invocation: ParsedCommandLine) -> Iterator[str]:
    program = invocation.path[0]
    command = invocation.path[-1]
    yield f"### {invocation.title}"
    yield _render_description(command)
    yield _render_usage(invocation)
    own_flags = list(invocation.declared_flags) if command.flags_class else []
    if command.shown_flags:
        program_flags = ParsedCommandLine((program,), []).declared_flags
        own_flags = [flag for flag in own_flags if flag not in program_flags]
        names = ", ".join(f"`-{flag.name}`" for flag in program_flags if flag.name in command.shown_flags)
        yield _wrap_paragraph(f"The command uses these [flags of the program](#flags-of-{program.name}): {names}.")
    if own_flags:
        yield _render_flag_table(own_flags)


def _render_description(command: CliCommand) -> str:
    sentences = [command.summary, command.details, *(f"Alias: `{alias}`." for alias in command.aliases)]
    return _wrap_paragraph(" ".join(filter(None, sentences)))


def _render_usage(invocation: ParsedCommandLine) -> str:
    examples = [f"  {invocation.title} {example}".rstrip() for example in invocation.path[-1].examples]
    return "\n".join(["```text", f"Usage: {invocation.synopsis}", "", "Examples:", *examples, "```"])


def _render_flag_table(flags: Iterable[Flag]) -> str:
    rows = [["Flag", "Type", "Default", "Description"]]
    for flag in sorted(flags, key=lambda flag: flag.name):
        default = format_flag_value(flag.kind, flag.default)
        shown_default = "" if default in {"", "false"} else f"`{default}`"
        rows.append([f"`-{flag.name}`", flag.kind.value, shown_default, escape_cell(flag.help)])
    return markdown_table(rows)


def _wrap_paragraph(text: str) -> str:
    return textwrap.fill(text, _PAGE_COLUMNS, break_long_words=False, break_on_hyphens=False)


if __name__ == "__main__":
    (ROOT / PAGE).write_text(render_command_line_page(), encoding="utf-8")
