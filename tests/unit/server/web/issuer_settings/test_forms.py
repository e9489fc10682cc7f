"""The forms for issuers and DNS credentials."""

from __future__ import annotations

from unittest import mock
from urllib.parse import urlencode

import attrs
import pytest

from acme_manager.common.config.model import CommonConfig
from acme_manager.domain.audit.search import AuditSearchCriteria
from acme_manager.domain.certificates.keys import key_to_pem
from acme_manager.server.web.rendering.forms import Form
from tests.fakes.hierarchy import LEAF_KEY
from tests.unit.server.api.audit.helpers import open_audited
from tests.unit.server.api.harness import open_api
from tests.unit.server.services.harness import ALICE, certificate_params
from tests.unit.server.web.browser import administrator
from tests.unit.server.web.issuer_settings.forms import SECRET, SECRET_INPUT, SERVER_INPUT, fill_in
from tests.unit.server.web.routes import get_routes

pytestmark = pytest.mark.exhaustive

CREDENTIALS = {
    "zones": "lab.example",
    SERVER_INPUT: "127.0.0.1:1",
    "fields.RFC2136_TSIG_KEY": "acme",
    SECRET_INPUT: SECRET,
}
ISSUER = {"name": "lab", "ca_dir_url": "https://ca.test/lab", "kid": "key-1", "hmac": SECRET}


async def test_issuer_form_keeps_the_secret_and_never_overwrites_other_changes() -> None:
    async with open_api() as api:
        admin = await administrator(api)
        assert list((await fill_in(admin, "issuer-edit?ca=other", **ISSUER, contact="nobody")).wrong()) == ["contact"]
        added = await fill_in(admin, "issuer-edit?ca=other", **ISSUER, challenge="http:builtin", fallback="test")
        assert "saved, and the test passed" in added.said
        assert list((await fill_in(admin, "issuer-edit?ca=other", **ISSUER)).wrong()) == ["name"]

        before = api.services.settings.issuers["lab"]
        outdated = (await admin.get("issuer-edit?edited=lab")).form("issuer-edit")
        await fill_in(admin, "issuer-edit?edited=lab", description="Lab")
        assert "is now Lab" in (await admin.submit(outdated, max_days="30")).said
        moved = await fill_in(admin, "issuer-edit?edited=lab", ca_dir_url="https://other.test/dir")
        assert list(moved.wrong()) == ["hmac"]
        assert api.services.settings.issuers["lab"] == attrs.evolve(before, description="Lab")


async def test_issuer_in_use_is_deleted_only_after_its_impact_was_shown() -> None:
    async with open_api() as api:
        admin = await administrator(api)
        await fill_in(admin, "issuer-edit?ca=other", **ISSUER)
        form = await admin.open_confirmation(await admin.get("issuer?name=lab"), "issuer-delete")
        await api.harness.certificates.request(ALICE, certificate_params(issuer="lab", domain="new.example"))
        refused = await admin.submit(form, typed="lab")
        assert refused.status == 409
        assert "new.example" in refused.id("impact").text
        await admin.follow(await admin.submit(refused.form("issuer-delete"), typed="lab"))
        assert "lab" not in api.services.settings.issuers


async def test_credentials_that_fail_their_test_are_saved_with_that_status() -> None:
    async with open_audited() as api:
        admin = await administrator(api)
        assert (
            "saved, but the test failed"
            in (await fill_in(admin, "dns-credentials-edit?provider=rfc2136", **CREDENTIALS)).said
        )
        assert "Test failed" in (await admin.get("dns")).id("credentials").text
        (entry,) = (
            await api.services.audit.search(AuditSearchCriteria(action="dns_credentials.change"), limit=9)
        ).entries
        assert (entry.object, entry.refused) == ("lab.example", False)

        address = "dns-credentials-edit?edited=lab.example"
        assert list((await fill_in(admin, address, **{SERVER_INPUT: "127.0.0.1:2"})).wrong()) == [SECRET_INPUT]
        await fill_in(admin, address, owners="shop")
        saved = api.services.settings.config.dns_credentials["lab.example"]
        assert (saved.owners, saved.env["RFC2136_TSIG_SECRET"]) == (("shop",), SECRET)
        await fill_in(admin, "dns-credentials-delete?name=lab.example", typed="lab.example")
        assert not api.services.settings.config.dns_credentials


async def test_invalid_zone_is_not_reported_as_an_invalid_default_name() -> None:
    async with open_api() as api:
        values = CREDENTIALS | {"zones": "*.lab.example"}
        page = await fill_in(await administrator(api), "dns-credentials-edit?provider=rfc2136", **values)
        assert list(page.wrong()) == ["zones"]


async def test_zone_in_use_is_removed_only_after_its_impact_was_shown() -> None:
    async with open_api() as api:
        admin = await administrator(api)
        await fill_in(admin, "dns-credentials-edit?provider=rfc2136", **CREDENTIALS)
        await api.harness.certificates.request(
            ALICE, certificate_params(domain="www.lab.example", dns_challenge="auto")
        )
        refused = await fill_in(admin, "dns-credentials-edit?edited=lab.example", zones="other.example")
        assert "Confirm this change" in refused.said
        assert refused.body.index('id="impact"') < refused.body.index(f'name="{SECRET_INPUT}"')
        assert "www.lab.example" in refused.id("impact").text
        assert api.services.settings.config.dns_credentials["lab.example"].zones == ("lab.example",)
        await admin.submit(refused.form("dns-credentials-edit"))
        assert api.services.settings.config.dns_credentials["lab.example"].zones == ("other.example",)


async def test_link_cannot_fill_in_the_address_that_gets_a_secret() -> None:
    async with open_api() as api:
        admin = await administrator(api)
        for address in ("issuer-edit?ca=zerossl&ca_dir_url", f"dns-credentials-edit?provider=rfc2136&{SERVER_INPUT}"):
            form = (await admin.get(f"{address}=other.test")).form(address.partition("?")[0])
            assert "other.test" not in form.values.values()


def test_secret_field_can_contain_a_private_key() -> None:
    key = key_to_pem(LEAF_KEY).strip()
    form = Form.from_urlencoded(urlencode({"secret.KEY": key}).encode())
    assert (form.secrets, form.fields, form.validation_errors) == ({"KEY": key}, {}, ())


async def test_entries_in_the_file_are_read_only() -> None:
    async with open_api(common=CommonConfig(issuers_from_file_only=True)) as api:
        admin = await administrator(api)
        for address in ("issuers", "issuer?name=test", "dns"):
            assert not [link for link in (await admin.get(address)).root.all("a") if "-edit" in link["href"]]
        for address in ("issuer-edit", "issuer-edit?edited=test", "issuer-delete?name=test", "dns-credentials-edit"):
            page = await admin.get(address)
            assert (page.status, "config.yml" in page.text) == (409, True)


async def test_pages_work_without_any_issuer() -> None:
    async with open_api() as api:
        admin = await administrator(api)
        api.services.settings.apply_config(attrs.evolve(api.services.settings.config, issuers={}))
        api.services.issuers.replace_all({})
        pages = [path for path, route in get_routes(api) if route.html and not route.query and "login" not in path]
        for path in (*pages, "certificate-request", "operation-new", "team", "issuer-edit", "dns-credentials-edit"):
            assert (await admin.get(path)).status == (404 if path == "acme-clients-clear" else 200), path


async def test_new_hmac_key_of_a_registered_account_is_not_reported_as_tested() -> None:
    async with open_api() as api:
        admin = await administrator(api)
        await fill_in(admin, "issuer-edit?ca=other", **ISSUER)
        with mock.patch.object(api.services.issuers, "has_registered_account", return_value=True):
            assert "only partly tested" in (await fill_in(admin, "issuer-edit?edited=lab", hmac=SECRET.swapcase())).said
            assert "test passed" in (await fill_in(admin, "issuer-edit?edited=lab", kid="key-2", hmac=SECRET)).said


async def test_request_form_preselects_the_default_issuer() -> None:
    async with open_api() as api:
        admin = await administrator(api)
        for is_default in (True, False):
            await admin.submit((await admin.get("issuer?name=bare")).form("issuer-default"))
            assert ('value="bare" selected' in (await admin.get("certificate-request")).body) is is_default


async def test_pages_describe_an_automatic_challenge_and_an_invalid_label_in_plain_words() -> None:
    async with open_api() as api:
        admin = await administrator(api)
        await fill_in(admin, "issuer-edit?ca=other", **ISSUER)
        await api.harness.certificates.request(ALICE, certificate_params(issuer="lab"))
        assert "No challenge" not in (await admin.get("inventory")).text
        request = {"owner": "alice", "issuer": "lab", "domain": "lab.example", "labels": "cost-center=1"}
        refused = await fill_in(admin, "certificate-request", **request)
        assert "is not a valid label name" in refused.said
        assert "regex" not in refused.body


async def test_order_history_names_a_single_sign_on_user_without_the_internal_prefix() -> None:
    async with open_api() as api:
        certificate = (await api.harness.certificates.request(ALICE, certificate_params(name="www"))).certificate
        await api.harness.certificates.renew(certificate.id, "requested by token oidc anna")
        admin = await administrator(api)
        assert "requested by anna" in (await admin.get("certificate?owner=alice&name=www&tab=history")).body


async def test_confirmation_step_is_not_audited() -> None:
    async with open_audited() as api:
        admin = await administrator(api)
        await fill_in(admin, "dns-credentials-edit?provider=rfc2136", **CREDENTIALS)
        await api.harness.certificates.request(
            ALICE, certificate_params(domain="www.lab.example", dns_challenge="auto")
        )
        preview = await fill_in(admin, "dns-credentials-edit?edited=lab.example", zones="other.example")
        await admin.submit(preview.form("dns-credentials-edit"))
        found = await api.services.audit.search(AuditSearchCriteria(action="dns_credentials.change"), limit=9)
        assert [entry.refused for entry in found.entries] == [False, False]


async def test_errors_name_fields_as_the_form_does() -> None:
    async with open_api() as api:
        admin = await administrator(api)
        address = "dns-credentials-edit?provider=rfc2136"
        invalid = await fill_in(admin, address, **CREDENTIALS | {SECRET_INPUT: "not base64!"})
        assert "base64" in invalid.said
        await fill_in(admin, address, **CREDENTIALS)
        moved = await fill_in(admin, "dns-credentials-edit?edited=lab.example", **{SERVER_INPUT: "127.0.0.1:2"})
        assert "RFC2136_" not in invalid.said + moved.said
        assert "Primary name server" in moved.said
        too_long = await fill_in(admin, "issuer-edit?ca=other", **ISSUER, default_days="9", max_days="3")
        assert "the maximum lifetime (3)" in too_long.said


async def test_private_ca_form_has_the_steps_for_an_existing_root() -> None:
    async with open_api() as api:
        admin = await administrator(api)
        page = await admin.get("issuer-edit?ca=private")
        assert "storage ca-import signed.pem" in page.id("existing-root").text
