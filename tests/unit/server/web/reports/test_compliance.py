"""The compliance report: the page, CSV and CycloneDX agree with each other and with an independent count."""

from __future__ import annotations

import csv
import json
from collections import Counter
from collections.abc import Mapping
from datetime import timedelta
from pathlib import Path

import attrs
import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.x509.oid import ExtendedKeyUsageOID
from cyclonedx.schema import SchemaVersion
from cyclonedx.validation.json import JsonStrictValidator

from acme_manager.common.config.model import CommonConfig
from acme_manager.domain.certificates.certificate import certificate_from_json
from acme_manager.domain.certificates.keys import build_x509_name
from acme_manager.domain.hosts.host_report import AgentHostReport, InstalledCertificate, ServedCertificateProbe
from tests.unit.domain.discovery.samples import BEGIN, LEAF
from tests.unit.server.api.audit.helpers import audited
from tests.unit.server.api.harness import Api, open_api
from tests.unit.server.services.audit.sample_entries import plant_entry
from tests.unit.server.services.features.discovery.reports import build_report
from tests.unit.server.services.harness import ALICE, MovableClock, certificate_params, with_limits
from tests.unit.server.web.browser import Page, administrator, owner

pytestmark = pytest.mark.exhaustive

TYPES = ("ec256", "ec256", "ec384", "ec256", "ec384")


async def create_sample_certificates(api: Api) -> None:
    """Create five certificates: two deployed, one only installed, and two without host reports."""
    issued_record = [
        (
            await api.harness.certificates.request(ALICE, certificate_params(domain=f"{number}.example", key_type=kind))
        ).certificate
        for number, kind in enumerate(TYPES)
    ]
    seen = ServedCertificateProbe(ok=True, at="2026-11-24T12:00:00Z")
    installed = [
        InstalledCertificate(
            issuer="test",
            domain=certificate.domain,
            fingerprint=certificate.fingerprint,
            served=seen if number < 2 else None,
        )
        for number, certificate in enumerate(issued_record[:3])
    ]
    api.services.hosts.reports.accept_report("alice", AgentHostReport(host="web-1", certificates=tuple(installed)))


def read_counts(page: Page, card: str) -> Mapping[str, str]:
    """Return the counts in a card's tables by label."""
    rows = [row for row in page.id(card).all("tr") if row.all("th", scope="row")]
    return {row.one("th").text: row.all("td")[0].text for row in rows}


@pytest.mark.usefixtures("full_layout")
async def test_page_csv_and_cyclonedx_match_an_independent_count() -> None:
    async with open_api(clock=(clock := MovableClock())) as api:
        await create_sample_certificates(api)
        browser = await administrator(api)
        page, table = await browser.get("readiness"), await browser.get("readiness-csv")
        inventory = await browser.get("readiness-cyclonedx")
        document = json.loads(inventory.body)
        assert JsonStrictValidator(SchemaVersion.V1_6).validate_str(inventory.body) is None

        # Count independently, from the certificates alone.
        keys, signatures = Counter[str](), Counter[str]()
        listed = (await api.client.get("/api/v1/certificate/metadata", headers=api.token())).json
        for one in map(certificate_from_json, await listed):
            text = (await api.harness.services.orders.store.read(one.id)).cert
            leaf = x509.load_pem_x509_certificate(text.encode())
            key = leaf.public_key()
            assert isinstance(key, ec.EllipticCurvePublicKey)
            keys[f"ECDSA-{key.key_size}"] += 1
            signatures[str(leaf.signature_hash_algorithm and leaf.signature_hash_algorithm.name)] += 1
        assert keys == {"ECDSA-256": 3, "ECDSA-384": 2}

        lines = {(what, value): number for what, value, number in csv.reader(table.body.lstrip("\ufeff").splitlines())}
        assert {value: int(number) for (what, value), number in lines.items() if what == "key"} == keys
        assert {"ECDSA P-256": "3", "ECDSA P-384": "2"}.items() <= read_counts(page, "cryptography").items()
        certificates = [
            component for component in document["components"] if component["bom-ref"].startswith("certificate ")
        ]
        facts = [{field["name"]: field["value"] for field in certificate["properties"]} for certificate in certificates]
        assert Counter(fields["acme-manager:key"] for fields in facts) == keys
        refs = Counter(
            record["cryptoProperties"]["certificateProperties"]["signatureAlgorithmRef"] for record in certificates
        )
        assert sorted(refs.values()) == sorted(signatures.values())
        properties = {field["name"]: field["value"] for field in document["metadata"]["properties"]}
        assert {
            f"acme-manager:{what}: {value}": number for (what, value), number in lines.items() if value != "value"
        } == properties

        # Typical questions for an inventory: which keys are weak, which are quantum-vulnerable, and what expires.
        algorithms = [
            component["cryptoProperties"].get("algorithmProperties", {}) for component in document["components"]
        ]
        strengths = {
            algorithm["classicalSecurityLevel"] for algorithm in algorithms if "classicalSecurityLevel" in algorithm
        }
        assert strengths == {128, 192}
        assert {algorithm["nistQuantumSecurityLevel"] for algorithm in algorithms if algorithm} == {0}
        ends = {record["cryptoProperties"]["certificateProperties"]["notValidAfter"][:10] for record in certificates}
        assert ends == {"2027-02-22"}

        automatic = {name: number for (what, name), number in lines.items() if what == "automation"}
        assert automatic == {"served": "2", "installed": "1", "renewed": "2", "manual": "0", "wrong": "0"}
        assert list(read_counts(page, "automation").values()) == list(automatic.values())

        links = [link for table in page.root.all("tbody") for link in table.all("a")]
        assert len(links) == 7  # three automation levels, the issuer, two key types and the owner
        for link in links:
            assert len((await browser.json(link["href"])).json) == int(link.text), link["href"]

        clock.at += timedelta(days=8)  # the state of an offline host is unknown
        api.services.hosts.reports.mark_offline_hosts()
        assert (await api.services.monitoring.compliance.build_report()).automation["renewed"] == 5


async def test_report_shows_impact_of_shorter_lifetimes_and_manual_actions() -> None:
    async with open_api(common=CommonConfig(cert_days_renewal="20-30")) as api, audited(api):
        await create_sample_certificates(api)
        with_limits(api.services.settings, "letsencrypt")
        browser = await administrator(api)
        for action, actor in (("certificate.renew", "API key"), ("certificate.renew", "system"), ("login", "API key")):
            plant_entry(api.services.audit, action=action, actor=actor, object="alice/test/0.example", status=200)
        report = await api.services.monitoring.compliance.build_report()
        assert report.by_hand["Renewed a certificate"] == 1
        today, hundred, shorter = report.paces
        assert (today.days, hundred.days, shorter.days) == (0, 100, 47)
        assert round(today.per_day, 2) == round(hundred.per_day, 2) == round(5 / 65, 2)  # the lifetime is 90 days
        assert round(shorter.per_day, 2) == round(5 / 22, 2)  # renewed 20 to 30 days before
        assert "Renewed a certificate 1" in (await browser.get("readiness")).id("manual-actions").text
        assert (await (await owner(api)).get("readiness")).status == 403


async def test_report_lists_certificates_losing_a_key_usage_and_offers_ca_move() -> None:
    both = [ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]
    async with open_api() as api:
        made = []
        for number, purposes in enumerate((both, both[:1], both[::-1], both[1:], [])):
            api.harness.ca.purposes = purposes
            made.append(
                (
                    await api.harness.certificates.request(ALICE, certificate_params(domain=f"{number}.example"))
                ).certificate
            )
        browser = await administrator(api)
        page = await browser.get("readiness")
        assert [link.text for link in page.id("losing-client-auth").all("a")] == ["0.example", "2.example"]
        moving = (await browser.submit(page.form("operation-new"))).form("operation-preview")
        assert moving.values["kind"] == "move"
        assert moving.values["serials"].split() == [made[0].serial, made[2].serial]
        (config,) = (issuer for issuer in api.services.settings.issuers.values() if issuer.name == "test")
        private = attrs.evolve(config, ca_bundle=Path("/root.pem"))
        assert not (await api.services.monitoring.compliance.build_report()).list_certificates_losing_client_auth(
            {"test": private}
        )
        api.harness.state.publish_certificate(made[0].with_renewal_issuer("private"))
        assert [
            one.domain
            for one in (await api.services.monitoring.compliance.build_report()).list_certificates_losing_client_auth(
                {"test": config}
            )
        ] == ["2.example"]


async def test_report_includes_unreadable_and_discovered_certificates() -> None:
    async with open_api() as api:
        await create_sample_certificates(api)
        witness, sightings = api.services.monitoring.compliance, api.services.features.discovery
        gone = api.harness.state.certificates.get("alice/test/4.example")
        assert gone is not None
        path = next(one for one in await api.harness.storage.list("certificates") if one.endswith("4.example"))
        await api.harness.storage.purge(path)
        await sightings.record_submission("alice", build_report("nmap", (LEAF, "10.0.0.1:443")))
        report, page = await witness.build_report(), await (await administrator(api)).get("readiness")
        assert (report.total, report.unread, sum(report.counts["key"].values())) == (5, 1, 4)
        assert report.elsewhere == {"unknown": 1}
        assert "1 certificate could not be read yet" in page.said
        assert read_counts(page, "discovered")["Unmanaged"] == "1"


async def test_reports_include_the_weak_key_of_a_discovered_certificate() -> None:
    key = rsa.generate_private_key(65537, 1024)
    name = build_x509_name("printer.example.com")
    printer = x509.CertificateBuilder(name, name, key.public_key(), 1, BEGIN, BEGIN.replace(year=2036)).sign(
        key, SHA256()
    )
    async with open_api(clock=MovableClock()) as api:
        await create_sample_certificates(api)
        browser = await administrator(api)
        assert "None found" in (await browser.get("inventory")).id("weaknesses").text
        await api.services.features.discovery.record_submission(
            "", build_report("nmap", (printer, "10.0.0.9:443"), (LEAF, "10.0.0.4:443"))
        )

        weaknesses = (await browser.get("inventory")).id("weaknesses").text
        assert "RSA keys shorter than 2048 bits 1 discovered certificate" in weaknesses
        assert "Lifetimes longer than 398 days 1 discovered certificate" in weaknesses
        assert "discovered weakness,short_rsa,1" in (await browser.get("inventory-csv")).body
        assert "1 discovered" not in (await (await owner(api)).get("inventory")).text, "another owner does not see it"

        for query in ("weakness=short_rsa", "q=rsa1024"):
            page = await browser.get(f"findings?{query}")
            assert "RSA 1024 Weak key" in page.text
            assert "www.example.com" not in page.text
        header, row = csv.reader((await browser.get("findings-csv?weakness=long_life")).body.splitlines())
        assert (row[0], row[2], row[3], row[header.index("seen_at")]) == (
            "printer.example.com",
            "RSA-1024",
            "short_rsa long_life",
            "10.0.0.9:443",
        )

        assert read_counts(await browser.get("readiness"), "discovered")["RSA 1024"] == "1"
        inventory = (await browser.get("readiness-cyclonedx")).body
        assert JsonStrictValidator(SchemaVersion.V1_6).validate_str(inventory) is None
        assert {"RSA-1024", "printer.example.com"} <= {entry["name"] for entry in json.loads(inventory)["components"]}
