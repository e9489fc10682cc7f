"""Manual pages and shell completions of all three programs, from their tables of flags and commands.

`python -m scripts.generators.man_pages` writes them to config/packages/share, which is laid out like /usr/share.
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

import attrs
import msgspec

from acme_manager.agent.cli.commands import AGENT
from acme_manager.agent.flags import AgentFlags
from acme_manager.common.cli.commands import CliCommand
from acme_manager.common.cli.goflags import format_flag_value, get_value_placeholder
from acme_manager.common.config.flag_types import Flag, FlagType, list_declared_flags
from acme_manager.common.config.flags import Flags
from acme_manager.server.cli.commands import SERVER
from scripts.generators import admin_cli_man_page
from scripts.generators.roff import escape_roff, format_roff_definitions

SHARE = Path(__file__).parents[2] / "config/packages/share"


class Program(msgspec.Struct, frozen=True, kw_only=True):
    """The content of a program's man page, in addition to its flags."""

    name: str
    summary: str
    description: str
    flags: type[attrs.AttrsInstance]
    commands: Mapping[str, str]
    subcommands: Mapping[str, str]  # by their full names, such as `service list`
    statuses: Mapping[int, str]
    files: Mapping[str, str]
    see_also: str

    def sorted_flags(self) -> list[Flag]:
        """Return the flags in the order of --help-all."""
        return sorted(list_declared_flags(self.flags), key=lambda flag: flag.name)


def _describe_subcommands(program: CliCommand) -> Mapping[str, str]:
    return {
        f"{command.name} {subcommand.name}": subcommand.summary
        for command in program.commands
        for subcommand in command.commands
    }


PROGRAMS = (
    Program(
        name="acme-manager-server",
        summary="gets certificates from ACME CAs and renews them",
        description="Runs a node of ACME Manager: it issues, renews, deploys and verifies TLS certificates from any "
        "ACME CA or its own private CA, and serves the web UI, the REST API and the ACME server. "
        "With a command, it runs that command and exits.",
        flags=Flags,
        commands={command.name: command.summary for command in SERVER.commands},
        subcommands=_describe_subcommands(SERVER),
        statuses={
            0: "The command succeeded, or the server was stopped.",
            1: "An error occurred, or the configuration is invalid.",
            2: "The command line is invalid.",
            78: "Under systemd: a configuration file is invalid.",
        },
        files={
            "/etc/acme-manager/config.yml": "The configuration.",
            "/etc/acme-manager/.env": "Environment variables, such as the credentials of DNS providers.",
            "/etc/default/acme-manager": "Flags of the service.",
            "/var/lib/acme-manager": "The service's data on this host.",
        },
        see_also="acme-manager-client",
    ),
    Program(
        name="acme-manager-client",
        summary="requests, installs and renews the certificates of a host",
        description="Runs the agent of ACME Manager: it requests the certificates in its configuration, installs them "
        "on this host, reloads services, and checks what they serve. With a command, it runs that command and exits.",
        flags=AgentFlags,
        commands={command.name: command.summary for command in AGENT.commands},
        subcommands=_describe_subcommands(AGENT),
        statuses={
            0: "Success.",
            1: "An error occurred, or the configuration is invalid.",
            2: "The command line is invalid.",
            3: "No server answered.",
            4: "A step failed, or a certificate is not deployed. All other steps were completed.",
            5: "A hook (pre_cmd_run or post_cmd_run) failed.",
            78: "Under systemd: the configuration is invalid.",
        },
        files={
            "/etc/acme-manager/client-config.yml": "The configuration.",
            "/etc/acme-manager/token": "The API token.",
            "/etc/default/acme-manager-client": "Flags and variables of the service.",
            "/var/lib/acme-manager-client": "Certificates and keys, unless the configuration names another directory.",
        },
        see_also="acme-manager-server",
    ),
)


def render_all_files() -> dict[str, str]:
    """Return the text of each file by its path below /usr/share."""
    files = {
        path: text
        for program in PROGRAMS
        for path, text in {
            f"man/man1/{program.name}.1": render_man_page(program),
            f"bash-completion/completions/{program.name}": render_bash_completion(program),
            f"fish/vendor_completions.d/{program.name}.fish": render_fish_completion(program),
            f"zsh/vendor-completions/_{program.name}": render_zsh_completion(program),
        }.items()
    }
    return files | admin_cli_man_page.render_files()


def render_man_page(program: Program) -> str:
    """Return the manual page in the macros of man(7)."""
    return "\n".join(
        [
            f'.TH {program.name.upper()} 1 "" "ACME Manager"',
            *(".SH NAME", f"{escape_roff(program.name)} \\- {escape_roff(program.summary)}"),
            *(".SH SYNOPSIS", f".B {escape_roff(program.name)}", r"[\fIcommand\fR] [\fIflags\fR]"),
            *(".SH DESCRIPTION", escape_roff(program.description)),
            *(".SH COMMANDS", *format_roff_definitions({**program.commands, **program.subcommands})),
            *(".SH OPTIONS", "Write --name=value or --name value. For a boolean flag, write --name or --name=false."),
            *(
                line
                for flag in program.sorted_flags()
                for line in (".TP", _format_flag_heading(flag), *_format_flag_description(flag))
            ),
            *(
                ".SH EXIT STATUS",
                *format_roff_definitions({str(status): text for status, text in program.statuses.items()}),
            ),
            *(".SH FILES", *format_roff_definitions(program.files)),
            *(".SH SEE ALSO", r".BR acme\-manager (1),", f".BR {escape_roff(program.see_also)} (1)", ""),
        ]
    )


def _format_flag_heading(flag: Flag) -> str:
    value = "" if flag.kind is FlagType.BOOL else rf" \fI{get_value_placeholder(flag)}\fR"
    return rf"\fB{escape_roff(f'--{flag.name}')}\fR{value}"


def _format_flag_description(flag: Flag) -> list[str]:
    default = format_flag_value(flag.kind, flag.default)
    return [escape_roff(flag.help), *([escape_roff(f"Default: {default}")] if default not in {"", "false"} else [])]


def render_bash_completion(program: Program) -> str:
    """Return the completion for bash."""
    function = f"_{program.name.replace('-', '_')}"
    words = " ".join([*program.commands, *(f"--{flag.name}" for flag in program.sorted_flags())])
    takes_a_path = " | ".join(f"--{flag.name}" for flag in program.sorted_flags() if _takes_a_path(flag))
    return f"""\
{function}() {{
    local word=${{COMP_WORDS[COMP_CWORD]}} before=${{COMP_WORDS[COMP_CWORD - 1]}}
    case $before in
        {takes_a_path})
            mapfile -t COMPREPLY < <(compgen -f -- "$word") ;;
        *) mapfile -t COMPREPLY < <(compgen -W "{words}" -- "$word") ;;
    esac
}}
complete -o default -o filenames -F {function} {program.name}
"""


def _takes_a_path(flag: Flag) -> bool:
    return flag.kind is FlagType.STRING and flag.name.endswith(("-path", "-file", "import", "dev.data"))


def render_fish_completion(program: Program) -> str:
    """Return the completion for fish."""
    commands = [
        f"complete -c {program.name} -n __fish_is_first_arg -a {name} -d {_quote_for_fish(text)}"
        for name, text in program.commands.items()
    ]
    flags = [
        f"complete -c {program.name} -l {flag.name}{_format_fish_value_option(flag)} -d {_quote_for_fish(flag.help)}"
        for flag in program.sorted_flags()
    ]
    return "\n".join([*commands, *flags, ""])


def _format_fish_value_option(flag: Flag) -> str:
    if flag.kind is FlagType.BOOL:
        return ""
    return " -r" if _takes_a_path(flag) else " -x"


def _quote_for_fish(text: str) -> str:
    return "'" + text.replace("\\", r"\\").replace("'", r"\'") + "'"


def render_zsh_completion(program: Program) -> str:
    """Return the completion for zsh."""
    commands = " ".join(f"{name}\\:{_escape_for_zsh(text)}" for name, text in program.commands.items())
    return "\n".join(
        [
            f"#compdef {program.name}",
            "_arguments \\",
            *(
                f"    '--{flag.name}[{_escape_for_zsh(flag.help)}]{_format_zsh_value_spec(flag)}' \\"
                for flag in program.sorted_flags()
            ),
            f"    '1::command:(({commands}))' \\",
            "    '*:file:_files'",
            "",
        ]
    )


def _format_zsh_value_spec(flag: Flag) -> str:
    if flag.kind is FlagType.BOOL:
        return ""
    return f":{get_value_placeholder(flag)}:{'_files' if _takes_a_path(flag) else ''}"


def _escape_for_zsh(text: str) -> str:
    for special in '\\:[]() "':
        text = text.replace(special, f"\\{special}")
    return text.replace("'", r"'\''")


def main() -> None:
    """Write all files."""
    for path, text in render_all_files().items():
        (SHARE / path).parent.mkdir(parents=True, exist_ok=True)
        (SHARE / path).write_text(text, encoding="utf-8")


if __name__ == "__main__":
    main()
