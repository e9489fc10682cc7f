"""Commands of a program: finding the command on a command line, printing its help, and rejecting typos."""

from __future__ import annotations

import sys
import textwrap
from collections.abc import Mapping, Sequence
from functools import partial
from pkgutil import resolve_name

import msgspec

from acme_manager.common.build import locate_manual_page
from acme_manager.common.cli.goflags import (
    HELP_ALL_FLAGS,
    HELP_FLAGS,
    UsageError,
    exit_with_usage_error,
    find_argument_positions,
    format_flags_help,
    parse_flags,
)
from acme_manager.common.config.flag_types import Flag, list_declared_flags
from acme_manager.common.portable.suggestions import suggest_name

# These flags preview or limit a deletion, so a command refuses two values. A service may override its unit's values.
_SAFEGUARD_FLAGS = ("dry-run", "yes", "backup.keep", "backup.keep-for", "backup.replace", "client.max-deletions")
_HELP_WIDTH_COLUMNS = 100


class CliCommand(msgspec.Struct, frozen=True, kw_only=True):
    """A program, or one of its commands, with everything that its help shows.

    `flags_class` is a `module:Class` reference, so that only the command in use is imported. Without it, a command
    accepts the flags of its parent. If `shown_flags` is set, the help shows only those flags. `main_flags` are the
    few flags that a newcomer needs, and that the help lists before the others. An example may end with a comment.
    """

    name: str
    summary: str
    details: str = ""
    arguments: str = ""
    min_arguments: int = 0
    max_arguments: int | None = 0
    examples: Sequence[str] = ()
    flags_class: str = ""
    shown_flags: Sequence[str] = ()
    main_flags: Sequence[str] = ()
    commands: Sequence[CliCommand] = ()
    manual_page: str = ""

    def find_subcommand(self, name: str) -> CliCommand | None:
        """Return the subcommand with this name."""
        return next((command for command in self.commands if command.name == name), None)


HELP_COMMAND = CliCommand(
    name="help",
    summary="Show the help of the program, or of one command.",
    arguments="[COMMAND]",
    max_arguments=None,
    examples=("version",),
)
VERSION_COMMAND = CliCommand(name="version", summary="Print the version.", examples=("",))


class ParsedCommandLine(msgspec.Struct, frozen=True):
    """A parsed command line. `path` is the program, followed by the command and subcommand, if any."""

    path: tuple[CliCommand, ...]
    words: list[str]  # everything except the names in `path`

    @property
    def command(self) -> str:
        """The command's name. Empty without a command."""
        return self.path[1].name if len(self.path) > 1 else ""

    @property
    def title(self) -> str:
        """The program and its command, such as `acme-manager-server storage status`."""
        return " ".join(command.name for command in self.path)

    @property
    def synopsis(self) -> str:
        """The title with placeholders for the arguments and flags."""
        return " ".join(filter(None, (self.title, self.path[-1].arguments, "[flags]")))

    @property
    def declared_flags(self) -> Sequence[Flag]:
        """All flags that the command accepts."""
        reference = next(command.flags_class for command in reversed(self.path) if command.flags_class)
        return list_declared_flags(resolve_name(reference))

    @property
    def arguments(self) -> list[str]:
        """The words that are neither flags nor their values."""
        return [self.words[position] for position in find_argument_positions(self.declared_flags, self.words)]


def parse_command_line(program: CliCommand, words: Sequence[str]) -> ParsedCommandLine:
    """Find the command among the words. Raises SystemExit: 0 after printing help, 2 for a usage error."""
    invocation = _resolve_subcommands(ParsedCommandLine((program,), list(words)))
    wants_help = not HELP_FLAGS.isdisjoint(words)
    if invocation.command == HELP_COMMAND.name and (invocation.arguments or not wants_help):
        invocation = _resolve_subcommands(ParsedCommandLine((program,), invocation.words))
        _reject_unknown_command(invocation)
        wants_help = True
    if wants_help:
        print(format_help_text(invocation, all_flags=not HELP_ALL_FLAGS.isdisjoint(words)), end="")
        raise SystemExit(0)
    _reject_unknown_command(invocation)
    _validate_flags_and_argument_count(invocation)
    return invocation


def _resolve_subcommands(invocation: ParsedCommandLine) -> ParsedCommandLine:
    """Move the command from the words to the path.

    A command's name may also be the value of a flag before it.
    """
    resolved = invocation
    words = invocation.words
    for position, word in enumerate(words):
        command = invocation.path[-1].find_subcommand(word)
        if command is None:
            continue
        path = (*invocation.path, command)
        flags = [*invocation.declared_flags, *ParsedCommandLine(path, []).declared_flags]
        if find_argument_positions(flags, words)[:1] == [position]:
            # The last match wins: in `--issuer backup init`, only `init` knows that --issuer has a value.
            resolved = ParsedCommandLine(path, [*words[:position], *words[position + 1 :]])
    return resolved if resolved is invocation else _resolve_subcommands(resolved)


def _reject_unknown_command(invocation: ParsedCommandLine) -> None:
    parent = invocation.path[-1]
    positions = find_argument_positions(invocation.declared_flags, invocation.words)
    if not (parent.commands and positions):
        return
    _reject_invalid_flags(invocation, invocation.words[: positions[0]])
    word = invocation.words[positions[0]]
    suggestion = _suggest_similar_command(word, invocation)
    if suggestion:
        exit_with_usage_error(
            f"{invocation.title}: unknown command '{word}', did you mean '{invocation.title} {suggestion}'?"
        )
    exit_with_usage_error(
        f"{invocation.title}: unknown command '{word}'; '{invocation.title} --help' lists the commands"
    )


def _suggest_similar_command(word: str, invocation: ParsedCommandLine) -> str:
    """Return the command, subcommand or flag that is most similar to a word, or an empty string."""
    commands = invocation.path[-1].commands
    choices = {flag.name: f"--{flag.name}" for flag in invocation.declared_flags}
    choices |= {
        subcommand.name: f"{command.name} {subcommand.name}" for command in commands for subcommand in command.commands
    }
    choices |= {command.name: command.name for command in commands}
    return choices.get(suggest_name(word, choices), "")


def _reject_invalid_flags(invocation: ParsedCommandLine, words: Sequence[str]) -> None:
    try:
        parse_flags(invocation.declared_flags, words, on_override=partial(_report_overridden_flag, invocation))
    except UsageError as error:
        exit_with_usage_error(f"{invocation.title}: {error}")


def _report_overridden_flag(invocation: ParsedCommandLine, name: str) -> None:
    """Raise UsageError for a safeguard, and warn about any other flag. The values may be secret, and are not shown."""
    problem = f"--{name} was given twice with different values"
    if name == "dry-run" or (invocation.command and name in _SAFEGUARD_FLAGS):
        raise UsageError(f"{problem}: give one value")
    print(f"{invocation.title}: warning: {problem}: only the last value applies", file=sys.stderr)


def _validate_flags_and_argument_count(invocation: ParsedCommandLine) -> None:
    command = invocation.path[-1]
    positions = find_argument_positions(invocation.declared_flags, invocation.words)
    # The value of a mistyped flag looks like an argument, so report the flag first.
    _reject_invalid_flags(
        invocation, [word for position, word in enumerate(invocation.words) if position not in positions]
    )
    if len(positions) < command.min_arguments:
        choices = ", ".join(subcommand.name for subcommand in command.commands)
        advice = f"choose one of: {choices}" if choices else f"usage: {invocation.synopsis}"
        exit_with_usage_error(f"{invocation.title}: {command.arguments} is missing; {advice}")
    if command.max_arguments is not None and len(positions) > command.max_arguments:
        extra = invocation.words[positions[command.max_arguments]]
        exit_with_usage_error(f"{invocation.title}: unexpected argument '{extra}'; usage: {invocation.synopsis}")


def format_help_text(invocation: ParsedCommandLine, *, all_flags: bool) -> str:
    """Return the help of a program or command: purpose, examples, subcommands and flags."""
    command = invocation.path[-1]
    declared = invocation.declared_flags
    if all_flags:
        listed_flags = list(declared)
    elif command.flags_class and not command.shown_flags:
        listed_flags = [flag for flag in declared if flag.common]
    else:
        listed_flags = [flag for flag in declared if flag.name in command.shown_flags]
    description = " ".join(filter(None, (command.summary, command.details)))
    examples = [f"  {invocation.title} {example}".rstrip() for example in command.examples]
    sections = [
        f"Usage: {invocation.synopsis}",
        textwrap.fill(description, _HELP_WIDTH_COLUMNS, break_on_hyphens=False),
        "\n".join(("Examples:", *examples)),
    ]
    if command.commands:
        sections.append(_format_command_list({subcommand.name: subcommand.summary for subcommand in command.commands}))
    sections += _format_flag_sections(listed_flags, command.main_flags)
    notes = []
    if command.commands:
        notes.append(f"Run '{invocation.title} COMMAND --help' for the flags and examples of a command.")
    if listed_flags and len(listed_flags) < len(declared):
        notes.append(f"Run '{invocation.title} --help-all' to list all flags.")
    if command.manual_page:
        notes.append(f"Manual: {locate_manual_page(command.manual_page)}")
    if notes:
        sections.append("\n".join(notes))
    return "\n\n".join(sections) + "\n"


def _format_flag_sections(flags: Sequence[Flag], main_names: Sequence[str]) -> list[str]:
    flags_by_heading = {
        "Main flags": [flag for flag in flags if flag.name in main_names],
        "Other flags" if main_names else "Flags": [flag for flag in flags if flag.name not in main_names],
    }
    return [
        f"{heading} (before or after the command):\n{format_flags_help(listed).rstrip()}"
        for heading, listed in flags_by_heading.items()
        if listed
    ]


def _format_command_list(summaries: Mapping[str, str]) -> str:
    width = max(map(len, summaries))
    return "\n".join(("Commands:", *(f"  {name:<{width}}  {summary}" for name, summary in summaries.items())))
