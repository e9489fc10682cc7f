"""Fills in the forms for issuers and DNS credentials, and checks that no page reveals the secret."""

from __future__ import annotations

from tests.unit.server.web.browser import Browser, Page

SECRET = "c2VjcmV0LXRoYXQtaXMtbmV2ZXItc2hvd24tYWdhaW4h"
SERVER_INPUT = "fields.RFC2136_NAMESERVER"
SECRET_INPUT = "secret.RFC2136_TSIG_SECRET"


async def fill_in(admin: Browser, address: str, **values: str) -> Page:
    form_page = await admin.get(address)
    result = await admin.submit(form_page.form(address.partition("?")[0]), **values)
    assert SECRET not in form_page.body + result.body
    return result
