"""`acme-manager completion`, `version` and `help`."""

from __future__ import annotations

import click
from click.shell_completion import get_completion_class

from acme_manager import __version__
from acme_manager.admin_cli.api.session import Session
from acme_manager.admin_cli.parsing.command import command


def render_completion_script(shell: str, root: click.Command) -> str:
    """Return the script that makes a shell ask the program for completions."""
    completion_class = get_completion_class(shell)
    assert completion_class is not None
    return completion_class(root, {}, "acme-manager", "_ACME_MANAGER_COMPLETE").source()


@command(
    "completion",
    examples="""
    acme-manager completion bash > ~/.local/share/bash-completion/completions/acme-manager
    acme-manager completion zsh > "${fpath[1]}/_acme-manager"
    acme-manager completion fish > ~/.config/fish/completions/acme-manager.fish
    acme-manager completion powershell >> $PROFILE
    """,
)
@click.argument("shell", type=click.Choice(["bash", "zsh", "fish", "powershell"]))
@click.pass_context
def completion(ctx: click.Context, shell: str) -> None:
    """Print the script for shell completion.

    The shell then completes commands, options, and the names of certificates, hosts, issuers and other objects.
    The deb and RPM packages already install completion for bash, zsh and fish.
    """
    script = render_completion_script(shell, ctx.find_root().command)
    ctx.ensure_object(Session).print_result({"shell": shell, "script": script}, script)


@command("version", examples="acme-manager version")
@click.pass_obj
def show_version(session: Session) -> None:
    """Show the version of this program. 'whoami' shows the server's version."""
    session.print_result({"version": __version__}, f"acme-manager, version {__version__}")


@command("help", examples="acme-manager help certificate request")
@click.argument("names", nargs=-1, metavar="[COMMAND]...")
@click.pass_context
def show_help(ctx: click.Context, names: tuple[str, ...]) -> None:
    """Show the help of a command."""
    target = ctx.find_root()
    for name in names:
        subcommand = target.command.get_command(target, name) if isinstance(target.command, click.Group) else None
        if subcommand is None:
            raise click.UsageError(f"No such command {name!r}.", target)
        target = click.Context(subcommand, parent=target, info_name=name)
    text = target.get_help()
    ctx.ensure_object(Session).print_result({"help": text}, text)
