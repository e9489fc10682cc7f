"""Tests which account is used when the CA, directory URL or EAB credentials of an issuer change, and change back."""

from __future__ import annotations

from datetime import timedelta
from pathlib import Path

import pytest
from josepy.b64 import b64encode
from trio.testing import MockClock

from acme_manager.common.errors import AccountRefused
from acme_manager.common.ports.issuance import PlacedOrder
from acme_manager.domain.times import to_unix_milliseconds
from acme_manager.server.issuance.account_store import (
    AccountRegistration,
    CaAccountRecord,
    account_record_to_json,
    generate_account_key,
)
from tests.fakes.storage import MemoryStorage
from tests.unit.server.issuance.ca_quirks import CaQuirks, refusal
from tests.unit.server.issuance.fake_ca import BASE, HMAC, KID, NOW, FakeCa
from tests.unit.server.issuance.harness import ACCOUNT, FixedClock, issue, open_test_issuer

OLD, NEW = ({"eab": True, "kid": kid, "hmac": b64encode(HMAC).decode()} for kid in ("old", KID))
REAL = {"ca_dir_url": f"{BASE}/real"}


def new_storage() -> MemoryStorage:
    return MemoryStorage(FixedClock())


async def issue_and_get_account(
    ca: FakeCa, storage: MemoryStorage, folder: Path | None = None, **settings: object
) -> str:
    """Issue a certificate as a freshly started node does, and return the account URL."""
    async with open_test_issuer(ca, folder, storage=storage, **settings) as issuer:  # type: ignore[arg-type]
        await issuer.check_account()
        await issue(issuer)
        return (await issuer.fetch_metadata()).account


def registrations(ca: FakeCa) -> int:
    return ca.requests.count(("POST", "/newAccount"))


@pytest.mark.exhaustive
async def test_each_ca_keeps_its_account_when_url_changes_and_reverts(
    autojump_clock: MockClock, tmp_path: Path
) -> None:
    storage = new_storage()
    test = FakeCa()
    real = FakeCa(quirks=CaQuirks(directory="/real"))
    for folder in (None, tmp_path):
        first = await issue_and_get_account(test, storage, folder)
        second = await issue_and_get_account(real, storage, folder, **REAL)
        counts = registrations(test), registrations(real)
        assert await issue_and_get_account(test, storage, folder) == first
        assert await issue_and_get_account(real, storage, folder, **REAL) == second
        assert (registrations(test), registrations(real)) == counts


async def test_new_ca_since_is_set_only_if_ca_does_not_know_the_account(autojump_clock: MockClock) -> None:
    storage = new_storage()
    ca = FakeCa()

    async def since(ca: FakeCa, **settings: object) -> int:
        async with open_test_issuer(ca, storage=storage, **settings) as issuer:  # type: ignore[arg-type]
            return (await issuer.fetch_metadata()).new_ca_since

    assert await since(ca) == 0
    ca.quirks = CaQuirks(directory="/real")
    assert await since(ca, **REAL) == 0
    another = FakeCa(quirks=CaQuirks(directory="/another"))
    for _ in range(2):
        assert await since(another, ca_dir_url=f"{BASE}/another") == to_unix_milliseconds(NOW)
    assert await since(another, ca_dir_url=f"{BASE}/another", **NEW) == to_unix_milliseconds(NOW)


async def test_each_return_from_another_ca_is_recorded_once(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    storage = new_storage()
    test = FakeCa()
    real = FakeCa(quirks=CaQuirks(directory="/real"))

    async def list_periods(second: int, ca: FakeCa, **settings: object) -> list[list[int]]:
        monkeypatch.setattr(FixedClock, "now", lambda _self: NOW + timedelta(seconds=second))
        async with open_test_issuer(ca, storage=storage, **settings) as issuer:  # type: ignore[arg-type]
            periods = (await issuer.fetch_metadata()).other_ca_periods
        return [[(at - to_unix_milliseconds(NOW)) // 1000 for at in period] for period in periods]

    assert await list_periods(0, real, **REAL) == []
    assert await list_periods(1, test) == []
    assert await list_periods(2, real, **REAL) == [[1, 2]]
    assert await list_periods(3, real, **REAL) == [[1, 2]]
    assert await list_periods(4, test) == [[2, 4]]
    assert await list_periods(5, real, **REAL) == [[1, 2], [4, 5]]


async def test_account_is_found_at_new_directory_url_of_same_ca(autojump_clock: MockClock) -> None:
    storage = new_storage()
    ca = FakeCa()
    first = await issue_and_get_account(ca, storage, **OLD)
    ca.quirks = CaQuirks(directory="/real")
    assert await issue_and_get_account(ca, storage, **REAL, **OLD) == first


@pytest.mark.exhaustive
async def test_new_eab_credentials_get_a_separate_account(autojump_clock: MockClock, tmp_path: Path) -> None:
    storage = new_storage()
    ca = FakeCa()
    unbound = await issue_and_get_account(ca, storage, tmp_path)
    old = await issue_and_get_account(ca, storage, tmp_path, **OLD)
    new = await issue_and_get_account(ca, storage, tmp_path, **NEW)
    assert len({unbound, old, new}) == 3
    assert await issue_and_get_account(ca, storage, tmp_path, **OLD) == old
    assert await issue_and_get_account(ca, storage, **NEW) == new


async def test_certificate_of_earlier_account_can_be_revoked(autojump_clock: MockClock) -> None:
    storage = new_storage()
    ca = FakeCa()
    async with open_test_issuer(ca, storage=storage, **OLD) as issuer:
        issued = await issue(issuer)
        account = (await issuer.fetch_metadata()).account
    async with open_test_issuer(ca, storage=storage, **NEW) as issuer:
        assert await issuer.revoke_certificate(issued.chain, 1)
    assert [revocation["kid"] for revocation in ca.revoked] == [account]


async def test_removing_used_eab_credentials_keeps_the_account(autojump_clock: MockClock) -> None:
    storage = new_storage()
    ca = FakeCa()
    first = await issue_and_get_account(ca, storage, **OLD)
    assert await issue_and_get_account(ca, storage) == first
    assert await issue_and_get_account(ca, storage, **OLD) == first


async def test_a_binding_that_the_ca_refused_can_be_corrected(autojump_clock: MockClock) -> None:
    required = {"register externalAccountBinding": refusal("externalAccountRequired", "bind it")}
    storage = new_storage()
    ca = FakeCa(quirks=CaQuirks(needs=required))
    with pytest.raises(AccountRefused, match="get new EAB credentials"):
        await issue_and_get_account(ca, storage, **OLD)
    await issue_and_get_account(ca, storage, **NEW)
    record = (await storage.get(ACCOUNT)).value
    assert record is not None
    assert record.keys() == {"owner", "private_key", "account", "directory", "kid", "created_at"}


async def test_account_without_an_origin_is_adopted_and_labelled(
    autojump_clock: MockClock,
) -> None:
    storage = new_storage()
    ca = FakeCa()
    first = await issue_and_get_account(ca, storage, **OLD)
    stored = await storage.get(ACCOUNT)
    before = {field: stored.value[field] for field in ("owner", "private_key", "account")}
    await storage.put(ACCOUNT, before, expected=stored.version)
    assert await issue_and_get_account(ca, storage, **OLD) == first
    assert (await storage.get(ACCOUNT)).value == before | {"directory": f"{BASE}/dir", "kid": "old"}
    assert await issue_and_get_account(ca, storage, **NEW) != first


async def test_an_older_record_with_the_account_of_another_ca_has_only_its_key_used(autojump_clock: MockClock) -> None:
    storage = new_storage()
    ca = FakeCa()
    elsewhere = CaAccountRecord(
        key=generate_account_key(), registration=AccountRegistration("", "https://test.example/account/7")
    )
    await storage.put(ACCOUNT, {"owner": ".acme-manager", **account_record_to_json(elsewhere)}, expected=0)
    assert (await issue_and_get_account(ca, storage)).startswith(BASE)


async def test_deactivation_is_permanent_and_keeps_other_accounts(autojump_clock: MockClock) -> None:
    storage = new_storage()
    test = FakeCa()
    real = FakeCa(quirks=CaQuirks(directory="/real"))
    first = await issue_and_get_account(test, storage)
    second = await issue_and_get_account(real, storage, **REAL)
    async with open_test_issuer(test, storage=storage, unregister=True) as issuer:
        assert await issuer.accounts.deactivate_account()
        assert not await issuer.accounts.deactivate_account()
    assert await issue_and_get_account(real, storage, **REAL) == second
    assert await issue_and_get_account(test, storage) != first


async def test_order_of_previous_ca_is_placed_again_without_lookup(autojump_clock: MockClock) -> None:
    ca = FakeCa()
    async with open_test_issuer(ca) as issuer:
        await issue(issuer, resume=PlacedOrder("https://before.example/order/1"))
    assert len(ca.placed) == 1
    assert ("POST", "/order/1") not in ca.requests[: ca.requests.index(("POST", "/newOrder"))]
