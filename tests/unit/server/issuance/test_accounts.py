"""Tests the ACME account in storage: sharing between nodes, import from files, key rotation and deactivation."""

from __future__ import annotations

import itertools
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import pytest
import trio
from structlog.testing import capture_logs
from trio.testing import MockClock

from acme_manager.common.errors import (
    AcmeManagerError,
    IssuanceFailed,
    IssuerUnavailable,
    StaleVersion,
    StorageDenied,
    StorageUnavailable,
)
from acme_manager.server.issuance.account_store import (
    AccountRegistration,
    CaAccountRecord,
    LocalAccountFiles,
    account_record_from_json,
    account_record_to_json,
    generate_account_key,
)
from tests.fakes.storage import MemoryStorage
from tests.unit.server.issuance.fake_ca import FakeCa, problem
from tests.unit.server.issuance.harness import ACCOUNT, FixedClock, issue, open_test_issuer

STORAGE_DOWN = StorageUnavailable("Vault is sealed; unseal it")


def new_storage() -> MemoryStorage:
    return MemoryStorage(FixedClock())


async def _stored_account(storage: MemoryStorage) -> CaAccountRecord:
    value = (await storage.get(ACCOUNT)).value
    assert value is not None
    assert value["owner"] == ".acme-manager"
    return account_record_from_json(value)


async def _account_used(ca: FakeCa, storage: MemoryStorage, folder: Path | None = None) -> str:
    async with open_test_issuer(ca, folder, storage=storage) as issuer:
        await issuer.check_account()
        return (await issuer.fetch_metadata()).account


def test_account_record_round_trips_through_json() -> None:
    registration = AccountRegistration("a@example.org", "https://ca.test/account/1", {"status": "valid"})
    for record in (
        CaAccountRecord(key=generate_account_key()),
        CaAccountRecord(key=generate_account_key(), next_key=generate_account_key(), registration=registration),
    ):
        assert account_record_from_json(account_record_to_json(record)) == record
        assert record.key not in repr(record)


async def test_nodes_without_a_folder_make_one_account_and_share_it(autojump_clock: MockClock) -> None:
    ca = FakeCa()
    storage = new_storage()
    used = []

    async def node() -> None:
        used.append(await _account_used(ca, storage))

    async with trio.open_nursery() as nursery:
        for _ in range(5):
            nursery.start_soon(node)
    assert len(used) == 5
    assert set(used) == {await _account_used(ca, storage)}
    assert (await _stored_account(storage)).registration is not None


async def test_account_is_reused_despite_stale_standby_read(
    autojump_clock: MockClock,
) -> None:
    ca = FakeCa()
    storage = new_storage()
    used = await _account_used(ca, storage)
    storage.behind = {ACCOUNT}
    assert await _account_used(ca, storage) == used


@pytest.mark.parametrize("others_first", [True, False])
async def test_first_node_imports_its_local_account_into_storage(
    tmp_path: Path, autojump_clock: MockClock, *, others_first: bool
) -> None:
    ca = FakeCa()
    storage = new_storage()
    first_folder = tmp_path / "1"
    second_folder = tmp_path / "2"
    accounts = [await _account_used(ca, new_storage(), folder) for folder in (first_folder, second_folder)]
    if others_first:
        (first_folder / "ca").rename(tmp_path / "x")
        (second_folder / "ca").rename(first_folder / "ca")
        (tmp_path / "x").rename(second_folder / "ca")
        accounts.reverse()
    local = LocalAccountFiles(first_folder / "ca").load_account()
    assert await _account_used(ca, storage, first_folder) == accounts[0]
    assert await _account_used(ca, storage, second_folder) == accounts[0]
    assert await _stored_account(storage) == local == LocalAccountFiles(second_folder / "ca").load_account()
    assert len(list((second_folder / "ca").glob("private_key.?*.pem"))) == 1


async def test_registered_local_account_replaces_unregistered_stored_account(
    tmp_path: Path, autojump_clock: MockClock
) -> None:
    ca = FakeCa()
    storage = new_storage()
    brought = await _account_used(ca, new_storage(), tmp_path)
    ca.faults = [lambda _: None] * 2 + [lambda _: problem("externalAccountRequired", 403)]
    with pytest.raises(IssuanceFailed):
        await _account_used(ca, storage)
    assert (await _stored_account(storage)).registration is None
    ca.faults = []
    assert await _account_used(ca, storage, tmp_path) == brought


async def test_a_folder_that_can_not_be_read_or_written_matters_only_where_storage_has_no_account(
    tmp_path: Path, autojump_clock: MockClock
) -> None:
    ca = FakeCa()
    storage = new_storage()
    (tmp_path / "ca").mkdir()
    (tmp_path / "ca" / "private_key.pem").write_text("precious")
    with pytest.raises(IssuanceFailed, match=r"private_key\.pem is not a usable private key"):
        await _account_used(ca, storage, tmp_path)
    assert (await storage.get(ACCOUNT)).version == 0
    used = await _account_used(ca, storage)
    with capture_logs() as logs:
        assert await _account_used(ca, storage, tmp_path) == used
    assert any("can't copy the ACME account" in line["event"] for line in logs)
    assert (tmp_path / "ca" / "private_key.pem").read_text() == "precious"


async def test_invalid_stored_account_is_reported_and_unchanged(autojump_clock: MockClock) -> None:
    for value in (
        {"x": 1},
        {"private_key": "precious"},
        {"private_key": generate_account_key(), "next_private_key": 7},
    ):
        storage = new_storage()
        await storage.put(ACCOUNT, value, expected=0)
        with pytest.raises(IssuanceFailed, match=f"'{ACCOUNT}' in storage is not a valid ACME account") as caught:
            await _account_used(FakeCa(), storage)
        assert "precious" not in str(caught.value)
        assert (await storage.get(ACCOUNT)).version == 1


@pytest.mark.exhaustive
@pytest.mark.parametrize("error", [STORAGE_DOWN, StorageDenied("no permission to read")])
async def test_storage_outage_blocks_only_nodes_without_loaded_account(
    autojump_clock: MockClock, error: Exception
) -> None:
    ca = FakeCa()
    storage = new_storage()
    async with open_test_issuer(ca, storage=storage) as loaded, open_test_issuer(ca, storage=storage) as new:
        await issue(loaded)
        storage.down = error
        with pytest.raises(type(error)):
            await issue(new)
        await issue(loaded)
        await loaded.check_account()
        ca.faults = [lambda _: problem("unauthorized", 403)]
        with pytest.raises(IssuanceFailed, match="unauthorized"):  # most likely it isn't about the account
            await issue(loaded)
        ca.forget_accounts()
        with pytest.raises(type(error)):
            await issue(loaded)
        storage.down = None
        await issue(loaded)
        await issue(new)


async def test_constant_write_conflicts_end_with_an_error(autojump_clock: MockClock) -> None:
    class Busy(MemoryStorage):
        async def put(self, key: str, value: object, *, expected: int) -> int:
            raise StaleVersion(key, expected)

    with pytest.raises(StorageUnavailable, match="other nodes keep changing it"):
        await _account_used(FakeCa(), Busy(FixedClock()))


class _Died(Exception):
    pass


@pytest.mark.exhaustive
async def test_key_rotation_interrupted_at_any_step_leaves_a_working_account(
    autojump_clock: MockClock,
) -> None:
    """Steps are requests, to the CA and to storage; each is lost before it is done, or right after."""
    for turn in itertools.count():
        step, done = divmod(turn, 2)
        ca = FakeCa()
        storage = new_storage()
        async with open_test_issuer(ca, storage=storage) as running:
            await issue(running)
            before = await _stored_account(storage)
            completed = False
            with suppress(_Died):
                async with open_test_issuer(ca, storage=storage) as issuer:
                    await issuer.check_account()
                    with _dying_at(step, ca, storage, done=bool(done)):
                        await issuer.accounts.rotate_account_key()
                    completed = True
            await issue(running)  # this node has only the old key
            async with open_test_issuer(ca, storage=storage) as another:
                await issue(another)
                await another.accounts.rotate_account_key()
            await issue(running)
        after = await _stored_account(storage)
        assert after.key != before.key
        assert after.next_key == ""
        assert after.registration == before.registration
        if completed:
            assert step >= 4  # next key read and written, CA notified, next key adopted
            return


class _dying_at:  # noqa: N801 it reads as a verb
    """Count requests to the CA and to storage from now on, and die at one of them, before or after it has effect."""

    def __init__(self, step: int, ca: FakeCa, storage: MemoryStorage, *, done: bool) -> None:
        self._left = step
        self._done = done
        self._parts = ((ca, ("handle_async_request",)), (storage, ("get", "put")))

    def __enter__(self) -> None:
        for part, names in self._parts:
            for name in names:
                object.__setattr__(part, name, self._mortal(getattr(part, name)))

    def __exit__(self, *_: object) -> None:
        for part, names in self._parts:
            for name in names:
                part.__dict__.pop(name, None)

    def _mortal(self, request: Callable[..., object]) -> Callable[..., object]:
        async def instead(*args: object, **named: object) -> object:
            self._left -= 1
            if self._left == -1 and not self._done:
                raise _Died
            response = await request(*args, **named)  # type: ignore[misc]
            if self._left == -1:
                raise _Died
            return response

        return instead


@pytest.mark.parametrize(("code", "next_key_kept"), [("malformed", False), ("rateLimited", True)])
async def test_next_key_is_dropped_only_if_ca_rejects_it_permanently(
    autojump_clock: MockClock, code: str, next_key_kept: bool
) -> None:
    ca = FakeCa()
    storage = new_storage()
    async with open_test_issuer(ca, storage=storage) as issuer:
        await issuer.check_account()
        before = await _stored_account(storage)
        ca.faults = [lambda _: problem(code, 429 if next_key_kept else 400, {"Retry-After": "86400"})]
        with pytest.raises(IssuanceFailed):
            await issuer.accounts.rotate_account_key()
        after = await _stored_account(storage)
        assert (after.key, bool(after.next_key)) == (before.key, next_key_kept)
        await issuer.accounts.rotate_account_key()
        assert (await _stored_account(storage)).key != before.key


async def test_key_rotation_interrupted_by_storage_outage_is_completed_later(
    autojump_clock: MockClock,
) -> None:
    ca = FakeCa()
    storage = new_storage()
    async with open_test_issuer(ca, storage=storage) as issuer:
        await issuer.check_account()

        def take_storage_down(_request: object) -> None:
            storage.down = STORAGE_DOWN  # storage fails after the CA has accepted the key change

        ca.faults = [take_storage_down]
        with pytest.raises(StorageUnavailable):
            await issuer.accounts.rotate_account_key()
        half = await _stored_account_after_recovery(storage)
        assert half.next_key
        await issue(issuer)
    assert (await _stored_account(storage)) == half.with_next_key_promoted(half.next_key)


async def _stored_account_after_recovery(storage: MemoryStorage) -> CaAccountRecord:
    storage.down = None
    return await _stored_account(storage)


async def test_unregister_removes_account_from_storage_and_each_node(tmp_path: Path, autojump_clock: MockClock) -> None:
    ca = FakeCa()
    storage = new_storage()
    first_folder = tmp_path / "1"
    second_folder = tmp_path / "2"
    for folder in (first_folder, second_folder):
        await _account_used(ca, storage, folder)
    for folder in (first_folder, second_folder):
        async with open_test_issuer(ca, folder, storage=storage, unregister=True) as issuer:
            await issuer.check_account()
            assert await issuer.accounts.deactivate_account() is False
        assert list((folder / "ca").iterdir()) == []
        ca.faults = [lambda _: None] * 2 + [lambda _: problem("unauthorized", 403, detail="it is deactivated")]
    assert (await storage.get(ACCOUNT)).version == 0


async def test_account_is_kept_if_deactivation_fails(autojump_clock: MockClock) -> None:
    ca = FakeCa()
    storage = new_storage()
    used = await _account_used(ca, storage)
    async with open_test_issuer(ca, storage=storage, unregister=True) as issuer:
        ca.faults = [lambda _: problem("serverInternal", 503, {"Retry-After": "3600"})]
        with pytest.raises(IssuerUnavailable):
            await issuer.accounts.deactivate_account()
        ca.faults = [lambda _: None] * 2 + [lambda _: problem("malformed")]
        with pytest.raises(AcmeManagerError):
            await issuer.accounts.deactivate_account()
    ca.faults = []
    assert await _account_used(ca, storage) == used
