"""The routes for stored issuers and DNS credentials."""

from __future__ import annotations

import json

import attrs
import pytest
from msgspec.structs import replace
from structlog.testing import capture_logs

from acme_manager.common.config.model import CommonConfig
from acme_manager.common.config.stored_entries import with_stored_entries
from acme_manager.common.storage import keys
from acme_manager.domain.alerts.runbook import get_runbook_entry
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.hosts.host_report import AgentHostReport
from acme_manager.domain.hosts.installed_crl import InstalledCrl
from tests.unit.server.api.audit.helpers import audited, entries
from tests.unit.server.api.harness import open_api
from tests.unit.server.api.issuers.issuer_settings import CA, DNS, FIELDS, SECRET, send
from tests.unit.server.dns.sources.helpers import build_registry
from tests.unit.server.services.harness import ALICE, certificate_params
from tests.unit.server.web.browser import administrator

RECORD_PATH = keys.ISSUER_SETTINGS.build_path("certificates")


@pytest.mark.exhaustive
async def test_secrets_are_write_only_and_never_follow_a_changed_address():
    async with open_api() as api, audited(api):
        with capture_logs() as log:
            await send(api, "PUT /issuers/ca", 201, CA | {"kid": "1", "hmac": SECRET})
            await send(api, "PUT /dns/credentials/zone", 201, DNS)
            await send(api, "PUT /issuers/ca", 200, CA | {"kid": "1", "description": "Public"})
            await send(api, "PUT /dns/credentials/zone", 200, DNS | {"fields": FIELDS, "owners": ["shop"]})
            config = api.services.settings.config
            assert config.issuers["ca"].hmac == config.dns_credentials["zone"].env["RFC2136_TSIG_SECRET"] == SECRET

            for moved_ca in ({"ca_dir_url": "https://other.test/dir", "kid": "1"}, CA | {"kid": "2"}):
                assert "required again" in await send(api, "PUT /issuers/ca", 400, moved_ca)
            moved_dns = DNS | {"fields": FIELDS | {"RFC2136_NAMESERVER": "127.0.0.1:2"}}
            assert "required again" in await send(api, "PUT /dns/credentials/zone", 400, moved_dns)
            for path in ("/issuers", "/issuer-settings", "/issuers/ca", "/dns", "/dns/credentials"):
                await send(api, f"GET {path}", 200)
            await send(api, "DELETE /issuers/ca", 204)
            await send(api, "DELETE /dns/credentials/zone", 204)
        audit = repr(await entries(api))
        for text in ("issuer.change", "none → Public", "owners: +shop", "issuer.delete", "dns_credentials.delete"):
            assert text in audit
        assert SECRET not in repr((log, audit, list(api.harness.base.ring.items(""))))
        *history, _ = await api.harness.storage.list_versions(RECORD_PATH)
        assert {version.destroyed for version in history} == {True}


async def test_omitted_owners_do_not_open_dns_credentials():
    async with open_api() as api:
        await send(api, "PUT /dns/credentials/zone", 201, DNS | {"owners": ["shop"]})
        for sent, owners in (({}, ["shop"]), ({"owners": None}, ["shop"]), ({"owners": []}, [])):
            assert (await send(api, "PUT /dns/credentials/zone", 200, DNS | sent))["owners"] == owners


@pytest.mark.exhaustive
@pytest.mark.parametrize("domain", ["*.example.com", "www.example.com"])
async def test_transfer_needs_dns_credentials_for_the_new_owner(domain):
    async with open_api() as api:
        api.token(username="bob")
        await send(api, "PUT /dns/credentials/zone", 201, DNS | {"owners": ["alice"]})
        await send(api, "PUT /issuers/ca", 201, CA)
        await api.harness.certificates.request(ALICE, certificate_params(issuer="ca", domain=domain, name="web"))
        transfer = {"id": "alice/web", "new_id": "bob/web"}
        assert "may not use the DNS credentials" in await send(api, "POST /certificate/rename", 400, transfer)
        await send(api, "PUT /dns/credentials/zone", 200, DNS | {"owners": ["alice", "bob"]})
        await send(api, "POST /certificate/rename", 200, transfer)


@pytest.mark.exhaustive
async def test_invalid_entries_are_refused():
    async with open_api() as api:
        for field, value in (
            ("ca_dir_url", "http://ca.test/dir"),
            ("ca_dir_url", ""),
            ("ca_bundle", "/srv/ca.pem"),
            ("dns_challenge", "exec"),
            ("http_challenge", "webroot"),
            ("engine", "other"),
            ("role", "servers"),
            ("type", "other"),
            ("contact", "nobody"),
            ("max_days", -1),
            ("fallback", ["missing"]),
            ("fallback", ["ca"]),
        ):
            assert field in await send(api, "PUT /issuers/ca", 400, CA | {field: value})
        assert "embedded" in await send(api, "PUT /issuers/ca", 400, {"type": "vault-pki", "role": "servers"})
        for name in ("imported", "TEST", "-a"):
            await send(api, f"PUT /issuers/{name}", 400, CA)
        for name in ("auto", "rfc2136", "dns-persist-01"):
            await send(api, f"PUT /dns/credentials/{name}", 400, DNS)
        for change in (
            {"zones": []},
            {"zones": ["*.example.com"]},
            {"fields": {"RFC2136_TSIG_KEY": 1}},
            {"fields": FIELDS | {"RFC2136_TSIG_SECRET": f"{SECRET}!"}},
        ):
            await send(api, "PUT /dns/credentials/zone", 400, DNS | change)
        for line_break in ("\n", ""):  # a browser removes line breaks from a password field
            fields = FIELDS | {"RFC2136_TSIG_SECRET": f'key "acme" {{{line_break} secret "{SECRET}"; }};'}
            assert "BIND key file" in await send(api, "PUT /dns/credentials/zone", 400, DNS | {"fields": fields})
        assert (await api.harness.storage.get(RECORD_PATH)).value is None


async def test_file_entries_are_read_only_and_override_stored_entries():
    async with open_api() as api:
        await send(api, "PUT /issuers/test", 409, CA)
        await send(api, "DELETE /issuers/test", 409)
        await send(api, "PUT /issuers/ca", 201, CA)
        await send(api, "PUT /issuers/first", 201, CA | {"fallback": ["ca"]})
        assert "unrestricted" in await send(api, "PUT /issuers/ca", 400, CA | {"restricted": True})
        settings = api.services.settings
        assert settings.default_issuer_for(None) == "test"

        from_file = attrs.evolve(settings.issuers["test"], name="ca", restricted=True)
        edited = attrs.evolve(settings.config, issuers={"ca": from_file})
        settings.apply_config(with_stored_entries(edited, settings.stored_entries))
        assert settings.issuers["first"].fallback == ()
        assert (await send(api, "GET /issuers/ca", 200))["overrides_stored_entry"]
        await send(api, "DELETE /issuers/ca", 204)
        assert settings.issuers["ca"] == from_file


@pytest.mark.exhaustive
async def test_no_stored_entry_is_used_if_restricted_to_the_file():
    async with open_api() as api:
        await send(api, "PUT /issuers/ca", 201, CA)
    async with open_api(storage=api.harness.storage, common=CommonConfig(issuers_from_file_only=True)) as api:
        await send(api, "GET /issuers/ca", 404)
        assert "issuers_from_file_only" in await send(api, "PUT /dns/credentials/zone", 409, DNS)
        await send(api, "DELETE /issuers/ca", 204)


async def test_challenge_follows_the_credentials_that_the_owner_may_use():
    async with open_api() as api:

        def resolve(domain, owner="shop", san=""):
            return api.services.issuers.resolve_challenges(
                Certificate(owner=owner, issuer="ca", domain=domain, san=san)
            )

        await send(api, "PUT /issuers/ca", 201, CA)
        assert resolve("example.com") == ("", "kvring")
        await send(api, "PUT /dns/credentials/zone", 201, DNS | {"owners": ["shop"]})
        assert resolve("example.com") == resolve("*.example.org") == ("auto", "")
        assert resolve("example.com", owner="blog") == resolve("example.com", san="example.org") == ("", "kvring")


@pytest.mark.exhaustive
async def test_entries_in_use_are_deleted_only_by_force():
    async with open_api() as api:
        await send(api, "PUT /dns/credentials/zone", 201, DNS)
        await send(api, "PUT /dns/credentials/unused", 201, DNS | {"zones": ["example.org"]})
        await send(api, "PUT /issuers/ca", 201, CA)
        await api.harness.certificates.request(ALICE, certificate_params(issuer="ca", domain="www.example.com"))
        question = {"action": "delete", "issuers": ["ca"], "dns_credentials": ["zone", "unused", "missing"]}
        impacts = (await send(api, "POST /impact", 200, question))["impacts"]
        assert [impact["in_use"] for impact in impacts] == [True, True, False, False]

        await send(api, "PUT /issuers/user", 201, CA | {"fallback": ["ca"], "dns_challenge": "zone"})
        paths = ("/dns/credentials/zone", "/issuers/ca")
        for path in paths:
            assert "of the issuer 'user'" in await send(api, f"DELETE {path}?force=true", 409)
        await send(api, "DELETE /issuers/user", 204)
        for path in paths:
            assert "alice/ca/www.example.com" in await send(api, f"DELETE {path}", 409)
            await send(api, f"DELETE {path}?force=true", 204)
            await send(api, f"DELETE {path}", 404)


@pytest.mark.exhaustive
async def test_acme_client_needs_the_target_and_the_source_of_a_move():
    async with open_api() as api:
        for name in ("source", "target"):
            await send(api, f"PUT /issuers/{name}", 201, CA)
        await api.harness.certificates.request(ALICE, certificate_params(issuer="source", name="web"))
        state = api.harness.state
        certificate = replace(state.certificates.get("alice/web"), acme_account="certbot")
        state.publish_certificate(certificate)
        await send(api, "POST /operations/move", 202, {"issuers": ["source"], "to": "target"})
        assert "alice/web" in await send(api, "DELETE /issuers/target", 409)

        state.publish_certificate(replace(certificate, moved_to="target", issued_by="target"))
        assert "ACME clients order under" in await send(api, "DELETE /issuers/source", 409)


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("challenge", "is_at_risk"),
    [
        ({"http_challenge": "builtin"}, True),
        ({"dns_challenge": "other-owner"}, True),
        ({"dns_challenge": "other-zone"}, True),
        ({"dns_challenge": "zone"}, False),
        ({"dns_challenge": "auto"}, False),
    ],
)
async def test_new_challenge_of_an_issuer_warns_about_renewals(challenge, is_at_risk):
    async with open_api() as api:
        await send(api, "PUT /dns/credentials/zone", 201, DNS)
        await send(api, "PUT /dns/credentials/other-owner", 201, DNS | {"zones": ["a.example.com"], "owners": ["bob"]})
        await send(api, "PUT /dns/credentials/other-zone", 201, DNS | {"zones": ["example.org"]})
        await send(api, "PUT /issuers/ca", 201, CA)
        params = certificate_params(issuer="ca", domain="*.a.example.com", name="web")
        await api.harness.certificates.request(ALICE, params)
        plan = await send(api, "POST /declarations/check", 200, {"issuers": [CA | challenge | {"name": "ca"}]})
        saved = await send(api, "PUT /issuers/ca", 200, CA | challenge)
        assert ("alice/web" in json.dumps(plan)) is is_at_risk
        assert ("alice/web" in saved["warning"]) is is_at_risk


async def test_record_of_format_25_is_applied_by_a_new_leader():
    text = '{"revision":"a","issuers":{"ca":{"ca_dir_url":"https://ca.test/dir"}},"dns_credentials":{}}'
    async with open_api() as api:
        await api.harness.storage.put(RECORD_PATH, {"owner": "acme-server", "record": text}, expected=0)
        await api.harness.reconciler.take_over_as_leader()
        assert "ca" in api.services.settings.issuers
        assert api.harness.cluster.get("issuer-settings/revision") == b'"a"'


async def test_damaged_record_is_repaired_from_memory_and_does_not_stop_a_leader():
    async with open_api() as api:
        await send(api, "PUT /issuers/ca", 201, CA)
        await api.harness.storage.put(RECORD_PATH, {"record": "{"}, expected=1)
        store = api.services.issuer_settings.store
        await api.harness.reconciler.take_over_as_leader()
        await store.refresh()
        await send(api, "PUT /issuers/other", 201, CA)
        await send(api, "GET /issuers/ca", 200)


@pytest.mark.exhaustive
async def test_default_issuer_applies_only_to_new_requests_that_omit_the_issuer():
    request = "POST /certificate?owner=alice"
    body = {"domain": "www.example.com"}
    async with open_api() as api:
        await send(api, "PUT /issuers/ca", 201, CA)
        await send(api, request, 400, body)
        await send(api, "PUT /issuers/missing/default", 404)
        await send(api, "PUT /issuers/ca/default", 204)
        await send(api, "DELETE /issuers/test/default", 204)
        assert (await send(api, "PUT /issuers/ca", 200, CA | {"description": "Edited"}))["default"]
    async with open_api(storage=api.harness.storage) as api:
        for mistake in ({"isuer": "test"}, {"issuer": ""}):
            await send(api, request, 400, body | mistake)
        assert (await send(api, request, 201, body))["issuer"] == "ca"
        assert api.services.settings.default_issuer_for(None) == "ca"
        assert api.services.settings.default_issuer_for(Certificate(issuer="test")) == "test"

        await send(api, "DELETE /issuers/ca?force=true", 204)
        assert not (await send(api, "PUT /issuers/ca", 201, CA))["default"]


@pytest.mark.exhaustive
async def test_switch_to_http_01_is_reported_until_it_is_undone_or_a_renewal_succeeds():
    async def has_alert():
        title = get_runbook_entry("lost credentials").format_title("zone")
        return title in repr(await send(api, "GET /alerts", 200))

    async with open_api() as api:
        await send(api, "PUT /dns/credentials/zone", 201, DNS)
        await send(api, "PUT /issuers/ca", 201, CA)
        params = certificate_params(issuer="ca", domain="www.example.com")
        certificate = (await api.harness.certificates.request(ALICE, params)).certificate
        await send(api, "PUT /dns/credentials/zone", 400, DNS | {"owners": ["bob"], "provider": "missing"})
        assert not await has_alert()
        for change in ({"zones": ["example.org"]}, {"owners": ["bob"]}):
            saved = await send(api, "PUT /dns/credentials/zone", 200, DNS | change)
            assert certificate.key in saved["impact"]["summary"]
            assert await has_alert()
            assert "impact" not in await send(api, "PUT /dns/credentials/zone", 200, DNS | {"owners": []})
            assert not await has_alert()
        await send(api, "DELETE /dns/credentials/zone?force=true", 204)
        assert await has_alert()
        await api.harness.certificates.renew(certificate.id, "test")
        assert not await has_alert()


@pytest.mark.exhaustive
async def test_without_lego_existing_credentials_can_be_edited_but_none_added():
    body = {"provider": "dnsimple", "zones": ["example.com"], "fields": {"DNSIMPLE_OAUTH_TOKEN": "dnsimple_a_1"}}
    async with open_api() as api:
        solvers = api.services.certificates.request_choices.dns
        solvers._registry = build_registry(lego=True, lexicon=True)
        await send(api, "PUT /dns/credentials/old", 201, body)
        user_token = body | {"fields": {"DNSIMPLE_OAUTH_TOKEN": "dnsimple_u_1"}}
        assert "account token" in await send(api, "PUT /dns/credentials/new", 400, user_token)

        solvers._registry = build_registry(lego=False, lexicon=True)
        await send(api, "PUT /dns/credentials/old", 200, user_token)
        assert "lego.lock" in await send(api, "PUT /dns/credentials/new", 400, body)
        forms = await send(api, "GET /dns/provider-forms", 200)
        assert {form["name"] for form in forms if form["edit_only"]} == {"dnsimple"}
        assert {form["name"] for form in forms} == {"dnsimple", "cloudflare", "httpreq", "pdns", "rfc2136"}
        browser = await administrator(api)
        assert "Account token" in (await browser.get("dns-credentials-edit?edited=old")).text
        assert "lego.lock" in (await browser.get("dns-credentials-edit?provider=dnsimple")).text


async def test_issuer_whose_crls_a_host_installs_is_deleted_only_by_force():
    async with open_api() as api:
        await send(api, "PUT /issuers/ca", 201, CA)
        report = AgentHostReport(
            host="vpn",
            crls=(InstalledCrl(issuer="ca", this_update="2026-11-24T11:00:00Z", next_update="2026-12-08T11:00:00Z"),),
        )
        api.services.hosts.reports.accept_report("alice", report)
        assert "vpn" in await send(api, "DELETE /issuers/ca", 409)
        await send(api, "DELETE /issuers/ca?force=true", 204)
