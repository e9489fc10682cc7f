"""The inventory page: the counts, their visibility, and that each count links to exactly its certificates."""

from __future__ import annotations

import csv
from collections.abc import Iterator

import pytest

from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.hosts.host_report import AgentHostReport, InstalledCertificate
from tests.unit.server.api.harness import Api, open_api
from tests.unit.server.services.monitoring.catalogue.harness import certificate
from tests.unit.server.web.browser import Browser, Page, administrator, owner

CERTIFICATES = (
    certificate("a.example", issuer="test", labels="env=prod,team=web"),
    certificate("b.example", issuer="test", labels="env=prod", encryption="RSA-1024", profile="shortlived"),
    certificate("c.example", issuer="test", issued_by="bare", csr="x", age=300, renewal_count=20),
    certificate("d.example", issuer="gone", expires="never", owner="bob", labels="env=,team=+1"),
)


def publish_certificates(api: Api, *certificates: Certificate) -> None:
    for record in certificates:
        api.harness.state.publish_certificate(record)
    api.services.hosts.reports.accept_report(
        "alice", AgentHostReport(host="web-1", certificates=(installed("a.example"),))
    )


def installed(domain: str) -> InstalledCertificate:
    return InstalledCertificate(issuer="test", domain=domain, fingerprint=f"of {domain}")


def figures(page: Page) -> Iterator[tuple[str, int]]:
    """Return each link to the certificate list with its count."""
    for link in page.root.one("main").all("a"):
        if link["href"].partition("?")[0] == "certificates":
            (number, *_) = [word for word in link.text.split() if word.isdigit()]
            yield link["href"], int(number)


async def count_linked_certificates(browser: Browser, href: str) -> int:
    found = await browser.json(href)
    assert found.status == 200, (href, found.body)
    return len(found.json)


@pytest.mark.exhaustive
async def test_every_count_links_to_its_certificates() -> None:
    async with open_api() as api:
        publish_certificates(api, *CERTIFICATES)
        for browser, total in (await administrator(api), 4), (await owner(api, username="bob"), 1):
            page = await browser.get("inventory")
            shown = list(figures(page))
            assert len(shown) > (10 if total > 1 else 4)
            for href, number in shown:
                assert await count_linked_certificates(browser, href) == number, href
            assert ("certificates", total) in shown


@pytest.mark.exhaustive
async def test_weaknesses_are_listed_first_and_passed_checks_are_shown() -> None:
    async with open_api() as api:
        publish_certificates(api, CERTIFICATES[0])
        admin = await administrator(api)
        assert "None found" in (await admin.get("inventory")).id("weaknesses").text
        publish_certificates(api, *CERTIFICATES)
        page = await admin.get("inventory")
        weak = page.id("weaknesses").text
        for words in ("RSA keys shorter than 2048 bits", "Host keys", "Certificates without a readable expiry date"):
            assert words in weak
        assert page.body.index('id="totals"') < page.body.index('id="weaknesses"') < page.body.index('id="by-issuer"')
        assert "Hosts reporting 1" in page.id("totals").text
        assert "RSA 1024 1 25 %" in page.id("by-key_type").text
        table = await admin.get("certificates?weakness=short_rsa")
        assert "RSA keys shorter than 2048 bits" in table.id("in-weakness").text
        assert "b.example" in table.root.one("tbody").text
        assert "a.example" not in table.root.one("tbody").text
        assert "or with all" not in table.text  # a bulk operation has no such filter, and would select all certificates


async def test_owner_sees_only_own_counts() -> None:
    async with open_api() as api:
        publish_certificates(api, *CERTIFICATES)
        bob = await owner(api, username="bob")
        page, record = await bob.get("inventory"), (await bob.json("inventory")).json
        assert record["total"] == 1
        assert record["owners"] == {"bob": 1}
        assert "alice" not in page.body
        assert "prod" not in page.body
        assert (await bob.json("certificates?reported=yes")).json == []
        assert not page.root.all(id="by-owner")


async def test_counts_are_exported_as_json_and_csv() -> None:
    async with open_api() as api:
        publish_certificates(api, *CERTIFICATES)
        admin = await administrator(api)
        record = (await admin.json("inventory")).json
        assert record["issuers"] == {"test": 3, "gone": 1}
        assert record["keys"] == {"server": 3, "host": 1}
        export = await admin.get("inventory-csv")
        assert export.headers["Content-Disposition"] == 'attachment; filename="inventory.csv"'
        head, *rows = csv.reader(export.body.splitlines())
        assert head == ["by", "value", "certificates"]
        counted = {(by, value): int(number) for by, value, number in rows}
        assert counted["all", ""] == 4
        assert counted["reported", "yes"] == counted["weakness", "short_rsa"] == counted["profile", "shortlived"] == 1
        assert counted["issued_by", "bare"] == counted["key", "host"] == 1
        assert counted["issued_by", "test"] == 2
        assert counted["label env", "prod"] == 2
        assert counted["label team", "'+1"] == 1  # no formula


@pytest.mark.exhaustive
async def test_empty_inventory_and_invalid_filters_are_explained() -> None:
    async with open_api() as api:
        admin = await administrator(api)
        page = await admin.get("inventory")
        assert "No certificates yet" in page.text
        assert "NaN" not in page.body
        for invalid in ("weakness=all", "reported=perhaps"):
            assert "must be" in (await admin.get(f"certificates?{invalid}")).said
            assert (await admin.json(f"certificates?{invalid}")).status == 400


async def test_lifetime_class_is_labelled_with_both_bounds() -> None:
    async with open_api() as api:
        publish_certificates(api, *CERTIFICATES)
        assert "48 to 100 days" in (await (await administrator(api)).get("inventory")).id("by-lifetime").text
