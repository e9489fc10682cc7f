"""Restoring a deleted certificate from the pages that mention the deletion."""

from __future__ import annotations

import pytest

from acme_manager.common.errors import StorageUnavailable
from acme_manager.domain.access.token import Scope
from acme_manager.domain.certificates.certificate import CertificateId
from tests.unit.server.api.audit.helpers import audited
from tests.unit.server.services.harness import ALICE, certificate_params
from tests.unit.server.web.browser import administrator, owner
from tests.unit.server.web.certificates.sample_certificate import (
    EXAMPLE,
    EXAMPLE_FIELDS,
    EXAMPLE_QUERY,
    form_on,
    open_with_certificate,
)

pytestmark = pytest.mark.exhaustive


async def test_deletion_is_undone_from_flash_message_audit_log_and_certificate_url() -> None:
    async with open_with_certificate() as (api, first), audited(api):
        admin = await administrator(api)
        ways = "message", "list", "audit log", "address"
        for way in ways:
            deleted = await admin.submit(await form_on(admin, "certificate-delete"), confirm="example.com")
            if way == "message":
                page = await admin.follow(deleted)
            elif way == "list":
                links = (await admin.follow(deleted)).root.all("a")
                page = await admin.get(next(link["href"] for link in links if link.text == "View all deleted"))
                assert "API key" in page.id("deleted-list").text
            elif way == "audit log":
                link = next(link for link in (await admin.get("audit")).root.all("a") if link.text == "Restore…")
                page = await admin.get(link["href"])
            else:
                page = await admin.get(f"certificate?{EXAMPLE_QUERY}")
                assert "Deleted by API key" in page.said
            back = await admin.submit(page.form("certificate-restore"))
            assert back.goes_to == f"certificate?{EXAMPLE_QUERY}&said=restored"
            assert (await api.services.certificates.actions.get(EXAMPLE)).cert == first.cert
            assert "Restore…" not in (await admin.get("audit")).text
        assert "Restored a deleted certificate" in (await admin.get("audit")).text


async def test_deletion_is_shown_without_delete_scope_but_not_to_other_owners() -> None:
    async with open_with_certificate() as (api, _):
        await api.services.certificates.deletion.delete(EXAMPLE, revoke=False)
        reader = await owner(api, Scope.READ)
        page = await reader.get(f"certificate?{EXAMPLE_QUERY}")
        assert ("Deleted" in page.said, page.has_form("certificate-restore")) == (True, False)
        token = page.root.all("input", name="form_token")[0]["value"]
        assert (await reader.post("certificate-restore", {**EXAMPLE_FIELDS, "form_token": token})).status == 403
        bob = await owner(api, username="bob")
        assert (await bob.get(f"certificate?{EXAMPLE_QUERY}")).status == 404
        token = (await bob.get()).root.all("input", name="form_token")[0]["value"]
        assert (await bob.post("certificate-restore", {**EXAMPLE_FIELDS, "form_token": token})).status == 404


async def test_deleted_certificate_page_reports_storage_outage() -> None:
    async with open_with_certificate() as (api, _):
        admin = await administrator(api)
        await api.services.certificates.deletion.delete(EXAMPLE, revoke=False)
        api.harness.storage.down = StorageUnavailable("Vault is sealed")
        page = await admin.get(f"certificate?{EXAMPLE_QUERY}")
        assert "whether this certificate can be restored" in page.said
        assert "Vault is sealed" in page.said
        forgotten = await admin.get(f"certificate?{EXAMPLE_QUERY.replace('example.com', 'other.example.com')}")
        assert (forgotten.status, "Vault is sealed" in forgotten.said) == (503, True)


async def test_revoked_certificate_cannot_be_restored() -> None:
    async with open_with_certificate() as (api, _):
        await api.services.certificates.deletion.delete(EXAMPLE, revoke=True)
        page = await (await administrator(api)).get(f"certificate?{EXAMPLE_QUERY}")
        assert not page.has_form("certificate-restore")


async def test_list_and_search_without_matches_lead_to_the_deletion() -> None:
    async with open_with_certificate() as (api, _), audited(api):
        admin = await administrator(api)
        await admin.submit(await form_on(admin, "certificate-delete"), confirm="example.com")
        for address, text, is_found in (
            ("certificates", "Deleted certificates", True),
            ("certificates?q=example.com", "Search deleted certificates", True),
            ("certificates?q=other.example", "Search deleted certificates", False),
        ):
            (link,) = (link for link in (await admin.get(address)).root.all("a") if link.text == text)
            assert (await admin.get(link["href"])).has_form("certificate-restore") == is_found


async def test_search_for_deleted_certificates_finds_a_revoked_certificate() -> None:
    async with open_with_certificate() as (api, _), audited(api):
        admin = await administrator(api)
        await admin.submit(await form_on(admin, "certificate-revoke"), confirm="example.com", reason="superseded")
        await api.settle()
        links = (await admin.get("certificates?q=example.com")).root.all("a")
        (link,) = (link for link in links if link.text == "Search deleted certificates")
        page = await admin.get(link["href"])
        assert "The certificate was revoked." in page.id("deleted-list").text
        assert not page.has_form("certificate-restore")


async def test_stale_buttons_restore_only_the_certificate_that_was_shown() -> None:
    async with open_with_certificate() as (api, first), audited(api):
        admin = await administrator(api)
        deleted = await admin.submit(await form_on(admin, "certificate-delete"), confirm="example.com")
        pages = [
            await admin.follow(deleted),
            await admin.get("certificates-deleted"),
            await admin.get(f"certificate?{EXAMPLE_QUERY}"),
        ]
        for page in pages:
            await api.services.certificates.actions.request(ALICE, certificate_params())
            refusal = await admin.submit(page.form("certificate-restore"))
            assert (refusal.status, "under a new name" in refusal.text) == (409, True)
            await api.services.certificates.deletion.delete(EXAMPLE, revoke=False)
            await admin.submit(page.form("certificate-restore"))
            assert (await api.services.certificates.actions.get(EXAMPLE)).cert == first.cert
            assert (await admin.submit(page.form("certificate-restore"))).status == 404
            await api.services.certificates.deletion.delete(EXAMPLE, revoke=False)


async def test_list_restores_under_a_new_name_if_the_id_is_taken() -> None:
    async with open_with_certificate() as (api, first), audited(api):
        admin = await administrator(api)
        await api.services.certificates.deletion.delete(EXAMPLE, revoke=False)
        second = await api.services.certificates.actions.request(ALICE, certificate_params())
        await api.services.certificates.actions.request(ALICE, certificate_params(name="taken", domain="b.example.com"))
        page = await admin.get("certificates-deleted")
        for name, status in (("a/b", 400), ("taken", 409)):
            page = await admin.submit(page.form("certificate-restore"), new_name=name)
            assert (page.status, page.form("certificate-restore").values["new_name"]) == (status, name)
            assert "parameter" not in page.root.one("div", role="alert").text
        await admin.submit(page.form("certificate-restore"), new_name="old")
        assert (await api.services.certificates.actions.get(CertificateId("alice", name="old"))).cert == first.cert
        assert (await api.services.certificates.actions.get(EXAMPLE)).cert == second.cert
