"""The CLI prints advice that can be run as it is, and keeps the reasons of a status apart."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from acme_manager.common.errors import IssuerUnavailable
from acme_manager.domain.hosts.host_report import AgentHostReport, InstalledCertificate, ServedCertificateProbe
from acme_manager.domain.renewal.plan import RenewalState
from tests.support.admin_cli import run_cli
from tests.unit.server.api.cluster.forecasts import issued
from tests.unit.server.api.harness import ADMIN, open_api
from tests.unit.server.api.socket_server import serving
from tests.unit.server.services.harness import ALICE, certificate_params

pytestmark = pytest.mark.exhaustive


async def test_csr_command_names_the_certificate_and_reasons_are_sentences() -> None:
    async with open_api() as api, serving(api.app) as server:
        environ = {"ACME_MANAGER_URL": server.url, "ACME_MANAGER_API_KEY": ADMIN["X-API-Key"]}
        api.harness.state.publish_certificate(issued("due.example", 80, issuer="imported", imported=True))
        for arguments in (["status"], ["certificate", "show", "due.example"]):
            output = (await run_cli(*arguments, environ=environ)).stdout
            assert "due.example" in output.partition("acme-manager certificate csr")[2].partition(",")[0]
        failing = issued("failing.example", 70, serial="a1", fingerprint="a1")
        api.harness.state.publish_certificate(failing)
        failure = RenewalState(leaf="a1", failures=3, error="no such zone", cause="dns")
        api.harness.state.publish_renewal_state(failing.key, failure)
        api.harness.issuer_health.record_check("test", IssuerUnavailable("no response"))
        assert "no such zone. " in (await run_cli("health", environ=environ)).stdout


async def test_alert_about_a_deleted_certificate_prints_the_restore_command() -> None:
    async with open_api() as api, serving(api.app) as server:
        environ = {"ACME_MANAGER_URL": server.url, "ACME_MANAGER_API_KEY": ADMIN["X-API-Key"]}
        certificate = (
            await api.harness.certificates.request(ALICE, certificate_params(domain="gone.test"))
        ).certificate
        await run_cli("certificate", "delete", "gone.test", "--yes", environ=environ)
        installed = InstalledCertificate(
            issuer="test",
            domain="gone.test",
            fingerprint=certificate.fingerprint,
            served=ServedCertificateProbe(ok=True),
        )
        api.services.hosts.reports.accept_report("alice", AgentHostReport(host="web", certificates=(installed,)))
        output = (await run_cli("status", environ=environ)).stdout
        assert "Restore: acme-manager certificate restore alice/test/gone.test\n" in output


async def test_status_shows_the_notice_about_outdated_agents() -> None:
    async with open_api() as api, serving(api.app) as server:
        environ = {"ACME_MANAGER_URL": server.url, "ACME_MANAGER_API_KEY": ADMIN["X-API-Key"]}
        assert "Agents" not in (await run_cli("status", environ=environ)).stdout
        api.services.hosts.reports.accept_report("alice", AgentHostReport(host="web", version="0.1.0"))
        output = (await run_cli("status", environ=environ)).stdout
        assert "on 1 host. For the upgrade command, run: acme-manager host upgrade" in output


async def test_alert_names_the_owner_of_the_server_certificate_only_among_chosen_owners() -> None:
    async with open_api() as api, serving(api.app) as server:
        environ = {"ACME_MANAGER_URL": server.url, "ACME_MANAGER_API_KEY": ADMIN["X-API-Key"]}
        certificate = replace(issued("server.example", 70, fingerprint="a1"), owner="acme-server", name="api.tls")
        api.harness.state.publish_certificate(certificate)
        failure = RenewalState(leaf="a1", failures=3, error="no such zone", cause="dns")
        api.harness.state.publish_renewal_state(certificate.key, failure)
        assert "certificate show api.tls\n" in (await run_cli("status", environ=environ)).stdout
        assert "server.example" in (await run_cli("certificate", "show", "api.tls", environ=environ)).stdout
        await api.harness.certificates.request(ALICE, certificate_params())
        assert "certificate show acme-server/api.tls\n" in (await run_cli("status", environ=environ)).stdout
