"""Certificate downloads: PEM for every reader, and the private key only for the owner."""

from __future__ import annotations

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ec import EllipticCurvePrivateKey
from cryptography.hazmat.primitives.serialization import load_pem_private_key
from cryptography.hazmat.primitives.serialization.pkcs12 import load_key_and_certificates

from acme_manager.domain.access.token import Scope
from acme_manager.domain.audit.search import AuditSearchCriteria
from acme_manager.server.services.impact.model import ImpactAction
from tests.unit.server.api.audit.helpers import open_audited
from tests.unit.server.api.harness import Api, open_api
from tests.unit.server.services.certificates.helpers import csr_for
from tests.unit.server.services.harness import ALICE, certificate_params
from tests.unit.server.web.browser import Browser, administrator, owner

pytestmark = pytest.mark.exhaustive

QUERY = "owner=alice&issuer=test&domain=example.com"
PAGE = f"certificate?{QUERY}"
PASSWORD = " p w "  # the spaces are part of the password


async def downloads(api: Api) -> list[tuple[str, str, int]]:
    found = await api.services.audit.search(AuditSearchCriteria(action="key.download"), limit=10)
    return [(entry.actor, entry.object, entry.status) for entry in found.entries]


async def test_pem_is_the_leaf_its_chain_or_both() -> None:
    async with open_api() as api:
        stored = await api.harness.certificates.request(ALICE, certificate_params())
        reader = await owner(api, Scope.READ)
        found = {
            part: await reader.get(f"certificate-file?{QUERY}&part={part}") for part in ("leaf", "chain", "fullchain")
        }
        whole = x509.load_pem_x509_certificates(found["fullchain"].body.encode())
        assert x509.load_pem_x509_certificates(found["leaf"].body.encode()) == whole[:1]
        assert found["leaf"].body + found["chain"].body == found["fullchain"].body
        assert f"{whole[0].serial_number:x}" == stored.certificate.serial
        assert found["leaf"].headers["Content-Disposition"] == 'attachment; filename="example.com.crt"'
        assert found["leaf"].headers["Cache-Control"] == "no-store"
        assert "PRIVATE" not in found["fullchain"].body
        await api.services.activity.fetches.flush()
        assert [fetch.by for fetch in api.services.activity.fetches.latest_fetches(stored.certificate.id)] == [
            "token t-alice-read"
        ]
        assert (await reader.get(f"certificate-file?{QUERY}&part=key")).status == 400
        assert (await (await owner(api, Scope.UPDATE)).get(f"certificate-file?{QUERY}&part=leaf")).status == 403
        assert (await (await owner(api, username="bob")).get(f"certificate-file?{QUERY}&part=leaf")).status == 404


async def test_owner_downloads_private_key_and_it_is_audited() -> None:
    async with open_audited() as api:
        stored = await api.harness.certificates.request(ALICE, certificate_params())
        alice = await owner(api, Scope.READ)
        response = await alice.submit((await alice.get(f"certificate-key?{QUERY}")).form("certificate-key"))
        assert response.body == stored.private_key
        assert isinstance(load_pem_private_key(response.body.encode(), None), EllipticCurvePrivateKey)
        assert response.headers["Content-Disposition"] == 'attachment; filename="example.com.key"'
        assert response.headers["Cache-Control"] == "no-store"
        assert await downloads(api) == [("token t-alice-read", "alice/test/example.com", 200)]
        combined = await alice.submit(
            (await alice.get(f"certificate-key?{QUERY}")).form("certificate-key"), combined="on"
        )
        assert combined.body.startswith(stored.private_key)
        assert len(x509.load_pem_x509_certificates(combined.body.encode())) == 3


async def test_pkcs12_opens_with_the_password_that_was_typed() -> None:
    async with open_audited() as api:
        await api.harness.certificates.request(ALICE, certificate_params())
        alice = await owner(api, Scope.READ)
        form = (await alice.get(f"certificate-pkcs12?{QUERY}")).form("certificate-pkcs12")
        refused = await alice.submit(form, password="")
        assert (refused.status, list(refused.wrong())) == (400, ["password"])
        values = form.with_({"password": PASSWORD})
        raw = await alice.raw("certificate-pkcs12", values)
        key, leaf, chain = load_key_and_certificates(raw, PASSWORD.encode())
        assert key is not None
        assert leaf is not None
        assert chain
        assert [status for _, _, status in await downloads(api)] == [200, 400]
        old = await alice.raw("certificate-pkcs12", {**values, "old": "on"})
        assert b"\x2a\x86\x48\x86\xf7\x0d\x01\x0c\x01\x03" in old, "3DES, which Windows Server 2016 reads"


async def test_nobody_else_gets_the_private_key() -> None:
    async with open_audited() as api:
        await api.harness.certificates.request(ALICE, certificate_params())
        alice = await owner(api, Scope.READ)
        form = (await alice.get(f"certificate-key?{QUERY}")).form("certificate-key")

        async def ask(browser: Browser, address: str) -> int:
            token = (await browser.get("certificates")).form("logout").values["form_token"]
            response = await browser.post(address, form.with_({"form_token": token, "password": "x"}))
            assert "PRIVATE" not in response.body
            return response.status

        for browser, status in (
            (await administrator(api), 403),
            (await owner(api, Scope.UPDATE, Scope.DELETE), 403),
            (await owner(api, username="bob"), 404),
        ):
            assert await ask(browser, "certificate-key") == status
            assert await ask(browser, "certificate-pkcs12") == status
            assert (await browser.get(f"certificate-pkcs12?{QUERY}")).status == status
        assert (await alice.post("certificate-key", form.with_({"form_token": "wrong"}))).status == 403
        assert "PRIVATE KEY" not in (await alice.get(f"certificate-key?{QUERY}")).body


async def test_host_generated_key_is_not_offered() -> None:
    async with open_api() as api:
        await api.harness.certificates.request(ALICE, certificate_params(csr=csr_for("example.com")))
        alice = await owner(api)
        page = await alice.get(PAGE)
        assert "certificate-key?" not in page.body
        assert "created on its host" in page.id("download-menu").text
        token = page.form("logout").values["form_token"]
        named = {"owner": "alice", "issuer": "test", "domain": "example.com", "form_token": token}
        assert (await alice.post("certificate-key", named)).status == 400
        assert (
            "Create the file on the host" in (await alice.post("certificate-pkcs12", {**named, "password": "x"})).said
        )


async def test_download_in_a_browser_is_a_manual_copy() -> None:
    async with open_api() as api:
        stored = await api.harness.certificates.request(ALICE, certificate_params())
        browser = await administrator(api)
        assert "Download new files after each renewal" in (await browser.get(PAGE)).root.text
        for program in ("Mozilla/5.0 (X11)", "curl/8.5.0"):
            await browser.get(f"certificate-file?{QUERY}&part=leaf", **{"User-Agent": program})
        await api.services.activity.fetches.flush()
        fetches = api.services.activity.fetches.latest_fetches(stored.certificate.id)
        assert {fetch.program: fetch.is_manual for fetch in fetches} == {"manual-download": True, "curl/8.5.0": False}
        (script,) = await api.services.impact.list_dependents(stored.certificate, ImpactAction.RENAME)
        assert script.name.startswith("curl")
        assert len(await api.services.impact.list_dependents(stored.certificate, ImpactAction.DELETE)) == 2
