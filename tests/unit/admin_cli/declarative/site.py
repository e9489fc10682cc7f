"""An in-memory node, and the commands `export`, `diff` and `apply` against its API."""

from __future__ import annotations

from contextlib import asynccontextmanager

import attrs
from structlog.testing import capture_logs

from acme_manager.common.config.model import ApiKey, CommonConfig
from acme_manager.domain.access.token import hash_secret
from tests.support.admin_cli import run_cli
from tests.unit.server.api.socket_server import Server, open_server


@attrs.frozen
class Site:
    server: Server

    @property
    def services(self):
        return self.server.api.services

    async def run(self, command, text=None, *options, **environ):
        variables = {"ACME_MANAGER_URL": self.server.url, "ACME_MANAGER_API_KEY": "admin", **environ}
        file_option = () if text is None else ("-f", "-")
        return await run_cli(command, *file_option, *options, environ=variables, stdin=text or "")

    async def apply(self, text, *options, **environ):
        """Apply a file, and return the changes by name."""
        result = await self.run("apply", text, "--yes", "--json", *options, **environ)
        assert result.exit_code == 0, result.stderr
        return {change["name"]: change for change in result.json()["changes"]}

    def list_certificates(self):
        return sorted(key for key, _ in self.server.api.harness.state.certificates.items())


@asynccontextmanager
async def open_site(**options):
    auditor = ApiKey(hash=hash_secret("auditor"), purpose="auditor", read_only=True)
    async with open_server(common=CommonConfig(api_keys=(auditor,)), **options) as server:
        with capture_logs():  # the node's log would go to the command's standard output
            yield Site(server)
