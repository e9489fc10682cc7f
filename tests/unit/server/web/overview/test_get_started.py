"""The Get started checklist stays until every step is done or dismissed."""

from __future__ import annotations

import attrs
import pytest

from acme_manager.common.config.model import DnsCredentials
from acme_manager.common.errors import IssuerUnavailable
from acme_manager.domain.certificates.certificate import API_CERTIFICATE_NAME
from acme_manager.domain.hosts.host_report import AgentHostReport, InstalledCertificate, ServedCertificateProbe
from acme_manager.server.services.certificates.new_certificates import SERVER_CALLER
from tests.unit.server.api.harness import ADMIN, Api, open_api
from tests.unit.server.services.harness import ALICE, certificate_params
from tests.unit.server.web.browser import Browser, Form, administrator

pytestmark = pytest.mark.exhaustive


async def get_next_step(admin: Browser) -> str:
    """Return the text of the checklist's primary button; empty without a checklist."""
    cards = (await admin.get()).root.all(id="get-started")
    return cards[0].one("a", class_="primary").text if cards else ""


async def press(admin: Browser, text: str) -> None:
    (form,) = [form for form in (await admin.get()).id("get-started").all("form") if form.text == text]
    assert (await admin.submit(Form.read(form))).goes_to == "./"


async def dismiss(admin: Browser, steps: str) -> None:
    form = (await admin.get()).id("get-started").all("form")[0]
    await admin.submit(Form.read(form), steps=steps)


def report_host(api: Api, probe: ServedCertificateProbe | None) -> None:
    installed = InstalledCertificate(issuer="test", domain=certificate_params().domain, fingerprint="a", served=probe)
    api.services.hosts.reports.accept_report("alice", AgentHostReport(host="web-1", certificates=(installed,)))


async def test_checklist_leads_from_the_first_issuer_to_a_verified_host() -> None:
    async with open_api() as api:
        admin = await administrator(api)
        settings = api.services.settings
        config = settings.config
        settings.apply_config(attrs.evolve(config, issuers={}))
        assert await get_next_step(admin) == "Add an issuer"
        settings.apply_config(config)
        assert await get_next_step(admin) == "Add DNS credentials"
        settings.apply_config(
            attrs.evolve(config, dns_credentials={"lab": DnsCredentials(name="lab", provider="pdns")})
        )
        own_certificate = certificate_params(domain="acme.example.com", name=API_CERTIFICATE_NAME)
        await api.harness.certificates.request(SERVER_CALLER, own_certificate)
        assert await get_next_step(admin) == "Request a certificate"
        await api.harness.certificates.request(ALICE, certificate_params())
        settings.apply_config(config)  # an installation with certificates needs no DNS credentials
        for probe in (None, ServedCertificateProbe(why="connection refused")):
            report_host(api, probe)
            assert await get_next_step(admin) == "Add a host"
        report_host(api, ServedCertificateProbe(ok=True))
        assert await get_next_step(admin) == "Set up notifications"
        await press(admin, "Dismiss")
        assert await get_next_step(admin) == ""


async def test_issuer_that_is_set_to_http01_needs_no_dns_credentials():
    async with open_api() as api:
        config = api.services.settings.config
        issuers = {name: attrs.evolve(issuer, http_challenge="kvring") for name, issuer in config.issuers.items()}
        api.services.settings.apply_config(attrs.evolve(config, issuers=issuers))
        assert await get_next_step(await administrator(api)) == "Request a certificate"


async def test_dismissal_applies_to_all_administrators_and_can_be_undone() -> None:
    async with open_api() as api:
        admin = await administrator(api)
        colleague = await administrator(api)
        await dismiss(admin, "dns")
        assert await get_next_step(colleague) == "Request a certificate"
        await press(colleague, "Restore Add DNS credentials")
        assert await get_next_step(admin) == "Add DNS credentials"
        await press(admin, "Dismiss")
        assert await get_next_step(colleague) == ""


async def test_heartbeat_step_is_open_until_a_url_is_set_and_follows_a_dismissal_of_notifications() -> None:
    async with open_api() as api:
        admin = await administrator(api)

        async def get_status() -> str:
            checklist = await (await api.client.get("/api/v1/get-started", headers=ADMIN)).get_json()
            return next(step["status"] for step in checklist["steps"] if step["step"] == "heartbeat")

        assert await get_status() == "open"
        await dismiss(admin, "notifications")
        assert await get_status() == "dismissed"
        await press(admin, "Restore Set up a heartbeat")
        await press(admin, "Dismiss")
        assert await get_next_step(admin) == "Set up a heartbeat"
        await press(admin, "I monitor the server another way")
        assert await get_next_step(admin) == ""
        config = api.services.settings.config
        common = attrs.evolve(config.common, heartbeat_url="https://monitor.test/")
        api.services.settings.apply_config(attrs.evolve(config, common=common))
        assert await get_status() == "done"


@pytest.mark.parametrize("steps", [[], ["dns", "typo"]])
async def test_refused_dismissal_changes_nothing(steps: list[str]) -> None:
    async with open_api() as api:
        response = await api.client.post("/api/v1/get-started", json={"steps": steps}, headers=ADMIN)
        assert response.status_code == 400
        assert await get_next_step(await administrator(api)) == "Add DNS credentials"


async def test_failed_test_keeps_its_step_open_but_does_not_reopen_a_finished_checklist() -> None:
    async with open_api() as api:
        admin = await administrator(api)
        settings = api.services.settings
        credentials = DnsCredentials(name="lab", provider="pdns")
        settings.apply_config(attrs.evolve(settings.config, dns_credentials={"lab": credentials}))
        api.services.issuer_settings.dns_status.record_test(credentials, "lab.example", "wrong key")
        for name in settings.issuers:
            api.harness.issuer_health.record_check(name, IssuerUnavailable("down"))
        assert await get_next_step(admin) == "Fix the issuer"
        api.harness.issuer_health.record_check("test", None)
        await api.harness.certificates.request(ALICE, certificate_params())
        assert await get_next_step(admin) == "Fix the DNS credentials"
        await dismiss(admin, "host notifications")
        assert await get_next_step(admin) == ""
