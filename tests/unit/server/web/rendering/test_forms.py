"""Concurrent edits: the second user sees the conflict and does not overwrite the first user's change."""

from __future__ import annotations

import pytest
import trio.testing

from acme_manager.common.errors import EditConflict
from acme_manager.domain.access.filter import ALL_CERTIFICATES
from acme_manager.server.web.rendering.forms import Form, check_no_concurrent_edit, rebase_form
from tests.unit.server.web.browser import administrator, owner
from tests.unit.server.web.certificates.sample_certificate import EXAMPLE, form_on, open_with_certificate

UPDATE = "certificate-update"


@pytest.mark.exhaustive
async def test_second_edit_shows_the_conflict_and_can_continue() -> None:
    async with open_with_certificate(labels="env=test", san="www.example.com") as (api, _):
        alice, admin = await owner(api), await administrator(api)
        first, second = await form_on(alice, UPDATE), await form_on(admin, UPDATE)
        assert (await alice.submit(first, san="www.example.com\nshop.example.com")).status == 303
        await api.settle()

        page = await admin.submit(second, labels="env=prod", days="30")
        assert page.status == 412
        assert "The record was changed after you opened it" in page.said
        assert "Additional domains (SANs): was www.example.com, is now www.example.com shop.example.com" in page.said
        assert api.services.certificates.actions.get_metadata(EXAMPLE).labels == "env=test"
        again = page.form(UPDATE)
        assert (again.values["labels"], again.values["days"]) == ("env=prod", "30")
        assert again.values["san"] == "www.example.com\nshop.example.com"
        assert (await admin.submit(again)).status == 303
        await api.settle()
        record = api.services.certificates.actions.get_metadata(EXAMPLE)
        assert (record.labels, record.san, record.days) == ("env=prod", "www.example.com,shop.example.com", 30)


@pytest.mark.exhaustive
async def test_renewal_or_identical_change_is_no_conflict() -> None:
    async with open_with_certificate(labels="env=test") as (api, _):
        alice, admin = await owner(api), await administrator(api)
        first, second = await form_on(alice, UPDATE), await form_on(admin, UPDATE)
        await api.services.certificates.actions.renew(EXAMPLE, "test")
        assert (await alice.submit(first, labels="env=prod")).status == 303
        assert (await admin.submit(second, labels="env=prod")).status == 303
        # Input from before a validation error also counts in the next attempt.
        third = await form_on(alice, UPDATE)
        error_page = await alice.submit(third, days="-1")
        assert (await admin.submit(await form_on(admin, UPDATE), labels="env=dev")).status == 303
        assert (await alice.submit(error_page.form(UPDATE), days="")).status == 412


@pytest.mark.exhaustive
async def test_removal_is_refused_if_certificate_changed_since_confirmation_page() -> None:
    async with open_with_certificate() as (api, _):
        admin = await administrator(api)
        for page in ("certificate-revoke", "certificate-delete"):
            form = await form_on(admin, page)
            await api.services.certificates.actions.renew(EXAMPLE, "test")
            values = {"confirm": "example.com", "reason": "superseded"}
            reply = await admin.submit(form, **values)
            assert (reply.status, "Serial number: was" in reply.said) == (412, True)
            assert api.harness.ca.revoked == []
        assert (await admin.submit(reply.form("certificate-delete"), **values)).status == 303
        await trio.testing.wait_all_tasks_blocked()
        assert api.services.certificates.actions.list(ALL_CERTIFICATES) == []


def test_any_form_can_have_a_baseline() -> None:
    old = Form({"scope": ("read", "create"), "domains": ("a.example",), "limit": ("",)})
    shown = rebase_form(old, old, None)
    check_no_concurrent_edit(shown, old)
    new = Form({"scope": ("read",), "domains": ("a.example",), "limit": ("5",)})
    typed = Form({**shown.fields, "domains": ("b.example",)})
    with pytest.raises(EditConflict) as caught:
        check_no_concurrent_edit(typed, new)
    assert [(one.field, one.before, one.now) for one in caught.value.changes] == [
        ("scope", "read, create", "read"),
        ("limit", "", "5"),
    ]
    merged = rebase_form(typed, new, caught.value)
    assert (merged.get_values("scope"), merged["domains"], merged["limit"]) == (("read",), "b.example", "5")
    check_no_concurrent_edit(merged, new)
    for nonsense in ("", "x", "[]", "3", '{"a": 5}', "[" * 5000):
        check_no_concurrent_edit(Form({"basis": (nonsense,)}), new)
