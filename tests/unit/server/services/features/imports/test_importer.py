"""Imports, CSRs and the switch to automatic renewal, through the API."""

import base64
from datetime import timedelta

import pytest
from cryptography import x509
from cryptography.x509.oid import ExtendedKeyUsageOID

from acme_manager.agent.files.install import validate_key_and_chain
from acme_manager.common.config.model import CommonConfig
from acme_manager.common.errors import IssuanceFailed
from acme_manager.domain.access.token import Scope
from acme_manager.domain.certificates.keys import extract_csr_public_key, key_to_pem
from acme_manager.server.services.certificate_store import pending_csrs
from acme_manager.server.services.certificate_store.versions import RevokedSerials
from acme_manager.server.services.collections.batch import write_batch
from tests.fakes.ca import MemoryCa
from tests.fakes.dns import MemoryLookup
from tests.fakes.hierarchy import make_ca, to_pem
from tests.fakes.offline_ca import CA_BUNDLE, EXPIRY, INTERMEDIATE, ROOT, sign_csr
from tests.integration.site import csr_for
from tests.unit.server.api.audit.helpers import audited, entries
from tests.unit.server.services.backup.helpers import create_backup_bytes, restore
from tests.unit.server.services.features.imports.buyer import NAMES, OWN_CSR, OWN_KEY, Buyer, open_buyer
from tests.unit.server.services.harness import NOW
from tests.unit.server.web.browser import administrator

DAY = timedelta(days=1)
HOST_REQUEST = {"name": "shop", "issuer": "imported", **NAMES}


@pytest.mark.exhaustive
async def test_renewal_has_a_new_key_and_keeps_the_subject_the_chain_and_the_settings():
    async with open_buyer() as buyer, audited(buyer.api):
        csr = await buyer.get_csr(**NAMES, subject=r"O=Example\, Inc, C=US")
        assert await buyer.get_csr() == csr
        await buyer.upload(CA_BUNDLE, sign_csr(csr, serial=1), labels="env=prod", renewal_note="Ask Pat")
        first = await buyer.fetch()
        assert first["ca_issuer"] == to_pem(INTERMEDIATE.certificate)
        assert await buyer.send("GET", "csrs") == []

        csr = await buyer.get_csr()
        subject = x509.load_pem_x509_csr(csr.encode()).subject.rfc4514_string()
        assert subject == r"CN=shop.example.com,O=Example\, Inc,C=US"
        assert await buyer.fetch() == first
        await buyer.send("PUT", "certificate", **HOST_REQUEST, labels="env=test", bundle=True)
        result = await buyer.upload(sign_csr(csr, serial=1))
        second = await buyer.fetch()
        validate_key_and_chain(second["cert"], second["ca_issuer"], second["private_key"])
        assert second["private_key"] != first["private_key"]
        assert (second["labels"], second["renewal_note"], second["renewal_count"]) == ("env=test", "Ask Pat", 1)
        assert second["bundle"]

        log = await entries(buyer.api)
        assert [entry["serial"] for entry in log if entry["action"] == "certificate.import"] == ["1", "1"]
        assert "PRIVATE" not in str((log, result))
        assert "alice/shop" in str(await buyer.send("GET", f"search?q={second['leaf_sha256']}"))


@pytest.mark.exhaustive
async def test_mistake_changes_nothing():
    async with open_buyer() as buyer:
        await buyer.buy()
        csr = await buyer.get_csr()
        before = await buyer.fetch(), await buyer.send("GET", "csrs")
        other_ca = make_ca("Other CA", ROOT)
        expired_ca = make_ca("Old CA", ROOT, end=NOW - DAY)
        mistakes = {
            "private key is missing": [sign_csr(OWN_CSR)],
            "does not match": [sign_csr(csr), key_to_pem(ROOT.key).encode()],
            "only CA certificates": [CA_BUNDLE],
            "several certificates": [sign_csr(csr), sign_csr(csr)],
            "certificate expired": [sign_csr(csr, end=NOW - DAY)],
            "not valid before": [sign_csr(csr, start=EXPIRY - DAY)],
            "'CN=Other CA' is missing": [sign_csr(csr, ca=other_ca), CA_BUNDLE],
            "does not match the signature": [sign_csr(csr, ca=make_ca("Offline Issuing CA")), CA_BUNDLE],
            "'CN=Old CA' expired": [sign_csr(csr, ca=expired_ca), to_pem(expired_ca.certificate).encode(), CA_BUNDLE],
            "incomplete unless": [sign_csr(csr, ca=other_ca), to_pem(other_ca.certificate).encode()],
            "does not cover www.example.com": [sign_csr(csr, names=["shop.example.com"])],
            "sooner than the current": [sign_csr(csr, end=EXPIRY - DAY)],
            "no longer valid for TLS servers": [sign_csr(csr, usage=ExtendedKeyUsageOID.CLIENT_AUTH)],
        }
        for message, files in mistakes.items():
            assert message in (await buyer.upload(*files, status=400))["detail"]
        refusal = (await buyer.upload(*mistakes["certificate expired"], status=400))["detail"]
        assert [word in refusal for word in ("still valid", "clock", "intermediate")] == [True, False, False]
        shorter = sign_csr(csr, end=EXPIRY - DAY, names=["*.example.com"])
        assert len((await buyer.upload(shorter, preview=True))["warnings"]) == 1
        assert (await buyer.fetch(), await buyer.send("GET", "csrs")) == before
        assert (await buyer.upload(shorter, accept_warnings=True))["names"] == ["*.example.com"]


@pytest.mark.exhaustive
async def test_certificate_that_clients_reject_needs_more_than_accepted_warnings():
    async with open_buyer() as buyer:
        good_leaf = sign_csr(OWN_CSR)
        await buyer.upload(good_leaf, CA_BUNDLE, OWN_KEY)
        buyer.install_on_host("web9")
        for defect, hides_root in (
            ({"end": NOW - DAY}, False),
            ({"start": EXPIRY - DAY}, False),
            ({"ca": make_ca("Other CA", ROOT)}, True),
            ({"ca": make_ca("Offline Issuing CA")}, False),
        ):
            files = (sign_csr(OWN_CSR, **defect), CA_BUNDLE)
            for preview in (True, False):
                problem = await buyer.upload(*files, status=400, accept_warnings=True, preview=preview)
                assert "allow_in_use" in problem["detail"]
            assert (await buyer.upload(*files, allow_in_use=True))["impact"]["in_use"]
            assert (await buyer.fetch())["cert"] == files[0].decode()
            undone = await buyer.upload(good_leaf, CA_BUNDLE, accept_warnings=True, allow_in_use=hides_root)
            assert undone["impact"]["in_use"] == hides_root


async def test_cross_signed_root_is_served_and_a_repeated_import_is_no_renewal():
    async with open_buyer() as buyer:
        leaf = sign_csr(OWN_CSR)
        await buyer.upload(OWN_KEY, CA_BUNDLE, leaf)
        cross_signed = make_ca("Offline Root", make_ca("Older Root"), key=ROOT.key).certificate
        await buyer.upload(to_pem(cross_signed).encode(), CA_BUNDLE, leaf)
        stored = await buyer.fetch()
        assert stored["ca_issuer"] == to_pem(INTERMEDIATE.certificate, cross_signed)
        assert "renewal_count" not in stored


async def test_all_cross_certificates_are_served_in_order_and_without_a_cycle():
    async with open_buyer() as buyer:
        older_root = make_ca("Older Root", make_ca("Oldest Root"))
        cross_signed = make_ca("Offline Root", older_root, key=ROOT.key).certificate
        reverse = make_ca("Older Root", ROOT, key=older_root.key).certificate
        cross_certificates = to_pem(reverse, older_root.certificate, cross_signed).encode()
        await buyer.upload(OWN_KEY, cross_certificates, CA_BUNDLE, sign_csr(OWN_CSR))
        stored = await buyer.fetch()
        assert stored["ca_issuer"] == to_pem(INTERMEDIATE.certificate, cross_signed, older_root.certificate)


@pytest.mark.exhaustive
async def test_client_certificate_without_a_domain_can_be_renewed_deleted_and_restored():
    async with open_buyer() as buyer:
        await buyer.get_csr(domain="partner-17", subject="CN=Partner 17")
        for _ in range(2):
            leaf = sign_csr(await buyer.get_csr(), names=[], usage=ExtendedKeyUsageOID.CLIENT_AUTH)
            assert (await buyer.upload(leaf, CA_BUNDLE))["names"] == ["partner-17"]
            buyer.install_on_host("web9")
        assert len((await buyer.send("GET", "certificates/details?name=shop"))["versions"]) == 2
        stored = await buyer.fetch()
        assert "at the CA that issued it" in (await buyer.send("DELETE", "certificate/shop?revoke=true", 400))["detail"]
        await buyer.send("DELETE", "certificate/shop", 204)
        assert (await buyer.send("POST", "certificate/restore", name="shop"))["private_key"] == stored["private_key"]


@pytest.mark.exhaustive
async def test_key_of_a_pending_csr_is_only_lost_by_cancellation(monkeypatch):
    monkeypatch.setattr(pending_csrs, "MAX_PENDING_CSRS_PER_OWNER", 1)
    async with open_buyer() as buyer:
        await buyer.buy()
        csr = await buyer.get_csr()
        extended = await buyer.get_csr(san="more.example.com")
        assert extract_csr_public_key(extended.encode()) == extract_csr_public_key(csr.encode())
        await buyer.send("POST", "csrs", 409, name="shop", key_type="ec384")
        await buyer.send("POST", "csrs", 409, name="second", **NAMES)
        await buyer.send("PUT", "certificate", 409, **HOST_REQUEST, csr=OWN_CSR)
        await buyer.admin.send("POST", "certificate/rename", 409, id="alice/shop", new_id="alice/store")
        await buyer.send("POST", "csrs/cancel", 204, name="shop")
        await buyer.upload(sign_csr(csr), status=400)


@pytest.mark.exhaustive
async def test_certificate_for_a_pending_csr_can_be_imported_after_a_restore():
    async with open_buyer() as buyer:
        csr = await buyer.get_csr(**NAMES)
        deps = buyer.api.harness.base
        prefixes = {"certificate_prefix": deps.certificate_prefix, "token_prefix": deps.token_prefix}
        backup = await create_backup_bytes(buyer.api.harness.storage, prefixes)
    async with open_buyer() as buyer:
        await restore(backup, buyer.api.harness.storage, prefixes, replacing=True)
        await buyer.upload(sign_csr(csr), CA_BUNDLE)


async def test_record_keeps_the_settings_that_the_host_has_requested():
    async with open_buyer() as buyer, audited(buyer.api):
        request = {**HOST_REQUEST, "csr": base64.b64encode(OWN_CSR.encode()).decode(), "days": 90}
        for _ in range(2):
            assert (await buyer.send("POST", "certificate", 503, **request))["type"] == "/problems/order-under-way"
            buyer.api.services.clock.at += DAY
        assert [entry.get("count", 1) for entry in await entries(buyer.api)] == [1]
        await buyer.send("POST", "certificate", 409, **HOST_REQUEST, csr=csr_for(*NAMES.values()))
        assert await buyer.get_csr() == OWN_CSR
        await buyer.upload(sign_csr(OWN_CSR, names=["shop.example.com"]), CA_BUNDLE, accept_warnings=True, status=400)
        await buyer.upload(sign_csr(OWN_CSR, names=["example.com", *NAMES.values()]), CA_BUNDLE)
        stored = await buyer.fetch()
        assert stored.items() >= request.items()
        assert "private_key" not in stored


@pytest.mark.exhaustive
async def test_caller_must_be_allowed_to_hold_every_name():
    async with open_buyer() as buyer:
        api = buyer.api
        csr = await buyer.get_csr(**NAMES)
        await buyer.admin.send("PUT", "team/pay", 204, protected_names=["pay.example.com"])
        await buyer.admin.send("PUT", "team/alice", 204, names=["*.example.com"])
        for added_name in ("example.org", "pay.example.com"):
            await buyer.upload(sign_csr(csr, names=[*NAMES.values(), added_name]), CA_BUNDLE, status=403)
        limited = Buyer(api, api.token(Scope.CREATE, Scope.READ, domains=("blog.example.com",)))
        await limited.upload(sign_csr(csr, names=["blog.example.com"]), CA_BUNDLE, accept_warnings=True, status=403)
        await Buyer(api, api.token(Scope.CREATE, issuers=("test",))).upload(sign_csr(csr), CA_BUNDLE, status=403)
        await Buyer(api, api.token(Scope.UPDATE)).upload(sign_csr(csr), CA_BUNDLE, status=403)
        await buyer.upload(sign_csr(csr), CA_BUNDLE)
        await Buyer(api, api.token(Scope.CREATE)).upload(sign_csr(csr), status=403)


@pytest.mark.exhaustive
async def test_switch_needs_the_rights_for_the_new_issuer_and_a_successful_order(monkeypatch):
    async def refuse(_step):
        raise IssuanceFailed("the CA refuses")

    async with open_buyer(lookup=MemoryLookup({})) as buyer:
        await buyer.buy(renewal_note="Ask Pat")
        imported = await buyer.fetch()
        await buyer.send("POST", "certificate/renew", 400, name="shop")
        await buyer.admin.send("PUT", "team/alice", 204, issuers=["imported"])
        await buyer.send("POST", "certificate/automate", 403, name="shop", issuer="test")
        await buyer.admin.send("PUT", "team/alice", 204, issuers=["imported", "test"])
        with monkeypatch.context() as broken:
            broken.setattr(buyer.api.harness.ca, "_before", refuse)
            await buyer.send("POST", "certificate/automate", 500, name="shop", issuer="test")
        assert await buyer.fetch() == imported

        await buyer.send("POST", "certificate/automate", name="shop", issuer="test")
        renewed = await buyer.send("POST", "certificate/renew", name="shop")
        assert (renewed["issuer"], renewed["issued_by"]) == ("imported", "test")
        assert renewed.keys().isdisjoint({"imported", "renewal_note"})
        assert "automatic renewal by the issuer 'test' stops" in (await buyer.buy(status=400))["detail"]

        await buyer.send("POST", "certificate/revoke-earlier", 204, name="shop")
        versions = (await buyer.send("GET", "certificates/details?name=shop"))["versions"]
        assert {version["serial"] for version in versions if version["valid"]} == {
            imported["serial"],
            renewed["serial"],
        }


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("kind", "options", "total", "instruction"),
    [
        ("renew", {}, 0, "skipped"),
        ("move", {"to": "test"}, 0, "select the issuer 'imported'"),
        ("replace", {"revoke": True}, 1, "import a replacement"),
        ("revoke", {}, 1, "revoke the certificate at its CA"),
    ],
)
async def test_bulk_operation_names_the_certificates_that_need_a_person(kind, options, total, instruction):
    async with open_buyer() as buyer:
        await buyer.buy()
        buyer.api.services.clock.at += DAY
        preview = await buyer.admin.send("POST", f"operations/{kind}", all=True, preview=True, **options)
        assert preview["total"] == total
        assert "need a person: alice/shop" in preview["warnings"][0]
        assert instruction in preview["unable"][0]["error"]
        if kind == "revoke":
            admin = await administrator(buyer.api)
            form = (await admin.get("operation-new?kind=revoke")).form("operation-preview")
            page = await admin.submit(form, owners="alice")
            assert instruction in page.id("imported").text
            assert "keep their key type" not in page.text


@pytest.mark.exhaustive
async def test_key_replacement_waits_for_an_import_with_another_key():
    async with open_buyer() as buyer:
        leaked_csr = await buyer.get_csr(**NAMES)
        await buyer.buy()
        leaked_key = (await buyer.fetch())["private_key"].encode()
        await buyer.send("POST", "certificate/replace-key", 202, name="shop")
        (operation,) = await buyer.admin.send("GET", "operations")
        path = f"operations/{operation['id']}"
        assert "import a replacement" in (await buyer.admin.send("GET", path))["failures"][0]["error"]
        assert (await buyer.send("GET", "certificates"))[0]["status"] == "manual_renewal"
        assert "compromised" in (await buyer.upload(sign_csr(leaked_csr), status=400))["detail"]

        assert (await buyer.buy())["previous_needs_revocation"]
        assert await buyer.admin.send("GET", "alerts?q=must+be+revoked")
        assert (await buyer.send("GET", "certificates"))[0]["status"] != "manual_renewal"
        problem = await buyer.upload(sign_csr(leaked_csr), leaked_key, status=400, allow_in_use=True)
        assert "compromised" in problem["detail"]


@pytest.mark.exhaustive
@pytest.mark.parametrize(("reason", "status"), [("keyCompromise", 400), ("superseded", 200)])
async def test_leaked_key_is_refused_before_its_replacement_is_imported(reason, status):
    files = (sign_csr(OWN_CSR), CA_BUNDLE, OWN_KEY)
    async with open_buyer() as buyer:
        await buyer.upload(*files)
        await buyer.send("POST", "certificate/replace-key", 202, name="shop", reason=reason)
        await buyer.upload(*files, name="copy", status=status)
        await buyer.send("DELETE", "certificate/shop", 204)
        await buyer.upload(*files, status=status)


@pytest.mark.exhaustive
@pytest.mark.parametrize("reason", ["keyCompromise", "superseded"])
@pytest.mark.parametrize("is_bulk", [False, True])
async def test_certificates_that_share_a_leaked_key_are_marked(reason, is_bulk):
    async with open_buyer() as buyer:
        await buyer.upload(sign_csr(OWN_CSR), CA_BUNDLE, OWN_KEY, labels="leaked=yes")
        await buyer.upload(sign_csr(OWN_CSR), CA_BUNDLE, OWN_KEY, name="twin")
        await buyer.send("POST", "certificate", 201, **NAMES, name="ordered", issuer="test", csr=OWN_CSR)
        await buyer.upload(sign_csr(await buyer.get_csr(name="other", **NAMES)), CA_BUNDLE, name="other")
        if is_bulk:
            await buyer.admin.send("POST", "operations/replace", 202, labels=["leaked=yes"], revoke=True, reason=reason)
        else:
            await buyer.send("POST", "certificate/replace-key", 202, name="shop", reason=reason)

        async def list_marked_names():
            await buyer.api.services.certificates.leaked_keys.run_once()
            return {row["name"] for row in await buyer.send("GET", "certificates") if row["status"] == "key_disclosed"}

        expected = {"twin", "ordered"} if reason == "keyCompromise" else set()
        assert await list_marked_names() == expected
        await buyer.upload(sign_csr(await buyer.get_csr(name="twin")), name="twin")
        assert await list_marked_names() == expected - {"twin"}


async def test_configured_issuer_with_the_built_in_name_keeps_working():
    async with open_buyer(fallback={"imported": MemoryCa()}) as buyer:
        await buyer.send("POST", "certificate", 201, **HOST_REQUEST)
        assert "imported" not in await buyer.send("POST", "certificate/renew", name="shop")
        await buyer.send("POST", "csrs", 409, **NAMES)


async def test_server_without_managed_keys_stores_no_key():
    async with open_buyer(common=CommonConfig(server_managed_keys=False)) as buyer:
        await buyer.send("POST", "csrs", 400, **NAMES)
        assert (
            "server_managed_keys" in (await buyer.upload(sign_csr(OWN_CSR), CA_BUNDLE, OWN_KEY, status=400))["detail"]
        )


@pytest.mark.exhaustive
async def test_token_for_imports_gets_no_new_names_from_the_renewing_issuer():
    async with open_buyer(lookup=MemoryLookup({})) as buyer:
        await buyer.buy()
        await buyer.send("POST", "certificate/automate", name="shop", issuer="test")
        edit = {**NAMES, "name": "shop", "issuer": "imported", "san": "new.example.com"}
        importer = Buyer(buyer.api, buyer.api.token(issuers=("imported",)))
        await importer.send("POST", "certificate/renew", name="shop")
        await importer.send("PUT", "certificate", 403, **edit)
        await Buyer(buyer.api, buyer.api.token(issuers=("imported", "test"))).send("PUT", "certificate", **edit)


async def test_certificate_that_the_private_ca_has_revoked_is_refused(monkeypatch):
    async with open_buyer() as buyer:
        services = buyer.api.services
        monkeypatch.setattr(services.issuers, "is_private_ca", lambda name: name == "test")
        leaf = sign_csr(await buyer.get_csr(**NAMES))
        serial = f"{x509.load_pem_x509_certificate(leaf).serial_number:x}"
        async with write_batch() as batch:
            RevokedSerials(buyer.api.harness.base).record_serial(batch, serial, "test", EXPIRY)
        problem = await buyer.upload(leaf, CA_BUNDLE, status=400, allow_in_use=True)
        assert "has revoked this certificate" in problem["detail"]


async def test_wrong_domain_names_the_certificate_whose_key_was_not_read():
    async with open_buyer() as buyer:
        other = sign_csr(await buyer.get_csr(name="mail", domain="mail.example.com"))
        problem = await buyer.upload(
            sign_csr(OWN_CSR), OWN_KEY, other, CA_BUNDLE, domain="mail.example.com", status=400
        )
        assert "No key was found for 'CN=mail.example.com'" in problem["detail"]


@pytest.mark.exhaustive
async def test_order_of_the_names_does_not_make_a_successor_a_second_certificate():
    async with open_buyer() as buyer:
        for labels in ("ab", "ba", "bc"):
            names = [f"{label}.example.com" for label in labels]
            await buyer.upload(sign_csr(OWN_CSR, names=names), CA_BUNDLE, OWN_KEY, name="")
        records = buyer.api.harness.state.certificates.records()
        assert {record.domain: record.renewal_count for record in records} == {"a.example.com": 1, "b.example.com": 0}
