"""An enrolled host gets, changes and removes certificates with `sync`, and undoes that."""

from __future__ import annotations

from datetime import timedelta
from unittest.mock import AsyncMock

import pytest
import trio
from msgspec.structs import replace

from acme_manager.common.errors import DomainValidationFailed, IssuanceFailed, OperationInProgress
from acme_manager.domain.access.token import Scope
from acme_manager.server.services.certificates.deletion import DeletionService
from acme_manager.server.services.features.migrations import store
from tests.unit.server.api.audit.helpers import audited, entries
from tests.unit.server.api.harness import ADMIN
from tests.unit.server.api.hosts.enrollment import HOST, create_enrollment_code
from tests.unit.server.api.hosts.migrating_host import BLOG, SHOP, list_domains, propose, read_json
from tests.unit.server.api.hosts.syncing_host import NEWS, PERMISSION, WWW, SyncingHost, open_sync_api
from tests.unit.server.services.harness import ALICE, MovableClock, certificate_params

pytestmark = pytest.mark.exhaustive


def list_keys(api):
    return sorted(api.harness.state.certificates.keys())


async def list_alerts(api):
    return await read_json(await api.client.get("/api/v1/alerts", headers=ADMIN), 200)


async def save_team(api, name, **settings):
    await read_json(await api.client.put(f"/api/v1/team/{name}", json=settings, headers=ADMIN), 204)


def fail_orders(api, monkeypatch):
    async def fail(_order, _challenges, _deadline):
        raise DomainValidationFailed("status 404")

    monkeypatch.setattr(api.harness.ca, "answer_challenges", fail)


async def test_permission_orders_a_new_certificate_in_the_name_of_the_host():
    async with open_sync_api() as api, audited(api):
        host = await SyncingHost.enroll(api, "web", SHOP)
        host.answered_names.add(BLOG)
        entry_count = len(await entries(api))
        examination = await host.examine(propose(BLOG))
        assert (examination["issuer"], examination["has_permission"]) == ("test", True)
        examined = examination["certificates"][BLOG]
        assert (examined["confirmation_reason"], examined["refusal"], examined["needs_route"]) == ("", "", True)
        assert len(await entries(api)) == entry_count
        assert len(await api.services.features.migrations.store.list_summaries()) == 1

        sync, result = await host.sync(BLOG)
        assert (result["order"], result["needs_route"], result["uid"]) == ("issued", True, host.uid(BLOG))
        assert host.list_names() == [[BLOG], [SHOP]]
        by_host = {entry["action"] for entry in await entries(api) if entry["actor"] == f"token {host.token.id}"}
        assert by_host >= {"host.sync", "host.order", "certificate.issue"}
        assert host.token.provenance.enrolled_by == ()

        assert await sync.undo(BLOG) == []
        assert list_domains(api) == [SHOP]


async def test_uncovered_or_unverified_names_cause_no_order_and_hold_back_no_other():
    async with open_sync_api() as api:
        host = await SyncingHost.enroll(api, "web", SHOP)
        host.answered_names |= {BLOG, "192.0.2.1"}
        await host.verify(BLOG, NEWS, SHOP, "192.0.2.1")
        proposed = [propose(BLOG), propose(NEWS, SHOP), propose("*.example.com"), propose("192.0.2.1")]
        sync = await host.submit(*proposed)
        results = await sync.order(*(certificate["key"] for certificate in proposed))
        assert [result["order"] for result in results.values()] == ["issued", "failed", "failed", "failed"]
        assert "sync' again" in results[NEWS]["error"]
        assert "covers no wildcard" in results["*.example.com"]["error"]
        assert "covers only DNS names" in results["192.0.2.1"]["error"]
        assert list_domains(api) == [BLOG, SHOP]

        host.answered_names.add(NEWS)
        await host.verify(NEWS, SHOP)  # as after a change of leader
        repeated = (await sync.order(NEWS))[NEWS]
        assert (repeated["order"], repeated["error"]) == ("issued", "")


async def test_permission_is_checked_again_at_each_step():
    async with open_sync_api() as api:
        host = await SyncingHost.enroll(api, "web", SHOP)
        host.answered_names.add(BLOG)
        await host.verify(BLOG)
        sync = await host.submit(propose(BLOG), propose(NEWS))
        await sync.order(BLOG)
        await host.change_token(sync_permission=None)
        await sync.send("orders", 403, keys=[NEWS])
        await sync.send("token", 403)
        await host.submit(propose(BLOG), expect=403)
        examination = await host.examine(propose(NEWS))
        assert not examination["has_permission"]
        assert "--allow-sync" in examination["certificates"][NEWS]["confirmation_reason"]


async def test_later_sync_collects_the_certificate_of_an_interrupted_sync():
    async with open_sync_api() as api:
        host = await SyncingHost.enroll(api, "web", SHOP)
        host.answered_names.add(BLOG)
        await host.verify(BLOG)
        await (await host.submit(propose(BLOG))).order(BLOG)
        sync, _ = await host.sync(BLOG)
        assert (list_domains(api), host.list_names()) == ([BLOG, SHOP], [[BLOG], [SHOP]])
        await sync.undo(BLOG)
        assert list_domains(api) == [SHOP]


@pytest.mark.parametrize("server_keys", [False, True])
async def test_retry_gets_the_certificate_of_a_rolled_back_attempt_without_an_order(*, server_keys):
    async with open_sync_api() as api:
        host = await SyncingHost.enroll(api, "web", SHOP, server_keys=server_keys)
        host.answered_names.add(BLOG)
        await host.verify(BLOG)

        async def attempt(outcome, **fields):
            sync = await host.submit(propose(BLOG, **fields))
            assert (await sync.order(BLOG))[BLOG]["order"] == "issued"
            await sync.send("token")
            serial = host.certificates[BLOG].serial
            await sync.report(outcome, BLOG)
            return serial

        first = await attempt("not_migrated")
        assert await attempt("not_migrated") == first
        assert list_domains(api) == [SHOP]
        other_key_type = await attempt("not_migrated", key_type="ec384")
        assert await attempt("migrated", key_type="ec384") == other_key_type != first
        await host.submit(removed=[host.uid(BLOG)])
        assert list_domains(api) == [SHOP]
        assert await attempt("migrated", key_type="ec384") != other_key_type  # only a rollback counts


async def test_permission_gives_no_key_that_another_host_has_got_since_the_order():
    async with open_sync_api() as api:
        host = await SyncingHost.enroll(api, "web", SHOP, server_keys=True)
        host.answered_names.add(BLOG)
        await host.verify(BLOG)
        sync = await host.submit(propose(BLOG))
        await sync.order(BLOG)
        other = await SyncingHost.enroll(api, "other", BLOG)
        await sync.send("token")
        assert host.list_names() == [[SHOP]]
        await host.sync(BLOG)
        assert host.uid(BLOG) != other.uid(BLOG)


async def test_later_sync_gets_the_approved_names_and_team_limits_apply():
    async with open_sync_api() as api:
        await save_team(api, "security", protected_names=[BLOG, WWW])
        host = await SyncingHost.enroll(api, "web", SHOP)
        host.answered_names |= {BLOG, WWW, NEWS}
        assert (await host.examine(propose(BLOG)))["certificates"][BLOG]["refusal"] == ""
        for expected in ("awaiting_approval", "issued"):
            _, added = await host.sync(BLOG)
            _, changed = await host.sync(WWW, changed_uid=host.uid(SHOP))
            assert (added["order"], changed["order"]) == (expected, expected)
            for approval in await read_json(await api.client.get("/api/v1/approvals", headers=ADMIN), 200):
                if approval["status"] == "pending":
                    await api.client.post(f"/api/v1/approvals/{approval['id']}/approve", json={}, headers=ADMIN)
        assert list_keys(api) == [f"alice/test/{BLOG}", f"alice/test/{WWW}"]

        await save_team(api, "alice", max_certificates=2)
        assert "quota" in (await host.examine(propose(NEWS)))["certificates"][NEWS]["refusal"]
        assert "quota" in (await host.sync(NEWS))[1]["error"]
        assert (await host.sync(NEWS, changed_uid=host.uid(WWW)))[1]["order"] == "issued"
        await save_team(api, "alice", names=[BLOG, NEWS])
        change = propose(NEWS, SHOP, changed_uid=host.uid(NEWS))
        assert "allowed names" in (await host.examine(change))["certificates"][NEWS]["refusal"]
        assert (await host.sync(NEWS, SHOP, changed_uid=host.uid(NEWS)))[1]["order"] == "failed"


async def test_own_report_does_not_count_as_a_use_but_a_script_does():
    async with open_sync_api() as api:
        host = await SyncingHost.enroll(api, "web", SHOP, WWW)
        await host.report()
        alerts = await list_alerts(api)
        uid = host.uid(SHOP)
        assert (await host.sync(WWW, changed_uid=uid))[1]["order"] == "issued"
        await host.report()
        assert await list_alerts(api) == alerts
        removal = await host.submit(removed=[uid])
        await host.report()
        assert (list_keys(api), await list_alerts(api)) == ([], alerts)

        assert await removal.undo(f"removed:{uid}") == []
        await read_json(await api.client.get(f"/api/v1/certificate/test/{WWW}", headers=api.token()), 200)
        await api.services.activity.fetches.flush()
        assert "also used by" in (await host.examine(removed=[uid]))["removals"][uid]["keep_reason"]


async def test_manual_endpoint_keeps_only_its_own_name():
    async with open_sync_api() as api:
        host = await SyncingHost.enroll(api, "web", SHOP, WWW)
        host.answered_names.add(BLOG)
        endpoint = {"address": f"{WWW}:443", "certificate": f"alice/test/{SHOP}"}
        await read_json(await api.client.post("/api/v1/endpoints", json=endpoint, headers=api.token()), 201)
        assert (await host.sync(SHOP, WWW, BLOG, changed_uid=host.uid(SHOP)))[1]["order"] == "issued"
        assert "the monitored endpoint" in (await host.sync(SHOP, changed_uid=host.uid(SHOP)))[1]["error"]


async def test_failed_deletion_is_a_warning_and_ends_the_access(monkeypatch):
    async with open_sync_api() as api:
        host = await SyncingHost.enroll(api, "web", SHOP)
        monkeypatch.setattr(DeletionService, "delete", AsyncMock(side_effect=OperationInProgress))
        (warning,) = (await host.submit(removed=[host.uid(SHOP)])).status["warnings"]
        assert ("was not deleted" in warning, list_domains(api), host.certificates) == (True, [SHOP], {})


async def test_undo_does_not_reverse_the_edit_of_a_person():
    async with open_sync_api() as api:
        host = await SyncingHost.enroll(api, "web", SHOP, WWW)
        sync = await host.submit(propose(SHOP, changed_uid=host.uid(SHOP)))
        request_stated = api.services.orders.host_csrs.request_stated
        async with trio.open_nursery() as nursery:
            nursery.start_soon(api.harness.certificates.update, ALICE, certificate_params(domain=SHOP))
            with trio.fail_after(60):
                await request_stated.wait()
            await sync.send_awaited_csrs()
        assert (await sync.order(SHOP))[SHOP]["order"] == "issued"
        await sync.undo(SHOP)
        assert host.list_names() == [[SHOP]]


@pytest.mark.parametrize("is_edited", [False, True])
async def test_undo_deletes_a_certificate_whose_names_only_the_host_has_changed(is_edited):
    clock = MovableClock()
    async with open_sync_api(clock=clock) as api:
        host = await SyncingHost.enroll(api, "web", BLOG, server_keys=True)
        host.answered_names |= {SHOP, WWW, NEWS}
        creation, _ = await host.sync(SHOP)
        await host.sync(SHOP, WWW, changed_uid=host.uid(SHOP))
        if is_edited:
            edit = certificate_params(domain=SHOP, san=NEWS, labels=host.certificates[SHOP].labels)
            await api.harness.certificates.update(ALICE, edit)
        clock.at += timedelta(minutes=1)
        await host.sync(SHOP, WWW, NEWS, changed_uid=host.uid(SHOP))
        assert sorted(host.list_names()[-1]) == sorted([SHOP, WWW, NEWS])
        assert await creation.undo(SHOP) == []
        assert (SHOP in list_domains(api)) == is_edited


async def test_chosen_id_does_not_make_a_shared_certificate_the_hosts_own():
    async with open_sync_api() as api:
        old_host = await SyncingHost.enroll(api, "old", SHOP, server_keys=True)
        new_host = await SyncingHost.enroll(api, "new", BLOG)
        uid = old_host.uid(SHOP)
        labelled_id = old_host.certificates[SHOP].labels.removeprefix("migration=").ljust(32, "0")
        sync = await new_host.submit(propose(SHOP), uses_permission=False, id=labelled_id)
        await sync.decide("confirm", keys=[SHOP])
        await sync.order(SHOP)
        await sync.send("token")
        await old_host.submit(removed=[uid])
        assert "not ordered for" in (await new_host.examine(removed=[uid]))["removals"][uid]["keep_reason"]


async def test_change_keeps_the_uid_and_renames_after_a_dropped_primary_name():
    async with open_sync_api() as api:
        host = await SyncingHost.enroll(api, "web", SHOP)
        host.answered_names.add(WWW)
        uid = host.uid(SHOP)
        alerts = await list_alerts(api)
        addition, result = await host.sync(WWW, SHOP, changed_uid=uid)
        assert (result["order"], result["uid"], result["entry"]["san"]) == ("issued", uid, WWW)
        assert host.list_names() == [[SHOP, WWW]]

        drop, result = await host.sync(WWW, changed_uid=uid)
        assert (result["order"], host.uid(WWW), list_keys(api)) == ("issued", uid, [f"alice/test/{WWW}"])
        assert host.token.bindings[0].granted_id == f"test/{SHOP}"
        assert await list_alerts(api) == alerts

        assert await drop.undo(WWW) == []
        assert (host.list_names(), host.uid(SHOP), list_keys(api)) == ([[SHOP, WWW]], uid, [f"alice/test/{SHOP}"])
        for _ in range(2):
            assert await addition.undo(WWW) == []
        assert (host.list_names(), host.uid(SHOP), host.certificates[SHOP].http_challenge) == ([[SHOP]], uid, "")
        assert (await addition.order(WWW))[WWW]["order"] == "failed"


async def test_refused_change_of_the_primary_name_never_changes_the_id(monkeypatch):
    async with open_sync_api() as api:
        host = await SyncingHost.enroll(api, "web", SHOP)
        host.answered_names.add(WWW)
        keys_during_order = []

        async def refuse(*_):
            keys_during_order.extend(list_keys(api))
            raise IssuanceFailed("refused")

        monkeypatch.setattr(api.harness.ca, "finalize_order", refuse)
        _, result = await host.sync(WWW, changed_uid=host.uid(SHOP))
        assert result["order"] == "failed"
        assert keys_during_order == list_keys(api) == [f"alice/test/{SHOP}"]


async def test_new_certificate_does_not_get_the_id_of_the_hosts_files_for_a_renamed_certificate():
    async with open_sync_api() as api:
        host = await SyncingHost.enroll(api, "web", SHOP, WWW)
        await host.sync(WWW, changed_uid=host.uid(SHOP))
        await host.sync(SHOP)
        assert list_keys(api) == [f"alice/{SHOP}-2", f"alice/test/{WWW}"]


@pytest.mark.parametrize("names", [(SHOP, BLOG), (BLOG,)])
async def test_failed_change_leaves_the_certificate_as_it_was(names, monkeypatch):
    async with open_sync_api() as api:
        host = await SyncingHost.enroll(api, "web", SHOP)
        host.answered_names.add(BLOG)
        before = host.certificates[SHOP]
        alerts = await list_alerts(api)
        fail_orders(api, monkeypatch)
        _, result = await host.sync(*names, changed_uid=before.ref.uid)
        assert (result["order"], "status 404" in result["error"]) == ("failed", True)
        assert replace(host.certificates[SHOP], updated_at=before.updated_at) == before
        assert await list_alerts(api) == alerts
        assert not api.services.activity.attempts.has_failed_request(before.id)
        assert api.services.orders.open_orders.get_record(before.id) is None


async def test_change_keeps_its_names_after_a_failed_switch_or_a_failed_undo(monkeypatch):
    async with open_sync_api() as api, audited(api):
        host = await SyncingHost.enroll(api, "web", SHOP)
        host.answered_names.add(WWW)
        sync, _ = await host.sync(SHOP, WWW, changed_uid=host.uid(SHOP))
        await sync.report("not_migrated", SHOP)
        fail_orders(api, monkeypatch)
        earlier_ids = {entry["id"] for entry in await entries(api)}
        (warning,) = await sync.undo(SHOP)
        assert warning.startswith(f"the certificate keeps the names {SHOP}")
        assert host.list_names() == [[SHOP, WWW]]
        logged = {entry["action"]: entry for entry in await entries(api) if entry["id"] not in earlier_ids}
        assert logged["host.migrate"]["detail"] == f"{SHOP}: undo requested"
        assert logged["certificate.update"]["error"].startswith("the certificate keeps the names")
        assert (await sync.review())["certificates"][0]["status"] == "Order failed"
        assert (await sync.send("status"))["certificates"][0]["previous_names"] == [SHOP]

        monkeypatch.undo()
        assert (await sync.undo(SHOP), host.list_names()) == ([], [[SHOP]])
        assert (await sync.send("status"))["certificates"][0]["previous_names"] == []


async def test_late_undo_needs_a_verification_of_the_names_that_return():
    clock = MovableClock()
    async with open_sync_api(clock=clock) as api:
        host = await SyncingHost.enroll(api, "web", SHOP, WWW)
        sync, _ = await host.sync(SHOP, changed_uid=host.uid(SHOP))
        clock.at += timedelta(hours=2)
        (warning,) = await sync.undo(SHOP)
        assert f"not recently verified that {WWW}" in warning
        await host.verify(WWW)
        assert await sync.undo(SHOP) == []
        assert host.list_names() == [[SHOP, WWW]]


async def test_removal_deletes_the_last_certificate_and_its_undo_restores_the_access():
    async with open_sync_api() as api, audited(api):
        host = await SyncingHost.enroll(api, "web", SHOP)
        other = await SyncingHost.enroll(api, "other", BLOG)
        before = host.certificates[SHOP]
        uid = before.ref.uid
        bindings = host.token.bindings
        assert (await host.examine(removed=[uid]))["removals"] == {
            uid: {"certificate_key": before.key, "keep_reason": "", "is_abandoned": False, "revokes": False}
        }
        sync = await host.submit(removed=[uid])
        assert (sync.status["state"], sync.status["warnings"], sync.status["deleted_uids"]) == ("finished", [], [uid])
        assert (await host.submit(removed=[uid], id=sync.id)).status == sync.status
        assert (list_domains(api), host.certificates, other.list_names()) == ([BLOG], {}, [[BLOG]])
        (deletion,) = [entry for entry in await entries(api) if entry["action"] == "certificate.delete"]
        assert deletion["actor"] == f"token {host.token.id}"

        assert await sync.undo(f"removed:{uid}") == []
        assert (host.certificates[SHOP].serial, host.token.bindings) == (before.serial, bindings)
        await host.post("/token/self/release", 204, uids=[uid], host=host.name)
        await sync.undo(f"removed:{uid}")
        assert host.certificates == {}


async def test_host_without_permission_gives_up_its_access_and_gets_back_no_newer_key():
    async with open_sync_api() as api, audited(api):
        host = await SyncingHost.enroll(api, "web", SHOP, permission=None)
        certificate = host.certificates[SHOP]
        uid = certificate.ref.uid
        assert "no permission" in (await host.examine(removed=[uid]))["removals"][uid]["keep_reason"]
        await host.submit(removed=[uid], uses_permission=False, expect=400)
        first = await host.submit(removed=[uid])
        assert (list_domains(api), host.certificates) == ([SHOP], {})
        assert await first.undo(f"removed:{uid}") == []
        second = await host.submit(removed=[uid])
        await api.harness.certificates.renew(certificate.id, "test")
        (warning,) = await second.undo(f"removed:{uid}")
        assert ("new version" in warning, host.certificates) == (True, {})
        logged = await entries(api)
        assert any(entry["action"] == "certificate.restore" and "new version" in entry["error"] for entry in logged)
        assert f"removed:{uid}: undone" not in {entry.get("detail") for entry in logged}


async def test_site_moves_with_its_existing_certificate_after_a_confirmation():
    async with open_sync_api() as api:
        old_host = await SyncingHost.enroll(api, "old", SHOP, WWW, server_keys=True)
        new_host = await SyncingHost.enroll(api, "new", BLOG)
        uid = old_host.uid(SHOP)
        examined = (await new_host.examine(propose(SHOP, WWW)))["certificates"][SHOP]
        assert examined["existing_key"] == f"alice/test/{SHOP}"
        _, result = await new_host.sync(SHOP, WWW, is_confirmed=True)
        assert (result["reused"], new_host.uid(SHOP)) == (True, uid)

        examination = await old_host.examine(propose(SHOP, changed_uid=uid))
        examined = examination["certificates"][SHOP]
        assert examined["other_holders"] == ["new"]
        await old_host.submit(propose(SHOP, changed_uid=uid), uses_permission=False, expect=409)
        assert (await old_host.examine(removed=[uid]))["removals"][uid]["keep_reason"].endswith("also used by new")
        await old_host.submit(removed=[uid])
        assert (old_host.certificates, new_host.uid(SHOP)) == ({}, uid)
        assert "not ordered for" in (await new_host.examine(removed=[uid]))["removals"][uid]["keep_reason"]


async def test_person_sees_and_confirms_the_change_of_a_shared_certificate():
    async with open_sync_api() as api:
        first = await SyncingHost.enroll(api, "first", SHOP, server_keys=True)
        second = await SyncingHost.enroll(api, "second", SHOP)
        change = propose(SHOP, WWW, changed_uid=first.uid(SHOP))
        examined = (await first.examine(change))["certificates"][SHOP]
        assert (examined["confirmation_reason"].endswith("also used by second"), examined["refusal"]) == (True, "")
        sync = await first.submit(change, uses_permission=False)
        await sync.send("orders", 400, keys=[SHOP])
        (shown,) = (await sync.review())["certificates"]
        assert (shown["changes"], shown["added_names"], shown["dropped_names"]) == (f"alice/test/{SHOP}", [WWW], [])
        await sync.decide("confirm", keys=[SHOP])
        assert (await sync.order(SHOP))[SHOP]["order"] == "issued"
        (warning,) = await sync.undo(SHOP)
        assert ("can't be dropped" in warning, second.list_names()) == (True, [[SHOP, WWW]])


async def test_confirmed_change_does_not_overwrite_a_later_edit():
    async with open_sync_api() as api:
        host = await SyncingHost.enroll(api, "web", SHOP)
        host.answered_names.add(WWW)
        sync = await host.submit(propose(SHOP, BLOG, changed_uid=host.uid(SHOP)), uses_permission=False)
        await host.sync(SHOP, WWW, changed_uid=host.uid(SHOP))
        await sync.decide("confirm", keys=[SHOP])
        assert "other names in the meantime" in (await sync.order(SHOP))[SHOP]["error"]


async def test_newer_proposal_replaces_the_open_proposal():
    async with open_sync_api() as api:
        host = await SyncingHost.enroll(api, "web", SHOP, permission=None)
        other = await SyncingHost.enroll(api, "other", WWW)
        of_other = await other.submit(propose(NEWS), uses_permission=False)
        older = await host.submit(propose(BLOG), uses_permission=False)
        newer = await host.submit(propose(NEWS), uses_permission=False)
        await host.submit(propose(BLOG), uses_permission=False, id=older.id)
        states = [(await sync.review())["state"] for sync in (older, newer, of_other)]
        assert states == ["declined", "proposed", "proposed"]


async def test_id_of_a_sync_belongs_to_one_request():
    async with open_sync_api() as api:
        host = await SyncingHost.enroll(api, "web", SHOP)
        other = await SyncingHost.enroll(api, "other", WWW)
        await host.post("/invitation/migration/status", 404, id="1" * 32, secret="s" * 32)
        sync = await host.submit(propose(BLOG), id="1" * 32)
        await sync.send("status")
        await host.submit(propose(NEWS), id=sync.id, expect=409)
        await other.submit(propose(BLOG), id=sync.id, expect=409)
        await host.submit(propose(BLOG), id="../1", expect=400)
        await host.submit(expect=400)
        await host.submit(removed=[str(number) for number in range(101)], expect=400)
        await host.submit(propose(SHOP, changed_uid=host.uid(SHOP)), removed=[host.uid(SHOP)], expect=400)
        sync.bearer = other.bearer
        await sync.send("token", 409)


async def test_number_of_syncs_is_limited(monkeypatch):
    monkeypatch.setattr(store, "MAX_SYNCS_PER_HOUR", 2)
    monkeypatch.setattr(store, "MAX_STORED_SYNCS", 2)
    clock = MovableClock()
    async with open_sync_api(clock=clock) as api:
        host = await SyncingHost.enroll(api, "web", SHOP)
        oldest = await host.submit(propose(BLOG))
        clock.at += timedelta(minutes=1)
        second = await host.submit(propose(BLOG))
        await host.submit(propose(BLOG), expect=429)
        clock.at += timedelta(hours=1)
        await host.submit(propose(BLOG))
        await oldest.send("status", 404)
        await second.send("status")


async def test_host_from_an_install_command_for_one_certificate_can_add_but_not_change():
    async with open_sync_api() as api:
        await api.harness.certificates.request(ALICE, certificate_params(domain=SHOP))
        body = {"code": await create_enrollment_code(api, SHOP), "host": "web"}
        bearer = (await (await api.client.post(HOST, json=body)).get_json())["token"]
        host = SyncingHost(api, "web", bearer, {SHOP, WWW, BLOG})
        await host.change_token(sync_permission=PERMISSION)
        await host.sync(BLOG)
        assert "not ordered for this host" in (await host.sync(SHOP, WWW, changed_uid=host.uid(SHOP)))[1]["error"]
        await host.sync(SHOP, WWW, changed_uid=host.uid(SHOP), is_confirmed=True)
        assert host.list_names() == [[BLOG], [SHOP, WWW]]


async def test_only_the_enrolled_host_can_sync():
    async with open_sync_api() as api:
        host = await SyncingHost.enroll(api, "web", SHOP)
        await SyncingHost(api, "clone", host.bearer).submit(propose(BLOG), expect=409)
        bearer = api.token(Scope.READ, machine="agent")["Authorization"].removeprefix("Bearer ")
        await SyncingHost(api, "web", bearer).submit(propose(BLOG), uses_permission=False, expect=403)


async def test_certificate_of_an_expired_migration_without_grants_counts_as_ordered_for_the_host():
    clock = MovableClock()
    async with open_sync_api(clock=clock) as api:
        host = await SyncingHost.enroll(api, "web", SHOP)
        await api.harness.tokens.change_grants(host.token.id, lambda binding: binding.with_grants(()))
        clock.at += timedelta(days=31)
        uid = host.uid(SHOP)
        assert (await host.examine(removed=[uid]))["removals"][uid]["keep_reason"] == ""
        await host.submit(removed=[uid])  # as a late undo does
        assert not api.harness.state.uid_index.find_prepared(uid)


@pytest.mark.exhaustive
@pytest.mark.parametrize("is_verified", [True, False])
async def test_automatic_sync_gets_a_certificate_beside_that_of_another_host_once_the_name_has_moved(is_verified):
    async with open_sync_api() as api:
        old_host = await SyncingHost.enroll(api, "old", SHOP)
        host = await SyncingHost.enroll(api, "new", BLOG)
        old_certificate = old_host.certificates[SHOP]
        examined = (await host.examine(propose(SHOP), is_automatic=True))["certificates"][SHOP]
        assert (examined["sibling_key"], examined["needs_route"]) == (old_certificate.key, True)
        assert not examined.get("confirmation_reason")
        if is_verified:
            host.answered_names.add(SHOP)
        await host.verify(SHOP)
        sync = await host.submit(propose(SHOP), is_automatic=True)
        result = (await sync.order(SHOP))[SHOP]
        assert result["order"] == ("issued" if is_verified else "failed")
        assert result.get("uid") != old_certificate.ref.uid
        assert old_host.certificates[SHOP] == old_certificate
