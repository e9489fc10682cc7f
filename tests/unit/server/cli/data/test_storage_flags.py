"""The commands that work on storage have a dry run, and ignore no flag."""

from __future__ import annotations

import pytest

from acme_manager.common.cli.commands import parse_command_line
from acme_manager.server.cli import main as server
from acme_manager.server.cli.commands import SERVER
from acme_manager.server.cli.data.storage_flags import reject_flags_without_effect
from tests.unit.server.cli.data.storage_commands import COMMANDS, DESTRUCTIVE_COMMANDS


def build_words(name, *flags):
    return [*name.split(), *["argument"] * COMMANDS[name].min_arguments, *flags]


@pytest.mark.parametrize("name", DESTRUCTIVE_COMMANDS)
def test_destructive_command_has_a_dry_run(name):
    assert "dry-run" in COMMANDS[name].shown_flags
    for words in (build_words(name, "--dry-run"), build_words(name, "--dry-run"), ["--dry-run", *build_words(name)]):
        reject_flags_without_effect(parse_command_line(SERVER, words))


@pytest.mark.exhaustive
@pytest.mark.parametrize("name", COMMANDS)
def test_flags_of_other_commands_and_modes_are_refused(name, capsys):
    foreign_flags = {flag for command in COMMANDS.values() for flag in command.shown_flags if "backup." in flag}
    foreign_flags |= {"cleanup.dry-run", "config-check", "dev", "dns.list", "account.rollover", "notifications.test"}
    for flag in foreign_flags.difference(COMMANDS[name].shown_flags):
        value = "1h" if flag in {"backup.interval", "backup.keep-for"} else "1"
        with pytest.raises(SystemExit, match="2"):
            server.main(build_words(name, f"--{flag}={value}"))
        message = capsys.readouterr().err
        assert f"--{flag} does not apply" in message or f"not defined: --{flag}" in message


@pytest.mark.parametrize("name", COMMANDS)
def test_settings_of_the_server_are_accepted(name):
    flags = (
        "--log.level=debug",
        "--ring.instance-id=a",
        "--server.listen-address=:1",
        "--cleanup",
        "--config-path=c.yml",
    )
    reject_flags_without_effect(parse_command_line(SERVER, build_words(name, *flags)))


def test_the_server_itself_has_no_dry_run():
    with pytest.raises(SystemExit, match="2"):
        server.main(["--dry-run"])
