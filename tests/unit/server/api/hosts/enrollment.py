"""Creates enrollment tokens, and lists the certificates that a host's token can read."""

from __future__ import annotations

from acme_manager.server.services.access.install_commands import InstallCommandCreator
from tests.unit.server.api.harness import Api

HOST = "/api/v1/invitation/host"


async def create_enrollment_code(api: Api, domain: str = "example.com") -> str:
    (certificate,) = [
        candidate for _, candidate in api.harness.state.certificates.items() if candidate.domain == domain
    ]
    code, _ = await api.services.hosts.enrollment.create_enrollment_code(
        certificate, InstallCommandCreator(actor="API key")
    )
    return code.text


async def list_visible_domains(api: Api, bearer: str) -> set[str]:
    response = await api.client.get("/api/v1/certificate/metadata", headers={"Authorization": f"Bearer {bearer}"})
    return {certificate["domain"] for certificate in await response.get_json()}
