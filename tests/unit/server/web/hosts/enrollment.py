"""Enrolls hosts through the API, as an install command does."""

from __future__ import annotations

from typing import Any

from acme_manager.domain.access.filter import ALL_CERTIFICATES
from acme_manager.server.services.access.install_commands import InstallCommandCreator
from tests.unit.server.api.harness import Api


async def enroll_machine(api: Api, domain: str, host: str, *, reports: bool = True) -> dict[str, str]:
    """Enroll a machine, fetch its certificate, and send its report."""
    (found,) = [
        record
        for record in api.services.hosts.enrollment.list_installable_certificates(ALL_CERTIFICATES, 9)
        if record.domain == domain
    ]
    code, _ = await api.services.hosts.enrollment.create_enrollment_code(found, InstallCommandCreator(actor="API key"))
    joined = await api.client.post("/api/v1/invitation/host", json={"code": code.text, "host": host})
    headers = {"Authorization": f"Bearer {(await joined.get_json())['token']}"}
    await api.client.get(f"/api/v1/certificate/test/{domain}", headers=headers)
    await api.services.activity.fetches.flush()
    if reports:
        installed: dict[str, Any] = {"issuer": "test", "domain": domain, "fingerprint": found.fingerprint}
        report = {"host": host, "version": "1", "certificates": [installed]}
        assert (await api.client.post("/api/v1/certificate/report", json=report, headers=headers)).status_code == 204
    return headers
