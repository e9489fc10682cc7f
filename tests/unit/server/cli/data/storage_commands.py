"""The storage commands, classified by whether they change data."""

from __future__ import annotations

from acme_manager.server.cli.commands import SERVER

READ_ONLY_COMMANDS = {"storage status"}
COMMANDS = {
    **{name: SERVER.find_subcommand(name) for name in ("backup", "restore")},
    **{f"storage {command.name}": command for command in SERVER.find_subcommand("storage").commands},
}
DESTRUCTIVE_COMMANDS = sorted(COMMANDS.keys() - READ_ONLY_COMMANDS)
