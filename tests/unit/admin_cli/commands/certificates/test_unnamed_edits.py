"""A certificate without a name gets another issuer or primary domain in one step."""

from contextlib import asynccontextmanager
from unittest import mock

import attrs
import pytest
from structlog.testing import capture_logs

from acme_manager.admin_cli.messages.errors import ExitCode
from acme_manager.common.config.model import DnsCredentials
from acme_manager.common.errors import InvalidRequest, IssuanceFailed, NameNotAllowed
from acme_manager.domain.access.token import Scope
from acme_manager.domain.hosts.host_report import AgentHostReport, InstalledCertificate
from acme_manager.domain.request_bodies import PreflightResult
from acme_manager.server.http01.reachability import ReachabilityResult
from tests.fakes.dns import MemoryLookup
from tests.fakes.offline_ca import CA_BUNDLE, sign_csr
from tests.support.admin_cli import run_cli
from tests.support.expected_errors import raises_invalid_field
from tests.support.tokens import with_inferred_provenance
from tests.unit.admin_cli.small_site import DOMAIN, EDIT_PAGE, Site, in_both_interfaces
from tests.unit.server.api.harness import open_api
from tests.unit.server.api.socket_server import serving
from tests.unit.server.services.features.imports.buyer import OWN_CSR, OWN_KEY
from tests.unit.server.services.harness import ALICE, certificate_params, open_harness, token_params
from tests.unit.server.services.orders.fallback_ca import second_ca
from tests.unit.server.web.browser import Browser, administrator, owner

pytestmark = pytest.mark.exhaustive

NEW_DOMAIN = "shop.example.org"
ROOT_WARNING = "may use another root"


@asynccontextmanager
async def open_site():
    with capture_logs():
        async with open_api(fallback={"second": second_ca()}) as api, serving(api.client.app) as server:
            records = {f"{domain} A": ["127.0.0.1"] for domain in (DOMAIN, NEW_DOMAIN)}
            api.services.preflight.dns.lookup = MemoryLookup(records, ["example.org"])
            site = Site(api, server.url)
            await site.run(f"certificate request {DOMAIN} --issuer test")
            yield site


async def edit(site, **fields):
    """Save the edit form, and confirm its impact. Return the first response."""
    browser = await administrator(site.api)
    form = (await browser.get(EDIT_PAGE)).form("certificate-update")
    page = await browser.submit(form, **fields)
    if page.status != 303 and "save again to confirm" in page.text:
        assert (await browser.submit(page.form("certificate-update"))).goes_to
    await site.api.settle()
    return page


@in_both_interfaces
async def test_move_warns_keeps_the_id_and_can_be_undone(interface):
    async with open_site() as site:
        for issuer in ("second", "test"):
            if interface == "cli":
                assert ROOT_WARNING in await site.run(f"operation move --all --new-issuer {issuer} --dry-run")
                assert ROOT_WARNING in await site.run(f"certificate update {DOMAIN} --new-issuer {issuer} --dry-run")
                assert ROOT_WARNING in await site.run(f"certificate update {DOMAIN} --issuer {issuer}")
                await site.run(f"certificate renew {DOMAIN}")
            else:
                assert ROOT_WARNING in (await edit(site, move_to=issuer)).text
                assert (await edit(site, labels=f"ca={issuer}")).goes_to
            assert site.find().actual_issuer == site.find().next_issuer == issuer


async def test_refused_move_changes_nothing():
    async with open_harness(fallback={"second": second_ca()}) as harness:
        move = certificate_params(move_to="second")
        with raises_invalid_field("move_to"):
            await harness.certificates.request(ALICE, move)
        before = (await harness.certificates.request(ALICE, certificate_params())).certificate
        with pytest.raises(NameNotAllowed):
            await harness.certificates.update(with_inferred_provenance(attrs.evolve(ALICE, issuers=("test",))), move)
        for issuer in ("missing", "imported", "bare"):
            with pytest.raises(InvalidRequest):
                await harness.certificates.update(ALICE, certificate_params(move_to=issuer))
        assert harness.state.certificates.get(before.key) == before


@in_both_interfaces
async def test_primary_domain_and_issuer_change_in_one_step(interface):
    async with open_site() as site:
        before = site.find()
        if interface == "cli":
            command = f"certificate update {DOMAIN} --remove-domain {DOMAIN} --add-domain {NEW_DOMAIN}"
            await site.run(f"certificate update {DOMAIN} --domain 'a!b'", expect=1)
            assert "--new-issuer second" in await site.run(f"{command} --issuer second", expect=1)
            await site.run(f"{command} --dry-run")
            assert site.find() == before
            await site.run(f"{command} --new-issuer second")
        else:
            assert "new_domain" in (await edit(site, new_domain="a!b")).wrong()
            assert "othing was ordered" in (await edit(site, new_domain="typo.example.org")).text
            assert site.find() == before
            await edit(site, new_domain=NEW_DOMAIN, move_to="second")
        after = site.find(NEW_DOMAIN)
        assert (after.domain, after.san, after.uid, after.actual_issuer) == (NEW_DOMAIN, "", before.uid, "second")
        assert not site.find()


@in_both_interfaces
async def test_order_that_the_ca_refuses_keeps_the_id(interface, monkeypatch):
    async with open_site() as site:
        before = site.find()
        monkeypatch.setattr(site.api.harness.ca, "finalize_order", mock.AsyncMock(side_effect=IssuanceFailed("no")))
        if interface == "cli":
            await site.run(f"certificate update {DOMAIN} --domain {NEW_DOMAIN}", expect=1)
        else:
            await edit(site, new_domain=NEW_DOMAIN)
        assert site.find() == before
        assert not site.find(NEW_DOMAIN)
        assert site.api.services.activity.attempts.has_failed_request(before.id)
        assert "certificate.rename" not in await site.run("audit list --json")


async def change_domain_with_token(site, interface, exit_code=ExitCode.SUCCESS):
    """Change the primary domain with a token that can only read and edit. Return a browser with that token."""
    _, secret = await site.api.harness.tokens.create_token(token_params(username="default", scope=("read", "update")))
    browser = await Browser(site.api).log_in(secret)
    if interface == "cli":
        environ = {"ACME_MANAGER_URL": site.url, "ACME_MANAGER_TOKEN": secret}
        result = await run_cli("certificate", "update", DOMAIN, "--domain", NEW_DOMAIN, environ=environ)
        assert result.exit_code == exit_code, result
    else:
        form = (await browser.get(EDIT_PAGE)).form("certificate-update")
        assert (await browser.submit(form, new_domain=NEW_DOMAIN)).goes_to
        await site.api.settle()
    return browser


@in_both_interfaces
async def test_token_changes_the_primary_domain_and_the_old_address_leads_to_the_certificate(interface):
    async with open_site() as site:
        before = site.find()
        browser = await change_domain_with_token(site, interface)
        assert (site.find(NEW_DOMAIN).uid, site.find()) == (before.uid, None)
        old_address = f"certificate?owner=default&issuer=test&domain={DOMAIN}&said=changing"
        page = await browser.follow(await browser.get(old_address))
        assert NEW_DOMAIN in page.text
        assert "The new certificate has been issued" in page.text

        await site.run(f"certificate rename {NEW_DOMAIN} web")
        assert "name=web" in (await browser.get(old_address)).goes_to
        restricted = await owner(site.api, Scope.READ, username="default", domains=(DOMAIN,), limits_reading=True)
        assert (await restricted.get(old_address.removesuffix("&said=changing"))).status == 404


async def test_api_changes_the_id_only_as_the_caller_may():
    async with open_site() as site:
        before = site.find()
        _, secret = await site.api.harness.tokens.create_token(
            token_params(username="default", scope=("read", "update"))
        )

        async def put(**fields):
            body = {"issuer": "test", "domain": NEW_DOMAIN, "name": NEW_DOMAIN, "moved_from": before.key, **fields}
            headers = {"Authorization": f"Bearer {secret}"}
            return (await site.api.client.put("/api/v1/certificate", json=body, headers=headers)).status_code

        assert await put(name="chosen") == 403
        assert await put(domain=DOMAIN, name=DOMAIN, key_type="ec384") == 403
        assert await put(moved_from=f"bob/test/{DOMAIN}") == 400
        assert await put(moved_from="default/missing") == 404
        assert site.find() == before
        assert await put() == await put() == 200
        assert site.find(NEW_DOMAIN).uid == before.uid
        assert len(site.api.harness.ca.placed) == 2


@in_both_interfaces
async def test_id_stays_until_the_edit_is_approved(interface):
    async with open_site() as site:
        before = site.find()
        await site.run(f"team create security --protect-name {NEW_DOMAIN}")
        await change_domain_with_token(site, interface, ExitCode.APPROVAL_PENDING)
        queue = site.api.services.features.queued_requests
        await queue.run_once()
        assert (site.find(), site.find(NEW_DOMAIN)) == (before, None)
        queued = queue.get(before.id)
        assert not queue.explain_failure(queued)

        await site.run(f"approval approve {queued.approval_ids[0]}")
        await queue.run_once()
        await site.api.settle()
        assert (site.find(), site.find(NEW_DOMAIN).uid) == (None, before.uid)


async def test_rename_keeps_the_history():
    async with open_site() as site:
        first = site.find()
        await site.run(f"certificate renew {DOMAIN}")
        await site.run(f"certificate rename {DOMAIN} web")
        browser = await administrator(site.api)
        page = await browser.get("certificate?owner=default&name=web&tab=history")
        assert first.serial.lstrip("0") in page.text
        assert "No recent orders" not in page.text
        assert "Version 0" not in page.text


async def test_name_follows_the_domain_back_only_after_a_question(monkeypatch):
    async with open_site() as site:
        await site.run(f"certificate update {DOMAIN} --domain {NEW_DOMAIN}")
        undo = f"certificate update {NEW_DOMAIN} --domain {DOMAIN}"
        assert f"certificate rename {NEW_DOMAIN} {DOMAIN}" in await site.run(undo)
        await site.run(f"certificate update {NEW_DOMAIN} --domain {NEW_DOMAIN}")
        monkeypatch.setattr("acme_manager.admin_cli.commands.certificates.update.can_prompt", lambda: True)
        monkeypatch.setattr("click.confirm", lambda _question, default, **_: default)
        await site.run(undo)
        assert site.find(DOMAIN).domain == DOMAIN


def close_port_80_and_add_credentials(site, monkeypatch):
    probe = mock.AsyncMock(return_value=ReachabilityResult(None, "connection refused"))
    object.__setattr__(site.api.services.preflight, "probe_http01", probe)
    check = mock.AsyncMock(return_value=[PreflightResult(check="dns-01", ok=True, detail="works")])
    monkeypatch.setattr("acme_manager.server.services.preflight.dns.check_dns01_prerequisites", check)
    credentials = {"org": DnsCredentials(name="org", provider="pdns", zones=("example.org", "example.com"))}
    site.configure(dns_credentials=credentials)
    monkeypatch.setattr(site.api.services.preflight.dns, "_credentials", credentials)


@in_both_interfaces
@pytest.mark.parametrize(
    ("option", "field", "value", "expected"),
    [
        ("--add-domain", "san", f"*.{NEW_DOMAIN}", "auto"),
        ("--add-domain", "san", NEW_DOMAIN, "auto"),
        ("--new-issuer", "move_to", "second", "auto"),
        ("--label", "labels", "env=prod", ""),
    ],
)
async def test_edit_gets_the_challenge_of_a_new_request(monkeypatch, interface, option, field, value, expected):
    async with open_site() as site:
        close_port_80_and_add_credentials(site, monkeypatch)
        if interface == "cli":
            await site.run(f"certificate update {DOMAIN} {option} {value}")
        else:
            await edit(site, **{field: value})
        assert site.find().dns_challenge == expected


@in_both_interfaces
async def test_automation_gets_the_challenge_of_a_new_request(monkeypatch, tmp_path, interface):
    (tmp_path / "bought.pem").write_bytes(sign_csr(OWN_CSR) + CA_BUNDLE + OWN_KEY)
    async with open_site() as site:
        await site.run(f"certificate import {tmp_path}/bought.pem --yes")
        assert "--new-issuer second" in await site.run("certificate automate shop.example.com", expect=2)
        site.configure(issuers={"test": site.api.services.settings.issuers["test"]})
        site.api.services.preflight.dns.lookup = MemoryLookup({}, ["example.com"])
        await site.run("certificate automate shop.example.com --dry-run", expect=4)
        close_port_80_and_add_credentials(site, monkeypatch)
        if interface == "cli":
            assert "DNS credentials" in await site.run("certificate automate shop.example.com --dry-run")
            await site.run("certificate automate shop.example.com --yes")
        else:
            browser = await administrator(site.api)
            page = await browser.get("certificate-automate?owner=default&issuer=imported&domain=shop.example.com")
            page = await browser.submit(page.form("certificate-automate"), new_issuer="test")
            if page.status != 303:
                await browser.submit(page.form("certificate-automate"))
            await site.api.settle()
        assert site.find("imported/shop.example.com").dns_challenge == "auto"


async def test_update_warns_if_the_original_issuer_only_selects_a_moved_certificate():
    async with open_site() as site:
        command = f"certificate update {DOMAIN} --issuer test --key-type ec384"
        assert "--new-issuer" not in await site.run(f"{command} --dry-run")
        await site.run(f"certificate update {DOMAIN} --new-issuer second")
        assert "use --new-issuer test" in await site.run(command)
        assert "second (instead of test)" in await site.run("certificate list")


async def test_move_to_another_ca_is_only_a_possible_outage():
    async with open_site() as site:
        stored = site.find()
        installed = InstalledCertificate(issuer="test", domain=DOMAIN, fingerprint=stored.fingerprint)
        report = AgentHostReport(host="web1", certificates=(installed,))
        site.api.services.hosts.reports.accept_report(stored.owner, report)
        assert "Possible outage" in await site.run(f"certificate update {DOMAIN} --new-issuer second --dry-run")
