"""What the staff of a hosting company does on an nginx host and an Apache host. No command of the product is here."""

from __future__ import annotations

import re
from abc import ABC, abstractmethod
from collections.abc import Sequence
from pathlib import Path
from typing import ClassVar

import attrs

from tests.integration.machines import Machine
from tests.integration.migration.lab import run_on

SYNC_UNIT = "acme-manager-client-sync.service"
_UNIT_STARTING = "7d4958e842da4a758f6c1cdc7b36dcc5"  # the journal's message ID


@attrs.frozen(eq=False)
class WebHost(ABC):
    """A machine with a web server. A site is identified by its first name, which is also its page."""

    machine: Machine
    service: ClassVar[str]
    _NAMES_DIRECTIVE: ClassVar[str]

    def write_site(self, names: Sequence[str], comment: str = "") -> None:
        """Write a plain HTTP site, or replace the site's file, and enable the site."""
        site = names[0]
        file = self.get_site_file(site)
        file.write_text(self._format_site(names, self._create_root(site), comment))
        link = self.machine.file(f"/etc/{self.service}/sites-enabled/{file.name}")
        if not link.is_symlink():
            link.symlink_to(f"../sites-available/{file.name}")

    def add_name(self, site: str, name: str) -> None:
        """Add a name to the block that the staff has written."""
        pattern = rf"{self._NAMES_DIRECTIVE} {re.escape(site)}\b"
        _replace_in_file(self.get_site_file(site), pattern, self._format_added_name(name))

    def change_page(self, site: str, page: str) -> None:
        """Give another document root to the block that the staff has written, and not to Apache's block for HTTPS."""
        _replace_in_file(self.get_site_file(site), re.escape(f"/var/www/{site}"), self._create_root(page))

    async def reload(self) -> None:
        await run_on(self.machine, f"systemctl reload-or-restart {self.service}")

    def get_site_file(self, site: str) -> Path:
        return self.machine.file(f"/etc/{self.service}/sites-available/{site}.conf")

    def wake_agent(self) -> None:
        """Start the checks that the agent's timers would have started in the skipped time."""
        self.machine.run("systemctl kill --kill-who=main --signal=USR1 acme-manager-client")

    def count_sync_runs(self) -> int:
        return int(self.machine.run(f"journalctl -q -o cat UNIT={SYNC_UNIT} MESSAGE_ID={_UNIT_STARTING} | wc -l"))

    def is_sync_running(self) -> bool:
        return self.machine.run(f"systemctl show --value --property=ActiveState {SYNC_UNIT}").strip() == "activating"

    def _create_root(self, page: str) -> str:
        root = f"/var/www/{page}"
        self.machine.file(root).mkdir(exist_ok=True)
        self.machine.file(f"{root}/index.html").write_text(page)
        return root

    @abstractmethod
    def _format_site(self, names: Sequence[str], root: str, comment: str) -> str: ...

    @abstractmethod
    def _format_added_name(self, name: str) -> str:
        """Return the replacement for the directive with the site's first name."""


class NginxHost(WebHost):
    service = "nginx"
    _NAMES_DIRECTIVE = "server_name"

    def _format_site(self, names: Sequence[str], root: str, comment: str) -> str:
        lines = [comment, "listen 80;", f"server_name {' '.join(names)};", f"root {root};"]
        return f"server {{\n{_indent(lines)}}}\n"

    def _format_added_name(self, name: str) -> str:
        return rf"\g<0> {name}"


class ApacheHost(WebHost):
    service = "apache2"
    _NAMES_DIRECTIVE = "ServerName"

    def _format_site(self, names: Sequence[str], root: str, comment: str) -> str:
        aliases = [f"ServerAlias {name}" for name in names[1:]]
        lines = [comment, f"ServerName {names[0]}", *aliases, f"DocumentRoot {root}"]
        return f"<VirtualHost *:80>\n{_indent(lines)}</VirtualHost>\n"

    def _format_added_name(self, name: str) -> str:
        return rf"\g<0>\n    ServerAlias {name}"


def _replace_in_file(file: Path, pattern: str, replacement: str) -> None:
    text, count = re.subn(pattern, replacement, file.read_text(), count=1)
    assert count, f"{file} has no '{pattern}'"
    file.write_text(text)


def _indent(lines: Sequence[str]) -> str:
    return "".join(f"    {line}\n" for line in lines if line)
