"""Commands find a certificate by its primary domain."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from tests.support.admin_cli import run_cli
from tests.unit.server.api.cluster.forecasts import issued
from tests.unit.server.api.harness import ADMIN, open_api
from tests.unit.server.api.socket_server import serving

pytestmark = pytest.mark.exhaustive


async def test_server_certificate_does_not_make_the_domain_of_a_site_ambiguous() -> None:
    async with open_api() as api, serving(api.app) as server:
        environ = {"ACME_MANAGER_URL": server.url, "ACME_MANAGER_API_KEY": ADMIN["X-API-Key"]}
        show = ("certificate", "show", "www.example")
        certificate = issued("www.example", 10)
        api.harness.state.publish_certificate(replace(certificate, owner="acme-server", name="api.tls"))
        assert "api.tls" in (await run_cli(*show, environ=environ)).stdout

        api.harness.state.publish_certificate(replace(certificate, name="first-site"))
        assert "first-site" in (await run_cli(*show, environ=environ)).stdout
        assert "api.tls" in (await run_cli(*show, "--owner", "acme-server", environ=environ)).stdout

        api.harness.state.publish_certificate(replace(certificate, name="second-site"))
        assert "several certificates match" in (await run_cli(*show, environ=environ)).stderr
