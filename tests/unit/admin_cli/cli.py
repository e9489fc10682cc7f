"""Runs and inspects the commands of the administration CLI."""

from __future__ import annotations

import shlex
from contextlib import asynccontextmanager
from pathlib import Path

import attrs
import click
import pytest
from structlog.testing import capture_logs

from acme_manager.admin_cli.main import root
from acme_manager.admin_cli.parsing.command import GlobalOption
from tests.support.admin_cli import CliResult, run_cli
from tests.unit.server.access.harness import Scene, open_scene
from tests.unit.server.access.principals import Principal
from tests.unit.server.api.harness import Api
from tests.unit.server.api.socket_server import serving

ADMIN = Principal.ADMINISTRATOR
SHOP = Principal.PLAIN_TOKEN


@attrs.frozen
class Cli:
    scene: Scene
    url: str

    async def run(self, line: str, caller: Principal = ADMIN, *, expect: int = 0, stdin: str = "") -> CliResult:
        environ = {"ACME_MANAGER_URL": self.url}
        if caller is ADMIN:
            environ["ACME_MANAGER_API_KEY"] = "admin"
        else:
            environ["ACME_MANAGER_TOKEN"] = self.scene.bearers[caller]
        result = await run_cli(*shlex.split(line), environ=environ, stdin=stdin)
        assert result.exit_code == expect, (line, result)
        return result

    async def text(self, line: str, caller: Principal = ADMIN, **options) -> str:
        result = await self.run(line, caller, **options)
        return result.stdout + result.stderr

    async def json(self, line: str, caller: Principal = ADMIN, **options):
        return (await self.run(f"{line} --json", caller, **options)).json()

    async def confirm(self, line: str, caller: Principal = ADMIN, **options) -> str:
        """Check that a command changes nothing without a terminal, then run it with --yes."""
        before = self.scene.snapshot()
        assert "repeat the command with --yes" in await self.text(line, caller, expect=2)
        assert self.scene.snapshot() == before
        command, separator, positional = line.partition(" -- ")
        return await self.text(f"{command} --yes{separator}{positional}", caller, **options)


@pytest.fixture(autouse=True)
def work_in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@asynccontextmanager
async def open_cli():
    with capture_logs():
        async with open_scene(Path.cwd()) as scene, serving(scene.acme_test_server.http.app) as server:
            yield Cli(scene, server.url)


def list_commands(group=root, path=()):
    for name, command in group.commands.items():
        if isinstance(command, click.Group):
            yield from list_commands(command, (*path, name))
        else:
            yield " ".join((*path, name)), command


def list_options(command):
    own_parameters = [parameter for parameter in command.params if not isinstance(parameter, GlobalOption)]
    return [name for parameter in own_parameters for name in parameter.opts if name.startswith("--")]


def build_api(cli: Cli) -> Api:
    server = cli.scene.acme_test_server
    return Api(harness=server.harness, services=server.harness.services, app=server.http.app)
