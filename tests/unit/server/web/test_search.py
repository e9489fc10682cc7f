from __future__ import annotations

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes

from acme_manager.domain.access.token import Scope
from acme_manager.domain.certificates.titles import build_certificate_page_url
from acme_manager.domain.hosts.host_report import AgentHostReport, InstalledCertificate
from tests.unit.server.api.harness import ADMIN, Api, open_api
from tests.unit.server.services.harness import ALICE, certificate_params
from tests.unit.server.services.monitoring.catalogue.harness import certificate
from tests.unit.server.web.browser import Browser, Page, administrator, owner


def add_sample_data(api: Api) -> None:
    for one in (
        certificate("wiki.staging.example", labels="team=web"),
        certificate("grafana.example", "bob"),
        certificate("old.example", san="grafana-old.example", age=100),
        certificate("shop.example", name="grafana"),
    ):
        api.harness.state.publish_certificate(one)
    installed = InstalledCertificate(issuer="le", domain="wiki.staging.example", fingerprint="x")
    api.services.hosts.reports.accept_report(
        "alice", AgentHostReport(host="lb-7", version="1", certificates=(installed,))
    )
    api.services.hosts.reports.accept_report("bob", AgentHostReport(host="backup-3", version="1", certificates=()))
    api.token(Scope.READ, username="alice", purpose="Ben, deployment")


def hits(page: Page) -> dict[str, list[str]]:
    sections = page.id("hits").all("section")
    return {section.one("h2").text: [link.text for link in section.all("a", class_="hit")] for section in sections}


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("typed", "kind", "first"),
    [
        ("wiki stag", "Certificates", "wiki.staging.example"),
        ("GRAFANA", "Certificates", "grafana"),
        ("grafna", "Certificates", "grafana"),
        ("garfana", "Certificates", "grafana"),
        ("shpo", "Certificates", "grafana"),
        ("wikki stging", "Certificates", "wiki.staging.example"),
        ("lb-7", "Hosts", "lb-7 alice"),
        ("bakcup-3", "Hosts", "backup-3 bob"),
        ("alice", "Owners", "alice"),
        ("test", "Issuers", "test"),
        ("audit", "Pages", "Audit log"),
        ("who did what", "Pages", "Audit log"),
        ("new token", "Pages", "New token"),
        ("ben", "Tokens", "Ben, deployment"),
        ("certifcates", "Pages", "Certificates"),
    ],
)
async def test_search_finds_all_kinds_of_objects_despite_typos(typed: str, kind: str, first: str) -> None:
    async with open_api() as api:
        add_sample_data(api)
        admin = await administrator(api)
        page = await admin.get(f"find?q={typed}")
        results = hits(page)
        assert results[kind][0].startswith(first)
        link = next(link["href"] for link in page.id("hits").all("a", class_="hit") if link.text == results[kind][0])
        assert (await admin.get(link)).status == 200


@pytest.mark.exhaustive
async def test_search_suggests_corrections(autojump_clock: object) -> None:
    async with open_api() as api:
        add_sample_data(api)
        admin = await administrator(api)
        assert "Showing results for “grafana”" in (page := await admin.get("find?q=grafna")).text
        assert [len(one) for one in hits(page).values()] == [3]
        assert "Showing results for" not in (await admin.get("find?q=grafana")).text
        results = (await admin.get("find?q=zzzzz")).id("hits")
        assert "Nothing matches “zzzzz”" in results.text
        assert results.one("a")["href"] == "audit?q=zzzzz"
        assert hits(await admin.get("find")) == {}
        assert (await admin.json("find?q=grafna")).json["meant"] == "grafana"


async def test_truncated_results_link_to_the_full_list() -> None:
    async with open_api() as api:
        for number in range(20):
            api.harness.state.publish_certificate(certificate(f"{number:02}.web.example"))
        admin = await administrator(api)
        page = await admin.get("find?q=web")
        *first, last = hits(page)["Certificates"]
        assert (len(first), last) == (8, "All 20 certificates")
        assert first[0].startswith("00.web.example")


@pytest.mark.guarantee
async def test_short_word_matches_no_part_of_a_hidden_value() -> None:
    async with open_api() as api:
        for record in (
            certificate("serial.example", serial="7adb1ec2456789ff"),
            certificate("digest.example", fingerprint="0db1" * 16, leaf_sha256="1db1" * 16, acme_account="adb1c"),
            certificate("key.example", serial="4d", key_type="ec256"),
            certificate("db1.ec2.example"),
        ):
            api.harness.state.publish_certificate(record)
        admin = await administrator(api)
        for word, domain in {
            "db1": "db1.ec2.example",
            "ec2": "db1.ec2.example",
            "7adb1ec2": "serial.example",
            "serial=4D": "key.example",
        }.items():
            for route in ("certificates", "certificate/metadata"):
                response = await api.client.get(f"/api/v1/{route}?q={word}", headers=ADMIN)
                assert [listed["domain"] for listed in await response.get_json()] == [domain], (route, word)
        (hit,) = hits(await admin.get("find?q=db1"))["Certificates"]
        assert hit.startswith("db1.ec2.example")


@pytest.mark.exhaustive
async def test_results_and_suggestions_respect_permissions() -> None:
    async with open_api() as api:
        add_sample_data(api)
        alice = await owner(api, Scope.READ)
        for typed in ("bob", "backup-3", "bakcup-3", "new token", "tokens", "operations"):
            assert hits(await alice.get(f"find?q={typed}")) == {}, typed
        results = hits(await alice.get("find?q=grafna"))
        assert {kind: [text.split()[0] for text in texts] for kind, texts in results.items()} == {
            "Certificates": ["grafana", "old.example"]
        }
        assert (await Browser(api).get("find?q=wiki")).goes_to == "login?next=find%3Fq%3Dwiki"


@pytest.mark.exhaustive
async def test_a_certificate_is_found_by_the_fingerprint_that_browsers_show() -> None:
    async with open_api() as api:
        issued_record = await api.harness.certificates.request(ALICE, certificate_params())
        shown = (
            x509.load_pem_x509_certificate(issued_record.cert.encode()).fingerprint(hashes.SHA256()).hex(":").upper()
        )
        admin = await administrator(api)
        assert shown in (await admin.get(build_certificate_page_url(issued_record.certificate))).text
        assert hits(await admin.get(f"find?q={shown}")) == {"Certificates": ["example.com alice Not deployed yet"]}
