"""Single settings of an email receiver are changed in the web UI, the API and the CLI. Nothing is sent."""

from __future__ import annotations

import pytest

from tests.unit.admin_cli.declarative.site import Site
from tests.unit.server.api.harness import ADMIN, open_api
from tests.unit.server.api.socket_server import serving
from tests.unit.server.web.browser import administrator

PASSWORD = "stored-password"
URL = f"mailtos://acme:{PASSWORD}@mail.example.com?from=acme@example.com&cc=cy@example.com&to=ann@example.com"
PATH = "/api/v1/receivers/mail"
EDIT_PAGE = "receiver-edit?edited=mail"


async def save(api, **body):
    return (await api.client.put(PATH, json=body, headers=ADMIN)).status_code


def get_url(api):
    (receiver,) = api.services.monitoring.receivers.list_receivers()
    return receiver.to


@pytest.mark.exhaustive
async def test_recipients_are_changed_without_retyping_or_showing_the_password():
    microsoft_365 = f"azure://acme@example.com/tenant/client/{PASSWORD}?to=ann@example.com"
    async with open_api() as api:
        admin = await administrator(api)
        for receiver_type, url in (("email", URL), ("apprise", URL), ("apprise", microsoft_365)):
            await save(api, type=receiver_type, url=url)
            page = await admin.get(EDIT_PAGE)
            assert PASSWORD not in page.text
            await admin.follow(await admin.submit(page.form("receiver-edit"), recipients="ben@example.com"))
            assert get_url(api) == url.replace("ann@", "ben%40")
        assert await save(api, smtp_server="other.test") == 400

        await save(api, type="email", url=URL.replace("acme:", f"{PASSWORD}:"))
        page = await admin.get(EDIT_PAGE)
        assert PASSWORD not in page.text + await (await api.client.get(PATH, headers=ADMIN)).get_data(as_text=True)
        await admin.follow(await admin.submit(page.form("receiver-edit")))
        assert PASSWORD in get_url(api)


@pytest.mark.exhaustive
async def test_no_recipient_is_saved_in_a_form_that_gets_no_mail():
    async with open_api() as api:
        await save(api, type="email", url=URL)
        for address in ("ben@example.com.", "ben@example..com", "ben@example.com)", "jörg@example.com"):
            assert await save(api, recipients=f"{address}, ann@example.com") == 400
        assert await save(api, recipients="o'neil+acme@example.com; root@localhost;") == 200
        assert get_url(api).endswith("&to=o%27neil%2Bacme%40example.com%2Croot%40localhost")


@pytest.mark.exhaustive
async def test_stored_password_is_never_sent_to_a_changed_server(tmp_path):
    async with open_api() as api, serving(api.app) as server:
        await save(api, type="email", url=URL)
        admin = await administrator(api)
        form = (await admin.get(EDIT_PAGE)).form("receiver-edit")
        for change in (
            {"smtp_server": "other.test"},
            {"smtp_server": "mail.example.com:2525"},
            {"smtp_security": "insecure"},
            {"smtp_user": "eve@other.test"},
        ):
            assert set((await admin.submit(form, **change)).wrong()) == {"smtp_password"}
            assert await save(api, **change) == 400
        update = ("receiver", None, "update", "mail", "--smtp-server")
        assert "--smtp-password-file" in (await Site(server).run(*update, "other.test")).stderr
        assert get_url(api) == URL

        (tmp_path / "password").write_text("new/password")
        await Site(server).run(*update, "other.test", "--smtp-password-file", str(tmp_path / "password"))
        assert get_url(api).startswith("mailtos://acme:new%2Fpassword@other.test?")
        await Site(server).run(*update, "relay.test", "--clear", "smtp-user")
        assert get_url(api).startswith("mailtos://relay.test?")


async def test_url_and_field_read_the_same_recipients():
    async with open_api() as api:
        assert await save(api, type="email", url=f"{URL}&cc=a@example.com,b.example.com") == 400
        await save(api, type="email", url=URL)
        assert await save(api, recipients='Ann B. Lee <a@example.com>; "Doe, Ben" <b@example.com>') == 200
        assert get_url(api).endswith("&to=a%40example.com%2Cb%40example.com")


async def test_url_may_have_unquoted_names_beside_its_recipients():
    async with open_api() as api:
        await save(api, type="email", url=URL)
        for recipient in ("Doe,%20Ann%20%3Ca@example.com%3E", "A.%20Doe%20a@example.com", "a@example.com%20(Ops)"):
            assert await save(api, type="email", url=f"{URL.partition('&to=')[0]}&to={recipient}") == 200
