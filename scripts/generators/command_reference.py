"""Generates the command-line reference from the commands and flags that both programs declare.

`python -m scripts.generators.command_reference` writes the page.
"""

from __future__ import annotations

import textwrap
from collections.abc import Iterable, Iterator, Sequence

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
_IGNORED_FLAGS_NOTE = "The following flags have no effect, and are accepted so that existing unit files keep working:"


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
    yield "Commands:\n" + ",\n".join(_format_link(command) for command in commands if len(command.path) == 2) + "."
    common_flags = _find_common_flags(invocation)
    yield f"### Flags of {program.name}"
    yield _wrap_paragraph(f"The **common flags**, which many commands use, are {_format_flag_names(common_flags)}.")
    yield _render_flag_table(flag for flag in invocation.declared_flags if not _is_gossip_flag(flag))
    gossip_flags = list(filter(_is_gossip_flag, invocation.declared_flags))
    if gossip_flags:
        yield f"### Gossip flags of {program.name}"
        yield from _render_gossip_flags(gossip_flags)
    first_commands: dict[tuple[str, ...], ParsedCommandLine] = {}
    for command in commands:
        yield f"### {command.title}"
        yield _render_description(command.path[-1])
        yield _render_usage(command)
        yield from _render_program_flags(command, common_flags)
        yield from _render_own_flags(command, first_commands)


def _render_gossip_flags(flags: Sequence[Flag]) -> Iterator[str]:
    ignored = [flag.name for flag in flags if "has no effect" in flag.help]
    yield _GOSSIP_NOTE
    yield _render_flag_table(flag for flag in flags if flag.name not in ignored)
    yield _wrap_paragraph(f"{_IGNORED_FLAGS_NOTE} {_format_flag_names(sorted(ignored))}.")


def _find_common_flags(program: ParsedCommandLine) -> list[str]:
    """Return the names of the program's flags that every command uses, if the command uses any."""
    selections = [command.shown_flags for command in program.path[0].commands if command.shown_flags]
    return [flag.name for flag in program.declared_flags if all(flag.name in selection for selection in selections)]


def _is_gossip_flag(flag: Flag) -> bool:
    return flag.name.startswith(_GOSSIP_PREFIX)


def _walk_subcommands(parent: ParsedCommandLine) -> Iterator[ParsedCommandLine]:
    """Yield each command, followed by its subcommands."""
    for command in parent.path[-1].commands:
        invocation = ParsedCommandLine((*parent.path, command), [])
        yield invocation
        yield from _walk_subcommands(invocation)


def _format_link(invocation: ParsedCommandLine) -> str:
    name = invocation.title.partition(" ")[2]
    anchor = invocation.title.replace(" ", "-")
    return f"[`{name}`](#{anchor})"


def _format_flag_names(names: Iterable[str]) -> str:
    return ", ".join(f"`--{name}`" for name in names)


def _render_program_flags(invocation: ParsedCommandLine, common_flags: Sequence[str]) -> Iterator[str]:
    """Name the flags of the program that a command uses, unless its group names them."""
    program = ParsedCommandLine(invocation.path[:1], [])
    parent, command = invocation.path[-2:]
    used = set(command.shown_flags) - set(parent.shown_flags)
    names = [flag.name for flag in program.declared_flags if flag.name in used]
    if names:
        label = "Flags of all these commands" if command.commands else "Flags"
        further = "".join(f", `--{name}`" for name in names if name not in common_flags)
        yield _wrap_paragraph(f"{label}: the [common flags](#flags-of-{program.title}){further}.")


def _render_own_flags(
    invocation: ParsedCommandLine, first_commands: dict[tuple[str, ...], ParsedCommandLine]
) -> Iterator[str]:
    """Describe a command's own flags. `first_commands` records the command that first had each table row."""
    command = invocation.path[-1]
    flags = list(invocation.declared_flags) if command.flags_class else []
    if command.shown_flags:
        program_flags = ParsedCommandLine(invocation.path[:1], []).declared_flags
        flags = [flag for flag in flags if flag not in program_flags]
    new_flags = []
    names_by_link: dict[str, list[str]] = {}
    for flag in flags:
        first_command = first_commands.setdefault(_build_flag_row(flag), invocation)
        if first_command is invocation:
            new_flags.append(flag)
        else:
            names_by_link.setdefault(_format_link(first_command), []).append(flag.name)
    for link, names in names_by_link.items():
        yield _wrap_paragraph(f"Flags as for {link}: {_format_flag_names(names)}.")
    if new_flags:
        yield _render_flag_table(new_flags)


def _render_description(command: CliCommand) -> str:
    sentences = [command.summary, command.details]
    return _wrap_paragraph(" ".join(filter(None, sentences)))


def _render_usage(invocation: ParsedCommandLine) -> str:
    lines = [f"Usage: {invocation.synopsis}"]
    examples = [f"{invocation.title} {example}".rstrip() for example in invocation.path[-1].examples]
    if examples != [invocation.title]:
        lines += ["", *examples]
    return "\n".join(["```text", *lines, "```"])


def _render_flag_table(flags: Iterable[Flag]) -> str:
    rows = [list(_build_flag_row(flag)) for flag in sorted(flags, key=lambda flag: flag.name)]
    return markdown_table([["Flag", "Type", "Default", "Description"], *rows])


def _build_flag_row(flag: Flag) -> tuple[str, ...]:
    default = format_flag_value(flag.kind, flag.default)
    shown_default = "" if default in {"", "false"} else f"`{default}`"
    return (f"`--{flag.name}`", flag.kind.value, shown_default, escape_cell(flag.help))


def _wrap_paragraph(text: str) -> str:
    return textwrap.fill(text, _PAGE_COLUMNS, break_long_words=False, break_on_hyphens=False)


if __name__ == "__main__":
    (ROOT / PAGE).write_text(render_command_line_page(), encoding="utf-8")
