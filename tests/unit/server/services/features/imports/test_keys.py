"""An import finds its key by the public key, and never gets the key of another certificate."""

from datetime import timedelta

import pytest

from acme_manager.domain.access.token import Scope
from tests.fakes.dns import MemoryLookup
from tests.fakes.offline_ca import CA_BUNDLE, sign_csr
from tests.unit.server.services.backup.helpers import create_backup_bytes, restore
from tests.unit.server.services.features.imports.buyer import NAMES, OWN_CSR, OWN_KEY, Buyer, open_buyer
from tests.unit.server.services.harness import NOW

DAY = timedelta(days=1)
BLOG = "blog.example.com"


async def buy_and_keep_files(buyer: Buyer, **signing) -> tuple[str, bytes, str]:
    """Return the CSR, the leaf and the private key of a new version."""
    csr = await buyer.get_csr(**NAMES)
    leaf = sign_csr(csr, **signing)
    await buyer.upload(leaf, CA_BUNDLE)
    buyer.api.services.clock.at += DAY
    return csr, leaf, (await buyer.fetch())["private_key"]


async def import_wrong_files(buyer: Buyer) -> None:
    await buyer.upload(sign_csr(OWN_CSR, names=[BLOG]), CA_BUNDLE, OWN_KEY, accept_warnings=True)


async def automate_and_renew(buyer: Buyer) -> None:
    await buyer.send("POST", "certificate/automate", name="shop", issuer="test")
    await buyer.send("POST", "certificate/renew", name="shop")


async def renew_delete_and_restore(buyer: Buyer) -> None:
    await buyer.buy()
    await buyer.send("DELETE", "certificate/shop", 204)
    await buyer.send("POST", "certificate/restore", name="shop")


async def assert_key_is_missing(buyer: Buyer, leaf: bytes, **fields) -> str:
    for preview in (True, False):
        problem = await buyer.upload(leaf, CA_BUNDLE, status=400, accept_warnings=True, preview=preview, **fields)
        assert "the private key is missing" in problem["detail"]
    return problem["detail"]


@pytest.mark.exhaustive
@pytest.mark.parametrize("change", [import_wrong_files, Buyer.buy, automate_and_renew, renew_delete_and_restore])
async def test_importing_the_earlier_file_undoes_a_change(change):
    async with open_buyer(lookup=MemoryLookup({})) as buyer:
        _, leaf, key = await buy_and_keep_files(buyer)
        await change(buyer)
        assert (await buyer.fetch())["private_key"] != key
        result = await buyer.upload(leaf, CA_BUNDLE, accept_warnings=True)
        assert "PRIVATE" not in str(result)
        expected = {"cert": leaf.decode(), "private_key": key, "imported": True, **NAMES}
        assert (await buyer.fetch()).items() >= expected.items()


@pytest.mark.exhaustive
async def test_new_certificate_for_the_csr_of_an_expired_version_finds_its_key():
    async with open_buyer() as buyer:
        csr, _, key = await buy_and_keep_files(buyer, end=NOW + 2 * DAY)
        await buyer.buy()
        buyer.api.services.clock.at += 2 * DAY
        await buyer.buy()
        await buyer.upload(sign_csr(csr))
        assert (await buyer.fetch())["private_key"] == key


async def test_earlier_key_of_a_host_stays_on_the_host():
    async with open_buyer() as buyer:
        host_csr = await buyer.get_csr(name="other", **NAMES)
        await buyer.send("POST", "certificate", 503, name="shop", issuer="imported", csr=host_csr, **NAMES)
        leaf = sign_csr(host_csr)
        await buyer.upload(leaf, CA_BUNDLE)
        before = await buyer.fetch()
        await import_wrong_files(buyer)
        assert "a host that still has the key" in str((await buyer.upload(leaf, accept_warnings=True))["warnings"])
        after = await buyer.fetch()
        assert (after["csr"], after.get("private_key")) == (before["csr"], None)


@pytest.mark.exhaustive
async def test_keys_are_not_found_for_another_owner_or_name():
    async with open_buyer() as buyer:
        _, earlier, _ = await buy_and_keep_files(buyer)
        _, current, _ = await buy_and_keep_files(buyer)
        pending = sign_csr(await buyer.get_csr())
        bob = Buyer(buyer.api, buyer.api.token(username="bob"))
        await bob.buy()
        await buyer.upload(sign_csr(await buyer.get_csr(name="other", **NAMES)), CA_BUNDLE, name="other")
        for leaf in (earlier, current, pending):
            for caller, name in ((bob, "shop"), (bob, ""), (buyer, "other"), (buyer, "new")):
                assert "alice/shop" not in await assert_key_is_missing(caller, leaf, name=name)


@pytest.mark.exhaustive
@pytest.mark.parametrize("limits_reading", [False, True])
async def test_restricted_token_gets_no_key_that_was_made_for_other_names(limits_reading):
    async with open_buyer() as buyer:
        csr, _, _ = await buy_and_keep_files(buyer)
        await import_wrong_files(buyer)
        pending_csr = await buyer.get_csr(name="secret", **NAMES)
        scopes = (Scope.CREATE, Scope.READ, Scope.UPDATE)
        limited = Buyer(buyer.api, buyer.api.token(*scopes, domains=(BLOG,), limits_reading=limits_reading))
        await assert_key_is_missing(limited, sign_csr(csr, names=[BLOG]))
        assert "secret" not in await assert_key_is_missing(limited, sign_csr(pending_csr, names=[BLOG]), name="")


@pytest.mark.exhaustive
async def test_recreated_name_gets_no_key_of_the_deleted_certificate_even_after_a_restore():
    async with open_buyer() as buyer:
        deleted_leaves = [(await buy_and_keep_files(buyer))[1] for _ in range(2)]
        await buyer.send("DELETE", "certificate/shop", 204)
        for leaf in deleted_leaves:
            await assert_key_is_missing(buyer, leaf)
        _, own_leaf, own_key = await buy_and_keep_files(buyer)
        await buyer.buy()
        for leaf in deleted_leaves:
            await assert_key_is_missing(buyer, leaf)

        deps = buyer.api.harness.base
        prefixes = {"certificate_prefix": deps.certificate_prefix, "token_prefix": deps.token_prefix}
        backup = await create_backup_bytes(buyer.api.harness.storage, prefixes)
        await restore(backup, buyer.api.harness.storage, prefixes, replacing=True)
        for leaf in deleted_leaves:
            await assert_key_is_missing(buyer, leaf)
        await buyer.upload(own_leaf, accept_warnings=True)
        assert (await buyer.fetch())["private_key"] == own_key


@pytest.mark.exhaustive
async def test_copy_of_a_deleted_certificates_csr_and_leaf_does_not_lead_to_its_key():
    async with open_buyer() as buyer:
        csr, leaf, _ = await buy_and_keep_files(buyer)
        await buyer.buy()
        await buyer.send("DELETE", "certificate/shop", 204)
        await buyer.send("POST", "certificate", 503, name="shop", issuer="imported", csr=csr, **NAMES)
        await buyer.upload(leaf, CA_BUNDLE)
        await import_wrong_files(buyer)
        await buyer.upload(leaf, accept_warnings=True)
        assert "private_key" not in await buyer.fetch()


@pytest.mark.exhaustive
async def test_transfer_leaves_no_key_behind_and_takes_only_the_current_key_along():
    async with open_buyer() as buyer:
        bob = Buyer(buyer.api, buyer.api.token(username="bob"))
        _, deleted, _ = await buy_and_keep_files(bob)
        await bob.buy()
        await bob.send("DELETE", "certificate/shop", 204)
        _, earlier, _ = await buy_and_keep_files(buyer)
        _, transferred, key = await buy_and_keep_files(buyer)
        await buyer.admin.send("POST", "certificate/rename", id="alice/shop", new_id="bob/shop")
        await buyer.buy()
        await bob.buy()
        for caller, leaf in ((buyer, earlier), (buyer, transferred), (bob, earlier), (bob, deleted)):
            await assert_key_is_missing(caller, leaf)
        await bob.upload(transferred, accept_warnings=True)
        assert (await bob.fetch())["private_key"] == key


@pytest.mark.exhaustive
@pytest.mark.parametrize(("reason", "message"), [("keyCompromise", "compromised"), ("superseded", "replaces the key")])
async def test_earlier_file_does_not_undo_a_key_replacement(reason, message):
    async with open_buyer() as buyer:
        _, leaf, _ = await buy_and_keep_files(buyer)
        await buyer.send("POST", "certificate/replace-key", 202, name="shop", reason=reason)
        await buyer.buy()
        assert message in (await buyer.upload(leaf, status=400, allow_in_use=True))["detail"]


@pytest.mark.exhaustive
async def test_answer_to_one_pending_csr_needs_no_name():
    async with open_buyer() as buyer:
        await buyer.get_csr(name="other", **NAMES)
        assert (await buyer.buy(name=""))["id"] == "alice/shop"
        leaf = sign_csr(await buyer.get_csr())
        await Buyer(buyer.api, buyer.api.token(Scope.CREATE)).upload(leaf, name="", status=403)
        assert (await Buyer(buyer.api, buyer.api.token(Scope.UPDATE)).upload(leaf, name=""))["id"] == "alice/shop"
        assert [csr["name"] for csr in await buyer.send("GET", "csrs")] == ["other"]


async def test_key_of_several_csrs_needs_a_name_unless_the_unnamed_certificate_has_the_key():
    async with open_buyer() as buyer:
        for name in ("shop", "twin"):
            await buyer.send("POST", "certificate", 503, name=name, issuer="imported", csr=OWN_CSR, **NAMES)
        problem = await buyer.upload(sign_csr(OWN_CSR), CA_BUNDLE, name="", status=400)
        assert "several pending CSRs: alice/shop, alice/twin" in problem["detail"]
        for files in ((CA_BUNDLE, OWN_KEY), ()):
            assert (await buyer.upload(sign_csr(OWN_CSR), *files, name=""))["id"] == "alice/imported/shop.example.com"
