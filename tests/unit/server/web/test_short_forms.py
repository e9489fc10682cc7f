"""With at most one owner, a form needs only a name."""

from __future__ import annotations

import re

import pytest

from acme_manager.domain.access.token import Scope
from tests.unit.server.api.harness import open_api
from tests.unit.server.web.browser import administrator

pytestmark = pytest.mark.exhaustive

FORMS = ("certificate-request", "certificate-import", "csr-create", "endpoint-form", "token-create")


async def test_owner_field_is_folded_until_there_are_several_owners() -> None:
    async with open_api() as api:
        browser = await administrator(api)
        for address in FORMS:
            page = await browser.get(address)
            form = page.root.one("form", action=address)
            assert not form.all("details", open="")
            assert not re.search("(?i)owner|team", form.text.replace(page.id("separate-access").text, ""))
        api.token(Scope.READ, username="shop")
        api.token(Scope.READ, username="mail")
        for address in FORMS:
            page = await browser.get(address)
            assert not page.root.all(id="separate-access")
            assert page.root.one("input", name="username" if address == "token-create" else "owner", required="")


async def test_forms_use_default_owner_without_a_warning() -> None:
    async with open_api() as api:
        browser = await administrator(api)
        form = (await browser.get("certificate-request")).form("certificate-request")
        for owner in ("", "first"):
            values = form.with_({"domain": "example.com", "issuer": "test", "owner": owner})
            assert "owner" not in (await browser.post("certificate-check", values)).id("preflight").text.lower()
        assert "owner=default" in (await browser.submit(form, domain="example.com", issuer="test")).goes_to
        await api.settle()

        form = (await browser.get("token-create")).form("token-create")
        assert "Copy the token now" in (await browser.submit(form, username="")).text

        form = (await browser.get("endpoint-form")).form("endpoint-form")
        refused = await browser.post("endpoint-form", form.with_({"address": "a.test", "certificate": "example.com"}))
        assert "certificate example.com is not valid for a.test" in refused.wrong()["certificate"]
        assert refused.root.one("details", id="advanced", open="")
        assert (await browser.submit(form, address="example.com", certificate="example.com")).goes_to
