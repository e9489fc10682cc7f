"""An edit that loses a name in use needs a confirmation, on every interface."""

from __future__ import annotations

from datetime import timedelta

import click
import pytest
import trio.testing

from acme_manager.admin_cli.messages.errors import ExitCode
from acme_manager.domain.certificates.certificate import CertificateId
from acme_manager.domain.hosts.host_report import AgentHostReport, InstalledCertificate, ServedCertificateProbe
from tests.unit.admin_cli.cli import open_cli, work_in_empty_folder  # noqa: F401 an autouse fixture
from tests.unit.server.access.caller import Caller
from tests.unit.server.access.harness import PROTECTED_DOMAIN
from tests.unit.server.access.principals import Principal
from tests.unit.server.api.harness import ADMIN, open_api
from tests.unit.server.services.harness import MovableClock, token_params
from tests.unit.server.web.browser import owner

pytestmark = pytest.mark.exhaustive

SHOP, PAY = "shop.blog.example", "pay.blog.example"
REQUEST = {"name": "shop", "issuer": "test", "domain": SHOP, "san": PAY}
WITHOUT_PAY = REQUEST | {"san": ""}


def get_certificate(services, owner_name="alice"):
    return services.certificates.actions.get_metadata(CertificateId(owner_name, name="shop"))


def report(services, host, site_names, *, owner_name="alice", sender="", only_installs=False):
    certificate = get_certificate(services, owner_name)
    installed = InstalledCertificate(
        name="shop",
        fingerprint=certificate.fingerprint,
        serial=certificate.serial,
        served=ServedCertificateProbe(ok=True),
        verified_sites=tuple(f"{name}:443" for name in site_names),
        only_installs=only_installs,
    )
    services.hosts.reports.accept_report(
        owner_name, AgentHostReport(host=host, certificates=(installed,)), sender=sender
    )


async def send(api, method, body, headers=ADMIN, path="certificate?owner=alice"):
    response = await api.client.open(f"/api/v1/{path}", method=method, json=body, headers=headers)
    return response.status_code, await response.get_json()


@pytest.mark.parametrize(
    ("hosts", "is_refused"),
    [
        ([], False),
        ([("web1", "caller", PAY)], False),
        ([("web1", "other", SHOP)], False),
        ([("web1", "other", PAY)], True),
        ([("web1", "caller", PAY), ("web2", "other", SHOP)], False),
        ([("web1", "caller", PAY), ("web2", "other", PAY)], True),
        ([("web1", "caller", PAY), ("web2", "caller", PAY)], True),
        ([("web1", "caller", PAY), ("web1", "other", PAY), ("web1", "caller", PAY)], True),
    ],
    ids=["unused", "own", "other name", "other host", "own and other name", "both", "shared token", "namesake"],
)
async def test_api_refuses_the_loss_of_a_name_that_another_host_serves(hosts, is_refused):
    async with open_api(clock=MovableClock()) as api:
        params = token_params(username="alice", scope=("create", "read", "update"))
        tokens = {role: await api.services.access.tokens.create_token(params) for role in ("caller", "other")}
        headers = {"Authorization": f"Bearer {tokens['caller'][1]}"}
        await send(api, "POST", REQUEST)
        for host, role, site_name in hosts:
            api.services.clock.at += timedelta(minutes=10)
            report(api.services, host, [site_name], sender=tokens[role][0].id)
        update = {"action": "update", "certificate_updates": [{"id": "alice/shop", "names": [SHOP]}]}
        _, predicted = await send(api, "POST", update, headers, "impact")
        assert predicted["impacts"][0]["lost_names"] == [PAY] * is_refused

        status, response = await send(api, "PUT", WITHOUT_PAY, headers)

        assert status == (400 if is_refused else 200), response
        if is_refused:
            assert f"{PAY}. Their users include the host web" in response["detail"]
            assert len(api.harness.ca.placed) == 1
            await send(api, "PUT", WITHOUT_PAY | {"allow_in_use": True}, headers)
        assert not get_certificate(api.services).san


async def test_renewals_and_edits_that_keep_the_names_need_no_confirmation():
    async with open_api() as api:
        await send(api, "POST", REQUEST)
        report(api.services, "web1", [SHOP, PAY])
        assert (await send(api, "POST", {"name": "shop"}, path="certificate/renew?owner=alice"))[0] == 200
        for edit in ({"key_type": "ec384"}, {"domain": PAY.upper(), "san": SHOP}, {"san": f"{PAY},new.example.com"}):
            assert (await send(api, "PUT", REQUEST | edit))[0] == 200, edit


async def test_form_applies_the_edit_after_showing_the_impact():
    async with open_api() as api:
        await send(api, "POST", REQUEST)
        report(api.services, "web1", [SHOP, PAY])
        browser = await owner(api)
        form = (await browser.get("certificate-update?owner=alice&name=shop")).form("certificate-update")
        page = await browser.submit(form, domain=SHOP, san="", skip_checks="on")
        await api.settle()
        assert "web1" in page.text
        assert get_certificate(api.services).san == PAY

        await browser.submit(page.form("certificate-update"), skip_checks="on")
        await api.settle()
        assert not get_certificate(api.services).san


async def request_served_certificate(cli, owner_name):
    await cli.run(f"certificate request {SHOP} {PAY} --name shop --owner {owner_name} --issuer test")
    report(cli.scene.services, "web1", [SHOP, PAY], owner_name=owner_name)


async def test_command_needs_the_flag_unless_a_person_confirms(monkeypatch):
    async with open_cli() as cli:
        await request_served_certificate(cli, "blog")
        update = f"certificate update blog/shop --remove-domain {PAY} --skip-checks"
        for option in ("", "--yes"):
            assert "add --allow-in-use" in await cli.text(f"{update} {option}", expect=1)

        for module in ("local_io.output", "prompts.confirmation", "commands.certificates.update"):
            monkeypatch.setattr(f"acme_manager.admin_cli.{module}.can_prompt", lambda: True)
        answers = [False, True]
        monkeypatch.setattr(click, "confirm", lambda *_, **__: answers.pop(0))
        assert "add --allow-in-use" in await cli.text(f"{update} --yes", expect=1)
        assert "canceled" in await cli.text(update, expect=1)
        assert get_certificate(cli.scene.services, "blog").san == PAY
        await cli.run(update)
        assert not get_certificate(cli.scene.services, "blog").san


async def test_confirmation_lasts_until_the_approval():
    async with open_cli() as cli:
        services = cli.scene.services
        await request_served_certificate(cli, "blog")
        update = f"certificate update blog/shop --domain {SHOP},{PROTECTED_DOMAIN} --skip-checks --allow-in-use"
        await cli.run(update, expect=ExitCode.APPROVAL_PENDING)
        (queued,) = services.features.queued_requests.list_all()
        await Caller(cli.scene, Principal.PLAIN_TOKEN).json("POST", f"/approvals/{queued.approval_ids[0]}/approve")

        await services.features.queued_requests.run_once()
        await trio.testing.wait_all_tasks_blocked()

        assert get_certificate(services, "blog").san == PROTECTED_DOMAIN
