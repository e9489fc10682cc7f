"""Tests that oversized requests are rejected with a short error and without side effects."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import attrs
import pytest
from msgspec.structs import replace

from acme_manager.common.config.stored_dns_credentials import DnsCredentialsParams
from acme_manager.domain.certificates.certificate import (
    Certificate,
    StoredCertificate,
    certificate_to_json,
    stored_certificate_to_json,
)
from acme_manager.domain.limits.sizes import (
    KIB,
    MAX_BODY_BYTES,
    MAX_CERTIFICATE_KEY_BYTES,
    MAX_CSR_BYTES,
    MAX_LABELS_BYTES,
    MAX_LABELS_PER_CERTIFICATE,
    MAX_LIST_BYTES,
    MAX_LIST_ELEMENTS,
    MAX_NAMES_BYTES,
    MAX_NAMES_PER_CERTIFICATE,
    MAX_SEARCH_WORDS,
    MAX_SELECTED_SERIALS,
    MAX_TOKEN_PATTERNS_PER_OWNER,
    MAX_TOKENS_PER_OWNER,
    get_field_size_limits,
)
from tests.unit.server.api.harness import ADMIN, open_api
from tests.unit.server.services.harness import ALICE, certificate_params

CERTIFICATE, TOKEN, OPERATION = "/api/v1/certificate", "/api/v1/token", "/api/v1/operations/renew"
REQUEST_BODY = {"domain": "example.com", "issuer": "test"}
MANY = ",".join(f"h{number}.example.com" for number in range(50_000))


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("path", "field", "value"),
    [
        (CERTIFICATE, "san", ",".join(f"h{number}.example.com" for number in range(MAX_NAMES_PER_CERTIFICATE + 1))),
        (CERTIFICATE, "san", MANY),
        (CERTIFICATE, "san", "!," * 300_000),
        (CERTIFICATE, "csr", "A" * (MAX_CSR_BYTES + 1)),
        (CERTIFICATE, "labels", f"note={'ü' * (MAX_LABELS_BYTES // 2)}"),
        (CERTIFICATE, "labels", ",".join(f"l{number}=" for number in range(MAX_LABELS_PER_CERTIFICATE + 1))),
        (CERTIFICATE, "profile", "p" * 2000),
        (CERTIFICATE, "renewal_note", "n" * 2000),
        (CERTIFICATE, "name", "n" * MAX_CERTIFICATE_KEY_BYTES),
        (CERTIFICATE, "domain", "ü" * 100_000),
        (TOKEN, "username", "u" * 2000),
        (TOKEN, "domains", ["a"] * (MAX_LIST_ELEMENTS + 1)),
        (TOKEN, "domains", ["d" * 300] * 1000),
        (TOKEN, "domains", [f"*{number}*" for number in range(2000)]),
        (OPERATION, "serials", ["a"] * (MAX_SELECTED_SERIALS + 1)),
        (OPERATION, "names", [f"*{number}*" for number in range(2000)]),
        (OPERATION, "owners", ["o" * 300] * 1000),
    ],
)
async def test_oversized_request_is_rejected_without_side_effects(path: str, field: str, value: Any) -> None:
    async with open_api() as api:
        before = api.harness.cluster.get_latest_stamp()
        stored_before = await api.harness.storage.list("certificates")
        body = {CERTIFICATE: REQUEST_BODY, TOKEN: {"username": "web", "scope": ["read"]}, OPERATION: {}}[path] | {
            field: value
        }
        response = await api.client.post(path, json=body, headers=api.token() if path == CERTIFICATE else ADMIN)
        assert (response.status_code, (await response.get_json())["complaints"][0]["field"]) == (400, field)
        assert len(await response.get_data(as_text=False)) < 5000
        assert api.harness.ca.requests == []
        assert await api.harness.storage.list("certificates") == stored_before
        assert await api.harness.storage.list("tokens") == []
        assert api.harness.cluster.get_latest_stamp() == before


async def test_check_endpoint_reports_size_limit() -> None:
    async with open_api() as api:
        response = await api.client.post(f"{CERTIFICATE}/check", json=REQUEST_BODY | {"san": MANY}, headers=api.token())
        assert (await response.get_json())["findings"] == [
            {
                "check": "request",
                "ok": False,
                "detail": f"'san' has {len(MANY)} bytes; at most {MAX_NAMES_BYTES} are allowed",
            }
        ]


async def test_error_about_many_names_is_short() -> None:
    san = ",".join(f"h{number}.example.org" for number in range(MAX_NAMES_PER_CERTIFICATE - 1))
    async with open_api() as api:
        limited = api.token(domains=("*.example.com",))
        refused = await api.client.post(CERTIFICATE, json=REQUEST_BODY | {"san": san}, headers=limited)
        assert refused.status_code == 403
        assert "example.com, h0.example.org" in (await refused.get_json())["detail"]
        assert len(await refused.get_data(as_text=False)) < 3000
        unknown = {"field" * 100 + str(number): 1 for number in range(1000)}
        refused = await api.client.post(OPERATION, json=unknown, headers=ADMIN)
        assert refused.status_code == 400
        assert len(await refused.get_data(as_text=False)) < 100 * KIB


async def test_oversized_values_from_earlier_version_may_remain(tmp_path: Path) -> None:
    large = Certificate(owner="alice", issuer="test", domain="example.com", labels=f"note={'x' * 60_000}")
    async with open_api() as api:
        key = "certificates/alice/test/example.com"
        await api.harness.storage.put(
            key, stored_certificate_to_json(StoredCertificate(certificate=large, cert="x")), expected=0
        )
        await api.services.resync()
        assert api.harness.state.certificates.get("alice/test/example.com").labels == large.labels
        existing = certificate_to_json(large) | {"renewal_days": "20"}
        changed = await api.client.put(CERTIFICATE, json=existing, headers=api.token())
        assert (changed.status_code, (await changed.get_json())["renewal_days"]) == (200, "20")
        longer = await api.client.put(CERTIFICATE, json=existing | {"labels": f"{large.labels}x"}, headers=api.token())
        assert longer.status_code == 400


@pytest.mark.exhaustive
async def test_certificate_with_too_many_stored_labels_stays_usable() -> None:
    labels = ",".join(f"l{number}=old" for number in range(2 * MAX_LABELS_PER_CERTIFICATE))
    async with open_api() as api:
        issued = await api.harness.certificates.request(ALICE, certificate_params())
        stored = attrs.evolve(issued, certificate=replace(issued.certificate, labels=labels))
        api.harness.storage.seed("certificates/alice/test/example.com", stored_certificate_to_json(stored))
        await api.services.resync()
        headers = api.token()
        resent = REQUEST_BODY | {"labels": labels}
        checked = await api.client.post(f"{CERTIFICATE}/check", json=resent | {"san": "!"}, headers=headers)
        assert "at most" not in await checked.get_data(as_text=True)
        assert (await api.client.post(CERTIFICATE, json=resent, headers=headers)).status_code == 409
        assert (await api.client.post(f"{CERTIFICATE}/renew", json=REQUEST_BODY, headers=headers)).status_code == 200
        for text, status in ((labels, 200), (labels.replace("old", "new"), 200), (f"{labels},more=", 400)):
            updated = await api.client.put(CERTIFICATE, json=REQUEST_BODY | {"labels": text}, headers=headers)
            assert updated.status_code == status
        relabeled = await api.harness.certificates.change_labels(issued.certificate.id, (), ("l0",))
        assert relabeled.certificate.labels.startswith("l1=new,")


async def test_search_is_limited_to_different_words() -> None:
    words = "+".join(f"w{number}" for number in range(MAX_SEARCH_WORDS))
    async with open_api() as api:
        for path in ("alerts", "certificates", "certificate/metadata", "hosts", "token", "discovery", "rate-limits"):
            assert (await api.client.get(f"/api/v1/{path}?q={words}+{words}", headers=ADMIN)).status_code == 200
            refused = await api.client.get(f"/api/v1/{path}?q={words}+more", headers=ADMIN)
            assert refused.status_code == 400, path
            assert f"words; at most {MAX_SEARCH_WORDS} are allowed" in (await refused.get_json())["detail"]


async def test_global_search_counts_only_the_words_that_it_uses() -> None:
    words = "+".join(f"w{number}" for number in range(MAX_SEARCH_WORDS + 1))
    async with open_api() as api:
        refused = await api.client.get(f"/api/v1/search?q={words}", headers=ADMIN)
        truncated = await api.client.get(f"/api/v1/search?q={'x' * 300}+{words}", headers=ADMIN)
        result = await truncated.get_json()
    assert refused.status_code == 400
    assert not result["complete"]
    assert "only the first 300 characters" in " ".join(result["gaps"])


@pytest.mark.exhaustive
async def test_limits_are_documented_in_openapi_and_manual() -> None:
    async with open_api() as api:
        schemas = (await (await api.client.get("/swagger/doc.json")).get_json())["components"]["schemas"]
    certificate, token = schemas["CertificateParams"]["properties"], schemas["TokenParams"]["properties"]
    assert {name: certificate[name]["maxLength"] for name in ("san", "csr", "labels", "profile")} == {
        "san": MAX_NAMES_BYTES,
        "csr": MAX_CSR_BYTES,
        "labels": MAX_LABELS_BYTES,
        "profile": KIB,
    }
    assert f"{MAX_NAMES_PER_CERTIFICATE} elements" in certificate["san"]["description"]
    assert token["domains"]["maxItems"] == MAX_LIST_ELEMENTS
    assert f"{MAX_LIST_BYTES} bytes" in token["domains"]["description"]
    assert schemas["OperationParams"]["properties"]["serials"]["maxItems"] == MAX_SELECTED_SERIALS
    manual = (Path(__file__).parents[4] / "docs" / "reference" / "size-limits.md").read_text()
    rows = dict(
        re.findall(r"^\| (.+?) \| (.+?) \|$", manual.partition("# Size limits")[2].partition("\n## ")[0], re.MULTILINE)
    )
    assert rows["`san`"] == f"{MAX_NAMES_PER_CERTIFICATE:,} names, {MAX_NAMES_BYTES // KIB} KiB"
    assert rows["`csr`"] == f"{MAX_CSR_BYTES // KIB} KiB"
    assert rows["`labels` of a certificate"] == f"{MAX_LABELS_PER_CERTIFICATE} labels, {MAX_LABELS_BYTES // KIB} KiB"
    assert rows["Search in a list (`q`)"] == f"{MAX_SEARCH_WORDS} different words, 1 KiB"
    assert f"hosts | {MAX_TOKENS_PER_OWNER:,} |" in manual
    assert f"together | {MAX_TOKEN_PATTERNS_PER_OWNER:,} |" in manual
    assert f"{MAX_CERTIFICATE_KEY_BYTES} bytes" in rows.values()
    assert f"{MAX_LIST_ELEMENTS:,} elements, {MAX_LIST_BYTES // KIB} KiB" in rows.values()
    assert rows["Whole request body"] == f"{MAX_BODY_BYTES // KIB // KIB} MiB (status 413)"
    for field in ("zones", "owners"):
        limit = get_field_size_limits(DnsCredentialsParams)[field]
        assert rows[f"`{field}` of stored DNS credentials"] == f"{limit.elements} elements, {limit.size // KIB} KiB"
