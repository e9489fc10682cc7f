"""An enrolled host that reports sites, on an in-memory node."""

from __future__ import annotations

from contextlib import asynccontextmanager

import attrs

from acme_manager.domain.hosts.host_report import AgentHostReport, InstalledCertificate, ServedCertificateProbe
from acme_manager.domain.hosts.sites import ReportedSite, SiteStatus
from acme_manager.server.services.access.install_commands import InstallCommandCreator
from acme_manager.server.services.hosts.access.enrollment import EnrollingHost
from tests.support.admin_cli import run_cli
from tests.unit.server.api.harness import Api, open_api
from tests.unit.server.api.socket_server import serving
from tests.unit.server.services.harness import ALICE, MovableClock, certificate_params

DOMAIN = "shop.example.com"
SHOP = ReportedSite(web_server="nginx", names=(DOMAIN,), status=SiteStatus.CURRENT, certificate=f"test/{DOMAIN}")


def build_new_site(*names, status=SiteStatus.NEW):
    return ReportedSite(web_server="nginx", names=names, status=status)


@attrs.frozen
class SiteHost:
    api: Api
    clock: MovableClock
    name: str
    token_id: str
    bearer: str = ""

    @property
    def certificate(self):
        return self.api.harness.state.certificates.get(f"alice/test/{DOMAIN}")

    def build_report(self, sites, served=None, automatic_sync=None):
        """Return a report with a verified deployment and the sites. None is the report of an earlier agent."""
        installed = InstalledCertificate(
            issuer="test",
            domain=DOMAIN,
            fingerprint=self.certificate.fingerprint,
            serial=self.certificate.serial,
            served=served or ServedCertificateProbe(ok=True),
        )
        report = AgentHostReport(host=self.name, certificates=(installed,), automatic_sync=automatic_sync)
        return report if sites is None else report.with_sites(sites)

    def report(self, sites, served=None, automatic_sync=None):
        report = self.build_report(sites, served, automatic_sync)
        self.api.services.hosts.reports.accept_report("alice", report, sender=self.token_id)

    async def download_from(self, address):
        fetches = self.api.services.activity.fetches
        by = f"token {self.token_id}"
        fetches.record_fetch(self.certificate.id, by=by, address=address, user_agent="acme-manager-client/1.0")
        await fetches.flush()

    async def run_cli(self, line):
        async with serving(self.api.app) as server:
            environ = {"ACME_MANAGER_URL": server.url, "ACME_MANAGER_API_KEY": "admin"}
            result = await run_cli(*line.split(), environ=environ)
        return result.stdout + result.stderr


async def enroll_host(api, clock, name):
    certificate = api.harness.state.certificates.get(f"alice/test/{DOMAIN}")
    enrollment = api.services.hosts.enrollment
    code, _ = await enrollment.create_enrollment_code(certificate, InstallCommandCreator(actor="API key"))
    invitation = await api.services.access.invitations.get_invitation(code.host_id)
    token, bearer = await enrollment.enroll_host(invitation, EnrollingHost(name), by="the test")
    return SiteHost(api, clock, name, token.id, bearer)


@asynccontextmanager
async def open_site_host():
    clock = MovableClock()
    async with open_api(clock=clock) as api:
        await api.harness.certificates.request(ALICE, certificate_params(domain=DOMAIN))
        yield await enroll_host(api, clock, "web1")
