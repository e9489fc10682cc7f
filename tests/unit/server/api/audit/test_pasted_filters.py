"""The audit log finds entries by what people paste, and says when a filter can miss entries."""

from __future__ import annotations

from urllib.parse import urlencode

import pytest
from cryptography import x509

from acme_manager.domain.access.token import Scope
from acme_manager.domain.certificates.keys import compute_leaf_fingerprints
from tests.unit.domain.discovery.samples import make_certificate, pem
from tests.unit.server.api.audit.helpers import BODY, entries, open_audited
from tests.unit.server.api.harness import ADMIN, Api
from tests.unit.server.web.browser import administrator


async def find_actions(api: Api, text: str) -> set[str]:
    await api.settle()
    return {entry["action"] for entry in await entries(api, f"?{urlencode({'q': text})}")}


async def fetch_notice(api: Api, query: str) -> str:
    response = await api.client.get(f"/api/v1/audit?{query}", headers=ADMIN)
    return (await response.get_json()).get("notice", "")


@pytest.mark.exhaustive
async def test_both_fingerprints_find_key_downloads() -> None:
    async with open_audited() as api:
        issued = await (await api.client.post("/api/v1/certificate", json=BODY, headers=api.token())).get_json()
        reader = api.token(Scope.READ)
        await api.client.get("/api/v1/certificate/test/a.example", headers=reader)
        await api.client.post("/api/v1/certificates/pkcs12", json=BODY | {"password": "long enough"}, headers=reader)
        fingerprints = compute_leaf_fingerprints(x509.load_pem_x509_certificate(issued["cert"].encode()))
        for fingerprint in fingerprints.values():
            assert await find_actions(api, fingerprint) == {"certificate.request", "key.read", "key.download"}
        assert f"serial={issued['serial']}" in await fetch_notice(api, f"q={fingerprints['sha1']}")
        assert not await fetch_notice(api, f"q={fingerprints['sha256']}")


async def test_entries_identify_discovered_certificates() -> None:
    single, *bundle = (make_certificate(name, name, by="Other CA") for name in ("a.test", "b.test", "c.test"))
    async with open_audited() as api:
        await api.client.post("/api/v1/discovery/import", json={"text": pem(single)}, headers=ADMIN)
        (discovered,) = await (await api.client.get("/api/v1/discovery", headers=ADMIN)).get_json()
        await api.client.delete(f"/api/v1/discovery/{discovered['id']}", headers=ADMIN)
        for text in ("a.test", f"serial={discovered['serial']}", *compute_leaf_fingerprints(single).values()):
            assert await find_actions(api, text) == {"finding.add", "finding.delete"}, text

        await api.client.post("/api/v1/discovery/import", json={"text": "".join(map(pem, bundle))}, headers=ADMIN)
        (entry,) = await entries(api, "?q=c.test")
        assert entry["detail"].startswith("certificates: 2; ")
        assert all(f"{certificate.serial_number:x}" in entry["detail"] for certificate in bundle)


async def test_host_name_is_found_in_any_notation() -> None:
    async with open_audited() as api:
        api.harness.audit.record_action(
            action="certificate.issue", subject=None, actor="system", names="a.test 10.9.8.7 2001:db8::7"
        )
        for text in ("A.Test.", "https://a.test/x", "CN=a.test", "DNS:a.test", "10.9.8.7:443", "[2001:0db8::7]:443"):
            assert await find_actions(api, text) == {"certificate.issue"}, text
        assert not await find_actions(api, "https://b.test/a.test")


async def test_inverted_period_is_explained() -> None:
    async with open_audited() as api:
        assert "ends before" in await fetch_notice(api, "since=2026-02-01T00:00:00Z&until=2026-01-01T00:00:00Z")
        assert not await fetch_notice(api, "since=2026-02-01T00:00:00Z")
        admin = await administrator(api)
        assert "ends before" in (await admin.get("audit?from=2026-02-01&to=2026-01-01")).text


async def test_export_warns_of_mistyped_filters() -> None:
    notices = {
        "since=2026-02-01T00:00:00Z&until=2026-01-01T00:00:00Z": "ends before",
        "action=certificate.revoked": "Did you mean 'certificate.revoke'?",
        "through=2020-01-01": "since, until",
        "actr=anna": "unknown query parameter",
    }
    async with open_audited() as api:
        for query, notice in notices.items():
            assert notice in await fetch_notice(api, query)
            export = await api.client.get(f"/api/v1/audit/export?{query}", headers=ADMIN)
            assert notice in export.headers["Audit-Notice"]
        export = await api.client.get("/api/v1/audit/export?actor=anna&format=csv", headers=ADMIN)
        assert "Audit-Notice" not in export.headers


async def test_host_name_finds_the_covering_wildcard() -> None:
    async with open_audited() as api:
        api.harness.audit.record_action(action="certificate.issue", subject=None, actor="system", names="*.a.test")
        assert await find_actions(api, "db.a.test") == {"certificate.issue"}
        assert not await find_actions(api, "x.db.a.test")


async def test_search_for_downloads_of_one_version_warns_of_key_reuse() -> None:
    async with open_audited() as api:
        for action in ("key", "key.read", "key.download"):
            assert "same private key" in await fetch_notice(api, f"q=4771eef16e71e3ca&action={action}")
        assert not await fetch_notice(api, "history=alice/web&action=key")
