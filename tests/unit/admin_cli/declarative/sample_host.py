"""A declared token, and a host that reports with the token."""

from __future__ import annotations

FILE = """\
version: 1
teams: [{owner: web}]
tokens: [{owner: web, name: agent, scope: [read], duration: 30d}]
certificates: [{owner: web, name: www, issuer: test, domain: a.example}]
"""


async def report_host(site, secret, host="web1"):
    report = {"host": host, "version": "1", "certificates": [{"name": "www", "issuer": "test", "domain": "a.example"}]}
    response = await site.server.api.client.post(
        "/api/v1/certificate/report", json=report, headers={"Authorization": f"Bearer {secret}"}
    )
    assert response.status_code < 300, await response.get_data()
