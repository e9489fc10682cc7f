from __future__ import annotations

import re
from datetime import timedelta
from functools import partial
from typing import Any

import attrs
import pytest
import trio
from msgspec.structs import replace
from structlog.testing import capture_logs

from acme_manager.common.config.model import CommonConfig
from acme_manager.common.errors import (
    AcmeProblemDocument,
    BulkOperationNotFound,
    Conflict,
    InvalidRequest,
    IssuanceFailed,
    IssuerUnavailable,
    StorageUnavailable,
)
from acme_manager.common.ports.issuance import RenewalInfo
from acme_manager.common.storage import keys
from acme_manager.domain.bulk_operations.operation import (
    BulkOperation,
    BulkOperationKind,
    BulkOperationState,
    CertificateSelector,
)
from acme_manager.domain.certificates.certificate import Certificate, CertificateId
from acme_manager.domain.certificates.issued import get_metadata_for_serial, list_current_and_previous_serials
from acme_manager.domain.certificates.keys import parse_leaf_certificate
from acme_manager.domain.renewal.plan import RenewalState
from acme_manager.domain.request_bodies import OperationParams, RenewParams
from acme_manager.domain.times import to_unix_milliseconds
from tests.fakes.ca import MemoryCa
from tests.fakes.single_node import SingleNode
from tests.fakes.storage import MemoryStorage
from tests.support.expected_errors import raises_invalid_field
from tests.unit.server.services.backup.helpers import create_backup_bytes, restore
from tests.unit.server.services.certificates.helpers import csr_for
from tests.unit.server.services.features.bulk_operations.harness import open_operating
from tests.unit.server.services.harness import ALICE, NOW, FixedClock, certificate_params, with_limits
from tests.unit.server.services.renewal.harness import DAY, HOUR

FROZEN = CommonConfig(renewal_freezes=("nov-dec",))


@pytest.mark.exhaustive
async def test_replace_uses_new_keys_ignores_the_calendar_and_revokes_old_certificates(
    autojump_clock: trio.abc.Clock,
) -> None:
    async with open_operating(common=FROZEN) as operating:
        before = await operating.make(20)
        with capture_logs() as logs:
            operation = await operating.start(all=True, revoke=True)
            assert (operation.id, operation.total, operation.state) == ("1", 20, BulkOperationState.RUNNING)
            await trio.sleep(10)
        state, progress = await operating.get_status()
        assert (state, progress.total, progress.left) == ("done", 20, 0)
        entries = [line for line in logs if line["event"] == "audit"]
        assert sorted((entry["action"], entry["serial"]) for entry in entries) == sorted(
            [("certificate.revoke", certificate.serial) for certificate in before]
            + [("certificate.issue", certificate.serial) for certificate in operating.certificates]
        )
        assert all(entry["detail"].startswith("bulk operation 1 started by a test") for entry in entries)
        assert {certificate.renewal_count for certificate in operating.certificates} == {1}
        assert not {certificate.serial for certificate in before} & {
            certificate.serial for certificate in operating.certificates
        }
        assert operating.revoked == [4] * 20
        assert len(operating.renewing.ca.placed) == 40
        events = {entry["event"]: entry for entry in logs}
        assert events["operation started"]["selector"] == {"all": True}
        assert events["certificate issued"]["reason"] == "key replacement (operation 1)"
        assert events["operation done"]["id"] == "1"
        assert operating.items("1", "left") is None  # the operation has finished
        await trio.sleep(DAY)
        assert len(operating.renewing.ca.placed) == 40


async def test_reading_a_finished_operation_caches_nothing(autojump_clock: trio.abc.Clock) -> None:
    async with open_operating() as operating:
        await operating.make(2)
        operations, running = operating.renewing.harness.operations, await operating.start(all=True)
        await trio.sleep(10)
        assert (await operating.get_status())[0] == "done"
        assert (await operations.get_progress(running)).left == 0
        assert not operations.progress_trackers._trackers


@pytest.mark.exhaustive
async def test_only_selected_certificates_are_renewed(autojump_clock: trio.abc.Clock) -> None:
    async with open_operating() as operating:
        await operating.make(3)
        await operating.make(1, name="other", labels="team=web", key_type="ec384")
        await operating.start("renew", key_types=("EC384",), labels=("team",), owners=("alice",))
        await trio.sleep(10)
        assert [certificate.name for certificate in operating.certificates if certificate.renewal_count] == ["other"]
        with pytest.raises(InvalidRequest, match="nothing to do for this selection"):
            await operating.start("renew", owners=("bob",))
        with pytest.raises(InvalidRequest, match="did you mean 'alice'"):
            await operating.start("renew", owners=("alcie",))
        serials = [certificate.serial for certificate in operating.certificates if certificate.domain == "1.example"]
        await operating.start("renew", serials=tuple(f"0{serial}".upper() for serial in serials))
        await trio.sleep(10)
        assert [certificate.domain for certificate in operating.certificates if certificate.renewal_count] == [
            "0.example",
            "1.example",
        ]
        assert operating.revoked == []


async def test_owners_can_be_left_out_but_not_by_mistake(autojump_clock: trio.abc.Clock) -> None:
    async with open_operating(run=False) as operating:
        [first] = await operating.make(1)
        harness = operating.renewing.harness
        for owner in ("bob", "!carol"):
            harness.state.publish_certificate(replace(first, owner=owner))

        async def owners(*named: str) -> set[str]:
            return {
                certificate.owner
                for certificate in await harness.operations.list_selected_certificates(OperationParams(owners=named))
            }

        assert await owners("!alice") == {"bob", "!carol"}
        assert await owners("!alice", "!bob") == {"!carol"}
        assert await owners("!carol") == {"!carol"}
        for invalid_owners in (["!alcie"], ["!carol", "!alice"], ["!alice", "!bob", "!!carol"]):
            with raises_invalid_field("owners"):
                await owners(*invalid_owners)
        with pytest.raises(InvalidRequest, match=r"parameter: '!alcie' excludes .*did you mean 'alice'"):
            await owners("!alcie")


async def test_earlier_certificate_is_left_for_its_client_to_renew(autojump_clock: trio.abc.Clock) -> None:
    async with open_operating() as operating:
        (made,) = await operating.make(1)
        state, until = operating.renewing.harness.state, to_unix_milliseconds(NOW + timedelta(days=50))
        theirs = replace(made, acme_account="certbot", others=f"a1:1:{until},b2:1:{until}:replaced")
        state.publish_certificate(theirs)
        await operating.start("replace", serials=("0A:1",))
        await trio.sleep(10)
        running, progress = await operating.get_status()
        assert (running, progress.total, progress.left, progress.waiting_for_host) == ("running", 1, 1, 1)
        assert (
            state.directives.get_requirements(get_metadata_for_serial(theirs, "a1")).force_reason
            == "key replacement (operation 1)"
        )
        assert state.directives.get_requirements(theirs).force_reason == ""  # that certificate was not selected
        state.publish_certificate(replace(theirs, others=f"a1:1:{until}:replaced"))
        await trio.sleep(10)
        finished, progress = await operating.get_status()
        assert (finished, progress.done, operating.revoked) == ("done", 1, [])


def test_acme_client_certificate_is_replaced_before_revocation() -> None:
    replacing = BulkOperation(
        id="1",
        kind=BulkOperationKind.REPLACE,
        selector=CertificateSelector(serials=("a1",)),
        revoke=True,
        started_at=5,
        total=1,
        since=5,
    )
    revoking = attrs.evolve(replacing, kind=BulkOperationKind.REVOKE, revoke=False)
    used = Certificate(owner="alice", issuer="le", domain="a.example", acme_account="x", others="a1:1:9,b2:1:9")
    replaced, new = replace(used, others="a1:1:9:replaced"), replace(used, others="a1:6:9")
    for operation, certificate, now, awaits, ends in (
        (replacing, used, 8, {"a1"}, set()),
        (replacing, replaced, 8, set(), {"a1"}),
        (replacing, replace(used, acme_account=""), 8, set(), {"a1"}),
        (revoking, used, 8, set(), {"a1"}),
        (revoking, used, 9, set(), set()),  # it has expired
        (revoking, new, 8, set(), set()),  # issued after the start
    ):
        assert (
            operation.find_serials_awaiting_renewal(certificate, now),
            operation.find_serials_to_revoke(certificate, now),
        ) == (awaits, ends)


@pytest.mark.exhaustive
async def test_an_earlier_certificate_is_revoked_alone_if_it_is_selected(autojump_clock: trio.abc.Clock) -> None:
    async with open_operating() as operating:
        harness = operating.renewing.harness
        (first,) = await operating.make(1)
        second = (await harness.certificates.renew(first.id, "a test")).certificate
        third = (await harness.certificates.renew(first.id, "a test")).certificate
        await trio.sleep(60)
        preview = await harness.operations.preview_operation(
            BulkOperationKind.REVOKE, OperationParams(serials=(first.serial,))
        )
        assert (preview.total, preview.warnings[0][:49]) == (1, "certificates selected by the serial number of an ")
        for number, (kind, old, more) in enumerate((("revoke", first, {}), ("replace", second, {"revoke": True})), 1):
            await operating.start(kind, serials=(old.serial,), reason="superseded", **more)
            await trio.sleep(120)
            finished, progress = await operating.get_status(str(number))
            assert (finished, progress.total, progress.done) == ("done", 1, 1)
            assert [parse_leaf_certificate(cert).serial for cert, _ in operating.renewing.ca.revoked][number - 1 :] == [
                old.serial
            ]
        (left,) = operating.certificates
        assert (left.serial, left.renewal_count, list_current_and_previous_serials(left)) == (
            third.serial,
            2,
            [third.serial],
        )


@pytest.mark.exhaustive
async def test_a_ca_that_does_not_revoke_an_earlier_certificate_keeps_the_operation_open(
    autojump_clock: trio.abc.Clock,
) -> None:
    away = True

    async def before(step: str) -> None:
        if step == "revoke" and away:
            raise IssuerUnavailable("away")

    async with open_operating(before=before) as operating:
        harness = operating.renewing.harness
        (first,) = await operating.make(1)
        await harness.certificates.renew(first.id, "a test")
        await operating.start("revoke", serials=(first.serial,))
        await trio.sleep(HOUR)
        running, progress = await operating.get_status()
        assert (running, progress.left, operating.revoked) == ("running", 1, [])
        (present,) = operating.certificates
        assert not harness.state.get_renewal_state(present).error  # its own renewal has nothing to do with it
        away = False
        await trio.sleep(DAY)
        assert ((await operating.get_status())[0], len(operating.revoked)) == ("done", 1)


async def test_unmatched_serial_numbers_are_reported(autojump_clock: trio.abc.Clock) -> None:
    async with open_operating(run=False) as operating:
        made, other = await operating.make(2)
        harness, until = operating.renewing.harness, to_unix_milliseconds(NOW + timedelta(days=50))
        harness.state.publish_certificate(replace(made, others=f"a1:1:{until},b2:1:{to_unix_milliseconds(NOW)}"))
        earlier = r"earlier certificate versions, which this operation skips: a1 \(alice/test/0\.example\)\."
        with pytest.raises(InvalidRequest, match=f"this selection: serial numbers of {earlier}"):
            await operating.start("replace", serials=("a1",))
        named = OperationParams(serials=("a1", "b2", "c3", other.serial))
        preview = await harness.operations.preview_operation(BulkOperationKind.RENEW, named)
        assert preview.total == 1
        first, second = preview.warnings
        assert re.search(earlier, first)
        assert second == "serial numbers that match no selected certificate: b2, c3"
        # Revoking the current certificate revokes all versions.
        everything = OperationParams(serials=("a1", made.serial))
        assert len((await harness.operations.preview_operation(BulkOperationKind.REVOKE, everything)).warnings) == 1
        # Revoking an earlier version does not announce the deletion of the current one.
        (only,) = (
            await harness.operations.preview_operation(BulkOperationKind.REVOKE, OperationParams(serials=("a1",)))
        ).warnings
        assert "the current versions stay" in only


async def test_serial_number_shared_by_two_cas_requires_an_issuer(autojump_clock: trio.abc.Clock) -> None:
    async with open_operating(run=False) as operating:
        made, other = await operating.make(2)
        operations = operating.renewing.harness.operations
        operating.renewing.harness.state.publish_certificate(replace(other, serial=made.serial, issued_by="private"))
        for ask in (operations.preview_operation, partial(operations.start_operation, created_by="")):
            with pytest.raises(InvalidRequest, match=rf"'issuers': .* {made.serial} \(private, test\)"):
                await ask(BulkOperationKind.REVOKE, OperationParams(serials=(made.serial,)))
        named = OperationParams(serials=(made.serial,), issuers=("private",))
        assert (await operations.preview_operation(BulkOperationKind.REVOKE, named)).total == 1


async def test_record_without_an_expiry_is_replaced_too(autojump_clock: trio.abc.Clock) -> None:
    async with open_operating() as operating:
        (made,) = await operating.make(1)
        operating.renewing.harness.state.publish_certificate(replace(made, expires="", issued_at=0))
        await operating.start("renew", all=True)
        await trio.sleep(10)
        assert (await operating.get_status())[0] == "done"
        assert operating.certificates[0].renewal_count == 1


@pytest.mark.exhaustive
async def test_pause_resume_and_abort_apply_immediately_to_unstarted_items(autojump_clock: trio.abc.Clock) -> None:
    async def before(step: str) -> None:
        await trio.sleep(1 if step == "order" else 0)

    async with open_operating(ca=MemoryCa(before)) as operating:
        operations = operating.renewing.harness.operations
        await operating.make(80)  # eight of them run concurrently
        await operating.start(all=True)
        await trio.sleep(2.5)
        paused = await operations.change_state("1", BulkOperationState.PAUSED)
        await trio.sleep(1)
        _, progress = await operating.get_status()
        assert 8 <= progress.done < 80
        await trio.sleep(HOUR)
        assert (await operating.get_status())[1] == progress
        assert paused.compute_running_time(int(1e15)) == 2500
        with pytest.raises(Conflict, match="can't be paused: operation 1 is paused"):
            await operations.change_state("1", BulkOperationState.PAUSED)
        await operations.change_state("1", BulkOperationState.RUNNING)
        await trio.sleep(3.5)
        assert progress.done < (operating.items("1", "done") or 0) <= (await operating.get_status())[1].done < 80
        aborted = await operations.change_state("1", BulkOperationState.ABORTED)
        await trio.sleep(HOUR)
        renewed = sum(certificate.renewal_count for certificate in operating.certificates)
        assert aborted.total - aborted.left <= renewed <= aborted.total - aborted.left + 8
        assert (await operating.get_status())[1].left == aborted.left
        with pytest.raises(Conflict, match="can't be resumed: operation 1 is aborted"):
            await operations.change_state("1", BulkOperationState.RUNNING)
        with pytest.raises(BulkOperationNotFound):
            await operations.change_state("7", BulkOperationState.PAUSED)


async def test_unconfirmed_storage_write_neither_starts_nor_continues_an_operation(
    autojump_clock: trio.abc.Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def unanswered(path: str, *args: Any, **named: Any) -> int:
        version = await put(path, *args, **named)
        if "/operations/" not in path:
            return version
        raise StorageUnavailable("no answer")

    async with open_operating() as operating:
        await operating.make(1)
        operations, storage = operating.renewing.harness.operations, operating.renewing.harness.storage
        put, where = storage.put, keys.BULK_OPERATION.build_path("certificates", "1")
        monkeypatch.setattr(storage, "put", unanswered)
        with pytest.raises(StorageUnavailable):
            await operating.start("revoke", all=True)
        monkeypatch.setattr(storage, "put", put)
        await operating.renewing.harness.base.collections.catch_up()
        await trio.sleep(120)
        assert ((await storage.get(where)).value or {})["state"] == "aborted"  # so no leader begins it
        await operating.start(all=True, days=7)
        monkeypatch.setattr(storage, "put", unanswered)
        with pytest.raises(StorageUnavailable):
            await operations.change_state("2", BulkOperationState.ABORTED)
        monkeypatch.setattr(storage, "put", put)
        assert (await operations.change_state("2", BulkOperationState.ABORTED)).state is operations.get_operation(
            "2"
        ).state
        assert (operations.get_operation("2").state, operating.revoked) == (BulkOperationState.ABORTED, [])


@pytest.mark.exhaustive
async def test_an_operation_does_not_wait_because_an_earlier_one_has_just_renewed_something(
    autojump_clock: trio.abc.Clock,
) -> None:
    async def before(step: str) -> None:
        await trio.sleep(1 if step == "revoke" else 0)

    async with open_operating(ca=MemoryCa(before)) as operating:
        await operating.make(1)
        await operating.start(all=True, revoke=True)
        await trio.sleep(0.5)
        # The old certificate is being revoked.
        assert [certificate.renewal_count for certificate in operating.certificates] == [1]
        await operating.start(all=True)
        await trio.sleep(600)
        assert [certificate.renewal_count for certificate in operating.certificates] == [2]


@pytest.mark.exhaustive
async def test_aborted_operation_does_not_restart_after_a_storage_restore(autojump_clock: trio.abc.Clock) -> None:
    restored = MemoryStorage(FixedClock())
    async with open_operating(run=False) as operating:
        await operating.make(1)
        await operating.start("revoke", all=True)
        storage, operations = operating.renewing.harness.storage, operating.renewing.harness.operations
        where = keys.BULK_OPERATION.build_path("certificates", "1")
        before, backup = await storage.get(where), await create_backup_bytes(storage)
        await trio.sleep(HOUR)
        await operations.change_state("1", BulkOperationState.ABORTED)
        await storage.put(where, before.value or {}, expected=before.version + 1)  # Vault's own snapshot
        await operating.renewing.harness.base.collections.reconcile(after_rollback=True)  # of the next leader
        assert (await operating.get_status())[0] == ((await storage.get(where)).value or {})["state"] == "aborted"
        await operating.start(all=True)
        await storage.purge(keys.BULK_OPERATION.build_path("certificates", "2"))  # the snapshot is from before
        await operating.renewing.harness.base.collections.reconcile(after_rollback=True)
        await storage.purge(keys.BULK_OPERATION.build_path("certificates", "2"))
        await operations.change_state("2", BulkOperationState.ABORTED)
    await restore(backup, restored)
    async with open_operating(storage=restored) as operating:
        await trio.sleep(HOUR)
        assert (await operating.get_status())[0] == "paused"
        assert operating.revoked == []


@pytest.mark.exhaustive
async def test_next_leader_with_a_slow_clock_continues_without_replacing_twice(
    autojump_clock: trio.abc.Clock,
) -> None:
    storage, shared = MemoryStorage(FixedClock()), SingleNode()

    async def before(step: str) -> None:
        await trio.sleep(1 if step == "order" else 0)

    ca = MemoryCa(before)
    async with open_operating(storage=storage, ca=ca, cluster=shared) as operating:
        await operating.make(40)
        await operating.start(all=True, revoke=True)
        await trio.sleep(2.5)
        assert 0 < (await operating.get_status())[1].left < 40
    # A map that has seen nothing of it, as after a stop of all nodes; the clock begins at NOW again.
    async with open_operating(storage=storage, ca=ca) as operating:
        await trio.sleep(HOUR)
        assert (await operating.get_status())[0] == "done"
        assert {certificate.renewal_count for certificate in operating.certificates} == {1}
        assert len(ca.placed) == 80
        assert operating.revoked == [4] * 40


@pytest.mark.exhaustive
async def test_certificate_being_renewed_at_the_start_is_revoked_too(autojump_clock: trio.abc.Clock) -> None:
    go = trio.Event()

    async def before(step: str) -> None:
        await trio.lowlevel.checkpoint()
        if step == "validate" and len(operating.certificates) == 2:
            await go.wait()

    async with open_operating(ca=MemoryCa(before)) as operating, trio.open_nursery() as nursery:
        (_, second) = await operating.make(2)
        nursery.start_soon(operating.renewing.harness.certificates.renew, second.id, "a test")
        await trio.sleep(1)
        await operating.start(all=True, revoke=True, reason="keyCompromise")
        await trio.sleep(1)
        go.set()
        await trio.sleep(10)
        assert operating.revoked == [1, 1]
        assert {certificate.renewal_count for certificate in operating.certificates} == {1}
        assert (await operating.get_status())[0] == "done"


@pytest.mark.exhaustive
async def test_revocation_during_a_renewal_revokes_old_and_new_certificate(
    autojump_clock: trio.abc.Clock,
) -> None:
    go = trio.Event()

    async def before(step: str) -> None:
        await trio.lowlevel.checkpoint()
        if step == "validate" and operating.certificates:
            await go.wait()

    async with open_operating(ca=MemoryCa(before)) as operating, trio.open_nursery() as nursery:
        (certificate,) = await operating.make(1)
        nursery.start_soon(operating.renewing.harness.certificates.renew, certificate.id, "a test")
        await trio.sleep(1)
        with capture_logs() as logs:
            await operating.start("revoke", all=True, reason="keyCompromise")
            await trio.sleep(1)
            go.set()
            await trio.sleep(2 * HOUR)
        assert operating.revoked == [1, 1]
        revocations = [entry for entry in logs if entry.get("action") == "certificate.revoke"]
        assert len(revocations) == len({entry["serial"] for entry in revocations}) == 2
        for noted in revocations:
            assert (noted["object"], noted["owner"]) == (certificate.id.key, certificate.owner)
            assert "bulk operation 1 started by a test" in noted["detail"]
        assert operating.certificates == []
        assert (await operating.get_status())[0] == "done"


async def test_certificate_pending_revocation_is_not_shown_as_valid(autojump_clock: trio.abc.Clock) -> None:
    """A host must not roll back to such a certificate."""
    go = trio.Event()

    async def before(step: str) -> None:
        await trio.lowlevel.checkpoint()
        if step == "revoke":
            await go.wait()

    async with open_operating(ca=MemoryCa(before)) as operating:
        (certificate,) = await operating.make(1)
        await operating.start(all=True, revoke=True)
        await trio.sleep(10)
        versions = await operating.renewing.harness.certificates.list_versions(certificate.id)
        assert [bool(version.unrevoked) for version in versions] == [False, True]
        go.set()


async def test_certificate_cannot_escape_a_revocation_through_a_renewal(
    autojump_clock: trio.abc.Clock,
) -> None:
    async with open_operating(run=False) as operating:
        (certificate,) = await operating.make(1)
        await operating.start("revoke", all=True, reason="keyCompromise")
        assert (await operating.get_status())[1].left == 1
        certificates = operating.renewing.harness.certificates
        with pytest.raises(Conflict, match="bulk operation 1 will revoke"):
            await certificates.renew(certificate.id, "a test")
        with pytest.raises(Conflict, match="bulk operation 1 will revoke"):
            await certificates.update(ALICE, certificate_params(domain=certificate.domain, san="new.example"))
        assert (await operating.get_status())[1].left == 1


@pytest.mark.exhaustive
async def test_an_order_for_a_key_that_has_leaked_since_does_not_count_as_its_replacement(
    autojump_clock: trio.abc.Clock,
) -> None:
    storage, away = MemoryStorage(FixedClock()), False

    async def before(step: str) -> None:
        await trio.lowlevel.checkpoint()
        if away and step == "finalize":
            raise IssuerUnavailable("away")

    ca, host = MemoryCa(before), CertificateId("alice", "test", "host.example")
    async with open_operating(storage=storage, ca=ca, run=False) as operating:
        await operating.make(1)
        certificates = operating.renewing.harness.certificates
        await certificates.request(ALICE, certificate_params(domain="host.example", csr=csr_for("host.example")))
        await trio.sleep(60)
        away = True
        with pytest.raises(IssuerUnavailable):
            await certificates.renew(host, "a test")
        away = False
        await operating.start(all=True, revoke=True, reason="keyCompromise")
    async with open_operating(storage=storage, ca=ca) as operating:
        await trio.sleep(2 * HOUR)
        state, progress = await operating.get_status()
        assert (state, progress.left, progress.waiting_for_host) == ("running", 1, 1)
        certificates = operating.renewing.harness.certificates
        await certificates.update(ALICE, certificate_params(domain="host.example", csr=csr_for("host.example")))
        await trio.sleep(10)
        assert operating.revoked.count(1) == 2  # the other certificate and the host's
        assert len(operating.revoked) == 3  # the order's certificate is refused and revoked
        assert (await operating.get_status())[0] == "done"


@pytest.mark.exhaustive
async def test_leaked_host_key_is_not_reused_until_the_host_rotates_it(
    autojump_clock: trio.abc.Clock,
) -> None:
    async with open_operating() as operating:
        harness, csr = operating.renewing.harness, csr_for("host.example")
        operating.renewing.ca.lifetime = timedelta(hours=12)
        await harness.certificates.request(ALICE, certificate_params(domain="host.example", csr=csr))
        await operating.make(2)
        params: dict[str, Any] = {"all": True, "revoke": True, "reason": "1"}
        preview = await harness.operations.preview_operation(BulkOperationKind.REPLACE, OperationParams(**params))
        assert (preview.total, preview.host_keys) == (3, 1)
        assert preview.warnings[0].startswith("certificates whose host must generate a new key: 1. Until then")
        await operating.start(**params)
        await trio.sleep(11 * HOUR)  # also beyond its time
        state, progress = await operating.get_status()
        assert (state, progress.left, progress.waiting_for_host) == ("running", 1, 1)
        assert operating.items("1", "host") == 1
        host = CertificateId("alice", "test", "host.example")
        (present,) = [certificate for certificate in operating.certificates if certificate.csr]
        view = operating.renewing.plans.describe_renewal(present)
        assert (view["code"], view["new_key_wanted"]) == ("held", True)
        with pytest.raises(InvalidRequest, match="bulk operation 1 is replacing") as caught:
            await harness.certificates.renew_for_caller(ALICE, RenewParams(issuer="test", domain="host.example"))
        assert caught.value.where == "csr"
        with pytest.raises(InvalidRequest, match="create a new key"):
            await harness.certificates.update(ALICE, certificate_params(domain="host.example", csr=csr, days=10))
        await harness.certificates.update(ALICE, certificate_params(domain="host.example", csr=csr_for("host.example")))
        await trio.sleep(10)
        assert operating.revoked == [1, 1, 1]
        assert (await operating.get_status())[0] == "done"
        view = operating.renewing.plans.describe_renewal(harness.state.certificates.get(host.key))  # type: ignore[arg-type]
        assert "new_key_wanted" not in view


@pytest.mark.exhaustive
@pytest.mark.parametrize("params", [{"revoke": True, "reason": "1", "same_key": True}, {"revoke": True}, {}])
async def test_host_key_is_reused_if_not_leaked_or_explicitly_allowed(
    autojump_clock: trio.abc.Clock, params: dict[str, Any]
) -> None:
    async with open_operating() as operating:
        csr = csr_for("host.example")
        await operating.renewing.harness.certificates.request(ALICE, certificate_params(domain="host.example", csr=csr))
        await trio.sleep(1)
        await operating.start(names=("host.*",), **params)
        await trio.sleep(10)
        (present,) = operating.certificates
        assert (present.renewal_count, present.csr) == (1, csr)


@pytest.mark.exhaustive
async def test_failed_item_shows_its_cause_is_retried_and_survives_an_abort(
    autojump_clock: trio.abc.Clock,
) -> None:
    async def before(step: str) -> None:
        began = operating.renewing.harness.operations.directives.table.get("1") is not None
        if step == "order" and began and operating.renewing.ca.requests[-1].identifiers[0].value == "1.example":
            raise IssuanceFailed(
                "refused: caa", AcmeProblemDocument(type="urn:ietf:params:acme:error:caa", detail="no")
            )
        await trio.lowlevel.checkpoint()

    async with open_operating(ca=MemoryCa(before)) as operating:
        await operating.make(3)
        await operating.start(all=True)
        await trio.sleep(2 * HOUR)
        state, progress = await operating.get_status()
        assert (state, progress.done, progress.failed) == ("running", 2, 1)
        ends_at = progress.estimate_completion_time(
            operating.renewing.harness.operations.get_operation("1"), NOW + timedelta(hours=2)
        )
        assert ends_at is None  # needs manual action first
        (failure,) = progress.failures
        assert (failure.key, failure.cause, failure.error) == ("alice/test/1.example", "caa", "refused: caa")
        # The retry delays are 1 min, 10 min, 100 min.
        assert operating.renewing.harness.state.get_renewal_state(operating.certificates[1]).failures == 3
        await operating.renewing.harness.operations.change_state("1", BulkOperationState.ABORTED)
        operating.renewing.harness.state.publish_renewal_state(
            failure.key, operating.renewing.harness.state.get_renewal_state(operating.certificates[0])
        )
        state, final_progress = await operating.get_status()
        assert (state, final_progress.done, final_progress.failures) == ("aborted", 2, (failure,))


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("kind", "params"),
    [
        ("replace", {"all": True, "revoke": True, "reason": "keyCompromise"}),
        ("revoke", {"all": True, "reason": "keyCompromise"}),
        ("replace", {"ari": True}),
    ],
)
async def test_operation_ignores_backoff_from_earlier_failures(
    autojump_clock: trio.abc.Clock, kind: str, params: dict[str, Any]
) -> None:
    async with open_operating(ari=True) as operating:
        (made,) = await operating.make(1)
        state = operating.renewing.harness.state
        renewal_state = replace(
            state.get_renewal_state(made), failures=4, error="refused", retry_at=NOW + timedelta(hours=26)
        )
        state.publish_renewal_state(made.id.key, renewal_state)
        operating.renewing.ca.windows[made.serial] = RenewalInfo(
            start=NOW - timedelta(days=2), end=NOW - timedelta(days=1), ask_again=DAY
        )
        await operating.start(kind, **params)
        await trio.sleep(2 * 60)
        assert (await operating.get_status())[0] == "done"
        assert [certificate.renewal_count for certificate in operating.certificates] == [1] * (kind == "replace")


@pytest.mark.exhaustive
async def test_renewal_windows_are_polled_immediately_and_can_trigger_a_second_replacement(
    autojump_clock: trio.abc.Clock,
) -> None:
    async with open_operating(ari=True, common=FROZEN) as operating:
        ca = operating.renewing.ca
        quiet = RenewalInfo(start=NOW + timedelta(days=60), end=NOW + timedelta(days=62), ask_again=DAY)
        made = await operating.make(30)
        for certificate in made:
            ca.windows[certificate.serial] = quiet
        for certificate in made:
            await operating.renewing.harness.certificates.renew(certificate.id, "so that it has just been renewed")
        for certificate in operating.certificates:
            ca.windows[certificate.serial] = quiet
        await trio.sleep(2 * HOUR)
        moved = {certificate.domain for certificate in operating.certificates[:10]}
        for certificate in operating.certificates[:10]:
            ca.windows[certificate.serial] = replace(quiet, start=NOW - timedelta(days=9), end=NOW - timedelta(days=8))
        preview = await operating.renewing.harness.operations.preview_operation(
            BulkOperationKind.REPLACE, OperationParams(ari=True)
        )
        assert preview.total == 0  # as far as is known
        assert "refreshed when the operation starts" in preview.warnings[-1]
        await operating.start(ari=True, revoke=True)
        await trio.sleep(60)
        assert {certificate.domain for certificate in operating.certificates if certificate.renewal_count == 2} == moved
        state, progress = await operating.get_status()
        assert (state, progress.total, progress.done) == ("done", 10, 10)
        assert operating.revoked == [4] * 20  # including the certificates that they had replaced


@pytest.mark.exhaustive
async def test_an_operation_by_windows_is_not_done_before_all_cas_have_answered(autojump_clock: trio.abc.Clock) -> None:
    away = False

    async def before(step: str) -> None:
        await trio.lowlevel.checkpoint()
        if away and step == "renewal info":
            raise IssuerUnavailable("away")

    async with open_operating(ari=True, ca=MemoryCa(before)) as operating:
        (certificate,) = await operating.make(1)
        away = True
        await operating.start(ari=True)
        await trio.sleep(HOUR)
        state, progress = await operating.get_status()
        assert (state, progress.total, progress.unasked) == ("running", 0, 1)
        operating.renewing.ca.windows[certificate.serial] = RenewalInfo(
            start=NOW - timedelta(days=2), end=NOW - timedelta(days=1), ask_again=DAY
        )
        away = False
        await trio.sleep(2 * HOUR)
        assert operating.certificates[0].renewal_count == 1
        assert (await operating.get_status())[0] == "done"


@pytest.mark.exhaustive
async def test_revocation_operation_deletes_certificates_without_renewing_them(
    autojump_clock: trio.abc.Clock,
) -> None:
    away, taken = True, 0

    async def before(step: str) -> None:
        nonlocal taken
        await trio.lowlevel.checkpoint()
        if away and step == "revoke":
            if taken == 3:
                raise IssuerUnavailable("the CA is away")
            taken += 1

    async with open_operating(ca=MemoryCa(before)) as operating:
        operating.renewing.ca.lifetime = timedelta(hours=12)
        await operating.make(12)
        operating.renewing.ca.max_concurrent_orders = 2
        await operating.start("revoke", names=("[0-9].example.", "https://10.*/"), reason="cessationOfOperation")
        await trio.sleep(30)
        state, progress = await operating.get_status()
        assert (state, progress.done) == ("running", 3)
        assert 0 < progress.failed < 8  # the operation requests no further revocations from a CA that is down
        requested = progress.done + progress.failed
        assert progress.failures[0].error == "not revoked: the CA is away"
        *selected, _other = sorted(operating.certificates, key=lambda certificate: certificate.domain == "11.example")
        for certificate in selected:
            assert (
                operating.renewing.plans.describe_renewal(certificate)["reason"]
                == "bulk operation 1 will revoke this certificate"
            )
        await operating.renewing.harness.operations.change_state("1", BulkOperationState.PAUSED)
        away = False
        await trio.sleep(9 * HOUR)
        assert (await operating.get_status())[1].done == requested
        await operating.renewing.harness.operations.change_state("1", BulkOperationState.RUNNING)
        await trio.sleep(2 * HOUR)
        assert [certificate.domain for certificate in operating.certificates] == ["11.example"]
        assert operating.revoked == [5] * 11
        assert (await operating.get_status())[0] == "done"
        assert operating.certificates[0].renewal_count == 1  # the operation did not select this certificate


async def test_revocation_continues_when_other_work_on_its_certificate_ends_without_a_change(
    autojump_clock: trio.abc.Clock,
) -> None:
    async def change_nothing(_job: object) -> None:
        await trio.sleep(10)

    async with open_operating() as operating:
        [certificate] = await operating.make(1)
        operating.renewing.harness.base.jobs.start_or_join(certificate.key, "other", change_nothing)
        await operating.start("revoke", all=True)
        await trio.sleep(20)
        assert (await operating.get_status())[0] == "done"


@pytest.mark.exhaustive
async def test_failed_revocation_is_retried_before_the_operation_finishes(
    autojump_clock: trio.abc.Clock,
) -> None:
    away = True

    async def before(step: str) -> None:
        await trio.lowlevel.checkpoint()
        if away and step == "revoke":
            raise IssuerUnavailable("away")

    async with open_operating(ca=MemoryCa(before)) as operating:
        await operating.make(3)
        await operating.start(all=True, revoke=True)
        await trio.sleep(HOUR)
        state, progress = await operating.get_status()
        assert (state, progress.left) == ("running", 0)
        assert operating.items("1", "unrevoked") == 3
        away = False
        await trio.sleep(11 * 60)
        assert operating.revoked == [4] * 3
        assert (await operating.get_status())[0] == "done"
        assert {certificate.renewal_count for certificate in operating.certificates} == {1}
        assert await operating.renewing.harness.issuing.open_orders.order_records.read_all() == []


@pytest.mark.exhaustive
async def test_preview_reports_scope_and_duration_under_rate_limits(autojump_clock: trio.abc.Clock) -> None:
    async with open_operating(run=False) as operating:
        harness = operating.renewing.harness
        await operating.make(20)
        settings = harness.base.context.settings
        params = OperationParams(all=True)
        preview = await harness.operations.preview_operation(BulkOperationKind.RENEW, params)
        (at_ca,) = preview.issuers.values()
        assert (preview.total, dict(preview.owners), preview.host_keys) == (20, {"alice": 20}, 0)
        # 10 s each, with growing concurrency.
        assert (at_ca.certificates, at_ca.seconds, at_ca.limit) == (
            20,
            12.5,
            "",
        )
        set_limit = attrs.evolve(settings.issuers["test"], max_orders=8)
        settings.apply_config(attrs.evolve(settings.config, issuers={"test": set_limit}))
        # 20 / 8 x 10 s.
        assert (await harness.operations.preview_operation(BulkOperationKind.RENEW, params)).seconds == 25.0
        settings.apply_config(attrs.evolve(settings.config, issuers={"test": attrs.evolve(set_limit, max_orders=0)}))
        with_limits(settings, "letsencrypt-staging")
        limits = attrs.evolve(settings.issuers["test"].limits, new_orders=None)
        config = attrs.evolve(settings.issuers["test"], limits=limits)
        settings.apply_config(attrs.evolve(settings.config, issuers={"test": config}))
        assert (await harness.operations.preview_operation(BulkOperationKind.RENEW, params)).seconds == 12.5
        settings.apply_config(attrs.evolve(settings.config, issuers={}))
        preview = await harness.operations.preview_operation(BulkOperationKind.RENEW, params)
        assert preview.warnings == ("certificates that can't be processed until issuer 'test' is configured: 20",)
        assert harness.ca.requests[20:] == []
        assert list(harness.operations.list_operations()) == []


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("kind", "params", "where"),
    [
        ("replace", {}, "all"),
        ("replace", {"all": True, "owners": ("alice",)}, "all"),
        ("renew", {"all": True, "revoke": True}, "revoke"),
        ("revoke", {"all": True, "same_key": True}, "same_key"),
        ("replace", {"all": True, "reason": "keyCompromise"}, "reason"),
        ("revoke", {"all": True, "reason": "because"}, "reason"),
        ("renew", {"issued_before": "yesterday"}, "issued_before"),
        ("renew", {"issued_before": "2026-11-24T12:00:00"}, "issued_before"),
    ],
)
async def test_invalid_parameter_is_refused_with_its_field_name(
    kind: str, params: dict[str, Any], where: str, autojump_clock: trio.abc.Clock
) -> None:
    async with open_operating(run=False) as operating:
        await operating.make(1)
        with pytest.raises(InvalidRequest) as caught:
            await operating.start(kind, **params)
        assert caught.value.where == where


@pytest.mark.exhaustive
async def test_the_last_fifty_are_kept_and_only_so_many_may_be_open(autojump_clock: trio.abc.Clock) -> None:
    async with open_operating(run=False) as operating:
        operations, storage = operating.renewing.harness.operations, operating.renewing.harness.storage
        await operating.make(1)
        for _ in range(55):
            operation = await operating.start(all=True)
            await operations.change_state(operation.id, BulkOperationState.ABORTED)
        for _ in range(20):
            await operating.start(all=True)
        operation_ids = [operation.id for operation in operations.list_operations()]
        assert operation_ids == [str(number) for number in range(75, 5, -1)]
        for _ in range(2):  # tombstones outlive one cleanup
            await operating.renewing.harness.base.collections.clean_up()
        assert len(await storage.list("certificates/.acme-manager/operations")) == 70
        with pytest.raises(Conflict, match="20 bulk operations are already in progress"):
            await operating.start(all=True)
        storage.down = StorageUnavailable("away")
        with pytest.raises(StorageUnavailable):
            await operations.change_state("60", BulkOperationState.PAUSED)
        assert operations.get_operation("60").state is BulkOperationState.RUNNING


@pytest.mark.exhaustive
async def test_progress_is_recomputed_only_for_changed_certificates(
    autojump_clock: trio.abc.Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with open_operating(run=False) as operating:
        made = await operating.make(20)
        await operating.start(all=True)
        assert (await operating.get_status())[1].left == 20
        evaluated: list[str] = []
        covers = BulkOperation.is_pending_for

        def counted(operation: BulkOperation, certificate: Certificate, state: RenewalState) -> bool:
            evaluated.append(certificate.domain)
            return covers(operation, certificate, state)

        monkeypatch.setattr(BulkOperation, "is_pending_for", counted)
        state = operating.renewing.harness.state
        state.publish_renewal_state(
            made[3].id.key, RenewalState(leaf=made[3].fingerprint, error="no", cause="dns", failures=1)
        )
        state.unpublish_certificate(made[5].id.key)
        state.publish_certificate(replace(made[7], issued_at=made[7].issued_at + 10**6))
        _, progress = await operating.get_status()
        assert (progress.left, progress.failed, [failure.key for failure in progress.failures]) == (
            18,
            1,
            [made[3].id.key],
        )
        assert set(evaluated) == {made[at].domain for at in (3, 5, 7)}


@pytest.mark.exhaustive
async def test_certificate_deleted_before_its_turn_counts_as_removed(
    autojump_clock: trio.abc.Clock,
) -> None:
    away = False

    async def before(_step: str) -> None:
        await trio.lowlevel.checkpoint()
        if away:
            raise IssuerUnavailable("away")

    async with open_operating(ca=MemoryCa(before)) as operating:
        harness, _ = operating.renewing.harness, await operating.make(5)
        for kind, total in (("renew", 5), ("revoke", 3)):
            away = True
            id = (await operating.start(kind, all=True)).id
            await trio.sleep(10)
            by_hand, by_owner = (certificate.id for certificate in operating.certificates[:2])
            await harness.storage.purge(f"certificates/{by_hand.key}")
            await harness.reconciler.resync()
            await harness.removal.delete(by_owner, revoke=False)
            state, progress = await operating.get_status(id)
            assert (state, progress.done, progress.left, progress.removed) == ("running", 0, total - 2, 2)
            away = False
            await trio.sleep(HOUR)
            state, progress = await operating.get_status(id)
            assert (state, progress.done, progress.left, progress.removed) == ("done", total - 2, 0, 2)
            assert progress.summary == f"{total - 2} of {total} done, 2 deleted in the meantime"
