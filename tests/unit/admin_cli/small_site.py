"""A small installation that tests use through the web UI and the CLI."""

from __future__ import annotations

import shlex

import attrs
import pytest

from tests.support.admin_cli import run_cli
from tests.unit.server.api.harness import Api
from tests.unit.server.web.browser import administrator

DOMAIN = "www.example.org"
EDIT_PAGE = f"certificate-update?owner=default&issuer=test&domain={DOMAIN}"
in_both_interfaces = pytest.mark.parametrize("interface", ["ui", "cli"])


@attrs.frozen
class Site:
    api: Api
    url: str

    async def run(self, line, expect=0):
        environ = {"ACME_MANAGER_URL": self.url, "ACME_MANAGER_API_KEY": "admin"}
        result = await run_cli(*shlex.split(line), environ=environ)
        assert result.exit_code == expect, result
        return result.stdout + result.stderr

    async def request(self, interface, domain):
        if interface == "cli":
            await self.run(f"certificate request {domain}")
            return
        browser = await administrator(self.api)
        form = (await browser.get("certificate-request")).form("certificate-request")
        assert (await browser.submit(form, domain=domain)).goes_to
        await self.api.settle()

    def configure(self, **changes):
        settings = self.api.services.settings
        settings.apply_config(attrs.evolve(settings.config, **changes))

    def find(self, name=f"test/{DOMAIN}"):
        return self.api.harness.state.certificates.get(f"default/{name}")
