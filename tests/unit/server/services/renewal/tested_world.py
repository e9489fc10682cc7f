"""A certificate on an enrolled host, with the DNS records and the answers that its renewal tests get."""

from __future__ import annotations

from contextlib import asynccontextmanager, contextmanager
from datetime import timedelta
from unittest import mock

import attrs
from msgspec.structs import replace

from acme_manager.common.errors import (
    AcmeProblemDocument,
    ChallengeNotFound,
    DomainValidationFailed,
)
from acme_manager.common.net.http01 import PROBE_TOKEN, RELAY_WITHOUT_SERVER
from acme_manager.server.http01.ca_request import ChallengeRequest, RequestEnd, RequestOutcome
from acme_manager.server.http01.reachability import check_http01_reachability
from tests.fakes.dns import MemoryLookup
from tests.unit.server.api.harness import Api, open_api
from tests.unit.server.services.harness import ALICE, MovableClock, certificate_params
from tests.unit.server.services.monitoring.alerts.receivers import compute_notified_alerts
from tests.unit.server.web.hosts.site_host import DOMAIN, SHOP, SiteHost, enroll_host

WWW = f"www.{DOMAIN}"
KEY = f"alice/test/{DOMAIN}"
HOST = "192.0.2.1"
SECOND_HOST = "192.0.2.2"
STRANGER = "198.51.100.1"
HOUR = timedelta(hours=1)
DAY = timedelta(days=1)
WORKS = RequestOutcome(end=RequestEnd.ANSWERED, address="", url="", body=str(ChallengeNotFound(PROBE_TOKEN)).encode())
NO_ROUTE = attrs.evolve(WORKS, status=404, body=b"")
RELAY_CUT_OFF = attrs.evolve(WORKS, status=502, body=RELAY_WITHOUT_SERVER)
CLOSED = attrs.evolve(WORKS, end=RequestEnd.CLOSED, problem="connection refused")
INCONCLUSIVE = attrs.evolve(WORKS, end=RequestEnd.NOT_SENT, problem="not checked")


@attrs.frozen
class World:
    api: Api
    clock: MovableClock
    dns: MemoryLookup
    answers: dict[str, RequestOutcome]  # by address
    host: SiteHost

    @property
    def result(self):
        return self.api.services.orders.renewal_tests.get(self.host.certificate)

    async def wait(self, duration):
        """Move the clock, and return how many certificates the worker tests."""
        self.clock.at += duration
        return (await self.api.services.renewal_tester.test_due_certificates())["tested"]

    async def list_alerts(self):
        alerts = await compute_notified_alerts(self.api.services.monitoring.alerts.collector, None)
        return [alert for alert in alerts.values() if alert.key.startswith("renewal test")]

    async def wait_for_alerts(self):
        await self.wait(DAY)
        await self.wait(HOUR)
        self.host.report([SHOP])
        return await self.list_alerts()

    def disconnect_host(self):
        reports = self.api.services.hosts.reports
        host = reports.all_reports()["alice/web1"]
        reports.publish_report(replace(host, keeps_stream=True, disconnected_at=host.at))

    async def fetch_api_alerts(self):
        response = await self.api.client.get("/api/v1/alerts", headers={"X-API-Key": "admin"})
        return await response.get_json()

    def record_failed_validation(self, certificate, diagnosis="", message="failed"):
        """Record a failure of the automatic renewal."""
        problem = AcmeProblemDocument(type="urn:ietf:params:acme:error:unauthorized", detail="")
        error = DomainValidationFailed(message, problem)
        error.runbook_key = diagnosis
        self.api.services.renewal.scheduler._record_failure(certificate, error)

    async def fail_renewal(self, problem_type="unauthorized", message="failed"):
        async def fail_validation(step):
            if step == "validate":
                problem = AcmeProblemDocument(type=f"urn:ietf:params:acme:error:{problem_type}", detail="")
                raise DomainValidationFailed(message, problem)

        with mock.patch.object(self.api.harness.ca, "_before", fail_validation):
            return await self.host.run_cli(f"certificate renew {KEY}")


@contextmanager
def answering_tests(answers):
    """Answer the HTTP-01 requests of renewal tests by address."""

    async def send_request(request):
        return attrs.evolve(answers.get(request.address, NO_ROUTE), address=request.address)

    with (
        mock.patch("tests.unit.server.services.harness.fake_http01_probe", check_http01_reachability),
        mock.patch.object(ChallengeRequest, "send", send_request),
        mock.patch("acme_manager.server.http01.ca_request._find_route_error", return_value=None),
    ):
        yield


@asynccontextmanager
async def open_empty_world(clock=None, **options):
    """Yield a world without a certificate, whose host can only run the CLI."""
    clock = clock or MovableClock()
    dns = MemoryLookup({f"{name} A": [HOST] for name in (DOMAIN, WWW)}, ["example.com"])
    answers = {HOST: WORKS}
    with answering_tests(answers):
        async with open_api(clock=clock, lookup=dns, **options) as api:
            yield World(api, clock, dns, answers, SiteHost(api, clock, "web1", ""))


@asynccontextmanager
async def open_world(**options):
    async with open_empty_world(**options) as world:
        await world.api.harness.certificates.request(ALICE, certificate_params(domain=DOMAIN, san=WWW))
        host = await enroll_host(world.api, world.clock, "web1")
        host.report([SHOP])
        yield attrs.evolve(world, host=host)
