"""Messages, help texts, examples and the manual spell the programs' flags as `--name`."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from acme_manager.agent.cli.commands import AGENT
from acme_manager.common.cli.commands import CliCommand, ParsedCommandLine
from acme_manager.server.cli.commands import SERVER

pytestmark = pytest.mark.exhaustive

ROOT = Path(__file__).parents[3]
FOLDERS = ("acme_manager", "docs", "config/examples", "config/systemd")
SUFFIXES = {".py", ".html", ".toml", ".sh", ".md", ".yml", ".service"}
SINGLE_DASH_WORD = re.compile(r"""(?<![^\s"'`(\[=|>])-([a-z]\w*(?:[.-]\w+)*)""")
OTHER_PROGRAMS_COMMAND = re.compile(r"\b(?:openssl|keytool|terraform|vault secrets|find /)[^`|]*")
# Flags that these files accept, or write for a released program or an existing filter to read.
SINGLE_DASH_FLAGS_BY_FILE = {
    "acme_manager/agent/setup/sites/reload_hooks.py": {"reload"},
    "acme_manager/common/cli/commands.py": {"help"},
    "acme_manager/common/cli/goflags.py": {"help", "help-all"},
    "acme_manager/common/cli/start.py": {"health", "version"},
    "acme_manager/server/cli/offline.py": {"account.rollover"},
    "acme_manager/server/web/hosts/install.sh": {"help", "target", "migrate"},
    "acme_manager/server/web/hosts/upgrade.sh": {"yes"},
}


def list_flag_names(*path: CliCommand) -> Iterator[str]:
    """Yield the flags of a command and of all its subcommands."""
    for flag in ParsedCommandLine(path, []).declared_flags:
        yield flag.name
    for subcommand in path[-1].commands:
        yield from list_flag_names(*path, subcommand)


def test_flags_are_spelled_with_two_dashes() -> None:
    flag_names = {"help", "help-all", *list_flag_names(SERVER), *list_flag_names(AGENT)}
    files = [file for folder in FOLDERS for file in (ROOT / folder).rglob("*") if file.suffix in SUFFIXES]
    misspelled = []
    for file in (ROOT / "README.md", *files):
        path = str(file.relative_to(ROOT))
        checked_names = flag_names - SINGLE_DASH_FLAGS_BY_FILE.get(path, set())
        for number, line in enumerate(file.read_text("utf-8").splitlines(), 1):
            if "-" in line:
                names = SINGLE_DASH_WORD.findall(OTHER_PROGRAMS_COMMAND.sub("", line))
                misspelled += [f"{path}:{number}: write --{name}" for name in names if name in checked_names]
    assert misspelled == []
