"""The entry point of `acme-manager`."""

from __future__ import annotations

import importlib
import io
import sys
from collections.abc import Iterator, Mapping, Sequence

import click

from acme_manager import __version__
from acme_manager.admin_cli.api.session import Session
from acme_manager.admin_cli.messages.errors import CliError, ExitCode
from acme_manager.admin_cli.parsing.command import Group

PROGRAM_NAME = "acme-manager"

# Each top-level command as `module:attribute` below this package, in the order of the help.
_COMMAND_LOCATIONS = {
    "login": "commands.local.login:login",
    "get-started": "commands.get_started:get_started",
    "status": "commands.monitoring.status:status",
    "host": "commands.hosts.host:group",
    "certificate": "commands.certificates.certificate:group",
    "receiver": "commands.monitoring.receiver:group",
    "health": "commands.monitoring.health:health",
    "search": "commands.search:search",
    "alert": "commands.monitoring.alert:group",
    "operation": "commands.bulk_operations.operation:group",
    "discovery": "commands.monitoring.discovery:group",
    "endpoint": "commands.monitoring.endpoint:group",
    "issuer": "commands.issuers.issuer:group",
    "dns": "commands.issuers.dns:group",
    "token": "commands.access.token:group",
    "team": "commands.access.team:group",
    "user": "commands.access.user:group",
    "approval": "commands.access.approval:group",
    "acme-client": "commands.access.acme_client:group",
    "backup": "commands.backup:group",
    "audit": "commands.audit:group",
    "report": "commands.report:group",
    "cluster": "commands.cluster:group",
    "export": "declarative.commands:export",
    "validate": "declarative.commands:validate",
    "diff": "declarative.commands:diff",
    "apply": "declarative.commands:apply",
    "schema": "declarative.commands:schema",
    "whoami": "commands.local.login:whoami",
    "context": "commands.local.context:group",
    "logout": "commands.local.login:logout",
    "completion": "commands.local.shell:completion",
    "version": "commands.local.shell:show_version",
    "help": "commands.local.shell:show_help",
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
    help="""Manage certificates, hosts and tokens on an ACME Manager server.

        Run 'acme-manager login' once. In a CI job, set ACME_MANAGER_URL, and ACME_MANAGER_API_KEY or
        ACME_MANAGER_TOKEN. For a server without a trusted certificate, also set ACME_MANAGER_PINNED_KEY or
        ACME_MANAGER_CA_FILE.

        The usual aliases work, such as cert, ls, get and rm. Write durations like 90s, 15m, 12h, 30d, 2w or 1y.

        Exit codes: 0 success, 1 failed, 2 invalid command line or file, 3 no server or invalid credentials, 4 needs
        attention, 5 waiting for approval.
        """,
    examples="""
        acme-manager login https://acme.example.com:8989
        # Print the install command for a web server, and confirm its certificates.
        acme-manager host add
        acme-manager host confirm web-1
        # Get a certificate without a host.
        acme-manager certificate request www.example.com
        # See what needs attention.
        acme-manager status
        """,
    context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 120},
)
click.version_option(__version__, prog_name=PROGRAM_NAME)(root)


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the program, and return its exit code. The arguments default to the command line."""
    if isinstance(sys.stdout, io.TextIOWrapper):  # a pipe on Windows can't encode every name
        sys.stdout.reconfigure(errors="backslashreplace")
    session = Session()
    try:
        # On Windows, Click would replace a name such as *.example.com with matching file names.
        exit_code = root.main(arguments, PROGRAM_NAME, standalone_mode=False, windows_expand_args=False, obj=session)
    except click.ClickException as error:
        error.show()
        return int(error.exit_code)
    except OSError as error:  # such as a full disk behind standard output
        advice = "Check the file's permissions and the free disk space."
        CliError(f"can't read or write {error.filename or 'a file'}: {error.strerror or error}", advice).show()
        return ExitCode.FAILED
    except click.Abort:
        print("Interrupted. A request that the server has already received may still finish.", file=sys.stderr)  # noqa: T201
        return ExitCode.INTERRUPTED
    finally:
        session.close()
    return int(exit_code or ExitCode.SUCCESS)
