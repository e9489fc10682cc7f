"""A private key that is pasted into a form is removed from the form, and never stored."""

from __future__ import annotations

import base64

import pytest
import structlog.testing
import trio.testing

from acme_manager.domain.access.filter import CertificateAccessFilter
from acme_manager.domain.certificates.keys import KeyType, create_csr, generate_private_key, key_to_pem
from acme_manager.domain.certificates.names import parse_identifier
from tests.unit.server.api.certificates.node_data import dump_node_data
from tests.unit.server.api.harness import open_api
from tests.unit.server.web.browser import administrator, owner
from tests.unit.server.web.marked_data import ALICE, open_planted
from tests.unit.server.web.routes import fill_placeholders, post_routes

pytestmark = pytest.mark.exhaustive

OWN = generate_private_key(KeyType.EC256)
KEY = key_to_pem(OWN)
BODY = KEY.splitlines()[1]
DER = base64.encodebytes(create_csr(OWN, (parse_identifier("example.com"),))).decode()
CSR = f"-----BEGIN CERTIFICATE REQUEST-----\n{DER}-----END CERTIFICATE REQUEST-----\n"
REQUEST = "certificate-request"
TYPED = {"domain": "example.com", "issuer": "test", "key": "csr", "csr": KEY + CSR, "labels": "env=prod"}
CHECKS = {
    "certificate-check",
    "token-check",
    "certificate-update-check",
    "certificate-renew-check",
    "operation-new",
    "certificates-labels",
    "certificates-owner",
}


@pytest.mark.usefixtures("reused_alert_count")
async def test_every_form_field_rejects_private_keys() -> None:
    async with open_planted() as api:
        admin = await administrator(api)
        token = (await admin.get()).form("logout").values["form_token"]
        with structlog.testing.capture_logs() as logs:
            for path, form in post_routes(api):
                if path == "logout":
                    continue
                fields = fill_placeholders(form.fields, ALICE.place) | {"form_token": token}
                page = await admin.post(path, fields | {"labels": KEY})
                assert BODY not in f"{page.body}{page.headers}", path
                assert page.status >= 400 or path in CHECKS, path
        assert BODY not in str(logs)
        assert BODY not in dump_node_data(api)


async def test_the_csr_pasted_with_a_key_stays_in_the_form() -> None:
    async with open_api() as api:
        alice = await owner(api)
        form = (await alice.get(REQUEST)).form(REQUEST)
        page = await alice.post("certificate-check", form.with_(TYPED))
        assert "A private key was pasted here." in page.id("preflight-results").text
        page = await alice.submit(form, **TYPED)
        assert (page.status, list(page.wrong())) == (400, ["csr"])
        assert "generate a new key" in page.wrong()["csr"]
        again = page.form(REQUEST)
        assert again.values["csr"] == CSR.strip()
        assert again.values["labels"] == "env=prod"
        assert api.harness.ca.placed == []
        assert (await alice.submit(again)).status == 303
        await trio.testing.wait_all_tasks_blocked()
        (stored,) = api.services.certificates.actions.list(CertificateAccessFilter("alice"))
        assert base64.b64decode(stored.csr).decode() == CSR


async def test_form_restore_link_after_session_expiry_has_no_key() -> None:
    async with open_api() as api:
        alice = await owner(api)
        page = await alice.get(REQUEST)
        stale = page.form(REQUEST).with_(TYPED)
        await alice.submit(page.form("logout"))
        over = await alice.post(REQUEST, stale)
        assert over.status == 401
        assert "A private key was pasted here." in over.text
        assert BODY not in over.body
        login = await alice.get(over.root.one("a", class_="primary")["href"])
        page = await alice.follow(await alice.submit(login.form("login"), secret=api.token()["Authorization"]))
        assert page.form(REQUEST).values["csr"] == CSR.strip()
