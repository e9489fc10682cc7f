"""Key downloads by administrators. The access matrix covers the other principals, and all other responses."""

from __future__ import annotations

from contextlib import asynccontextmanager

import attrs
import pytest

from acme_manager.common.config.model import ApiKey, CommonConfig
from acme_manager.common.errors import StorageUnavailable
from acme_manager.domain.access.token import hash_secret
from acme_manager.domain.certificates.certificate import SERVER_OWNER
from acme_manager.server.services.access.offboarding.access_history import read_access_history
from acme_manager.server.services.certificate_store.versions import CertificateVersionStore
from acme_manager.server.services.certificates.new_certificates import SERVER_CALLER
from tests.fakes.offline_ca import CA_BUNDLE, sign_csr
from tests.unit.server.api.audit.helpers import entries, open_audited
from tests.unit.server.api.harness import ADMIN
from tests.unit.server.formats.old_writers import without_audit_fields
from tests.unit.server.services.certificates.helpers import csr_for
from tests.unit.server.services.features.imports.buyer import OWN_CSR, OWN_KEY, Buyer
from tests.unit.server.services.harness import ALICE, certificate_params
from tests.unit.server.web.access.helpers import configure_common
from tests.unit.server.web.browser import administrator

pytestmark = pytest.mark.exhaustive

CERTIFICATE = {"issuer": "test", "domain": "example.com"}
PAGE = "certificate?owner=alice&issuer=test&domain=example.com"
KEY = "/api/v1/certificates/key?owner=alice"
BEN = {"X-API-Key": "the key of Ben"}


@asynccontextmanager
async def open_site():
    async with open_audited() as api:
        configure_common(
            api.services,
            admin_key_downloads=True,
            api_keys=(ApiKey(hash=hash_secret(BEN["X-API-Key"]), purpose="Ben"),),
        )
        yield api, await api.harness.certificates.request(ALICE, certificate_params())


async def try_every_download(api, owner, certificate):
    """Return the statuses of the administrator's downloads in the API and the web UI."""
    browser = await administrator(api)
    form_token = (await browser.get("certificates")).form("logout").values["form_token"]
    statuses = set()
    for kind, body in (("key", certificate), ("pkcs12", certificate | {"password": "secret"})):
        response = await api.client.post(f"/api/v1/certificates/{kind}?owner={owner}", json=body, headers=ADMIN)
        page = await browser.post(f"certificate-{kind}", body | {"owner": owner, "form_token": form_token})
        statuses |= {response.status_code, page.status}
    return statuses


async def test_menu_offers_the_key_or_names_the_setting():
    async with open_site() as (api, stored):
        browser = await administrator(api)
        assert (
            await browser.submit(
                (await browser.get(PAGE.replace("certificate?", "certificate-key?"))).form("certificate-key")
            )
        ).body == stored.private_key
        configure_common(api.services, admin_key_downloads=CommonConfig().admin_key_downloads)
        page = await browser.get(PAGE)
        assert "certificate-key?" not in page.body
        assert "set common.admin_key_downloads: true in config.yml" in page.id("download-menu").text
        assert await try_every_download(api, "alice", CERTIFICATE) == {403}


async def test_download_has_one_audit_entry_and_is_listed_for_offboarding():
    async with open_site() as (api, stored):
        configure_common(api.services, audit_key_reads=False)
        await api.harness.certificates.request(ALICE, certificate_params(domain="other.example"))
        response = await api.client.post(KEY, json=CERTIFICATE, headers=BEN)
        assert await response.get_data(as_text=True) == stored.private_key
        (entry,) = await entries(api, "?action=key.download")
        assert (entry["purpose"], entry["owner"], entry["serial"]) == ("Ben", "alice", stored.certificate.serial)
        response = await api.client.get("/api/v1/access-review?api_key=Ben", headers=ADMIN)
        assert (await response.get_json())["downloadable_keys"]["ids"] == [stored.certificate.key]


async def administer(api, method, path, body=None):
    response = await api.client.open(f"/api/v1{path}", method=method, json=body or {}, headers=ADMIN)
    assert response.status_code < 300, await response.get_data()
    return await response.get_json()


async def list_keys_of_ben(api):
    """Return the IDs of the existing and of the deleted certificates in Ben's review."""
    review = await administer(api, "GET", "/access-review?api_key=Ben")
    return review["downloadable_keys"]["ids"], review["deleted_certificates"]["ids"]


@pytest.mark.parametrize("has_csr", [False, True])
async def test_review_tells_a_deleted_certificate_from_its_successor(has_csr):
    async with open_site() as (api, stored):
        key = stored.certificate.key
        await api.client.post(KEY, json=CERTIFICATE, headers=BEN)
        await administer(api, "DELETE", "/certificate/test/example.com?owner=alice")
        await api.harness.certificates.request(ALICE, certificate_params(csr=csr_for("example.com") if has_csr else ""))
        assert await list_keys_of_ben(api) == ([], [key])
        if not has_csr:  # a certificate with a CSR can't be renamed
            await administer(api, "POST", "/certificate/rename", {"id": key, "new_id": "alice/successor"})
            assert await list_keys_of_ben(api) == ([], [key])
        await administer(api, "POST", "/certificate/restore?owner=alice", CERTIFICATE | {"new_name": "restored"})
        assert await list_keys_of_ben(api) == (["alice/restored"], [])


async def test_review_lists_each_deleted_certificate_of_one_id():
    async with open_site() as (api, stored):
        for _ in range(2):
            await api.client.post(KEY, json=CERTIFICATE, headers=BEN)
            await administer(api, "DELETE", "/certificate/test/example.com?owner=alice")
            await api.harness.certificates.request(ALICE, certificate_params())
        assert await list_keys_of_ben(api) == ([], [stored.certificate.key] * 2)


@pytest.mark.parametrize("next_key", ["reused", "generated", "csr"])
async def test_review_follows_a_download_through_new_versions_and_ids(next_key):
    async with open_site() as (api, stored):
        key = stored.certificate.key
        await api.client.post(KEY, json=CERTIFICATE, headers=BEN)
        edit = CERTIFICATE | {"san": "www.example.com", "reuse_key": next_key == "reused"}
        if next_key == "csr":
            edit = CERTIFICATE | {"csr": csr_for("example.com"), "allow_in_use": True}
        assert (await administer(api, "PUT", "/certificate?owner=alice", edit))["serial"] != stored.certificate.serial
        assert await list_keys_of_ben(api) == ([key], [])
        await administer(api, "PUT", "/team/news")
        await administer(api, "POST", "/operations/transfer", {"names": ["example.com"], "to": "news"})
        await api.harness.certificates.request(ALICE, certificate_params())
        assert await list_keys_of_ben(api) == (["news/test/example.com"], [])
        await administer(api, "DELETE", "/certificate/test/example.com?owner=news")
        assert await list_keys_of_ben(api) == ([], ["news/test/example.com"])


async def import_shared_key(api, owner, name):
    await Buyer(api, api.token(username=owner)).upload(
        sign_csr(OWN_CSR), CA_BUNDLE, OWN_KEY, name=name, accept_warnings=True
    )


async def test_review_and_key_replacement_name_other_certificates_with_the_key():
    async with open_site() as (api, _):
        await import_shared_key(api, "alice", "old")
        await api.client.post(KEY, json={"name": "old"}, headers=BEN)
        await import_shared_key(api, "news", "new")
        impact = await administer(api, "POST", "/impact", {"action": "replace", "certificates": ["alice/old"]})
        assert "same key: news/new" in str(impact)
        await administer(api, "DELETE", "/certificate/old?owner=alice")
        assert await list_keys_of_ben(api) == (["news/new"], ["alice/old"])
        await administer(api, "DELETE", "/certificate/new?owner=news")
        assert await list_keys_of_ben(api) == ([], ["alice/old", "news/new"])
        request = {"name": "csr", "issuer": "test", "domain": "shop.example.com", "san": "www.example.com"}
        await administer(api, "POST", "/certificate?owner=alice", request | {"csr": OWN_CSR})
        assert await list_keys_of_ben(api) == (["alice/csr"], ["alice/old", "news/new"])


async def test_imported_certificate_is_listed_while_its_earlier_version_is_valid():
    async with open_site() as (api, _):
        await import_shared_key(api, "alice", "shop")
        await api.client.post(KEY, json={"name": "shop"}, headers=BEN)
        await Buyer(api, api.token()).buy(accept_warnings=True)
        assert await list_keys_of_ben(api) == (["alice/shop"], [])


@pytest.mark.parametrize("is_old_format", [False, True])
async def test_replaced_and_revoked_key_is_listed_only_for_an_entry_without_the_key(is_old_format):
    async with open_site() as (api, stored):
        with without_audit_fields(["key_sha256"] if is_old_format else []):
            await api.client.post(KEY, json=CERTIFICATE, headers=BEN)
        edit = CERTIFICATE | {"san": "www.example.com", "revoke": True}
        await administer(api, "PUT", "/certificate?owner=alice", edit)
        assert await list_keys_of_ben(api) == ([stored.certificate.key] if is_old_format else [], [])


async def test_review_that_cannot_compare_keys_warns_and_lists_the_downloaded_certificate(monkeypatch):
    async def fail(*_):
        raise StorageUnavailable("storage is down")

    async with open_site() as (api, stored):
        await api.client.post(KEY, json=CERTIFICATE, headers=BEN)
        monkeypatch.setattr(CertificateVersionStore, "read_newest", fail)
        review = await administer(api, "GET", "/access-review?api_key=Ben")
        assert (review["downloadable_keys"]["ids"], review["key_search_complete"]) == ([stored.certificate.key], False)
        page = await (await administrator(api)).get("user-offboard?api_key=Ben")
        assert "Not all keys were compared" in page.text


@pytest.mark.parametrize("way", ["download", "read", "renewal"])
async def test_key_that_a_token_has_obtained_stays_listed_after_the_token_is_narrowed(way):
    async with open_site() as (api, stored):
        settings = {"username": "alice", "scope": ["read", "update"]}
        token = await (await api.client.post("/api/v1/token", json=settings, headers=BEN)).get_json()
        headers = {"Authorization": f"Bearer {token['token']}"}
        if way == "read":
            response = await api.client.get("/api/v1/certificate/test/example.com", headers=headers)
        else:
            path = KEY if way == "download" else "/api/v1/certificate/renew"
            response = await api.client.post(path, json=CERTIFICATE, headers=headers)
        assert "PRIVATE KEY" in await response.get_data(as_text=True)
        await administer(api, "PUT", "/token", settings | {"id": token["id"], "scope": ["create"], "keep_secret": True})
        assert await list_keys_of_ben(api) == ([stored.certificate.key], [])
        history = await read_access_history(api.services.audit)
        assert all(download.key_hash for download in history.iter_downloads([token["id"]]))


async def test_refused_rename_names_the_own_certificate():
    async with open_site() as (api, _):
        await api.harness.certificates.request(
            SERVER_CALLER, certificate_params(name="api.tls", csr=csr_for("example.com"))
        )
        rename = {"id": f"{SERVER_OWNER}/api.tls", "new_id": f"{SERVER_OWNER}/other"}
        response = await api.client.post("/api/v1/certificate/rename", json=rename, headers=ADMIN)
        assert "the server's own TLS certificate" in (await response.get_json())["detail"]


async def test_download_that_an_earlier_release_has_logged_is_found_by_id(monkeypatch):
    def as_old_entry(entry):
        return attrs.evolve(entry, object_kind="", object_uid="", sha256="", key_sha256="")

    monkeypatch.setattr("acme_manager.server.services.audit.stored_entries.convert_audit_entry", as_old_entry)
    async with open_site() as (api, stored):
        await api.client.post(KEY, json=CERTIFICATE, headers=BEN)
        assert await list_keys_of_ben(api) == ([stored.certificate.key], [])


async def test_no_key_is_sent_before_its_audit_entry_is_stored(monkeypatch):
    async def fail():
        raise StorageUnavailable("storage accepts no writes")

    async with open_site() as (api, _):
        await administrator(api)
        monkeypatch.setattr(api.services.audit.write_ahead, "save", fail)
        assert await try_every_download(api, "alice", CERTIFICATE) == {503}


@pytest.mark.parametrize(("change", "status"), [({"api_keys": ()}, 401), ({"admin_key_downloads": False}, 403)])
async def test_permission_that_ends_during_a_download_yields_no_key(monkeypatch, change, status):
    async with open_site() as (api, _):

        async def end_permission():
            configure_common(api.services, **change)

        monkeypatch.setattr(api.services.audit.write_ahead, "save", end_permission)
        assert (await api.client.post(KEY, json=CERTIFICATE, headers=BEN)).status_code == status


async def test_own_key_stays_on_the_server():
    own = {"name": "acme.example.com"}
    async with open_site() as (api, _):
        await api.harness.certificates.request(SERVER_CALLER, certificate_params(domain=own["name"], **own))
        assert await try_every_download(api, SERVER_OWNER, own) == {403}
        # With another domain, the certificate would no longer count as the server's, and could be transferred.
        edit = own | {"issuer": "test", "domain": "other.example", "reuse_key": True}
        response = await api.client.put(f"/api/v1/certificate?owner={SERVER_OWNER}", json=edit, headers=ADMIN)
        assert response.status_code == 400
        assert "acme_server.url" in (await response.get_json())["detail"]


@pytest.mark.parametrize(("role", "status", "listed_keys"), [("administrator", 200, 1), ("viewer", 403, 0)])
async def test_invited_user_gets_keys_only_as_an_administrator(role, status, listed_keys):
    async with open_site() as (api, _):
        invitation = await api.client.post("/api/v1/users", json={"name": "Anna", "role": role}, headers=ADMIN)
        code = (await invitation.get_json())["link"].partition("code=")[2]
        accepted = await api.client.post("/api/v1/users/accept", json={"code": code})
        anna = {"X-API-Key": (await accepted.get_json())["api_key"]}
        assert (await api.client.post(KEY, json=CERTIFICATE, headers=anna)).status_code == status
        review = await api.client.get("/api/v1/access-review?api_key=Anna", headers=ADMIN)
        assert (await review.get_json())["downloadable_keys"]["total"] == listed_keys
