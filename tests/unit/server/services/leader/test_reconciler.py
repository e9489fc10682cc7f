from __future__ import annotations

from datetime import timedelta

import pytest
import trio
import trio.testing
from structlog.testing import capture_logs

from acme_manager.common.errors import (
    CertificateNotFound,
    InvalidRequest,
    IssuerUnavailable,
    NotLeader,
    StorageDenied,
    StorageUnavailable,
)
from acme_manager.common.ports.storage import VersionedValue
from acme_manager.common.storage import keys
from acme_manager.domain.access.filter import CertificateAccessFilter
from acme_manager.domain.access.team import Team
from acme_manager.domain.certificates.identity import derive_uid
from acme_manager.server.services.access.teams.store import TEAMS
from acme_manager.server.services.leader.differences import StorageResyncResult
from acme_manager.server.services.runtime.jobs import Job
from tests.fakes.storage import MemoryStorage
from tests.unit.server.services.harness import (
    ALICE,
    FixedClock,
    MovableClock,
    certificate_params,
    open_harness,
    token_params,
)

GO_SECRET = {
    "domain": "www.example.com", "issuer": "test", "owner": "alice", "name": "web",
    "expires": "2027-02-09 11:09:01 +0000 UTC",
    "serial": "3f", "fingerprint": "ab", "cert": "PEM", "ca_issuer": "", "url": "https://ca.test/1", "updated_at": 5,
}  # fmt: skip
GO_TOKEN = {"id": "t-go", "token": "dC1nbzpz", "tokenHash": "0" * 64, "scope": ["read"], "username": "carol"}


async def test_records_of_the_go_program_are_loaded() -> None:
    storage = MemoryStorage(FixedClock())
    await storage.put("certificates/alice/web", GO_SECRET, expected=0)
    async with open_harness(storage) as harness:
        assert [certificate.serial for certificate in harness.certificates.list(CertificateAccessFilter("alice"))] == [
            "3f"
        ]
        stored = await harness.certificates.get(harness.certificates.list(CertificateAccessFilter("alice"))[0].id)
        assert (stored.cert, stored.url) == ("PEM", "https://ca.test/1")


async def test_named_certificates_move_from_their_old_path() -> None:
    storage = MemoryStorage(FixedClock())
    await storage.put("certificates/alice/test/web/www.example.com", GO_SECRET, expected=0)
    async with open_harness(storage) as harness:
        assert [certificate.name for certificate in harness.certificates.list(CertificateAccessFilter("alice"))] == [
            "web"
        ]
    assert (await storage.get("certificates/alice/web")).value == GO_SECRET | {"uid": derive_uid("alice/web")}
    assert (await storage.get("certificates/alice/test/web/www.example.com")).value is None


async def test_foreign_secrets_are_ignored() -> None:
    storage = MemoryStorage(FixedClock())
    strangers: dict[str, dict[str, str]] = {
        "certificates/alice/test/a.example": {"cert": "C", "key": "K"},  # an agent's backup
        # Stored at another path.
        "certificates/alice/test/b.example": {
            "domain": "a.example",
            "owner": "alice",
            "cert": "C",
        },
        "certificates/x": {"cert": "C", "days": "many"},
        "certificates/alice/notes": {"text": "hello"},
    }
    for key, value in strangers.items():
        await storage.put(key, value, expected=0)
    async with open_harness(storage) as harness:
        assert harness.certificates.list(CertificateAccessFilter("alice")) == []
    for key, value in strangers.items():
        assert (await storage.get(key)).value == value


@pytest.mark.exhaustive
async def test_a_node_that_starts_before_storage_waits_for_it(autojump_clock: trio.testing.MockClock) -> None:
    async with open_harness() as harness:
        await harness.certificates.request(ALICE, certificate_params())
    harness.storage.down = StorageUnavailable("sealed")
    async with open_harness(harness.storage, load=False) as late, trio.open_nursery() as nursery:

        async def lead() -> None:
            await late.reconciler.take_over_as_leader()
            late.state.announce_load_complete(late.cluster.get_latest_stamp())

        nursery.start_soon(lead)
        await trio.sleep(60)
        assert not late.state.loaded.is_set()
        assert str(await late.state.check_loaded()).endswith(
            "not all been read from storage yet: 0 certificates so far"
        )
        harness.storage.down = None
        await late.state.loaded.wait()
        assert await late.state.check_loaded() is None
        assert len(late.certificates.list(CertificateAccessFilter("alice"))) == 1


@pytest.mark.exhaustive
async def test_an_order_record_that_can_not_be_read_stops_neither_the_node_nor_the_other_orders() -> None:
    async def before(step: str) -> None:
        if step == "finalize":
            raise IssuerUnavailable("away")

    async with open_harness(before=before) as harness:
        with pytest.raises(IssuerUnavailable):
            await harness.certificates.request(ALICE, certificate_params())
    orders = "certificates/.acme-manager/orders/alice"
    (whole,) = await harness.storage.list(orders)
    record = (await harness.storage.get(whole)).value or {}
    broken: dict[str, dict[str, object]] = {
        "expected": {"order_expected": None},
        "key": {"order_csr": "x"},
        "traces": {"order_traces": 5},
        "days": {"days": "many"},
    }
    for name, change in broken.items():
        await harness.storage.put(f"{orders}/{name}", {**record, **change}, expected=0)
    await harness.storage.put(f"{orders}/text", {"text": "hello"}, expected=0)
    with capture_logs() as logs:
        async with open_harness(harness.storage) as following:
            await trio.testing.wait_all_tasks_blocked()
            assert [
                certificate.domain for certificate in following.certificates.list(CertificateAccessFilter("alice"))
            ] == ["example.com"]
    ignored = [entry["key"] for entry in logs if "order in storage can't be read" in entry["event"]]
    assert ignored == [f"{orders}/{name}" for name in ("days", "expected", "key", "text", "traces")]


async def test_map_is_corrected_from_storage() -> None:
    async with open_harness() as harness:
        remaining = await harness.certificates.request(ALICE, certificate_params())
        deleted_certificate = await harness.certificates.request(ALICE, certificate_params(name="gone"))
        deleted = await harness.certificates.request(ALICE, certificate_params(name="deleted"))
        await harness.storage.purge("certificates/alice/gone")
        await harness.storage.delete("certificates/alice/deleted")
        newer = {**GO_SECRET, "domain": "example.com", "name": "", "serial": "77"}
        await harness.storage.put("certificates/alice/test/example.com", newer, expected=1)
        token, _ = await harness.tokens.create_token(token_params())
        await harness.storage.purge(f"tokens/bob/{token.id}")

        await harness.reconciler.resync()

        assert [certificate.serial for certificate in harness.certificates.list(CertificateAccessFilter("alice"))] == [
            "77"
        ]
        assert (await harness.certificates.get(remaining.certificate.id)).cert == "PEM"
        for lost in (deleted_certificate, deleted):
            with pytest.raises(CertificateNotFound):
                await harness.certificates.get(lost.certificate.id)
        assert harness.tokens.list_tokens() == []


async def test_certificate_with_a_running_job_is_skipped() -> None:
    async with open_harness() as harness:
        first = await harness.certificates.request(ALICE, certificate_params())
        go = trio.Event()

        async def work(_job: Job[None]) -> None:
            await go.wait()

        harness.jobs.start_or_join(first.certificate.id.key, "busy", work)
        await harness.storage.purge("certificates/alice/test/example.com")
        await harness.reconciler.resync()
        assert len(harness.certificates.list(CertificateAccessFilter("alice"))) == 1
        go.set()


async def test_follower_accepts_no_jobs(autojump_clock: trio.testing.MockClock) -> None:
    async with open_harness() as harness:
        pass
    with pytest.raises(NotLeader):
        await harness.certificates.request(ALICE, certificate_params())


async def test_resync_reports_differences_and_a_second_resync_finds_none() -> None:
    async with open_harness() as harness:
        await harness.certificates.request(ALICE, certificate_params())
        await harness.certificates.request(ALICE, certificate_params(name="gone"))
        token, _ = await harness.tokens.create_token(token_params())
        await harness.storage.delete("certificates/alice/gone")
        await harness.storage.delete(f"tokens/bob/{token.id}")
        await harness.storage.put("certificates/alice/web", GO_SECRET, expected=0)
        await harness.storage.put("tokens/carol/t-go", GO_TOKEN, expected=0)
        done = await harness.reconciler.resync()
        assert (done.certificates, done.tokens) == (2, 1)
        assert (done.certificates_changed, done.certificates_gone) == (["alice/web"], ["alice/gone"])
        assert (done.tokens_changed, done.tokens_gone) == (["t-go"], [token.id])
        again = await harness.reconciler.resync()
        assert again == StorageResyncResult(certificates=2, tokens=1, seconds=again.seconds)
        for labels, value in (
            ({"kind": "certificate", "change": "changed"}, 1),
            ({"kind": "token", "change": "gone"}, 1),
        ):
            assert harness.registry.get_sample_value("acme_manager_storage_resync_changes_total", labels) == value
        assert harness.registry.get_sample_value("acme_manager_storage_resync_secrets", {"kind": "certificate"}) == 2


@pytest.mark.exhaustive
async def test_request_during_a_throttled_resync_waits_for_one_shared_fast_resync(
    monkeypatch: pytest.MonkeyPatch, autojump_clock: trio.testing.MockClock
) -> None:
    async with open_harness() as harness:
        for number in range(30):
            await harness.certificates.request(ALICE, certificate_params(name=f"n{number:02}"))
        get, read, results = harness.storage.get, list[str](), list[StorageResyncResult]()

        async def slowly(key: str, version: int | None = None) -> VersionedValue:
            if key.startswith("certificates/alice/"):
                read.append(key)
                await trio.sleep(1)
            return await get(key, version)

        async def compare(*, throttled: bool = False) -> None:
            results.append(await harness.reconciler.resync(throttled=throttled))

        monkeypatch.setattr(harness.storage, "get", slowly)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(lambda: compare(throttled=True))
            await trio.sleep(20)  # a third of it would take as long
            assert harness.reconciler.get_resync_progress() == {
                "certificates compared so far": 7,
                "certificates in total": 30,
            }
            await harness.storage.purge(read[0])  # which it has read already
            began = trio.current_time()
            for _ in range(3):
                nursery.start_soon(compare)
        assert trio.current_time() - began < 10
        assert len(read) <= 7 + 30
        assert [resync_result.certificates_gone for resync_result in results] == [
            [read[0].removeprefix("certificates/")]
        ] * 4


async def test_differences_after_a_storage_rollback_are_reported_on_every_node_for_a_day() -> None:
    clock = MovableClock()
    async with open_harness(clock=clock) as harness:
        went_back, agreed = [True], []
        for name in ("older", "lost"):
            await harness.certificates.request(ALICE, certificate_params(name=name))
        token, _ = await harness.tokens.create_token(token_params())
        await harness.services.access.teams.save_team("alice", Team(protected_names=("pay.example",)))
        guard = harness.cluster.storage

        async def is_behind() -> bool:
            return went_back[0]

        guard.is_rolled_back, guard.acknowledge_rollback = is_behind, lambda: agreed.append(went_back.pop())  # type: ignore[method-assign]
        await harness.storage.purge("certificates/alice/lost")
        await harness.storage.purge("certificates/alice/older")
        for name in ("older", "revoked"):
            await harness.storage.put(f"certificates/alice/{name}", {**GO_SECRET, "name": name}, expected=0)
        await harness.storage.purge(f"tokens/bob/{token.id}")
        await harness.storage.purge(keys.TEAM.build_path("certificates", "alice"))
        await harness.storage.put("tokens/carol/t-go", GO_TOKEN, expected=0)
        with capture_logs() as logs:
            await harness.reconciler.resync()
        assert agreed == [True]
        assert await harness.base.collections.open(TEAMS).stored.read("alice") == Team(protected_names=("pay.example",))
        message = (await harness.services.health.checker.check_optional_components())["restored"]
        assert message == (
            "storage went back to an older state, noticed at 2026-11-24 12:00 UTC: "
            "certificates that reappeared after deletion or revocation: 1 (alice/revoked); "
            "certificates reverted to an older version: 1 (alice/older); certificates lost: 1 (alice/lost); "
            f"tokens that reappeared after deletion or revocation: 1 (t-go); tokens lost: 1 ({token.id}). "
            "This notice is shown until 2026-11-25 12:00 UTC"
        )
        changes = {(entry["key"], entry["change"]) for entry in logs if entry["event"].startswith("record changed")}
        assert changes >= {
            ("alice/revoked", "back"),
            ("alice/older", "older"),
            ("alice/lost", "lost"),
            ("t-go", "back"),
        }
        assert harness.registry.get_sample_value("acme_manager_storage_setbacks_total") == 1
        clock.at += timedelta(days=1)
        assert "restored" not in await harness.services.health.checker.check_optional_components()


async def test_a_token_counts_only_below_its_own_username() -> None:
    storage = MemoryStorage(FixedClock())
    await storage.put("tokens/mallory/t-go", GO_TOKEN, expected=0)
    async with open_harness(storage) as harness:
        assert harness.tokens.list_tokens() == []


async def test_of_two_secrets_of_one_token_the_newer_one_counts() -> None:
    clock = MovableClock()
    storage = MemoryStorage(clock)
    await storage.put("tokens/zoe/t-go", {**GO_TOKEN, "username": "zoe"}, expected=0)
    clock.at += timedelta(seconds=1)
    await storage.put("tokens/carol/t-go", GO_TOKEN, expected=0)
    async with open_harness(storage) as harness:
        for _ in range(2):
            assert [token.username for token in harness.tokens.list_tokens()] == ["carol"]
            assert (await harness.reconciler.resync()).tokens_changed == []


@pytest.mark.parametrize("deleted_before", [True, False])
async def test_an_older_secret_of_a_token_does_not_outlive_the_newer_one(deleted_before: bool) -> None:
    clock = MovableClock()
    storage = MemoryStorage(clock)
    await storage.put("tokens/zoe/t-go", {**GO_TOKEN, "username": "zoe"}, expected=0)
    clock.at += timedelta(seconds=1)
    await storage.put("tokens/carol/t-go", GO_TOKEN, expected=0)
    if deleted_before:
        await storage.delete("tokens/carol/t-go")
    async with open_harness(storage) as harness:
        await storage.purge("tokens/carol/t-go")  # as clean-up does with deleted tokens
        await harness.reconciler.resync()
        assert harness.tokens.list_tokens() == []
        assert len(await storage.list_versions("tokens/zoe/t-go")) == 1, "it can be undeleted"


async def test_a_policy_without_deletion_keeps_no_leader_from_starting(monkeypatch: pytest.MonkeyPatch) -> None:
    async def denied(key: str) -> None:
        raise StorageDenied(f"delete on {key}")

    clock = MovableClock()
    storage = MemoryStorage(clock)
    monkeypatch.setattr(storage, "delete", denied)
    await storage.put("tokens/zoe/t-go", {**GO_TOKEN, "username": "zoe"}, expected=0)
    clock.at += timedelta(seconds=1)
    await storage.put("tokens/carol/t-go", GO_TOKEN, expected=0)
    async with open_harness(storage) as harness:
        assert [token.username for token in harness.tokens.list_tokens()] == ["carol"]


async def test_a_secret_in_the_wrong_place_replaces_no_other() -> None:
    clock = MovableClock()
    storage = MemoryStorage(clock)
    await storage.put("tokens/carol/t-go", GO_TOKEN, expected=0)
    clock.at += timedelta(seconds=1)
    await storage.put("tokens/mallory/t-go", GO_TOKEN, expected=0)
    async with open_harness(storage):
        assert (await storage.get("tokens/carol/t-go")).value == GO_TOKEN


async def test_unpublishable_secret_does_not_block_others(monkeypatch: pytest.MonkeyPatch) -> None:
    storage = MemoryStorage(FixedClock())
    for name in ("big", "small"):
        await storage.put(f"certificates/alice/{name}", {**GO_SECRET, "name": name}, expected=0)
        await storage.put(f"tokens/carol/{name}", GO_TOKEN, expected=0)
    async with open_harness(storage, load=False) as harness:
        put = harness.cluster.put

        def narrow(key: str, value: bytes) -> None:
            if key.endswith("big"):
                raise InvalidRequest("a value of 70000 bytes")
            put(key, value)

        monkeypatch.setattr(harness.cluster, "put", narrow)
        done = await harness.reconciler.resync()
        assert (done.certificates_changed, done.tokens_changed) == (["alice/small"], ["small"])
