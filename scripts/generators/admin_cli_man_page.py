"""The man page and the shell completions of `acme-manager`."""

from __future__ import annotations

from collections.abc import Iterator

from acme_manager.admin_cli.commands.local.shell import render_completion_script
from acme_manager.admin_cli.main import PROGRAM_NAME, root
from scripts.generators.admin_cli_reference import CommandHelp, describe_command, walk_commands
from scripts.generators.roff import escape_roff, format_roff_definitions

MAN_PAGE = f"man/man1/{PROGRAM_NAME}.1"
COMPLETIONS = {
    "bash": f"bash-completion/completions/{PROGRAM_NAME}",
    "fish": f"fish/vendor_completions.d/{PROGRAM_NAME}.fish",
    "zsh": f"zsh/vendor-completions/_{PROGRAM_NAME}",
}
_VARIABLES = {
    "ACME_MANAGER_URL": "The server's URL, or the URLs of several nodes, separated by commas.",
    "ACME_MANAGER_API_KEY, ACME_MANAGER_TOKEN": "An admin API key, and an API token.",
    "ACME_MANAGER_PINNED_KEY, ACME_MANAGER_CA_FILE": "The server's public key pin, or a file with CAs to trust.",
    "ACME_MANAGER_CLIENT_CERT_FILE, ACME_MANAGER_CLIENT_KEY_FILE": "A client certificate, and its private key.",
    "ACME_MANAGER_ALLOW_PLAIN_HTTP": "If true, secrets may go to a remote http:// URL in ACME_MANAGER_URL.",
    "ACME_MANAGER_CONTEXT": "The saved context to use instead of the current context.",
    "ACME_MANAGER_CONFIG_DIR": "The folder for contexts.json.",
    "https_proxy, http_proxy, no_proxy": "The HTTP proxy, and the hosts that need none.",
    "NO_COLOR": "Turns colors off.",
}


def render_files() -> dict[str, str]:
    """Return the text of each file by its path below /usr/share."""
    completions = {path: render_completion_script(shell, root) for shell, path in COMPLETIONS.items()}
    return {MAN_PAGE: _render_man_page(), **completions}


def _render_man_page() -> str:
    program, *commands = map(describe_command, walk_commands())
    lines = [
        f'.TH {PROGRAM_NAME.upper()} 1 "" "ACME Manager"',
        *(".SH NAME", escape_roff(f"{PROGRAM_NAME} - manages an ACME Manager server from the command line")),
        *(".SH SYNOPSIS", escape_roff(program.usage)),
        *(".SH DESCRIPTION", *_render_command(program)),
        ".SH COMMANDS",
    ]
    for command in commands:
        lines += [
            f'.SS "{escape_roff(command.title if command.is_group else command.usage)}"',
            *_render_command(command),
        ]
    lines += [
        *(".SH ENVIRONMENT", *format_roff_definitions(_VARIABLES)),
        *(".SH FILES", *format_roff_definitions({"~/.config/acme-manager/contexts.json": "Servers and credentials."})),
        *(".SH SEE ALSO", r".BR acme\-manager\-server (1),", r".BR acme\-manager\-client (1)", ""),
    ]
    return "\n".join(lines)


def _render_command(command: CommandHelp) -> Iterator[str]:
    yield "\n.PP\n".join(map(escape_roff, command.paragraphs))
    yield from format_roff_definitions(command.options)
    yield from (".PP", ".EX")
    for line in command.examples.splitlines():
        yield escape_roff(line).replace("'", r"\(aq")  # so that the quotes can be pasted into a shell
    yield ".EE"
