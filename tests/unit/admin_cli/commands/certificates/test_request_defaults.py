"""The web UI and the CLI complete, check and rename a certificate in the same way."""

from __future__ import annotations

import json
from contextlib import asynccontextmanager
from unittest import mock

import attrs
import pytest
from structlog.testing import capture_logs

from acme_manager.common.config.model import DnsCredentials
from acme_manager.common.errors import DnsFailed
from acme_manager.domain.request_bodies import PreflightResult
from acme_manager.server.http01.reachability import ReachabilityResult
from acme_manager.server.services.certificates.server_certificate import ManagedServerCertificate
from tests.fakes.dns import MemoryLookup
from tests.fakes.offline_ca import CA_BUNDLE, sign_csr
from tests.fakes.pki_engine import RootOnlyEngine, add_private_ca
from tests.support.admin_cli import run_cli
from tests.unit.admin_cli.small_site import DOMAIN, EDIT_PAGE, Site, in_both_interfaces
from tests.unit.server.api.audit.helpers import audited
from tests.unit.server.api.harness import ADMIN, open_api
from tests.unit.server.api.issuers.issuer_settings import send
from tests.unit.server.api.socket_server import serving
from tests.unit.server.services.features.imports.buyer import OWN_CSR, OWN_KEY
from tests.unit.server.services.harness import certificate_params
from tests.unit.server.web.browser import administrator

pytestmark = pytest.mark.exhaustive


@asynccontextmanager
async def open_site():
    with capture_logs():
        async with open_api() as api, serving(api.client.app) as server:
            api.services.preflight.dns.lookup = MemoryLookup({f"{DOMAIN} A": ["127.0.0.1"]}, ["example.org"])
            site = Site(api, server.url)
            site.configure(issuers={"test": api.services.settings.issuers["test"]})
            yield site


@in_both_interfaces
@pytest.mark.parametrize(
    ("port_80", "dns_works", "expected"),
    [("closed", True, "auto"), ("closed", False, ""), ("open", True, ""), ("redirected", True, "")],
)
async def test_dns_credentials_replace_unreachable_http01(monkeypatch, interface, port_80, dns_works, expected):
    async def probe(_name, _addresses, _redirect_targets):
        if port_80 == "redirected":
            return ReachabilityResult(None, "redirected", has_external_redirect=True)
        return (
            ReachabilityResult(True, "reached") if port_80 == "open" else ReachabilityResult(None, "connection refused")
        )

    async def check_provider(*_):
        return [PreflightResult(check="dns-01", ok=dns_works, detail="the provider's answer")]

    monkeypatch.setattr("tests.unit.server.services.harness.fake_http01_probe", probe)
    monkeypatch.setattr("acme_manager.server.services.preflight.dns.check_dns01_prerequisites", check_provider)
    async with open_site() as site:
        credentials = {"org": DnsCredentials(name="org", provider="pdns", zones=("example.org",))}
        site.configure(dns_credentials=credentials)
        monkeypatch.setattr(site.api.services.preflight.dns, "_credentials", credentials)
        await site.request(interface, DOMAIN)
        assert site.find().dns_challenge == expected
        if interface == "cli":
            repeated = await site.run(f"certificate request {DOMAIN} --dry-run")
            assert ("dns-01" in repeated) is bool(expected)
            assert "a new request is refused" in repeated
            assert await order_server_certificate(site.api) == expected


async def test_dns_faults_are_shown_with_their_fixes(monkeypatch):
    get_provider = mock.AsyncMock(return_value=object())
    monkeypatch.setattr("acme_manager.server.dns.solver.Dns01Solver.get_provider_for_binding", get_provider)
    monkeypatch.setattr("acme_manager.admin_cli.commands.certificates.request.can_prompt", lambda: True)
    async with open_site() as site:
        credentials = {"org": DnsCredentials(name="org", provider="pdns", zones=("example.org",))}
        site.configure(dns_credentials=credentials)
        dns = site.api.services.preflight.dns
        monkeypatch.setattr(dns, "_credentials", credentials)
        wildcard_answers = {f"{name} A": ["127.0.0.1"] for name in (DOMAIN, f"_.{DOMAIN}", "_.example.org")}
        dns.lookup = MemoryLookup(wildcard_answers, ["example.org"])
        for command in (f"request {DOMAIN} --dns-challenge auto", f"update {DOMAIN} --key-type ec384"):
            output = await site.run(f"certificate {command}")
            assert "copy the wildcard's DNS records" in output
            assert "write access" not in output

        get_provider.side_effect = DnsFailed("the name is refused", cause="input")
        await site.run(f"certificate renew {DOMAIN} --dry-run", 4)
        assert "test failed" not in await site.run("dns list")

        get_provider.side_effect = DnsFailed("the secret was rejected", cause="credentials")
        assert "'org' in config.yml" in await site.run(f"certificate renew {DOMAIN} --dry-run", 4)
        browser = await administrator(site.api)
        page = await browser.get(EDIT_PAGE.replace("-update", ""))
        page = await browser.submit(page.form("certificate-renew-check"))
        assert page.id("preflight").all("a", href="dns")

        get_provider.side_effect = None  # a passed renewal test does not prove write access
        await site.run(f"certificate renew {DOMAIN} --dry-run")
        assert "test failed" in await site.run("dns list")
        assert "The DNS credentials org don't work" in await site.run("status", 4)
        assert "in config.yml" in str(await send(site.api, "GET /alerts", 200))
        assert set(site.api.services.issuer_settings.dns_status.get_failures_by_zone("org")) == {"example.org"}


async def test_deleted_certificates_omit_the_only_owner():
    async with open_site() as site:
        await site.request("cli", DOMAIN)
        await site.run(f"certificate delete {DOMAIN} --yes")
        page = await (await administrator(site.api)).get("certificates-deleted")
        assert DOMAIN in page.text
        assert "default/" not in page.text


async def order_server_certificate(api):
    """Return the DNS challenge that the server chooses for its own certificate."""
    tracker = ManagedServerCertificate(
        purpose="API",
        state=api.harness.state,
        settings=api.services.settings,
        certificates=api.harness.certificates,
        preflight=api.services.preflight,
        desired_params=lambda: certificate_params(domain=DOMAIN, name="API", dns_challenge="", http_challenge=""),
        install=None,
    )
    await tracker._order_if_needed()
    return api.harness.state.certificates.get("acme-server/API").dns_challenge


async def test_cli_warns_about_covered_names_and_still_orders():
    warning = "a certificate for these domains already exists: web"
    async with open_site() as site:
        assert "already exists" not in await site.run(f"certificate request example.org {DOMAIN} --name web")
        assert (await site.run(f"certificate request {DOMAIN} --dry-run")).count(warning) == 1
        assert warning not in await site.run(f"certificate request {DOMAIN} new.example.org --dry-run", 4)
        assert warning in await site.run(f"certificate request {DOMAIN}")
        assert site.find()


async def test_both_interfaces_warn_about_a_local_invitation_link():
    async with open_site() as site:
        assert "works only on the server itself" in await site.run("user add anna --role administrator")
        browser = await administrator(site.api)
        form = (await browser.get("users")).form("users")
        assert "works only on the server itself" in (await browser.submit(form, name="ben")).text


async def test_removal_of_a_user_uses_plain_names():
    async with open_site() as site:
        site.configure(common=attrs.evolve(site.api.services.settings.common, admin_key_downloads=True))
        await site.request("cli", DOMAIN)
        link = (await site.run("user add anna --role administrator")).splitlines()[0]
        response = await site.api.client.post("/api/v1/users/accept", json={"code": link.partition("code=")[2]})
        environ = {"ACME_MANAGER_URL": site.url, "ACME_MANAGER_API_KEY": (await response.get_json())["api_key"]}
        async with audited(site.api):
            await run_cli("certificate", "download", DOMAIN, "--part", "key", environ=environ)
            output = await site.run("user remove anna --yes")
            review_command = "user offboard anna --key-holder --dry-run"
            assert review_command in output
            assert DOMAIN in await site.run(review_command)
        assert "Removed anna.\n" in output
        assert DOMAIN in output
        assert "default/" not in output


@in_both_interfaces
async def test_names_choose_between_acme_and_private_ca(interface):
    class ServerRoleEngine(RootOnlyEngine):
        async def read_if_allowed(self, path):
            return {"server_flag": True}

    async with open_site() as site:
        add_private_ca(site.api.harness.base, "lan", ServerRoleEngine())
        await site.request(interface, DOMAIN)
        assert site.find()
        assert "issuer 'lan' is used" in await site.run("certificate request nas.lan --dry-run --days 99999", 4)
        refusal = await site.run("certificate request a.example.org nas.lan", 2)
        assert "--issuer lan: private CA" in refusal
        assert "issuer set-default" in refusal


async def test_form_orders_a_name_without_address_only_after_confirmation():
    async with open_site() as site:
        browser = await administrator(site.api)
        page = await browser.get("certificate-request")
        page = await browser.submit(page.form("certificate-request"), domain="wwww.example.org")
        await site.api.settle()
        assert not site.api.harness.ca.placed
        assert "neither an A nor an AAAA" in page.id("preflight").text
        assert "The CA would refuse this order" in page.said
        assert (await browser.submit(page.form("certificate-request"), skip_checks="on")).goes_to


async def test_cli_stops_on_a_terminal_and_warns_a_script(monkeypatch):
    async with open_site() as site:
        assert "neither an A nor an AAAA" in await site.run("certificate request script.example.org")
        monkeypatch.setattr("acme_manager.admin_cli.commands.certificates.request.can_prompt", lambda: True)
        assert "neither an A nor an AAAA" in await site.run("certificate request wwww.example.org", 1)
        assert len(site.api.harness.ca.placed) == 1
        await site.run("certificate request wwww.example.org --skip-checks")
        site.api.services.preflight.dns.lookup.failing.add("unknown.example.org")
        await site.run("certificate request unknown.example.org")


async def test_cli_checks_an_edit_like_a_request(monkeypatch):
    typo = f"certificate update {DOMAIN} --add-domain wwww.example.org"
    async with open_site() as site:
        await site.request("cli", DOMAIN)
        output = await site.run(f"{typo} --dry-run", 4)
        assert "neither an A nor an AAAA" in output
        assert "already exists" not in output
        assert '"ok": false' in await site.run(f"{typo} --dry-run --json", 4)
        await site.run(f"certificate update {DOMAIN} --key-type ec384 --dry-run")
        with monkeypatch.context() as patch:
            patch.setattr("acme_manager.admin_cli.commands.certificates.update.can_prompt", lambda: True)
            assert "--skip-checks" in await site.run(typo, 1)
            assert len(site.api.harness.ca.placed) == 1
            await site.run(f"{typo} --skip-checks")
            await site.run(f"certificate update {DOMAIN} --label needs=no-order")
        assert "neither an A nor an AAAA" in await site.run(f"certificate update {DOMAIN} --key-type ec384")
        assert len(site.api.harness.ca.placed) == 3


async def test_edit_form_and_renewal_test_find_a_name_without_address():
    async with open_site() as site:
        await site.request("ui", DOMAIN)
        browser = await administrator(site.api)
        page = await browser.submit((await browser.get(EDIT_PAGE)).form("certificate-update"), san="wwww.example.org")
        assert "neither an A nor an AAAA" in page.id("preflight").text
        saved = await browser.submit(page.form("certificate-update"), skip_checks="on")
        await site.api.settle()
        page = await browser.submit((await browser.follow(saved)).form("certificate-renew-check"))
        assert "neither an A nor an AAAA" in page.id("preflight").text
        await site.api.settle()
        assert len(site.api.harness.ca.placed) == 2


async def test_cli_warns_that_zero_renewal_days_is_no_pause():
    async with open_site() as site:
        assert "To stop renewals" in await site.run(f"certificate request {DOMAIN} --renewal-days 0")
        assert "To stop renewals" not in await site.run(f"certificate update {DOMAIN} --renewal-days 10")
        assert "To stop renewals" in await site.run(f"certificate update {DOMAIN} --renewal-days 0")


async def test_terminal_asks_before_ordering_covered_names(monkeypatch):
    async with open_site() as site:
        await site.request("cli", DOMAIN)
        monkeypatch.setattr("acme_manager.admin_cli.commands.certificates.request.can_prompt", lambda: True)
        monkeypatch.setattr("acme_manager.admin_cli.local_io.output.can_prompt", lambda: True)
        monkeypatch.setattr("click.confirm", lambda *_args, **_options: False)
        assert "canceled" in await site.run(f"certificate request {DOMAIN} --name second", 1)
        await site.run(f"certificate request {DOMAIN} --name second --skip-checks")


async def test_form_reports_a_duplicate_once():
    async with open_site() as site:
        await site.request("ui", DOMAIN)
        browser = await administrator(site.api)
        form = (await browser.get("certificate-request")).form("certificate-request")
        for address in ("certificate-check", "certificate-request"):
            page = await browser.post(address, form.with_({"domain": DOMAIN}))
            assert page.text.count("already exists") == 1
            assert "checks passed" not in page.text


async def test_cli_renames_and_undoes_without_an_order():
    async with open_site() as site:
        await site.request("cli", DOMAIN)
        output = await site.run(f"certificate rename {DOMAIN} web")
        assert site.find("web")
        assert not site.find()
        await site.run(output.partition("run: acme-manager ")[2].splitlines()[0])
        assert site.find()
        assert len(site.api.harness.ca.placed) == 1


async def test_pause_is_shown_and_undone_in_both_interfaces(tmp_path):
    async with open_site() as site, audited(site.api):
        await site.request("cli", DOMAIN)
        undo = (await site.run(f"certificate pause {DOMAIN}")).partition("run: acme-manager ")[2]
        resources = tmp_path / "resources.yml"
        resources.write_text(f"version: 1\ncertificates: [{{domain: {DOMAIN}, issuer: test, days: 60}}]")
        await site.run(f"apply -f {resources} --yes")
        assert site.find().days == 60
        await site.run(f"certificate rename {DOMAIN} web")
        await site.run("certificate rename web --no-name")
        for line in ("certificate list --status paused", f"certificate show {DOMAIN}"):
            assert "Renewal paused" in await site.run(line)
        browser = await administrator(site.api)
        for address in ("", "certificates", EDIT_PAGE.replace("-update", "")):
            page = await browser.get(address)
            assert "Renewal paused" in page.text
            assert "Not planned" not in page.text
        page = await browser.follow(await browser.submit(page.form("certificate-resume")))
        assert not site.find().renewal_paused
        await browser.submit(page.form("certificate-pause"))
        assert site.find().renewal_paused
        await site.run(undo)
        assert not site.find().renewal_paused
        for action in ("certificate.pause", "certificate.resume"):
            entries = site.api.harness.audit.recent_entries_for_action(action)
            assert [entry.object for entry in entries] == [site.find().key] * 2


@pytest.mark.parametrize("scope", ["read", "update"])
async def test_token_shows_its_downloads_and_last_use(scope):
    async with open_site() as site:
        await site.request("cli", DOMAIN)
        await site.run("certificate request other.example.com --skip-checks")
        await site.run(f"token create ci --scope {scope} --domain *.example.org")
        assert "no use recorded" in await site.run("token show ci")
        token_id = json.loads(await site.run("token show ci --json"))["id"]
        site.api.services.activity.fetches.record_token_use(token_id)
        await site.api.services.activity.fetches.flush()
        page = await (await administrator(site.api)).get(f"token?id={token_id}")
        for text in (page.text, await site.run("token show ci")):
            assert (DOMAIN in text) == (scope == "read")
            assert "other.example.com" not in text
            assert "around 20" in text.lower()


async def test_edit_form_renames_without_an_order():
    async with open_site() as site:
        await site.request("ui", DOMAIN)
        browser = await administrator(site.api)
        form = (await browser.get(EDIT_PAGE)).form("certificate-update")
        for mistake in ({"new_name": "a/b", "labels": "a=b"}, {"new_name": "a/b", "san": "b.example.org"}):
            assert "new_name" in (await browser.submit(form, **mistake)).wrong()
        assert not site.find().labels
        assert "name=web" in (await browser.submit(form, new_name="web", labels="a=b")).goes_to
        assert site.find("web").labels == "a=b"
        assert not site.find()
        assert len(site.api.harness.ca.placed) == 1


@in_both_interfaces
async def test_import_and_host_need_no_owner(tmp_path, interface):
    bought = sign_csr(OWN_CSR) + CA_BUNDLE + OWN_KEY
    async with open_site() as site:
        if interface == "cli":
            (tmp_path / "shop.pem").write_bytes(bought)
            await site.run(f"certificate import {tmp_path}/shop.pem --name shop --yes")
            output = await site.run("host add shop")
        else:
            browser = await administrator(site.api)
            form = (await browser.get("certificate-import")).form("certificate-import")
            await browser.upload(form, {"shop.pem": bought}, name="shop")
            form = (await browser.get("host-add?certificate=default/shop")).form("host-add")
            output = (await browser.submit(form)).text
        assert site.find("shop").imported
        assert "curl" in output
        assert '"default/shop"' in await site.run("host list-install-commands --json")


async def test_renewal_of_several_certificates_continues_after_a_failure(tmp_path):
    (tmp_path / "bought.pem").write_bytes(sign_csr(OWN_CSR) + CA_BUNDLE + OWN_KEY)
    async with open_site() as site:
        await site.run(f"certificate import {tmp_path}/bought.pem --name bought --yes")
        await site.request("cli", DOMAIN)
        before = site.find()
        await site.run(f"certificate renew {DOMAIN} typo", 1)
        await site.run(f"certificate renew {DOMAIN} bought --json", 2)
        assert site.find() == before
        await site.run(f"certificate renew bought {DOMAIN} {DOMAIN}", 1)
        assert site.find().renewal_count == before.renewal_count + 1


async def test_rsa_certificate_is_downloaded_to_a_new_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    async with open_site() as site:
        await site.run(f"certificate request {DOMAIN} --key-type RSA")
        assert site.find().key_type == "rsa2048"
        for output, exit_code in (("yaml", 2), ("www.pem", 2), ("nas --dry-run", 0)):
            await site.run(f"certificate download {DOMAIN} -o {output}", exit_code)
        assert not list(tmp_path.iterdir())
        await site.run(f"certificate download {DOMAIN} -o nas/tls")
        assert (tmp_path / f"nas/tls/{DOMAIN}.crt").is_file()


async def test_requests_and_filters_accept_the_same_key_type_spellings():
    async with open_site() as site:
        await site.run(f"certificate request {DOMAIN} --key-type P-384")
        assert site.find().key_type == "ec384"
        for spelling in ("P-384", "ECDSA-384", "ec_384", "'ECDSA P-384'"):
            assert DOMAIN in await site.run(f"certificate list --key-type {spelling}")
        assert DOMAIN not in await site.run("certificate list --key-type P-256")
        response = await site.api.client.get("/api/v1/certificates?key_type=P-384", headers=ADMIN)
        assert [certificate["domain"] for certificate in await response.get_json()] == [DOMAIN]
