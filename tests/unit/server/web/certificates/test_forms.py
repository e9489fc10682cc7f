"""Updating, renewing, revoking and deleting certificates in the web UI."""

from __future__ import annotations

import base64

import attrs
import pytest

from acme_manager.common.errors import IssuanceFailed, IssuerUnavailable
from acme_manager.domain.access.filter import ALL_CERTIFICATES
from acme_manager.domain.access.token import Scope
from acme_manager.domain.certificates.certificate import CertificateId
from acme_manager.domain.hosts.host_report import AgentHostReport, InstalledCertificate, ServedCertificateProbe
from acme_manager.domain.request_bodies import RevocationReason
from tests.unit.server.api.harness import open_api
from tests.unit.server.api.socket_server import Follower
from tests.unit.server.services.certificates.helpers import csr_for, use_as_private_client_ca
from tests.unit.server.services.harness import ALICE, certificate_params
from tests.unit.server.web.browser import Browser, administrator, owner
from tests.unit.server.web.certificates.sample_certificate import (
    EXAMPLE,
    EXAMPLE_FIELDS,
    EXAMPLE_QUERY,
    form_on,
    open_with_certificate,
)

pytestmark = pytest.mark.exhaustive

PAGES = {"certificate-update": Scope.UPDATE, "certificate-revoke": Scope.DELETE, "certificate-delete": Scope.DELETE}
POSTS = PAGES | dict.fromkeys(
    ("certificate-renew", "certificate-update-check", "certificate-revoke-earlier"), Scope.UPDATE
)


async def test_changing_names_places_an_order_but_changing_labels_does_not() -> None:
    async with open_with_certificate(san="xn--bcher-kva.example.com", labels="env=test") as (api, first):
        alice = await owner(api)
        form = await form_on(alice, "certificate-update")
        assert (form.values["san"], form.values["labels"]) == ("bücher.example.com", "env=test")
        page = await alice.post("certificate-update-check", form.with_({"labels": "env=prod"}))
        assert "No new certificate is needed" in page.said
        assert (await alice.submit(form, labels="env=prod")).goes_to == f"certificate?{EXAMPLE_QUERY}&said=changed"
        assert api.services.certificates.actions.get_metadata(EXAMPLE).labels == "env=prod"
        assert len(api.harness.ca.placed) == 1

        form = await form_on(alice, "certificate-update")
        changed = form.with_({"san": "shop.example.com", "profile": "other", "revoke": "on", "reason": "keyCompromise"})
        page = await alice.post("certificate-update-check", changed)
        assert "This orders a new certificate. You changed: profile, domains." in page.said
        assert page.form("certificate-update").values["reason"] == "keyCompromise"
        assert (await alice.post("certificate-update", changed)).goes_to.endswith("said=changing")
        await api.settle()
        assert api.services.certificates.actions.get_metadata(EXAMPLE).san == "shop.example.com"
        assert api.harness.ca.revoked == [(first.cert, RevocationReason.keyCompromise)]


async def test_form_input_survives_session_expiry() -> None:
    async with open_with_certificate(san="www.example.com", labels="env=test", bundle=True) as (api, _):
        alice, anna = await owner(api), await administrator(api)
        request_body = {"san": "www.example.com\nshop.example.com", "labels": "env=prod"}
        new = {"username": "bob", "purpose": "b\u00fcro", "scope": ("read", "update"), "duration": "7d"}
        ((token, _),) = api.harness.state.tokens.items()
        for browser, address, query, typed in (
            (alice, "certificate-update", EXAMPLE_QUERY, request_body),
            (anna, "token-create", "", new),
            (anna, "token-replace", f"id={token}", new),
        ):
            form = (await browser.get(f"{address}?{query}")).form(address)
            sent = {**form.with_(typed), "form_token": "of a session that has ended"}
            refused = await browser.post(address, sent)
            assert refused.status == 403
            (link,) = [link["href"] for link in refused.root.all("a") if link.text == "Continue"]
            again = (await browser.get(link)).form(address)
            assert {name: again.values[name] for name in typed} == typed
        assert (await alice.submit((await form_on(alice, "certificate-update")), labels="env=prod")).status == 303


async def test_csr_is_kept_until_replaced_or_server_key_is_chosen() -> None:
    csr = csr_for("example.com")
    async with open_with_certificate(csr=csr, key_type="EC384") as (api, _):
        alice = await owner(api)
        form = await form_on(alice, "certificate-update")
        assert form.values["key"] == "kept"
        assert "No new certificate" in (await alice.post("certificate-update-check", form.values)).said
        other = base64.b64decode(csr_for("example.com")).decode()
        for change in ({"key": "csr", "csr": other}, {"key": "server", "csr": other}):
            page = await alice.post("certificate-update-check", form.with_(change))
            assert "You changed: key" in page.said
        page = await alice.submit(form, key="csr", csr="nonsense", san="www.example.com")
        assert (page.status, list(page.wrong())) == (400, ["csr"])
        assert page.form("certificate-update").values["csr"] == "nonsense"


async def test_only_named_certificates_can_change_issuer_and_domain() -> None:
    async with open_with_certificate(name="shop") as (api, _):
        alice = await owner(api)
        form = await form_on(alice, "certificate-update", "owner=alice&name=shop")
        page = await alice.submit(form, domain="other.example", labels="a=b")
        assert page.goes_to == "certificate?owner=alice&name=shop&said=changing"
        await api.settle()
        assert (
            api.services.certificates.actions.get_metadata(CertificateId("alice", name="shop")).domain
            == "other.example"
        )
    async with open_with_certificate() as (api, _):
        admin = await administrator(api)
        form = await form_on(admin, "certificate-update")
        missing = await admin.submit(form, domain="other.example")
        assert missing.status == 404  # identity, which the UI never offers to change
        assert (await admin.submit(form, days="30")).goes_to == f"certificate?{EXAMPLE_QUERY}&said=changing"


async def test_owner_and_admin_renew_with_one_click() -> None:
    async with open_with_certificate() as (api, first):
        for browser in (await owner(api), await administrator(api)):
            token = await csrf_token_of(browser)
            page = await browser.post("certificate-renew", {**EXAMPLE_FIELDS, "form_token": token})
            assert page.goes_to == f"certificate?{EXAMPLE_QUERY}&said=renewing"
            await api.settle()
        record = await api.services.certificates.actions.get(EXAMPLE)
        assert record.certificate.renewal_count == 2
        assert record.cert != first.cert
        assert "administrator" in api.services.certificates.actions.get_attempts(EXAMPLE)[0]["reason"]


async def test_replaced_versions_are_listed_and_revoked_after_confirmation() -> None:
    async with open_with_certificate() as (api, first):
        alice = await owner(api)
        history = f"certificate?{EXAMPLE_QUERY}&tab=history"
        assert "Revoke earlier versions" not in (await alice.get(history)).text
        await api.services.certificates.actions.renew(EXAMPLE, "a test")
        versions = (await alice.get(history)).id("versions")
        assert versions.text.count("Revocation unknown") == 2
        form = (await alice.get(versions.one("a", class_="danger")["href"])).form("certificate-revoke-earlier")
        assert (await alice.submit(form)).status == 400
        done = await alice.submit(form, typed="example.com")
        assert done.goes_to == f"{history}&said=earlier-revoked"
        assert api.harness.ca.revoked == [(first.cert, RevocationReason.superseded)]
        page = await alice.get(history)
        assert "Revoked" in page.id("versions").text
        assert "Revoke earlier versions" not in page.text


async def test_revocation_requires_reason_and_confirmation_and_lists_hosts() -> None:
    async with open_with_certificate() as (api, first):
        served = InstalledCertificate(
            issuer="test",
            domain="example.com",
            fingerprint=first.certificate.fingerprint,
            check="www:443",
            served=ServedCertificateProbe(ok=True),
        )
        api.services.hosts.reports.accept_report("alice", AgentHostReport(host="web1", certificates=(served,)))
        old = attrs.evolve(served, fingerprint="AA", served=None)
        api.services.hosts.reports.accept_report("alice", AgentHostReport(host="web2", certificates=(old,)))
        alice = await owner(api)
        page = await alice.get(f"certificate-revoke?{EXAMPLE_QUERY}")
        assert "On hosts: web1 (www:443), web2 (www:443). First outage: immediately." in page.id("impact").text
        form = page.form("certificate-revoke")
        error_page = await alice.submit(form, confirm="example.com")
        assert (error_page.status, error_page.wrong()) == (400, {"reason": "choose a reason for the revocation"})
        error_page = await alice.submit(form, reason="keyCompromise", confirm="example.org")
        assert (error_page.status, list(error_page.wrong())) == (400, ["confirm"])
        assert error_page.form("certificate-revoke").values["reason"] == "keyCompromise"
        assert api.harness.ca.revoked == []
        done = await alice.submit(form, reason="keyCompromise", confirm="example.com")
        assert done.goes_to == "certificates?said=revoked"
        await api.settle()
        assert api.harness.ca.revoked == [(first.cert, RevocationReason.keyCompromise)]
        assert api.services.certificates.actions.list(ALL_CERTIFICATES) == []


async def test_deletion_needs_the_typed_name_only_if_it_also_revokes() -> None:
    for change, revoked in (
        ({}, []),
        ({"revoke": "on", "reason": "cessationOfOperation", "confirm": "example.com"}, [5]),
    ):
        async with open_with_certificate() as (api, _):
            admin = await administrator(api)
            form = await form_on(admin, "certificate-delete")
            assert list((await admin.submit(form, revoke="on", reason="superseded")).wrong()) == ["confirm"]
            done = await admin.submit(form, **change)
            assert done.goes_to.startswith("certificates?said=revoked" if revoked else "certificates?said=deleted+")
            await api.settle()
            assert [reason for _, reason in api.harness.ca.revoked] == revoked
            assert api.services.certificates.actions.list(ALL_CERTIFICATES) == []
            (version,) = await api.services.certificates.actions.list_versions(EXAMPLE)
            assert (version.deleted, version.destroyed) == (not revoked, bool(revoked))


@pytest.mark.parametrize("declines", [False, True])
async def test_deletion_revokes_a_client_certificate_unless_declined(declines: bool) -> None:
    async with open_api() as api:
        use_as_private_client_ca(api.harness)
        stored = await api.harness.certificates.request(ALICE, certificate_params())
        admin = await administrator(api)
        form = await form_on(admin, "certificate-delete")
        await admin.submit(form, **({"no_revoke": "on"} if declines else {}))
        await api.settle()
        assert api.services.certificates.actions.list(ALL_CERTIFICATES) == []
        assert api.harness.ca.has_revoked(stored.cert) is not declines
        expected = "Still grants access" if declines else "As a new version"
        assert expected in (await admin.get("certificates-deleted")).text


async def test_changes_require_ownership_scope_and_csrf_token() -> None:
    async with open_with_certificate() as (api, first):
        alice, bob = await owner(api), await owner(api, username="bob")
        reader = await owner(api, Scope.READ, Scope.CREATE)
        for page in PAGES:
            assert (await bob.get(f"{page}?{EXAMPLE_QUERY}")).status == 404
            assert (await bob.json(f"{page}?{EXAMPLE_QUERY}")).status == 404
            assert (await reader.get(f"{page}?{EXAMPLE_QUERY}")).status == 403
            assert (await alice.get(f"{page}?owner=alice&name=none")).status == 404
        values = {**EXAMPLE_FIELDS, "confirm": "example.com", "reason": "superseded", "days": "30"}
        for post in POSTS:
            assert (await bob.post(post, {**values, "form_token": await csrf_token_of(bob)})).status == 404
            assert (await reader.post(post, {**values, "form_token": await csrf_token_of(reader)})).status == 403
            assert (await alice.post(post, values)).status == 403
            assert (await Browser(api).post(post, values)).status == 401
        await api.settle()
        assert await api.services.certificates.actions.get(EXAMPLE) == first
        assert (len(api.harness.ca.placed), api.harness.ca.revoked) == (1, [])


async def test_forms_keep_input_when_there_is_no_leader() -> None:
    async with open_with_certificate() as (api, _):
        admin, cluster = await administrator(api), api.harness.cluster
        forms = {page: await form_on(admin, page) for page in PAGES}
        assert isinstance(cluster, Follower)
        cluster.leading = False
        for page, form in forms.items():
            typed = {"certificate-update": {"labels": "a=b"}, "certificate-revoke": {"confirm": "example.com"}}.get(
                page, {}
            )
            response = await admin.submit(form, **typed, reason="superseded")
            assert response.status == 503
            assert "no node leads yet" in response.said
            assert typed.items() <= response.form(page).values.items()
        token = await csrf_token_of(admin)
        assert (await admin.post("certificate-renew", {**EXAMPLE_FIELDS, "form_token": token})).status == 503


async def test_pending_revocation_is_on_the_page_and_in_one_alert_even_after_a_renewal() -> None:
    async def before(step: str) -> None:
        if step == "revoke":
            raise IssuerUnavailable("the CA does not answer")

    async with open_api(before=before) as api:
        first = await api.services.certificates.actions.request(ALICE, certificate_params())
        alice = await owner(api)
        form = await form_on(alice, "certificate-revoke")
        assert (await alice.submit(form, reason="superseded", confirm="example.com")).status == 303
        await api.settle()
        assert api.services.certificates.actions.get_metadata(EXAMPLE).domain == "example.com"
        await api.services.certificates.actions.begin_renewal(ALICE, EXAMPLE)
        await api.settle()
        page = await alice.get(f"certificate?{EXAMPLE_QUERY}")
        assert f"{first.certificate.serial} is not revoked yet: the CA does not answer" in page.text
        (alert,) = await (await api.client.get("/api/v1/alerts", headers=api.token())).get_json()
        assert alert["title"] == "The certificate alice/test/example.com is not revoked yet"


@pytest.mark.exhaustive
async def test_refused_revocation_stays_on_the_page_until_the_alert_is_dismissed() -> None:
    async def before(step: str) -> None:
        if step == "revoke":
            raise IssuanceFailed("the CA answers 403")

    async with open_api(before=before) as api:
        await api.services.certificates.actions.request(ALICE, certificate_params())
        admin = await administrator(api)
        address = f"certificate?{EXAMPLE_QUERY}"
        assert any("Install" in button.text for button in (await admin.get(address)).root.all("a", class_="primary"))
        await admin.submit(await form_on(admin, "certificate-revoke"), reason="superseded", confirm="example.com")
        await api.settle()
        page = await admin.get(address)
        assert "The CA has refused to revoke the version" in page.text
        assert "the CA answers 403" in page.text
        assert "still valid" in page.text
        assert not page.root.all("a", class_="primary")

        follow_ups = api.services.monitoring.alerts.follow_ups
        await follow_ups.dismiss(*follow_ups.list_open())
        assert "refused to revoke" not in (await admin.get(address)).text


@pytest.mark.exhaustive
async def test_all_links_follow_a_rename() -> None:
    async with open_with_certificate() as (api, _):
        admin = await administrator(api)
        await admin.submit(await form_on(admin, "certificate-update"), new_name="shop")
        alice = await owner(api)
        for page, query in (
            ("certificate", "&tab=installation&target=nginx"),
            ("certificate-update", ""),
            ("certificate-file", "&part=leaf"),
            ("certificate-key", "&combined=on"),
        ):
            assert (await alice.get(f"{page}?{EXAMPLE_QUERY}{query}")).goes_to == f"{page}?owner=alice&name=shop{query}"
        bob = await owner(api, username="bob")
        assert (await bob.get(f"certificate-file?{EXAMPLE_QUERY}")).status == 404


@pytest.mark.exhaustive
async def test_edit_to_the_names_of_another_certificate_gets_the_warning_of_a_request() -> None:
    async with open_with_certificate(san="www.example.com") as (api, _):
        await api.services.certificates.actions.request(ALICE, certificate_params(name="blog", domain="a.example"))
        alice = await owner(api)
        form = (await alice.get("certificate-update?owner=alice&name=blog")).form("certificate-update")
        warning = "a certificate for these domains already exists: alice/test/example.com"
        for domain, is_duplicate in (("example.com", True), ("b.example", False)):
            page = await alice.post("certificate-update-check", form.with_({"domain": domain}))
            assert (warning in page.text) is is_duplicate
            body = {"name": "blog", "issuer": "test", "domain": domain, "blockers_only": True}
            response = await api.client.post("/api/v1/certificate/update/check", json=body, headers=api.token())
            assert (warning in str((await response.get_json()).get("risks"))) is is_duplicate


async def csrf_token_of(browser: Browser) -> str:
    found = (await browser.get("certificates")).form("logout").values["form_token"]
    assert isinstance(found, str)
    return found
