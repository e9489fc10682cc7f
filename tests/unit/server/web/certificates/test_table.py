"""The certificate list: search, sorting, columns, visibility, and export as CSV and JSON."""

from __future__ import annotations

import csv
import io
import itertools
from datetime import timedelta

import pytest
import trio.testing

from acme_manager.common.errors import IssuanceFailed
from acme_manager.domain.access.restrictions import build_administrator_token
from acme_manager.domain.access.token import Scope
from acme_manager.domain.certificates.certificate import Certificate
from acme_manager.domain.hosts.host_report import AgentHostReport, InstalledCertificate, ServedCertificateProbe
from acme_manager.domain.renewal.plan import RenewalState
from acme_manager.domain.text.csv_text import escape_csv_cell
from tests.unit.server.api.harness import Api, open_api
from tests.unit.server.services.harness import ALICE, NOW, certificate_params
from tests.unit.server.services.monitoring.catalogue.harness import certificate
from tests.unit.server.web.browser import Page, administrator, owner

MANY = (
    certificate("*.a.example", issuer="test", labels="env=prod,team=web", san="a.example, b.example", serial="aa"),
    certificate("xn--mller-kva.example", issuer="test", name="mueller", labels="env=dev", renewal_days="9", age=20),
    certificate("b.example", issuer="bare", age=89, renewal_days="30-40", dns_challenge="route53", serial="bb"),
    certificate("c.example", issuer="gone", owner="bob", expires="never", labels="x==1", serial="cc"),
)


def publish_certificates(api: Api, *certificates: Certificate) -> None:
    for record in certificates:
        api.harness.state.publish_certificate(record)


def titles(page: Page) -> list[str]:
    return [row.all("a")[0].text for row in page.root.all("th", scope="row")]


def column_headings(page: Page) -> list[str]:
    return [head.text for head in page.root.one("thead").all("th") if head.text != "Selected"]


async def test_moved_certificate_is_listed_with_its_new_issuer() -> None:
    async with open_api() as api:
        publish_certificates(api, certificate("a.example", issuer="staging", moved_to="test", issued_by="test"), *MANY)
        admin = await administrator(api)
        assert "staging" not in (await admin.get("certificates")).root.one("tbody").text


@pytest.mark.exhaustive
async def test_rows_are_searched_filtered_and_sorted() -> None:
    async with open_api() as api:
        publish_certificates(api, *MANY)
        admin = await administrator(api)
        for address, expected in (
            ("certificates?q=MUELLER", ["mueller"]),
            ("certificates?q=b.example+prod", ["*.a.example"]),
            ("certificates?owner=bob", ["c.example"]),
            ("certificates?label=env=prod,team", ["*.a.example"]),
            ("certificates?expiring=5", ["b.example"]),
            ("certificates?challenge=dns:+route53", ["b.example"]),
            ("certificates?condition=no_issuer", ["c.example"]),
            ("certificates?sort=domain&owner=alice", ["*.a.example", "b.example", "mueller"]),
            ("certificates?sort=-renewal_days&owner=alice", ["b.example", "mueller", "*.a.example"]),
            ("certificates?sort=domain&limit=2&offset=2", ["c.example", "mueller"]),
        ):
            assert titles(await admin.get(address)) == expected, address


@pytest.mark.exhaustive
async def test_status_tabs_link_to_their_rows_and_keep_other_filters() -> None:
    async with open_api() as api:
        publish_certificates(api, *MANY)
        admin = await administrator(api)
        page = await admin.get("certificates?q=example")
        shown = {link.text: link["href"] for link in page.root.one("nav", aria_label="By status").all("a")}
        assert titles(await admin.get(shown["Issuer missing 1"])) == ["c.example"]
        assert "q=example" in shown["Issuer missing 1"]
        assert "All 4" in shown


@pytest.mark.exhaustive
async def test_columns_are_in_the_url_and_remembered() -> None:
    async with open_api() as api:
        publish_certificates(api, *MANY)
        admin = await administrator(api)
        usual = column_headings(await admin.get("certificates"))
        assert usual == ["Domain", "Status", "Deployment", "Expires", "Issuer", "Key type", "Owner", "Labels"]
        page = await admin.get("certificates?columns=hosts&columns=serial&columns=domain&columns=x&remember=columns")
        assert column_headings(page) == ["Domain", "Serial", "Hosts"]
        assert "columns=domain%2Cserial%2Chosts" in page.root.one("thead").all("a")[0]["href"]
        assert column_headings(await admin.get("certificates")) == ["Domain", "Serial", "Hosts"]
        from_shared_link = await admin.get("certificates?columns=issuer")
        assert column_headings(from_shared_link) == ["Domain", "Issuer"]
        assert column_headings(await admin.get("certificates")) == ["Domain", "Serial", "Hosts"]


@pytest.mark.exhaustive
async def test_owner_sees_own_certificates_without_owner_column() -> None:
    async with open_api() as api:
        publish_certificates(api, *MANY)
        alice = await owner(api, Scope.READ)
        page = await alice.get("certificates")
        assert sorted(titles(page)) == ["*.a.example", "b.example", "mueller"]
        assert "Owner" not in column_headings(page)
        assert "bob" not in page.body
        assert "certificate-request" not in page.body
        assert not page.root.all("input", name="serials")
        for address in ("certificates?owner=bob", "certificates?q=c.example"):
            page = await alice.get(address)
            assert titles(page) == []
            message = (
                "You can see only the certificates of alice." in page.text,
                bool(page.root.all("select", id="in-owner")),
            )
            assert message == (("owner=bob" in address),) * 2
            assert (await alice.json(address)).json == []
            assert len((await alice.get(address.replace("certificates", "certificates-csv"))).body.splitlines()) == 1


async def test_empty_list_shows_first_steps() -> None:
    async with open_api() as api:
        page = await (await owner(api)).get("certificates")
        assert "No certificates yet" in page.text
        assert page.root.all("a", href="certificate-request")
        nothing = await (await owner(api)).get("certificates?q=nothing")
        assert "No matching certificates" in nothing.text


@pytest.mark.exhaustive
async def test_invalid_query_shows_table_with_error() -> None:
    async with open_api() as api:
        publish_certificates(api, *MANY)
        admin = await administrator(api)
        for address in ("sort=colour", "condition=odd", "limit=many", "expiring=-1", "offset=99999999999"):
            page = await admin.get(f"certificates?{address}")
            assert address.partition("=")[0] in page.said, address
            assert len(titles(page)) == 4
            assert (await admin.json(f"certificates?{address}")).status == 400


async def test_csv_export_has_all_matches_and_no_formulas() -> None:
    async with open_api() as api:
        publish_certificates(api, *MANY, certificate("d.example", issuer="test", labels="=1+1", profile="@SUM(A1)"))
        response = await (await administrator(api)).get("certificates-csv?sort=domain&limit=1&offset=3")
        assert response.headers["Content-Disposition"] == 'attachment; filename="certificates.csv"'
        rows = list(csv.DictReader(io.StringIO(response.body)))
        assert [row["domain"] for row in rows] == [
            "*.a.example",
            "b.example",
            "c.example",
            "d.example",
            "xn--mller-kva.example",
        ]
        dangerous = next(row for row in rows if row["domain"] == "d.example")
        assert (dangerous["labels"], dangerous["profile"]) == ("'=1+1", "'@SUM(A1)")
        assert next(row for row in rows if row["domain"] == "c.example")["expires"] == "never"


@pytest.mark.exhaustive
async def test_long_exports_are_complete() -> None:
    async with open_api() as api:
        publish_certificates(
            api, *(certificate(f"{number}.example", issuer="test", labels=f"a={'x' * 5000}") for number in range(90))
        )
        admin = await administrator(api)
        assert len((await admin.get("certificates-csv")).body.splitlines()) == 91
        assert len((await admin.json("certificates")).json) == 90


async def test_serial_numbers_are_protected_from_rounding_in_csv_and_unchanged_in_json() -> None:
    serials = {"a.example": "5108180234714197", "b.example": "12e45", "c.example": "7e4d12"}
    async with open_api() as api:
        records = (
            certificate(name, issuer="test", serial=serial, labels=f"old={serial}") for name, serial in serials.items()
        )
        publish_certificates(api, *records)
        admin, found = await administrator(api), []
        for accept in ("text/html", "*/*"):
            text = (await admin.get("certificates-csv?sort=domain", Accept=accept)).body
            found.append([row["serial"] for row in csv.DictReader(io.StringIO(text.removeprefix("\ufeff")))])
            counts = (await admin.get("inventory-csv", Accept=accept)).body
            assert ("label old,'12e45,1" in counts, "label old,12e45,1" in counts) == (accept != "*/*", accept == "*/*")
        assert found == [["'5108180234714197", "'12e45", "7e4d12"], list(serials.values())]


async def test_json_has_go_compatible_records_with_effective_challenge() -> None:
    async with open_api() as api:
        publish_certificates(api, *MANY)
        admin = await administrator(api)
        response = await admin.json("certificates")
        records = {item["domain"]: item for item in response.json}
        assert response.headers["X-Total-Count"] == "4"
        assert records["*.a.example"]["EffectiveHTTPChallenge"] == "kvring"
        assert records["b.example"]["EffectiveDNSChallenge"] == "route53"
        assert records["c.example"]["EffectiveDNSChallenge"] == records["c.example"]["EffectiveHTTPChallenge"] == ""
        assert records["*.a.example"]["renewal"]["reason"]
        page = await admin.json("certificates?limit=2&sort=domain")
        assert [item["domain"] for item in page.json] == ["*.a.example", "b.example"]
        assert page.headers["X-Total-Count"] == "4"


async def test_admin_starts_bulk_operation_from_selection() -> None:
    async with open_api() as api:
        publish_certificates(api, *MANY)
        page = await (await administrator(api)).get("certificates?issuer=test")
        boxes = page.root.all("input", name="serials")
        # A certificate without a serial number can't be selected.
        assert [checkbox["value"] for checkbox in boxes] == ["aa"]
        (link,) = [link for link in page.root.all("a") if "matches" in link.text]
        assert link["href"] == "certificates?select_all=yes&issuer=test#all-matches"


@pytest.mark.parametrize(
    ("text", "cell"),
    [("=1+1", "'=1+1"), ("a\x1b[2Jb", "a\ufffd[2Jb"), ("a\r\nb\u202ec", "a\ufffd\ufffdb\ufffdc"), ("Zürich", "Zürich")],
    ids=["formula", "terminal", "lines", "plain"],
)
def test_cells_of_an_export_are_plain_text(text: str, cell: str) -> None:
    assert escape_csv_cell(text) == cell


@pytest.mark.parametrize(
    "text", ["{}1+1", "web;{}1+1;", 'a;"{}1+1"', "a; {}1", "a;'{}1", "a\t{}1", "a\n{}1", ";;{}1;{}2"]
)
def test_no_cell_is_a_formula_with_any_delimiter(text: str) -> None:
    for sign, delimiter in itertools.product("=+-@\uff1d\uff0b\uff0d\uff20", ",;\t"):
        file = io.StringIO()
        csv.writer(file).writerow(["first", escape_csv_cell(text.replace("{}", sign)), "last"])
        cells = [cell for row in csv.reader(io.StringIO(file.getvalue()), delimiter=delimiter) for cell in row]
        assert [cell for cell in cells if cell.strip().startswith(sign)] == []


@pytest.mark.exhaustive
async def test_search_finds_key_types_and_fingerprints_in_any_spelling():
    fingerprint = "0a" + "2048" + "c3" * 29
    async with open_api() as api:
        publish_certificates(
            api,
            certificate("rsa.example", issuer="test", encryption="RSA-2048"),
            certificate("large.example", issuer="test", encryption="RSA-4096", leaf_sha256=fingerprint),
            certificate("curve.example", issuer="test", encryption="ECDSA-256"),
        )
        admin = await administrator(api)
        for spellings, expected in (
            (("rsa2048", "RSA-2048", "RSA+2048"), "rsa.example"),
            (("ec256", "ECDSA-256", "ECDSA+P-256", "ecdsa"), "curve.example"),
            ((fingerprint, bytes.fromhex(fingerprint).hex(":").upper()), "large.example"),
        ):
            for spelling in spellings:
                assert titles(await admin.get(f"certificates?q={spelling}")) == [expected], spelling


@pytest.mark.exhaustive
@pytest.mark.usefixtures("full_layout")
async def test_certificate_status_and_deployment_status_do_not_hide_each_other():
    valid = certificate("valid.example", issuer="test", age=10, fingerprint="new")
    failing = certificate("failing.example", issuer="test", age=10, fingerprint="new")
    async with open_api() as api:
        publish_certificates(api, valid, failing, certificate("unused.example", issuer="test", age=10))
        api.harness.state.renewals.put(failing.key, RenewalState(leaf="new", failures=1, error="no such zone"))
        for record, days_left in ((valid, -1), (failing, 5)):
            probe = ServedCertificateProbe(
                ok=False, serial="0a", not_after=(NOW + timedelta(days=days_left)).isoformat()
            )
            installed = InstalledCertificate(issuer="test", domain=record.domain, fingerprint="old", served=probe)
            api.services.hosts.reports.accept_report(
                "alice", AgentHostReport(host=record.domain, certificates=(installed,))
            )
        admin = await administrator(api)
        for query, expected in (
            ("deployment=expired", "valid.example Outage Expired on host 0 of 1 host in 80 days"),
            ("deployment=outdated", "failing.example At risk Outdated on host 0 of 1 host in 80 days"),
            ("deployment=none", "unused.example Not deployed yet Not reported in 80 days"),
            ("deployment=expired&columns=condition", "valid.example Outage Expired on host"),
        ):
            (row,) = (await admin.get(f"certificates?{query}")).root.one("tbody").all("tr")
            assert row.text.startswith(expected)
        assert "Outdated or expired on host" in (await admin.get("certificates")).id("certificate-list").text
        assert "valid.example alice Outage: Expired on host" in (await admin.get("find?q=valid.example")).text
        for record in (valid, failing):
            page = await admin.get(f"certificate?owner=alice&issuer=test&domain={record.domain}")
            assert page.id("certificate-page").one(class_="primary").text == "View affected hosts"
        assert "The renewal is failing" in page.id("notice-1").text


@pytest.mark.exhaustive
async def test_empty_list_links_to_visible_failed_requests(monkeypatch) -> None:
    async def refuse(_step):
        raise IssuanceFailed("the CA refuses")

    async with open_api() as api:
        monkeypatch.setattr(api.harness.ca, "_before", refuse)
        with pytest.raises(IssuanceFailed):
            await api.services.certificates.actions.request(build_administrator_token("bob"), certificate_params())
        await trio.testing.wait_all_tasks_blocked()
        browser = await administrator(api)
        (line,) = (await browser.get("certificates")).id("failed-requests").all("p")
        assert line["class"] == "exact", "a note would capitalize the domain"
        (link,) = line.all("a")
        assert "the CA refuses" in (await browser.get(link["href"])).text
        assert not (await (await owner(api)).get("certificates")).id("failed-requests").all("a")


async def test_primary_name_is_not_counted_among_the_other_names() -> None:
    async with open_api() as api:
        params = certificate_params(domain="www.example.com", san="example.com,www.example.com")
        await api.services.certificates.actions.request(ALICE, params)
        page = await (await administrator(api)).get("certificates")
        assert "1 more name" in page.id("certificate-list").text
