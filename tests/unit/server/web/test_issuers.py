"""The issuers page: health, CA metadata, and remaining rate limit capacity."""

from __future__ import annotations

import attrs
import pytest

from acme_manager.common.config.model import VAULT_PKI
from acme_manager.common.config.ui import UiConfig
from acme_manager.common.errors import AcmeDirectoryUnavailable, AcmeProblemDocument, IssuerRateLimited
from acme_manager.domain.certificates.names import parse_identifier
from acme_manager.domain.limits.ca_budget import PlannedOrder
from acme_manager.server.actions.private_ca import RootCertificateResponse
from acme_manager.server.services.settings import Settings
from acme_manager.server.web.private_ca import find_required_root
from tests.fakes.ca import MemoryCa
from tests.unit.server.access.private_cas import RecordingPrivateCas
from tests.unit.server.api.harness import Api, open_api
from tests.unit.server.services.harness import with_limits
from tests.unit.server.services.limits.nodes import record_issuance
from tests.unit.server.services.monitoring.catalogue.harness import certificate
from tests.unit.server.web.browser import Browser, Element, Page, administrator, owner

pytestmark = pytest.mark.exhaustive


def settings_of(api: Api) -> Settings:
    return api.harness.base.context.settings


def issuer_rows(page: Page) -> dict[str, Element]:
    rows = (row for body in page.id("issuer-list").all("tbody") for row in body.all("tr"))
    return {row.one("th").one("a").text: row for row in rows}


async def open_issuer_page(browser: Browser, name: str) -> Element:
    row = issuer_rows(await browser.get("issuers"))[name]
    return (await browser.get(row.one("th").one("a")["href"])).root.one("main")


async def test_page_shows_status_and_features_of_each_issuer() -> None:
    async with open_api() as api:
        api.harness.state.publish_certificate(certificate("a.example", issuer="test"))
        api.harness.issuer_health.record_check("test", None)
        admin = await administrator(api)
        rows = issuer_rows(await admin.get("issuers"))
        assert [row.text for row in rows.values()] == [
            "bare Not checked yet ACME 0 No known limit",
            "test Healthy ACME 1 No known limit",
        ]
        test = await open_issuer_page(admin, "test")
        for words in ("Healthy", "https://ca.test/dir", "https://ca.test/account/1", "HTTP-01 (builtin)"):
            assert words in test.text
        link = test.one(id="issuer-summary").one("a")
        assert (link["href"], link.text) == ("certificates?issuer=test", "1")


async def test_private_ca_has_root_and_crl_downloads_and_no_acme_settings() -> None:
    async with open_api() as api:
        config, admin = settings_of(api).config, await administrator(api)
        assert "root certificate" not in (await open_issuer_page(admin, "test")).text
        private_ca = attrs.evolve(config.issuers["test"], type=VAULT_PKI)
        settings_of(api).apply_config(attrs.evolve(config, issuers={"test": private_ca}))
        vars(api.services.features)["private_cas"] = RecordingPrivateCas(api.harness.cluster)
        page = await open_issuer_page(admin, "test")
        for element in (page, issuer_rows(await admin.get("issuers"))["test"]):
            assert "Private CA" in element.text
            for text, pem_label in (("Download root certificate", "CERTIFICATE"), ("Download CRL", "X509 CRL")):
                (link,) = [link for link in element.all("a") if link.text == text]
                response = await api.client.get(link["href"].removeprefix(".."))
                assert response.status_code == 200
                assert (await response.get_data(as_text=True)).startswith(f"-----BEGIN {pem_label}-----")
        assert [label for label in ("Directory", "Account", "ARI", "challenge") if label in page.text] == []
        assert "Revoke a certificate" in page.text
        assert "Retire" not in (await admin.get("private-ca?issuer=test")).id("roots").text
        assert not (await admin.get("dns")).root.all(id="defaults")
        assert "Revoke a certificate" not in (await open_issuer_page(await owner(api), "test")).text


async def test_issuer_error_is_shown_with_fallback_ca() -> None:
    async with open_api(fallback={"spare": MemoryCa()}) as api:
        api.harness.issuer_health.record_check("test", None)
        api.harness.issuer_health.record_check("test", AcmeDirectoryUnavailable("no such host"))
        test = await open_issuer_page(await administrator(api), "test")
        for words in ("Unavailable", "no such host", "The CA was last healthy", "can fail over to: spare"):
            assert words in test.text
        api.harness.issuer_health.record_check("test", None, withdrawn={"tlsclient": 2})
        test = await open_issuer_page(await administrator(api), "test")
        assert "no longer offers the profile 'tlsclient': 2 certificates can't be renewed" in test.text


async def test_remaining_capacity_and_backoff_show_recovery_time() -> None:
    async with open_api() as api:
        with_limits(settings_of(api), "letsencrypt")
        www = PlannedOrder(identifiers=(parse_identifier("www.example.com"),))
        for _ in range(5):
            record_issuance(api.harness.budgets, "test", www)
        refusal = IssuerRateLimited(
            "too many", AcmeProblemDocument("urn:ietf:params:acme:error:rateLimited", "too many new orders"), 600.0
        )
        api.harness.budgets.record_failure("test", [parse_identifier("b.example.com")], refusal)
        admin = await administrator(api)
        test = await open_issuer_page(admin, "test")
        for words in (
            "New orders of this account 5 of 300 used",
            "Certificates for the same names www.example.com 5 of 5 used, one more available in ",
            "Paused by the CA",
            "in 10 minutes",
            "Preset letsencrypt",
            "Certificates for the same names 5 per 7 days Failed validations per name 5 per hour",
            "Renewals Exempt from the limits on new orders",
        ):
            assert words in test.text
        assert "Renewals Count as orders" in (await open_issuer_page(admin, "bare")).text
        assert test.all("svg", aria_label="5 of 300 used")
        records = (await admin.json("issuers")).json
        assert [record["name"] for record in records] == ["bare", "test"]
        assert records[1]["budget"][0] == {"limit": "new_orders", "count": 300, "left": 295}
        assert records == await (await api.client.get("/api/v1/issuers", headers={"X-API-Key": "admin"})).get_json()


async def test_token_sees_allowed_issuers_and_own_counts() -> None:
    async with open_api() as api:
        api.harness.state.publish_certificate(certificate("a.example", issuer="test"))
        for issuers, seen in (((), ["bare", "test"]), (("te*",), ["test"]), (("nothing",), [])):
            bob = await owner(api, username=f"bob{len(seen)}", issuers=issuers)
            page = await bob.get("issuers")
            assert [issuer["name"] for issuer in (await bob.json("issuers")).json] == seen
            assert list(issuer_rows(page)) == seen
            assert {row.one("td", data_label="Certificates").text for row in issuer_rows(page).values()} <= {"0"}
            assert (await bob.get("issuer?name=bare")).status == (200 if "bare" in seen else 404)
        assert "You may not request certificates from any issuer" in page.text
        settings = api.services.settings
        settings.apply_config(attrs.evolve(settings.config, ui=UiConfig(public_read=True)))
        assert "Certificates 1" in (await open_issuer_page(Browser(api), "test")).text


async def test_page_without_issuers_shows_first_steps() -> None:
    async with open_api() as api:
        settings = api.services.settings
        settings.apply_config(attrs.evolve(settings.config, issuers={}))
        page = await (await administrator(api)).get("issuers")
        assert "No issuers" in page.text
        assert page.id("issuer-list").one("a")["href"] == "issuer-edit"


@pytest.mark.parametrize(
    ("signs", "is_built_in", "required"),
    [((True, False), True, 1), ((True, False), False, 0), ((True, True), False, None), ((), True, None)],
)
def test_root_that_the_ca_needs_cannot_be_retired(
    signs: tuple[bool, ...], is_built_in: bool, required: int | None
) -> None:
    roots = [
        RootCertificateResponse(
            subject="", fingerprint=str(index), not_before="", not_after="", signs=is_signing, retired=False
        )
        for index, is_signing in enumerate(signs)
    ]
    assert find_required_root(roots, is_built_in=is_built_in) == (None if required is None else roots[required])
