"""Click classes that give every command its examples, the global options, aliases and completion."""

from __future__ import annotations

import inspect
import re
from collections.abc import Callable, Iterator
from copy import copy
from typing import TYPE_CHECKING, Any

import click

from acme_manager.admin_cli.api.contexts import ContextStore
from acme_manager.admin_cli.api.session import Session
from acme_manager.admin_cli.local_io.output import print_note
from acme_manager.admin_cli.messages.errors import CliError
from acme_manager.admin_cli.parsing.aliases import resolve_alias
from acme_manager.admin_cli.parsing.durations import Duration

if TYPE_CHECKING:
    from click.shell_completion import CompletionItem

_MAX_TIMEOUT_SECONDS = 86400
# The options that limit what a command acts on. Options made with `list_option` refuse empty values themselves.
_SELECTING_OPTIONS = frozenset(
    {"--owner", "--issuer", "--serial", "--serial-file", "--file", "--plan", "--deletion-id"}
)
_LARGE_INSTALLATION_HEADING = "For larger installations"
_LARGE_INSTALLATION_NAMES = frozenset({"--owner", "--no-owner", "--clear [owners]", "team", "approval"})
_OUTPUT_FORMATS = ("json", "table")
_FORMATS_OF_OTHER_TOOLS = ("csv", "jsonl", "wide", "yaml", "yml")
_SINGLE_DASH_NAME = re.compile(r"-[a-z][a-z0-9-]+")

yes_option = click.option("-y", "--yes", is_flag=True, help="Don't ask for confirmation.")


class GlobalOption(click.Option):
    """An option that is accepted before and after the command's name, and sets an attribute of the session."""

    def __init__(self, *declarations: str, **settings: Any) -> None:
        super().__init__(declarations, expose_value=False, callback=self._store, **settings)

    @staticmethod
    def _store(ctx: click.Context, parameter: click.Parameter, value: object) -> None:
        if value:
            setattr(ctx.ensure_object(Session), str(parameter.name), value)


class _OutputFormatOption(GlobalOption):
    """`-o json`, as in kubectl."""

    def __init__(self) -> None:
        help_text = "'-o json' is the same as --json. In commands that write a file, '-o FILE' names that file."
        super().__init__("-o", "--output", "output_format", type=click.Choice(_OUTPUT_FORMATS), help=help_text)

    @staticmethod
    def _store(ctx: click.Context, _parameter: click.Parameter, value: object) -> None:
        if value:
            ctx.ensure_object(Session).json = value == "json"


class _CompletedText(click.types.StringParamType):
    """Text for which the shell offers the names of existing objects."""

    def shell_complete(self, ctx: click.Context, param: click.Parameter, incomplete: str) -> list[CompletionItem[str]]:
        from acme_manager.admin_cli.parsing.completion import complete_value

        return complete_value(ctx, param, incomplete)


class Base64IdArgument(click.Argument):
    """A command's only argument: an ID of `length` base64url characters, which can begin with a dash."""

    def __init__(self, *arguments: Any, length: int, **settings: Any) -> None:
        super().__init__(*arguments, **settings)
        self._dashed_id = re.compile(f"-[A-Za-z0-9_-]{{{length - 1}}}")

    def escape_dashed_id(self, args: list[str], parameters: list[click.Parameter]) -> list[str]:
        """Return the arguments with an ID that looks like an option moved behind `--`."""
        options = _index_options_by_name(parameters)
        lacks_last_value = bool(args) and args[-1] in options and not options[args[-1]].is_flag
        if "--" in args or lacks_last_value:  # that option would take `--` as its value
            return args
        for index, word in _skip_known_options(args, options):
            if self._dashed_id.fullmatch(word):
                return [*args[:index], *args[index + 1 :], "--", word]
        return args


def _index_options_by_name(parameters: list[click.Parameter]) -> dict[str, click.Option]:
    options = [parameter for parameter in parameters if isinstance(parameter, click.Option)]
    return {name: option for option in options for name in (*option.opts, *option.secondary_opts)}


def _skip_known_options(args: list[str], options: dict[str, click.Option]) -> Iterator[tuple[int, str]]:
    """Yield the index and text of each word that is neither an option's exact name nor the value after such a name."""
    remaining = enumerate(args)
    for index, word in remaining:
        if word not in options:
            yield index, word
        elif not options[word].is_flag:
            next(remaining, None)  # the option's value


def complete_context_name(_ctx: click.Context, _parameter: click.Parameter, prefix: str) -> list[str]:
    """Return the names of the stored contexts that start with a prefix, for shell completion."""
    try:
        return [name for name in ContextStore().contexts if name.startswith(prefix)]
    except CliError:
        return []


def _build_global_options() -> list[click.Parameter]:
    return [
        GlobalOption("--json", is_flag=True, help="Print the result as JSON."),
        GlobalOption(
            "--context",
            "context_name",
            metavar="NAME",
            shell_complete=complete_context_name,
            help="Use this context instead of the current context and environment variables.",
        ),
        GlobalOption(
            "--timeout",
            "timeout_seconds",
            type=Duration(allows_number=True, maximum=_MAX_TIMEOUT_SECONDS),
            help="Wait this long for each response. The default is 60s, and 15m for orders.",
        ),
    ]


class Command(click.Command):
    """A command whose help starts with examples: shell commands, and comments that start with `#`."""

    def __init__(self, *arguments: Any, examples: str, **settings: Any) -> None:
        super().__init__(*arguments, **settings)
        self.examples = inspect.cleandoc(examples)
        for parameter in self.params:
            if parameter.type is click.STRING:
                parameter.type = _CompletedText()
        if not any("--output" in parameter.opts for parameter in self.params):
            self.params.append(_OutputFormatOption())
        self.params.extend(_build_global_options())

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Refuse different values for an option that takes one value. Click would ignore all but the last.

        Also refuse an empty selection, and replace Click's suggestions for an unknown option, which can be destructive.
        """
        for parameter in self.params:
            if isinstance(parameter, Base64IdArgument):
                args = parameter.escape_dashed_id(args, self.get_params(ctx))
        try:
            if not ctx.resilient_parsing:
                self._reject_single_dash_names(ctx, args)
                self._reject_repeated_options(ctx, args)
            remaining = super().parse_args(ctx, args)
        except click.NoSuchOption as error:
            names = [name for parameter in self.get_params(ctx) for name in parameter.opts if name.startswith("--")]
            raise click.UsageError(error.message + _format_suggestion(error.option_name, names), ctx) from None
        if not ctx.resilient_parsing:
            self._reject_empty_selection(ctx)
            self._apply_output_format(ctx)
        return remaining

    def _apply_output_format(self, ctx: click.Context) -> None:
        """Give `-o json` its usual meaning in a command whose -o can also name a file."""
        session = ctx.ensure_object(Session)
        value = ctx.params.get("output") or ""
        if value in _OUTPUT_FORMATS:
            session.json = value == "json"
            default = next(parameter.default for parameter in self.params if parameter.name == "output")
            ctx.params["output"] = default if isinstance(default, str) else None
        elif value.lower() in {*_OUTPUT_FORMATS, *_FORMATS_OF_OTHER_TOOLS}:
            raise click.UsageError(
                f"-o takes json, table or a file name. For a file named '{value}', use -o ./{value}", ctx
            )
        is_csv = ctx.params.get("as_csv") or "csv" in {ctx.params.get("format"), ctx.params.get("file_format")}
        if session.json and is_csv:
            print_note("Warning: both JSON and CSV were requested. The result is CSV.", "yellow")

    def _reject_empty_selection(self, ctx: click.Context) -> None:
        """In a command that asks for confirmation, keep an unset shell variable from widening the selection."""
        if not any("--yes" in parameter.opts for parameter in self.params):
            return
        for parameter in self.params:
            if _SELECTING_OPTIONS.isdisjoint(parameter.opts):
                continue
            value = ctx.params[str(parameter.name)]
            values = value if parameter.multiple else [value]
            if any(isinstance(text, str) and not text.strip() for text in values):
                raise click.BadParameter("a value is empty. Give a value, or omit the option", ctx, parameter)

    def _reject_single_dash_names(self, ctx: click.Context, args: list[str]) -> None:
        """Refuse a long option with a single dash. Click would read each letter as an option, or as a value of -o."""
        options = _index_options_by_name(self.get_params(ctx))
        for _, word in _skip_known_options(args, options):
            if word == "--" or not (word.startswith("-") or ctx.allow_interspersed_args):
                return  # the remaining words are arguments, or belong to a subcommand
            name = word.partition("=")[0]
            if not _SINGLE_DASH_NAME.fullmatch(name):
                continue
            if f"-{name}" in options:
                raise click.UsageError(f"No such option '{name}'. Did you mean '-{name}'?", ctx)
            if name[:2] not in options:
                raise click.NoSuchOption(name)

    def _reject_repeated_options(self, ctx: click.Context, args: list[str]) -> None:
        parameters = [copy(parameter) for parameter in self.get_params(ctx)]
        single_options = [parameter for parameter in parameters if _takes_one_value(parameter)]
        for option in single_options:
            option.multiple = True
        collector = click.Command(self.name, params=parameters, add_help_option=False)
        values_by_name, _, _ = collector.make_parser(ctx).parse_args(list(args))
        for option in single_options:
            if len(set(values_by_name.get(str(option.name), ()))) > 1:
                raise click.UsageError(f"{max(option.opts, key=len)} can be given only once", ctx)

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """List the commands and options, with whole summaries. What only several owners need comes last."""
        parameters = (parameter for parameter in self.get_params(ctx) if isinstance(parameter, click.Option))
        options = filter(None, (parameter.get_help_record(ctx) for parameter in parameters))
        commands = self.commands if isinstance(self, click.Group) else {}
        summaries = [(name, get_summary(command)) for name, command in commands.items()]
        sections: dict[str, list[tuple[str, str]]] = {"Commands": [], "Options": [], _LARGE_INSTALLATION_HEADING: []}
        for heading, rows in (("Options", list(options)), ("Commands", summaries)):
            for term, description in rows:
                is_last = not _LARGE_INSTALLATION_NAMES.isdisjoint({term, term.split()[0]})
                sections[_LARGE_INSTALLATION_HEADING if is_last else heading].append((term, description))
        for heading, rows in sections.items():
            if rows:
                with formatter.section(heading):
                    formatter.write_dl(rows)

    def format_help_text(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Write the description, and then the examples without wrapping them, so that they can be copied."""
        super().format_help_text(ctx, formatter)
        with formatter.section("Examples"):
            for line in self.examples.splitlines():
                formatter.write(f"  {line}".rstrip() + "\n")


class Group(Command, click.Group):
    """A group of commands, which its help lists in the order of their definition."""

    command_class = Command

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        """Return the command with this name or alias."""
        return super().get_command(ctx, resolve_alias(cmd_name, list(self.commands)))

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        """Find a command. Replace Click's suggestions for an unknown command, which can be destructive."""
        try:
            return super().resolve_command(ctx, args)
        except click.exceptions.NoSuchCommand as error:
            suggestion = _format_suggestion(error.command_name, list(self.commands))
            raise click.UsageError(error.message + suggestion, ctx) from None

    def list_commands(self, ctx: click.Context) -> list[str]:  # noqa: ARG002
        """Return the names of the commands."""
        return list(self.commands)


def _format_suggestion(typed_name: str, valid_names: list[str]) -> str:
    from acme_manager.common.portable.suggestions import suggest_name

    suggestion = suggest_name(typed_name, valid_names)
    return f" Did you mean '{suggestion}'?" if suggestion else ""


def _takes_one_value(parameter: click.Parameter) -> bool:
    """Return True for a command's own option with a single value. A global option may override that of an alias."""
    is_own_option = isinstance(parameter, click.Option) and not isinstance(parameter, GlobalOption)
    return is_own_option and not (parameter.multiple or getattr(parameter, "is_flag", False))


def get_summary(command: click.Command) -> str:
    """Return the first line of a command's help."""
    return (command.help or "").strip().partition("\n")[0]


def command(name: str, *, examples: str) -> Callable[[Callable[..., int | None]], Command]:
    """Return a decorator that makes a function a command."""
    return click.command(name, cls=Command, examples=examples)
