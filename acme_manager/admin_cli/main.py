"""The entry point of `acme-manager`."""

from __future__ import annotations

import importlib
import sys
from collections.abc import Iterator, Mapping, Sequence

import click

from acme_manager import __version__
from acme_manager.admin_cli.command import Group
from acme_manager.admin_cli.errors import ExitCode
from acme_manager.admin_cli.session import Session

PROGRAM_NAME = "acme-manager"

# Each top-level command as `module:attribute` below this package, in the order of the help.
_COMMAND_LOCATIONS: dict[str, str] = {
    "export": "declarative.commands:export",
    "diff": "declarative.commands:diff",
    "apply": "declarative.commands:apply",
    "schema": "declarative.commands:schema",
}


class _LazyCommands(Mapping[str, click.Command]):
    """The top-level commands by name. A command's module is imported only when the command is needed."""

    def __getitem__(self, name: str) -> click.Command:
        module_name, _, attribute = _COMMAND_LOCATIONS[name].partition(":")
        command: click.Command = getattr(importlib.import_module(f"{__package__}.{module_name}"), attribute)
        return command

    def __iter__(self) -> Iterator[str]:
        return iter(_COMMAND_LOCATIONS)

    def __len__(self) -> int:
        return len(_COMMAND_LOCATIONS)


root = Group(
    PROGRAM_NAME,
    commands=_LazyCommands(),
    help="Manage certificates, tokens, teams and hosts on an ACME Manager server.",
    examples="""
        acme-manager login https://acme.example.com:8989
        acme-manager status
        acme-manager certificate list
        """,
    context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 120},
)
click.version_option(__version__, prog_name=PROGRAM_NAME)(root)


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the program, and return its exit code. The arguments default to the command line."""
    session = Session()
    try:
        # On Windows, Click would replace a name such as *.example.com with matching file names.
        exit_code = root.main(arguments, PROGRAM_NAME, standalone_mode=False, windows_expand_args=False, obj=session)
    except click.ClickException as error:
        error.show()
        return int(error.exit_code)
    except click.Abort:
        print("Interrupted. A request that the server has already received may still finish.", file=sys.stderr)
        return ExitCode.INTERRUPTED
    finally:
        session.close()
    return int(exit_code or ExitCode.SUCCESS)
