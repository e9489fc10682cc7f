from __future__ import annotations

from collections.abc import Sequence
from datetime import timedelta

import attrs
import pytest
import trio
import trio.testing
from msgspec.structs import replace
from structlog.testing import capture_logs

from acme_manager.common.errors import InvalidRequest, IssuerUnavailable, NotLeader, StorageDenied, StorageUnavailable
from acme_manager.common.ports.storage import SecretVersionInfo, VersionedValue
from acme_manager.common.storage import keys
from acme_manager.domain.access.token import token_to_storage_record
from acme_manager.domain.certificates.cleanup import CleanupAction
from acme_manager.domain.certificates.keys import parse_leaf_certificate
from acme_manager.domain.hosts.host_report import AgentHostReport, InstalledCertificate, ServedCertificateProbe
from acme_manager.server.services.runtime.jobs import Job
from tests.fakes.secrets import DAY
from tests.fakes.storage import MemoryStorage
from tests.unit.server.services.certificates.cleanup.harness import WEB, open_cleaning, pem, put, secret
from tests.unit.server.services.certificates.cleanup.samples import build_sample_storage
from tests.unit.server.services.harness import ALICE, FixedClock, MovableClock, certificate_params

TOKEN_ID = "6ae1c1c4-92b9-4c3c-b0a5-6d3d1a7d0f11"
TOKEN = f"tokens/alice/{TOKEN_ID}"


async def test_two_cycles_destroy_expired_and_revoke_expiring_versions() -> None:
    old = secret(5)
    async with open_cleaning(await build_sample_storage(secret(-30), old, secret(60))) as cleaning:
        assert await cleaning.preview() == [(WEB, 1, CleanupAction.DESTROY), (WEB, 2, CleanupAction.REVOKE)]
        assert (cleaning.revoked, await cleaning.destroyed()) == ([], [])
        await cleaning.cleanup.run_once()
        assert (cleaning.revoked, await cleaning.destroyed()) == ([old["serial"]], [1])
        await cleaning.cleanup.run_once()
        await cleaning.cleanup.run_once()
        assert (cleaning.revoked, await cleaning.destroyed()) == ([old["serial"]], [1, 2])
        assert (await cleaning.storage.get(WEB)).value is not None
        assert cleaning.harness.state.certificates.get("alice/test/www.example.com") is not None
        assert [cleaning.counted(action) for action in ("revoke", "destroy", "purge", "failed")] == [1, 2, 0, 0]
        assert cleaning.harness.ca.revoked == [(old["cert"], 4)]


async def test_version_installed_or_served_on_a_host_is_not_revoked() -> None:
    old, new = secret(5, fingerprint="old"), secret(60, fingerprint="new")
    probe = ServedCertificateProbe(why="it shows an older one", serial=f"00:{old['serial']}".upper())
    current = InstalledCertificate(issuer="test", domain="www.example.com", fingerprint="new")
    async with open_cleaning(await build_sample_storage(old, new)) as cleaning:
        reports = cleaning.harness.services.hosts.reports
        for has in (attrs.evolve(current, served=probe), attrs.evolve(current, fingerprint="old")):
            reports.accept_report("alice", AgentHostReport(host="web-1", certificates=(has,)))
            await cleaning.cleanup.run_once()
            assert cleaning.revoked == []
        reports.accept_report("alice", AgentHostReport(host="web-1", certificates=(current,)))
        await cleaning.cleanup.run_once()
        assert cleaning.revoked == [old["serial"]]


async def test_new_leader_remembers_earlier_revocations() -> None:
    storage = await build_sample_storage(secret(5), secret(60))
    async with open_cleaning(storage) as first:
        await first.cleanup.run_once()
        notes = dict(first.harness.cluster.items("revoked/"))
    assert list(notes) == [f"revoked/{first.revoked[0]}/test"]
    async with open_cleaning(storage) as second:
        for key, value in notes.items():
            second.harness.cluster.put(key, value)
        await second.cleanup.run_once()
        assert (second.revoked, await second.destroyed()) == ([], [1])


async def test_version_without_a_revocation_record_is_revoked_again_and_destroyed_later() -> None:
    storage = await build_sample_storage(secret(5), secret(60))
    async with open_cleaning(storage) as first:
        await first.cleanup.run_once()
    for path in await storage.list(keys.REVOKED_SERIALS.build_path("certificates")):
        await storage.purge(path)
    async with open_cleaning(storage) as second:
        await second.cleanup.run_once()
        assert (len(second.revoked), await second.destroyed()) == (1, [])
        await second.cleanup.run_once()
        assert await second.destroyed() == [1]


async def test_secret_with_only_the_current_version_costs_one_request() -> None:
    class Counting(MemoryStorage):
        reads = 0

        async def get(self, key: str, version: int | None = None) -> VersionedValue:
            self.reads += 1
            return await super().get(key, version)

    storage = Counting(MovableClock())
    await put(storage, WEB, secret(-30), secret(60))
    async with open_cleaning(storage) as cleaning:
        await cleaning.cleanup.run_once()
        storage.reads = 0
        assert await cleaning.preview() == []
        assert storage.reads == 0


async def test_revocation_is_remembered_until_expiry() -> None:
    async with open_cleaning(await build_sample_storage(secret(5), secret(60))) as cleaning:
        await cleaning.cleanup.run_once()
        await cleaning.storage.purge(WEB)
        revocations = cleaning.harness.issuing.open_orders.revocations
        cleaning.clock.at += timedelta(days=4)
        await cleaning.harness.base.collections.clean_up()
        await revocations.run_once()
        assert len(list(cleaning.harness.cluster.items("revoked/"))) == 1
        cleaning.clock.at += timedelta(days=2)
        await cleaning.harness.base.collections.clean_up()
        await revocations.run_once()
        assert list(cleaning.harness.cluster.items("revoked/")) == []


async def test_deleted_certificate_is_eventually_purged_and_never_restored() -> None:
    async with open_cleaning(await build_sample_storage(secret(-30), secret(60))) as cleaning:
        await cleaning.storage.delete(WEB)
        await cleaning.cleanup.run_once()
        assert await cleaning.destroyed() == [1]
        assert [version.deleted for version in await cleaning.storage.list_versions(WEB)] == [False, True]
        cleaning.clock.at += 399 * DAY
        await cleaning.cleanup.run_once()
        assert await cleaning.destroyed() == [1, 2]
        await cleaning.cleanup.run_once()
        assert await cleaning.storage.list_versions(WEB) == []
        assert await cleaning.preview() == []


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("key", "others"),
    [
        (WEB, {"cert": "C", "key": "K", "ca_issuer": "I"}),  # an agent's backup
        (WEB, {**secret(60), "key": "K"}),  # the same, merged into ours
        (WEB, {**secret(60), "cert": ""}),
        (WEB, {**secret(60), "cert": "garbage"}),
        (WEB, secret(60, domain="elsewhere.example.com")),
        ("certificates/alice/notes", {"text": "hello"}),
    ],
)
async def test_foreign_secrets_and_their_history_are_not_modified(key: str, others: dict[str, object]) -> None:
    storage = await build_sample_storage(secret(-30) if key == WEB else others, others, key=key)
    async with open_cleaning(storage, last_version=True) as cleaning:
        assert await cleaning.preview() == [(key, 0, CleanupAction.SKIP)]
        for _ in range(3):
            await cleaning.cleanup.run_once()
        assert [version.destroyed for version in await cleaning.storage.list_versions(key)] == [False, False]


async def test_paths_outside_the_certificate_prefix_are_not_read() -> None:
    storage = MemoryStorage(MovableClock())
    hidden = ["certificates/.acme-manager/fence", "certificates/.acme-manager/orders/alice/web"]
    strange = ["certificates/a/b/c/d/e", "certificates/x"]
    for key in (*hidden, *strange, "tokens/alice/notes"):
        await put(storage, key, secret(-30), secret(-20))
        await storage.delete(key)
    async with open_cleaning(storage, last_version=True) as cleaning:
        cleaning.clock.at += 500 * DAY
        assert await cleaning.preview() == []
        await cleaning.cleanup.run_once()
        assert set(await cleaning.storage.list("certificates")) >= {*hidden, *strange}
        assert await cleaning.storage.list("tokens") == ["tokens/alice/notes"]


async def test_a_secret_of_the_go_program_is_cleaned_up_like_ours() -> None:
    go = secret(-1, name="web", renewal_date="2026-10-01 07:33:00 +0200 CEST")
    async with open_cleaning(
        await build_sample_storage(go, secret(60, name="web"), key="certificates/alice/web")
    ) as cleaning:
        await cleaning.cleanup.run_once()
        assert await cleaning.destroyed("certificates/alice/web") == [1]


async def test_the_copies_at_the_path_of_an_early_version_do_not_get_the_served_certificate_revoked() -> None:
    old = "certificates/alice/test/web/www.example.com"
    served = secret(5, name="web")
    # The record moves to its current path at startup.
    async with open_cleaning(await build_sample_storage(served, served, key=old)) as cleaning:
        assert (await cleaning.storage.get("certificates/alice/web")).value.items() >= served.items()
        assert await cleaning.preview() == []
        cleaning.clock.at += 6 * DAY
        await cleaning.cleanup.run_once()
        assert await cleaning.destroyed(old) == [1]
        assert cleaning.revoked == []


async def test_copies_are_skipped_while_the_current_certificate_is_unreadable() -> None:
    old = "certificates/alice/test/web/www.example.com"
    storage = await build_sample_storage(secret(5, name="web"), secret(60, name="web"), key=old)
    await put(storage, "certificates/alice/web", secret(5, name="web", cert=pem(5 * DAY)) | {"cert": "garbage"})
    async with open_cleaning(storage) as cleaning:
        assert (old, 0, CleanupAction.SKIP) in await cleaning.preview()
        await cleaning.cleanup.run_once()
        assert cleaning.revoked == []


@pytest.mark.exhaustive
async def test_newest_version_is_removed_and_unlisted_only_with_the_flag() -> None:
    expired = secret(-30)
    async with open_cleaning(await build_sample_storage(expired)) as cleaning:
        assert await cleaning.preview() == []
    async with open_cleaning(await build_sample_storage(expired), last_version=True) as cleaning:
        assert cleaning.harness.state.certificates.get("alice/test/www.example.com") is not None
        await cleaning.cleanup.run_once()
        assert cleaning.harness.state.certificates.get("alice/test/www.example.com") is None
        await cleaning.cleanup.run_once()
        assert await cleaning.storage.list_versions(WEB) == []
    overdue = secret(5)
    async with open_cleaning(await build_sample_storage(overdue), last_version=True) as cleaning:
        await cleaning.cleanup.run_once()
        assert cleaning.harness.ca.revoked == [(overdue["cert"], 5)]
    async with open_cleaning(await build_sample_storage(secret(5, acme_account="a")), last_version=True) as cleaning:
        await cleaning.cleanup.run_once()  # its ACME client may renew it later than we would
        assert cleaning.harness.ca.revoked == []


async def test_certificate_with_a_running_job_is_skipped() -> None:
    async with open_cleaning(await build_sample_storage(secret(-30), secret(5), secret(60))) as cleaning:
        done = trio.Event()

        async def renewal(_: Job[None]) -> None:
            await done.wait()

        job = cleaning.harness.jobs.start_or_join("alice/test/www.example.com", "renewal", renewal)
        await cleaning.cleanup.run_once()
        assert (cleaning.revoked, await cleaning.destroyed(), cleaning.counted("skip")) == ([], [], 2)
        done.set()
        await job.response_ready.wait()
        await cleaning.cleanup.run_once()
        assert (len(cleaning.revoked), await cleaning.destroyed()) == (1, [1])


async def test_concurrently_written_secret_waits_for_the_next_run() -> None:
    class Moving(MemoryStorage):
        late: tuple[dict[str, object], ...] = ()

        async def get(self, key: str, version: int | None = None) -> VersionedValue:
            versioned = await super().get(key, version)
            late, self.late = self.late, ()
            await put(self, key, *late)  # right after its history was read
            return versioned

    storage = Moving(MovableClock())
    await put(storage, WEB, secret(-30), secret(60))
    async with open_cleaning(storage) as cleaning:
        storage.late = (secret(80),)
        await cleaning.cleanup.run_once()
        assert await cleaning.destroyed() == []
        await cleaning.cleanup.run_once()
        assert await cleaning.destroyed() == [1]


async def test_recreated_secret_is_not_revoked_for_its_old_content() -> None:
    class Reborn(MemoryStorage):
        seen = False

        async def get(self, key: str, version: int | None = None) -> VersionedValue:
            if version == 1 and self.seen:
                return VersionedValue(secret(80), 1)
            self.seen = self.seen or version == 1
            return await super().get(key, version)

    storage = Reborn(MovableClock())
    await put(storage, WEB, secret(5), secret(60))
    async with open_cleaning(storage) as cleaning:
        await cleaning.cleanup.run_once()
        assert cleaning.revoked == []


async def test_unresponsive_ca_is_contacted_once_per_run_and_blocks_nothing() -> None:
    steps: list[str] = []

    async def before(step: str) -> None:
        await trio.lowlevel.checkpoint()
        steps.append(step)
        raise IssuerUnavailable("the CA is away")

    storage = MemoryStorage(MovableClock())
    for number in range(9):
        domain = f"w{number}.example.com"
        at = f"certificates/alice/test/{domain}"
        await put(storage, at, secret(-30, domain=domain), secret(5, domain=domain), secret(60, domain=domain))
    async with open_cleaning(storage, before=before) as cleaning:
        with capture_logs() as logs:
            await cleaning.cleanup.run_once()
        assert len(steps) <= 4  # a few secrets are scanned concurrently
        assert cleaning.counted("failed") + cleaning.counted("skip") == 9
        assert cleaning.counted("destroy") == 9
        line = next(entry for entry in logs if entry["event"] == "cleanup done")
        assert (line["secrets"], line["destroy"], line["revoke"], line["keep"]) == (9, 9, 0, 9)
        again = len(steps)
        await cleaning.cleanup.run_once()
        assert len(steps) > again


async def test_missing_destroy_permission_is_reported_once_and_not_retried() -> None:
    class Strict(MemoryStorage):
        tried = 0

        async def destroy_versions(self, key: str, versions: object) -> None:
            await trio.lowlevel.checkpoint()
            Strict.tried += 1
            raise StorageDenied(f"Vault denies update on secret/destroy/{key}")

    storage = Strict(MovableClock())
    for number in range(9):
        domain = f"w{number}.example.com"
        await put(storage, f"certificates/alice/test/{domain}", secret(-30, domain=domain), secret(60, domain=domain))
    async with open_cleaning(storage) as cleaning:
        with capture_logs() as logs:
            await cleaning.cleanup.run_once()
        assert Strict.tried <= 4
        assert cleaning.counted("failed") + cleaning.counted("skip") == 9
        assert any("Vault denies update on secret/destroy/" in entry.get("error", "") for entry in logs)


async def test_one_secret_that_cannot_be_read_does_not_end_the_round() -> None:
    class Torn(MemoryStorage):
        async def get(self, key: str, version: int | None = None) -> VersionedValue:
            if key.endswith("a.example.com") and version is not None:
                raise StorageUnavailable("Vault refused read on it")
            return await super().get(key, version)

    storage = Torn(MovableClock())
    for domain in ("a.example.com", "b.example.com"):
        await put(storage, f"certificates/alice/test/{domain}", secret(-30, domain=domain), secret(60, domain=domain))
    async with open_cleaning(storage) as cleaning:
        await cleaning.cleanup.run_once()
        assert (cleaning.counted("skip"), cleaning.counted("destroy")) == (1, 1)


async def test_run_stops_destroying_when_leadership_ends() -> None:
    async with open_cleaning(await build_sample_storage(secret(-30), secret(60))) as cleaning:

        async def confirm() -> None:
            await trio.lowlevel.checkpoint()
            raise NotLeader("another leads")

        cleaning.harness.cluster.confirm_leadership = confirm  # type: ignore[method-assign]
        with pytest.raises(NotLeader):
            await cleaning.cleanup.run_once()
        assert await cleaning.destroyed() == []


async def test_storage_that_cannot_be_listed_fails_the_round() -> None:
    async with open_cleaning() as cleaning:
        cleaning.storage.down = StorageDenied("Vault denies list on secret/metadata/certificates")
        with pytest.raises(StorageDenied, match="denies list"):
            await cleaning.cleanup.run_once()


async def test_generated_key_is_destroyed_with_its_version_and_current_version_works() -> None:
    async with open_cleaning() as cleaning:
        first = await cleaning.harness.certificates.request(ALICE, certificate_params())
        key = "certificates/" + first.certificate.id.key
        await cleaning.harness.certificates.update(ALICE, certificate_params(labels="a=b"))
        await cleaning.harness.certificates.update(ALICE, certificate_params(key_type="EC384"))
        cleaning.clock.at += 89 * DAY
        await cleaning.cleanup.run_once()
        assert len(cleaning.revoked) == 1  # two versions have the first certificate
        await cleaning.cleanup.run_once()
        assert await cleaning.destroyed(key) == [1, 2]
        assert (await cleaning.storage.get(key, 1)).value is None
        assert (await cleaning.harness.certificates.get(first.certificate.id)).private_key


async def test_a_token_that_was_deleted_goes_with_its_history() -> None:
    storage = MemoryStorage(FixedClock())
    await put(storage, TOKEN, token_to_storage_record(attrs.evolve(ALICE, id=TOKEN_ID)))
    async with open_cleaning(storage) as cleaning:
        assert await cleaning.preview() == []
        await storage.delete(TOKEN)
        assert cleaning.harness.state.tokens.get(TOKEN_ID) is not None
        assert await cleaning.preview() == [(TOKEN, 0, CleanupAction.PURGE)]
        await cleaning.cleanup.run_once()
        assert await cleaning.storage.list("tokens") == []
        assert cleaning.harness.state.tokens.get(TOKEN_ID) is None


async def test_a_version_that_is_marked_but_still_readable_is_served_and_stays() -> None:
    """An engine with `delete_version_after` marks versions from the start with the time of their deletion."""

    class Marked(MemoryStorage):
        async def list_versions(self, key: str) -> Sequence[SecretVersionInfo]:
            return [replace(version, deleted=True) for version in await super().list_versions(key)]

    storage = Marked(MovableClock())
    await put(storage, WEB, secret(5))
    async with open_cleaning(storage) as cleaning:
        cleaning.clock.at += 400 * DAY
        assert await cleaning.preview() == []


async def test_shared_map_write_failure_does_not_end_the_run() -> None:
    storage, other = await build_sample_storage(secret(5), secret(60)), secret(5, name="a")
    async with open_cleaning(storage) as cleaning:
        original = cleaning.harness.cluster.put

        def put_short(key: str, value: bytes) -> None:
            if key.startswith(f"revoked/{parse_leaf_certificate(other['cert']).serial}/"):
                raise InvalidRequest("a key of the shared map must have 1 to 512 bytes")
            original(key, value)

        cleaning.harness.cluster.put = put_short  # type: ignore[method-assign]
        await put(storage, "certificates/alice/a", other, secret(60, name="a"))
        await cleaning.cleanup.run_once()
        await cleaning.cleanup.run_once()
        assert (len(cleaning.revoked), await cleaning.destroyed(), cleaning.counted("failed")) == (3, [1], 0)


async def test_expiry_is_read_from_the_certificate_not_the_record() -> None:
    lying = secret(60, expires="2020-01-01 00:00:00 +0000 UTC", cert=pem(50 * DAY))
    async with open_cleaning(await build_sample_storage(lying, secret(60))) as cleaning:
        assert await cleaning.preview() == []
