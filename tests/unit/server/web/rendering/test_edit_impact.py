"""Edit forms show what a change takes away, before the change is saved."""

from __future__ import annotations

import pytest

from tests.unit.admin_cli.declarative.sample_host import FILE, report_host
from tests.unit.admin_cli.declarative.site import open_site
from tests.unit.server.web.browser import administrator
from tests.unit.server.web.certificates.sample_certificate import form_on, open_with_certificate

pytestmark = pytest.mark.exhaustive


async def test_edit_that_affects_a_host_is_saved_only_after_its_impact_was_shown() -> None:
    async with open_site() as site:
        secret = (await site.apply(FILE))["web/agent"]["token"]
        await report_host(site, secret)
        (token,) = (token for token in site.server.api.services.access.tokens.list_tokens() if token.username == "web")
        admin = await administrator(site.server.api)
        for address, query, edit in (
            ("certificate-update", "owner=web&name=www", {"domain": "typo.example"}),
            ("token-replace", f"id={token.id}", {"domains": "other.example"}),
        ):
            exported = await site.run("export")
            page = await admin.submit(await form_on(admin, address, query), **edit)
            assert "web1" in page.id("impact").text
            await report_host(site, secret, host=f"new-{address}")
            page = await admin.submit(page.form(address))
            assert f"new-{address}" in page.id("impact").text
            assert await site.run("export") == exported
            assert (await admin.submit(page.form(address))).status == 303
            await site.server.api.settle()
            assert await site.run("export") != exported


async def test_edit_form_and_its_preview_warn_about_a_pinned_key() -> None:
    async with open_with_certificate(reuse_key=True) as (api, _):
        admin = await administrator(api)
        form = await form_on(admin, "certificate-update")
        assert "pinned key" in (await admin.post("certificate-update-check", {**form.values, "key_type": "ec384"})).text
        assert "pinned key" in (await admin.submit(form, key_type="ec384")).text
        assert (await admin.submit(form, san="www.example.com")).status == 303
