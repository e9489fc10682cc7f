"""An endpoint that expects a certificate is hidden together with that certificate."""

from __future__ import annotations

import pytest

from tests.unit.server.services.features.endpoints.monitoring import SHOP, open_monitor
from tests.unit.server.services.harness import ALICE, certificate_params

pytestmark = pytest.mark.exhaustive


@pytest.mark.parametrize(
    ("restriction", "is_visible"),
    [({"domains": [SHOP]}, False), ({"issuers": ["other"]}, False), ({"domains": ["*.example.test"]}, True)],
)
async def test_token_needs_access_to_the_expected_certificate(restriction, is_visible):
    async with open_monitor() as monitor:
        params = certificate_params(domain=SHOP, san="pay.example.test", name="web")
        await monitor.api.harness.certificates.request(ALICE, params)
        endpoint = await monitor.add(certificate="alice/web")
        await monitor.send("PUT", "issuers/other", {"ca_dir_url": "https://other.test/dir"}, status=201)
        token = {"username": "alice", "scope": ["create", "read", "update", "delete"], **restriction}
        headers = {"Authorization": f"Bearer {(await monitor.send('POST', 'token', token, status=201))['token']}"}

        assert bool(await monitor.send("GET", "endpoints", headers=headers)) is is_visible
        edited = {"owner": "alice", "address": SHOP}
        checked = await monitor.send("POST", "declarations/check", {"endpoints": [edited]}, headers=headers)
        assert bool(checked["endpoints"][0]["errors"]) is not is_visible
        await monitor.send("POST", "endpoints", edited, headers=headers, status=200 if is_visible else 403)
        await monitor.send("DELETE", f"endpoints/{endpoint['id']}", headers=headers, status=204 if is_visible else 404)
