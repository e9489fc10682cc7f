"""Requesting a certificate in the web UI: the preflight check, the order, and the reasons for refusal."""

from __future__ import annotations

import base64

import attrs
import pytest
from msgspec.structs import replace

from acme_manager.common.config.model import CommonConfig
from acme_manager.common.errors import InvalidRequest, StorageUnavailable
from acme_manager.common.ports.issuance import IssuerMetadata
from acme_manager.domain.access.token import Scope
from acme_manager.domain.audit.search import AuditSearchCriteria
from acme_manager.domain.certificates.certificate import CertificateId
from acme_manager.server.http_server.forwarding.forward import ForwardingTimeouts
from acme_manager.server.services.certificates.choices import RequestChoiceService
from tests.fakes.ca import MemoryCa
from tests.fakes.dns import MemoryLookup, memory_dns
from tests.fakes.pki_engine import RootOnlyEngine, add_private_ca
from tests.unit.server.api.audit.helpers import open_audited
from tests.unit.server.api.harness import ADMIN, open_api
from tests.unit.server.api.socket_server import Follower
from tests.unit.server.services.certificates.helpers import csr_for
from tests.unit.server.services.harness import ALICE, certificate_params, preflight
from tests.unit.server.services.limits.nodes import pause_new_orders
from tests.unit.server.services.monitoring.catalogue.harness import certificate
from tests.unit.server.web.browser import Browser, Page, administrator, owner

pytestmark = pytest.mark.exhaustive

EXAMPLE = CertificateId("alice", "test", "example.com")
LIMITED = CommonConfig(rate_limit_enabled=True, rate_limit_window=3600, rate_limit_max_requests=1)
FORM = "certificate-request"


async def send(browser: Browser, **changed: str | tuple[str, ...]) -> Page:
    page = await browser.get("certificate-request")
    return await browser.submit(page.form(FORM), **{"domain": "example.com", "issuer": "test", **changed})


async def test_owner_requests_certificate_with_all_form_fields() -> None:
    async with open_audited() as api:
        alice = await owner(api)
        page = await send(
            alice,
            san="www.example.com\nshop.example.com, a.example.com",
            name="shop",
            key_type="EC384",
            days="30",
            renewal_days="5-10",
            labels="env=prod,team=web",
            challenge="dns:auto",
        )
        assert page.goes_to == "certificate?owner=alice&name=shop&said=requested"
        await api.settle()
        record = api.services.certificates.actions.get_metadata(CertificateId("alice", name="shop"))
        assert record.san == "www.example.com,shop.example.com,a.example.com"
        assert (record.days, record.renewal_days, record.labels) == (30, "5-10", "env=prod,team=web")
        assert (record.key_type, record.dns_challenge, record.bundle) == ("EC384", "auto", True)
        entries = (await api.services.audit.search(AuditSearchCriteria(action="certificate.request"), limit=10)).entries
        assert [(entry.action, entry.object, entry.owner) for entry in entries] == [
            ("certificate.request", "alice/shop", "alice")
        ]


async def test_pasted_names_are_normalized_and_existing_holders_are_shown() -> None:
    async with open_api() as api:
        finance = attrs.evolve(ALICE, username="finance")
        await api.harness.certificates.request(
            finance, certificate_params(domain="*.example.com", san="example.com", dns_challenge="auto")
        )
        admin = await administrator(api)
        form = (await admin.get(FORM)).form(FORM)
        typed = {"owner": "bob", "issuer": "test", "domain": "https://www.example.com/shop,\n example.com.; "}
        results = (await admin.post("certificate-check", form.with_(typed))).id("preflight-results")
        assert "already exists, valid for 3 months. View *.example.com of finance" in results.text
        assert results.all("a", href="certificate?owner=finance&issuer=test&domain=%2A.example.com")
        assert "'bob' is a new owner: check the spelling" in results.text
        assert "www.example.com, example.com" in results.one(id="passed").text
        assert (await admin.submit(form, **typed)).goes_to.startswith("certificate?owner=bob&issuer=test&domain=www")
        await api.settle()
        assert (
            api.services.certificates.actions.get_metadata(CertificateId("bob", "test", "www.example.com")).san
            == "example.com"
        )
        error_page = (await admin.post("certificate-check", form.with_({**typed, "domain": "a..b"}))).id(
            "preflight-results"
        )
        assert [element.text for element in error_page.all("li") if element.text.startswith("Problem")] == [
            'Problem Domains "a..b" has two dots in a row, or one at its start'
        ]
        for name, problem in (("a/b", "'a/b' must be a name without slashes"), ("", "enter the user or team")):
            error_page = (await admin.post("certificate-check", form.with_({**typed, "owner": name}))).id(
                "preflight-results"
            )
            assert f"Problem Owner {problem}" in error_page.text


async def test_pasted_csr_overrides_other_key_fields() -> None:
    async with open_api() as api:
        alice, pem = await owner(api), base64.b64decode(csr_for("example.com")).decode()
        missing = await send(alice, key="csr")
        assert (missing.status, missing.wrong()) == (400, {"csr": "paste the CSR, or load it from a file"})
        assert (await send(alice, key="csr", csr=pem, key_type="RSA4096")).status == 303
        await api.settle()
        record = await api.services.certificates.actions.get(EXAMPLE)
        assert base64.b64decode(record.certificate.csr).decode() == pem
        assert (record.certificate.key_type, record.private_key) == ("", "")


async def test_admin_requests_for_existing_or_new_owner_but_not_invalid_one() -> None:
    async with open_api() as api:
        api.token(username="bob")
        admin = await administrator(api)
        page = await admin.get("certificate-request?domain=example.com&issuer=test")
        assert [option["value"] for option in page.id("suggestions-owner").all("option")] == ["bob"]
        api.token(username="second")
        for invalid in ("", "../bob", "a/b"):
            refused = await send(admin, owner=invalid)
            assert (refused.status, list(refused.wrong())) == (400, ["owner"])
        assert (await send(admin, owner="carol")).goes_to.startswith("certificate?owner=carol")
        await api.settle()
        assert api.services.certificates.actions.get_metadata(replace(EXAMPLE, owner="carol")).owner == "carol"


async def test_validation_errors_appear_at_fields_and_input_is_kept() -> None:
    async with open_api() as api:
        alice = await owner(api)
        names = "example.com\nbad!name.test"
        typed = {"domain": names, "days": "soon", "labels": "a-b=c", "profile": "shortlived", "bundle": "on"}
        page = await send(alice, **typed)
        assert (page.status, list(page.wrong())) == (400, ["days"])
        page = await send(alice, **{**typed, "days": "-1"})
        assert list(page.wrong()) == ["domain", "days", "labels"]
        assert {name: page.form(FORM).values[name] for name in typed} == {**typed, "days": "-1"}
        assert page.id("content").one(autofocus="")["name"] == "domain"
        assert "open" in page.id("advanced").attributes
        page = await send(alice, domain="*.example.com", challenge="http:kvring")
        assert page.wrong() == {
            "challenge": "a wildcard requires dns-01: set the certificate's dns_challenge (in the web UI: "
            "More options, Challenge) to a provider that the DNS providers page shows as configured "
            "(acme-manager dns show)"
        }
        page = await send(alice, issuer="")
        assert list(page.wrong()) == ["issuer"]
        assert api.harness.ca.placed == []


async def test_names_and_issuers_outside_token_restrictions_are_field_errors() -> None:
    async with open_api() as api:
        alice = await owner(api, domains=("*.example.com",), issuers=("test",))
        page = await alice.get("certificate-request")
        assert "bare" not in page.id("in-issuer").text
        page = await send(alice)
        assert (page.status, list(page.wrong())) == (403, ["domain"])
        page = await send(alice, issuer="bare", domain="www.example.com", challenge="http:kvring")
        assert (page.status, list(page.wrong())) == (403, ["issuer"])


async def test_duplicate_links_to_existing_certificate_and_rate_limit_shows_retry_time() -> None:
    async with open_api(common=LIMITED) as api:
        alice = await owner(api)
        await send(alice)
        await api.settle()
        page = await send(alice)
        assert page.status == 409
        assert page.root.all("a", href="certificate?owner=alice&issuer=test&domain=example.com")
        assert page.form(FORM).values["domain"] == "example.com"
        await api.services.certificates.deletion.delete(EXAMPLE, revoke=False)
        page = await send(alice)
        assert page.status == 429
        assert "You can try again in 60 minutes" in page.said
        assert page.headers["Retry-After"] == "3600"
        assert page.form(FORM).values["domain"] == "example.com"


async def test_form_keeps_input_when_there_is_no_leader() -> None:
    cluster, typed = Follower(), {"owner": "bob", "domain": "example.com\nwww.example.com"}
    cluster.leading = True
    async with open_api(cluster=cluster, waits=ForwardingTimeouts(leader_election=0.05, retry_delay=0.01)) as api:
        admin = await administrator(api)
        cluster.leading = False
        page = await send(admin, **typed)
        assert page.status == 503
        assert "no node leads yet" in page.said
        assert "Nothing was changed" in page.said
        assert page.headers["Retry-After"] == "1"
        assert {name: page.form(FORM).values[name] for name in typed} == typed


async def test_preflight_on_a_follower_has_no_note_about_the_leader() -> None:
    cluster = Follower()
    cluster.leading = True
    async with open_api(cluster=cluster) as api:
        object.__setattr__(api.services, "preflight", preflight(api.harness, memory_dns(MemoryLookup({}))))
        admin = await administrator(api)
        form = (await admin.get(FORM)).form(FORM)
        cluster.leading = False
        typed = {"owner": "bob", "domain": "example.com", "issuer": "test"}
        results = (await admin.post("certificate-check", form.with_(typed))).id("preflight-results").text
        assert "checks passed" in results
        assert "In progress" not in results


async def test_request_requires_scope_ownership_and_csrf_token() -> None:
    async with open_api() as api:
        reader, alice = await owner(api, Scope.READ, Scope.UPDATE), await owner(api)
        assert (await reader.get(FORM)).status == 403
        values = {**(await alice.get(FORM)).form(FORM).values, "domain": "example.com", "issuer": "test"}
        for address in (FORM, "certificate-check"):
            assert (await reader.post(address, {**values, "form_token": await token_of(reader)})).status == 403
            assert (await alice.post(address, {**values, "owner": "bob"})).status == 404
            assert (await alice.post(address, {**values, "form_token": ""})).status == 403
            assert (await Browser(api).post(address, values)).status == 401
        assert api.harness.ca.placed == []


async def token_of(browser: Browser) -> str:
    found = (await browser.get()).form("logout").values["form_token"]
    assert isinstance(found, str)
    return found


async def test_likely_typo_in_owner_or_domain_gets_a_warning() -> None:
    async with open_api() as api:
        api.token(username="alice")
        await api.harness.certificates.request(ALICE, certificate_params())
        admin = await administrator(api)
        form = (await admin.get(FORM)).form(FORM)
        typed = {"owner": "alcie", "domain": "example.com", "issuer": "test"}
        assert (
            "did you mean 'alice'?"
            in (await admin.post("certificate-check", form.with_(typed))).id("preflight-results").text
        )
        typed = {"owner": "alice", "domain": "https://www.exampel.com/", "issuer": "test"}
        found = (await admin.post("certificate-check", form.with_(typed))).id("preflight-results").text
        assert "did you mean www.example.com?" in found
        assert "'alice'" not in found


async def test_preflight_lists_blockers_first_and_names_the_dns_record() -> None:
    async with open_api() as api:
        api.harness.ca.said = IssuerMetadata(caa_identities=("ca.test",), account="https://ca.test/account/1")
        dns = memory_dns(MemoryLookup({"example.com CAA": ['0 issue "other.test"'], "example.com A": ["192.0.2.1"]}))
        object.__setattr__(api.services, "preflight", preflight(api.harness, dns))
        alice = await owner(api)
        form = (await alice.get(FORM)).form(FORM)
        page = await alice.post("certificate-check", form.with_({"domain": "example.com", "issuer": "test"}))
        assert page.status == 200
        assert page.form(FORM).values["domain"] == "example.com"
        first = page.id("preflight-results").all(class_="check-results")[0].all("li")[0]
        assert first.text.startswith("Problem CAA example.com: CAA 0 issue")
        assert first.all("button", data_copy='example.com. CAA 0 issue "ca.test"')
        assert "to fix first" in page.id("preflight-results").text

        page = await alice.post(
            "certificate-check", form.with_({"domain": "example.com", "issuer": "test", "days": "x"})
        )
        assert "'days' must be a whole number" in page.id("preflight-results").text
        assert (
            "checked before anything is ordered"
            in (await alice.post("certificate-check", form.values)).id("preflight-results").text
        )

        await api.services.certificates.actions.request(ALICE, certificate_params())
        page = await alice.post("certificate-check", form.with_({"domain": "example.com", "issuer": "test"}))
        assert "already exists" in page.said


async def test_issuer_choices_show_status_in_html_and_json() -> None:
    async with open_api(fallback={"other": MemoryCa()}) as api:
        api.harness.ca.said = IssuerMetadata(profiles={"shortlived": "six days"})
        api.harness.issuer_health.record_check("test", None)
        api.harness.issuer_health.record_check("bare", StorageUnavailable("the account can't be read"))
        pause_new_orders(api.services.limits.budgets, "other", 3600)
        alice = await owner(api)
        page = await alice.get(FORM)
        assert page.id("in-issuer").one("option", value="test").text == "test"
        assert "other · paused until 24 Nov 13:00 UTC" in page.id("in-issuer").text
        assert "bare · unavailable" in page.id("in-issuer").text
        assert "the account can't be read" in page.id("server-issuers").text
        assert [option["value"] for option in page.id("profiles").all("option")] == ["shortlived"]
        document = (await alice.json(FORM)).json
        assert [issuer["name"] for issuer in document["issuers"]] == ["bare", "other", "test"]
        assert document["issuers"][2]["profiles"] == {"shortlived": "six days"}
        assert document["owners"] == []


async def test_issuers_show_description_and_last_used_is_preselected() -> None:
    async with open_api() as api:
        settings, alice = api.services.settings, await owner(api)
        described = {
            name: attrs.evolve(issuer, description=f"For {name}s") for name, issuer in settings.issuers.items()
        }
        settings.apply_config(attrs.evolve(settings.config, issuers=described))
        page = await alice.get(FORM)
        assert (page.form(FORM).values["issuer"], "test · For tests" in page.id("in-issuer").text) == ("", True)
        assert "For tests" in (await alice.get("issuers")).text
        await api.services.certificates.actions.request(ALICE, certificate_params())
        assert (await alice.get(FORM)).form(FORM).values["issuer"] == "test"
        assert (await alice.get(f"{FORM}?issuer=bare")).form(FORM).values["issuer"] == "bare"


async def test_form_input_is_restored_after_login() -> None:
    async with open_api() as api:
        alice, typed = await owner(api), {"domain": "example.com\nshop.example.com", "labels": "env=prod"}
        page = await alice.get(FORM)
        stale = {"issuer": "test", "form_token": page.form(FORM).values["form_token"], **typed}
        await alice.submit(page.form("logout"))
        over = await alice.post(FORM, stale)
        assert (over.status, over.root.one("h1").text) == (401, "You are not logged in")
        login = await alice.get(over.root.one("a", class_="primary")["href"])
        assert str(stale["form_token"]) not in login.body
        page = await alice.follow(await alice.submit(login.form("login"), secret=api.token()["Authorization"]))
        assert {name: page.form(FORM).values[name] for name in typed} == typed
        outdated = await alice.post(FORM, stale)
        assert outdated.status == 403
        page = await alice.get(outdated.root.one("a", class_="primary")["href"])
        assert {name: page.form(FORM).values[name] for name in typed} == typed
        assert api.harness.ca.placed == []


@pytest.mark.parametrize(
    ("domain", "providers", "selected"),
    [
        ("*.example.com", ["rfc2136"], "rfc2136"),
        ("example.com", ["rfc2136"], ""),
        ("*.example.com", ["cloudflare", "rfc2136"], None),
        ("*.example.com", ["auto", "rfc2136"], "auto"),
        ("*.known.example", ["auto", "rfc2136"], "rfc2136"),
    ],
)
async def test_wildcard_selects_its_dns_provider(monkeypatch, domain, providers, selected):
    find_choices = RequestChoiceService.list_choices

    async def with_providers(*args, **kwargs):
        return replace(await find_choices(*args, **kwargs), providers=providers)

    monkeypatch.setattr(RequestChoiceService, "list_choices", with_providers)
    async with open_api() as api:
        api.harness.state.publish_certificate(certificate("www.known.example", issuer="test", dns_challenge="rfc2136"))
        page = await send(await owner(api), domain=domain)
        await api.settle()
        if selected is None:
            assert "a wildcard requires dns-01" in page.wrong()["challenge"]
        else:
            assert (
                api.services.certificates.actions.get_metadata(replace(EXAMPLE, domain=domain)).dns_challenge
                == selected
            )


@pytest.mark.parametrize("built_in", [True, False])
async def test_client_purpose_offers_and_uses_the_private_ca(built_in):
    class ClientRoleEngine(RootOnlyEngine):
        async def read_if_allowed(self, path):
            return {} if built_in else {"server_flag": False, "client_flag": True}

    async with open_api() as api:
        alice = await owner(api)
        assert "Client certificates need a private CA" in (await alice.get(FORM)).id("client-issuers").text
        assert (await send(alice, usage="client")).status == 400

        add_private_ca(api.harness.base, "private", ClientRoleEngine(), built_in=built_in)
        page = await alice.get(FORM)
        assert "private" not in page.id("in-issuer").text
        assert page.form(FORM).values["usage"] == "server"
        assert (await alice.get(f"{FORM}?issuer=private")).form(FORM).values["usage"] == "client"
        for name in ("Anna Smith", "Smith, Anna", "worker\nAnna\u00a0Smith", "anna@example.com"):
            assert "one identity" in (await send(alice, usage="client", domain=name)).wrong()["domain"]
        sent = await send(alice, usage="client", domain="worker", challenge="http:kvring")
        assert sent.goes_to == "certificate?owner=alice&issuer=private&domain=worker&usage=client&said=requested"
        sent = await send(alice, usage="client", domain="spiffe://example.com/payments/worker")
        assert sent.goes_to == "certificate?owner=alice&name=example.com-payments-worker&usage=client&said=requested"
        assert api.harness.ca.placed == []


async def test_failed_attempt_under_an_id_that_cannot_be_stored_can_be_opened_and_dismissed() -> None:
    async with open_api() as api:
        certificate_id = CertificateId("alice", "test", "spiffe://example.com/worker")
        with (
            pytest.raises(InvalidRequest),
            api.harness.services.activity.attempts.record_attempt(certificate_id, "requested"),
        ):
            raise InvalidRequest("contains a slash", "domain")
        alice = await owner(api)
        page = await alice.get("certificate?owner=alice&issuer=test&domain=spiffe://example.com/worker")
        assert "dismissed" in (await alice.submit(page.form("certificate-dismiss"))).goes_to


async def test_preflight_names_the_zone_without_credentials_and_links_administrators_to_the_form() -> None:
    async with open_api() as api:
        dns = memory_dns(MemoryLookup({}))
        api.services.issuers._dns_solver = dns.create_solver
        object.__setattr__(api.services, "preflight", preflight(api.harness, dns))
        await api.client.put("/api/v1/issuers/lab", json={"ca_dir_url": "https://ca.test/lab"}, headers=ADMIN)
        typed = {"owner": "alice", "domain": "*.example.com", "issuer": "lab"}
        for browser, is_admin in ((await administrator(api), True), (await owner(api), False)):
            values = {**(await browser.get(FORM)).form(FORM).values, **typed}
            results = (await browser.post("certificate-check", values)).id("preflight-results")
            assert "no DNS credentials" in results.text
            assert bool(results.all("a", href="dns-credentials-edit?zones=example.com")) is is_admin
