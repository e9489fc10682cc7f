"""Commands and flags that were renamed after a release keep working, but nothing that users read shows them."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import click
import pytest

from acme_manager.admin_cli.main import PROGRAM_NAME, root
from acme_manager.agent.cli.commands import AGENT
from acme_manager.common.cli.commands import CliCommand, ParsedCommandLine, format_help_text, parse_command_line
from acme_manager.server.cli.commands import SERVER
from scripts.generators.admin_cli_reference import walk_commands

ROOT = Path(__file__).parents[3]
PROGRAMS = {program.name: program for program in (SERVER, AGENT)}

# The command, the former and the current spelling, and the rest of a valid command line.
RENAMED_COMMANDS = [
    ("acme-manager acme-client", "pending", "list-pending", ""),
    ("acme-manager alert", "silences", "list-silences", ""),
    ("acme-manager approval", "queue", "list-queued", ""),
    ("acme-manager dns", "providers", "list-providers", "cloudflare"),
    ("acme-manager host", "install-commands", "list-install-commands", ""),
    ("acme-manager host", "migrations", "list-migrations", "web-3"),
    ("acme-manager host", "targets", "list-targets", "synology"),
    ("acme-manager issuer", "rate-limits", "list-rate-limits", "example.com"),
    ("acme-manager-client", "acme-key", "eab", "certbot"),
    ("acme-manager-client service", "change", "update", "app --owner=1000"),
    ("acme-manager-server storage", "ca-signed", "ca-import", "root.crl --yes"),
    ("acme-manager-server storage", "restore", "restore-snapshot", "storage.snap --dry-run"),
]
RENAMED_FLAGS = [
    ("acme-manager alert silence", "--for", "--duration", "12h 3f2a --reason maintenance"),
    ("acme-manager certificate automate", "--to", "--new-issuer", "letsencrypt shop"),
    ("acme-manager host add", "--names", "--domain", "a.test,b.test --domain c.test"),
    ("acme-manager host add", "--names-file", "--domain-file", "sites.txt"),
    ("acme-manager operation label", "--add", "--add-label", "env=prod --all"),
    ("acme-manager operation label", "--remove", "--remove-label", "env --all"),
    ("acme-manager operation move", "--to", "--new-issuer", "new --issuer old"),
    ("acme-manager operation replace", "--revoke", "--revoke-old", "--all"),
    ("acme-manager operation transfer", "--to", "--new-owner", "web --all"),
    ("acme-manager receiver create", "--delay-seconds", "--delay", "60 chat --type slack --url-file url.txt"),
    ("acme-manager receiver update", "--delay-seconds", "--delay", "60 chat"),
    ("acme-manager team create", "--allow-issuer", "--issuer", "letsencrypt shop"),
    ("acme-manager team create", "--allow-name", "--domain", "*.shop.test shop"),
    ("acme-manager team update", "--allow-issuer", "--issuer", "letsencrypt shop"),
    ("acme-manager team update", "--allow-name", "--domain", "*.shop.test shop"),
    ("acme-manager-client setup", "--pinned-key", "--client.tls-pinned-key", "sha256//a="),
    ("acme-manager-server backup-schedule", "--recipient", "--backup.recipient", "age1a --backup.recipient=age1b"),
    ("acme-manager-server init", "--names", "--server-domain", "acme.example.com"),
]
# These spellings belong to no other command, so they are found without their command too.
UNAMBIGUOUS_SPELLINGS = r"\bca-signed\b|--(?:names|names-file|allow-name|allow-issuer|delay-seconds|to|revoke)(?![\w-])"
FOLDERS = ("acme_manager", "config", "docs", "plugins")
SUFFIXES = {"", ".py", ".html", ".toml", ".sh", ".md", ".yml", ".yaml", ".json", ".txt", ".service", ".1", ".8"}
FILES_WITH_FORMER_SPELLINGS = {
    # These pages describe earlier releases.
    "config/ansible/CHANGELOG.md",
    # These files declare the aliases.
    "acme_manager/admin_cli/parsing/aliases.py",
    "acme_manager/server/cli/commands.py",
    # These files run a program that may be of an earlier release.
    "acme_manager/server/web/hosts/install.sh",
    "config/ansible/plugins/modules/host_migration.py",
}


def parse(line: str) -> tuple[Any, ...]:
    """Return the command that a line selects, and the values that the command gets."""
    program, *words = line.split()
    if program in PROGRAMS:
        invocation = parse_command_line(PROGRAMS[program], words)
        return invocation.title, invocation.words
    context = click.Context(root, info_name=PROGRAM_NAME)
    while isinstance(context.command, click.Group):
        name, command, words = context.command.resolve_command(context, words)
        context = click.Context(command, parent=context, info_name=name)
    context.command.parse_args(context, words)
    return context.command, context.params


def build_former_spellings_pattern() -> re.Pattern[str]:
    patterns = [UNAMBIGUOUS_SPELLINGS]
    for command, former, _, _ in RENAMED_COMMANDS:
        program, _, group = command.partition(" ")
        # Without a program or a quote before them, words such as "host migrations" are prose.
        prefix = rf"(?:{program} |[`'\"]|<code>){group}" if group else program
        patterns.append(rf"{prefix} {former}(?![\w-])")
    for command, former, _, _ in RENAMED_FLAGS:
        name = " ".join(command.split()[1:])
        patterns.append(rf"\b{name} (?:[^`|\n]* )?{former}(?![\w-])")
    return re.compile("|".join(patterns))


FORMER_SPELLINGS = build_former_spellings_pattern()


def render_help_pages(*path: CliCommand) -> Iterator[tuple[str, str]]:
    """Yield the title and the complete help of a command of the server or the agent, and of its subcommands."""
    invocation = ParsedCommandLine(path, [])
    yield invocation.title, format_help_text(invocation, all_flags=True)
    for subcommand in path[-1].commands:
        yield from render_help_pages(*path, subcommand)


@pytest.mark.parametrize(("command", "former", "current", "rest"), RENAMED_COMMANDS + RENAMED_FLAGS)
def test_former_spelling_means_the_same_as_the_current_spelling(command, former, current, rest):
    assert parse(f"{command} {former} {rest}") == parse(f"{command} {current} {rest}")
    assert FORMER_SPELLINGS.search(f"{command} {former} {rest}")
    assert not FORMER_SPELLINGS.search(f"{command} {current} {rest}")


@pytest.mark.parametrize(
    ("former", "current"),
    [
        ("acme-manager operations move --all --to=new", "acme-manager operation move --all --new-issuer new"),
        ("acme-manager-server init -names=a.test", "acme-manager-server init --server-domain=a.test"),
        ("acme-manager-server --names backup init", "acme-manager-server init --server-domain backup"),
    ],
)
def test_former_flag_works_in_every_syntax(former, current):
    assert parse(former) == parse(current)


def test_value_that_looks_like_a_former_flag_is_not_replaced():
    assert parse("acme-manager operation move --all --to --to")[1]["to"] == "--to"
    assert parse("acme-manager-server init --names --names")[1] == ["--server-domain", "--names"]
    assert parse("acme-manager team create -- --allow-name")[1]["name"] == "--allow-name"


def test_former_and_current_flag_count_as_one_flag():
    with pytest.raises(click.UsageError, match="--new-issuer can be given only once"):
        parse("acme-manager operation move --all --to first --new-issuer second")


def test_help_shows_only_the_current_spellings():
    pages = {context.command_path: context.get_help() for context in walk_commands()}
    pages.update([*render_help_pages(SERVER), *render_help_pages(AGENT)])
    assert {title for title, page in pages.items() if FORMER_SPELLINGS.search(page)} == set()
    for command, former, current, _ in RENAMED_COMMANDS + RENAMED_FLAGS:
        terms = re.findall(r"(?m)^  (\S+)", pages[command])
        assert (former in terms, current in terms) == (False, True), command


def test_messages_manual_and_examples_show_only_the_current_spellings():
    files = [file for folder in FOLDERS for file in (ROOT / folder).rglob("*") if file.suffix in SUFFIXES]
    found = []
    for file in filter(Path.is_file, [ROOT / "README.md", *files]):
        path = str(file.relative_to(ROOT))
        if path not in FILES_WITH_FORMER_SPELLINGS and not path.startswith("docs/operations/upgrade"):
            text = file.read_text("utf-8").replace("\\\n", " ")
            found += [f"{path}: {spelling}" for spelling in FORMER_SPELLINGS.findall(text)]
    assert found == []
