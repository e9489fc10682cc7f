"""An install command without a certificate: the host proposes, a person decides, and the server orders."""

from __future__ import annotations

from datetime import timedelta
from unittest.mock import AsyncMock

import attrs
import pytest
import trio
import trio.testing

from acme_manager.common.config.known_cas import KNOWN_CAS
from acme_manager.common.errors import DomainValidationFailed, IssuerRateLimited, IssuerUnavailable, StorageUnavailable
from acme_manager.domain.certificates.certificate import SERVER_OWNER, CertificateId
from acme_manager.domain.hosts.machine_id import derive_machine_id
from acme_manager.server.services.certificates.choices import RequestChoiceService
from tests.unit.server.api.audit.helpers import audited, entries
from tests.unit.server.api.harness import ADMIN, open_api
from tests.unit.server.api.hosts.migrating_host import (
    BLOG,
    DEAD,
    SHOP,
    UNFORWARDED,
    MigratingHost,
    install,
    list_domains,
    make_lookup,
    propose,
    read_json,
    rename,
    start_confirmed,
)
from tests.unit.server.services.harness import ALICE, MovableClock, certificate_params, token_params


@pytest.mark.exhaustive
async def test_host_gets_only_what_the_person_has_confirmed():
    async with open_api(lookup=make_lookup()) as api, audited(api):
        await api.harness.certificates.request(ALICE, certificate_params())
        host = await MigratingHost.create(api.client)
        await host.submit(
            propose(SHOP, UNFORWARDED, DEAD, key_type="ec384"), propose(BLOG, unselected_reason="a hook\n\x1b[2J")
        )
        shop, blog = (await host.review())["certificates"]
        assert (shop["selected"], shop["missing_names"]) == (True, [DEAD])
        assert (blog["selected"], blog["unselected_reason"]) == (False, "a hook  [2J")
        await host.send("token", 409)
        await host.send("orders", 400, keys=[SHOP])
        await host.decide("confirm", 400, keys=[SHOP], drop_names=[DEAD, "typo.example.com"])
        await host.decide("confirm", 400, keys=[SHOP])  # the order would fail
        await host.decide("confirm", keys=[SHOP], drop_names=[DEAD])
        await host.decide("confirm", 409, keys=[BLOG])
        await host.send("orders", 400, keys=[BLOG])
        await host.send("token", 409)

        issued = (await host.order(SHOP))[SHOP]
        assert (issued["order"], issued["key_type"], issued["route_names"]) == ("issued", "ec384", [UNFORWARDED])
        assert issued["entry"]["san"] == UNFORWARDED
        await host.fetch_token()
        assert await host.list_readable() == [SHOP]
        assert (await host.report("migrated", SHOP))["state"] == "finished"
        await host.send("results", results=[{"key": SHOP, "outcome": "migrated", "detail": "one\x1b\ntwo"}])
        assert (await host.review())["certificates"][0]["detail"] == "one \ntwo"
        recorded = {(entry["action"], entry["actor"]) for entry in await entries(api)}
        assert recorded >= {
            *((action, "API key") for action in ("host.invite", "host.confirm", "certificate.issue", "token.create")),
            *((f"host.{step}", "enrollment token") for step in ("propose", "order", "join", "migrate")),
        }


@pytest.mark.exhaustive
async def test_confirmation_ends_only_the_earlier_proposals_of_the_same_machine():
    clock = MovableClock()
    async with open_api(lookup=make_lookup(), clock=clock) as api:
        hosts = {}
        for role, system_id in {"earlier": "a", "other": "b", "unknown": "", "confirmed": "a", "later": "a"}.items():
            hosts[role] = await MigratingHost.create(api.client)
            hosts[role].machine_id = derive_machine_id(system_id, "")
            await hosts[role].submit(propose(SHOP))
            clock.at += timedelta(seconds=1)
        assert (await hosts["earlier"].review())["state"] == "proposed"
        await hosts.pop("confirmed").decide("confirm", keys=[SHOP])
        states = {role: (await host.review())["state"] for role, host in hosts.items()}
        assert states == {"earlier": "declined", "other": "proposed", "unknown": "proposed", "later": "proposed"}


async def test_proposal_is_bounded_and_final():
    async with open_api(lookup=make_lookup()) as api:
        host = await MigratingHost.create(api.client)
        await host.submit(*(propose(f"{number}.example.com") for number in range(101)), expect=400)
        await host.submit(propose(SHOP), notes=["x " * 70_000], expect=400)
        await host.submit(propose(SHOP), propose(SHOP), expect=400)
        await host.submit(propose(f"{SHOP},{BLOG}"), expect=400)
        await host.send("status", 404)
        assert await host.submit(propose(SHOP)) == await host.submit(propose(SHOP))
        await host.submit(propose(SHOP, BLOG), expect=409)
        other_host = attrs.evolve(host, secret="t" * 32)
        await other_host.submit(propose(SHOP), expect=409)
        for step in ("status", "orders", "token", "results"):
            await other_host.send(step, 404)


async def test_proposal_can_be_repeated_after_a_failed_write(monkeypatch):
    async with open_api(lookup=make_lookup()) as api:
        host = await MigratingHost.create(api.client)
        with monkeypatch.context() as patch:
            patch.setattr(
                api.services.features.migrations.store, "save", AsyncMock(side_effect=StorageUnavailable("sealed"))
            )
            await host.submit(propose(SHOP), expect=503)
        await attrs.evolve(host, secret="t" * 32).submit(propose(SHOP), expect=409)
        assert (await host.submit(propose(SHOP)))["state"] == "proposed"


async def test_waiting_host_learns_of_the_decision_at_once():
    async with open_api(lookup=make_lookup()) as api:
        host = await MigratingHost.create(api.client)
        await host.submit(propose(SHOP))
        states = []

        async def wait():
            states.append((await host.send("status", wait=20))["state"])

        async with trio.open_nursery() as nursery:
            nursery.start_soon(wait)
            await trio.testing.wait_all_tasks_blocked()
            await host.decide("decline")
            await trio.testing.wait_all_tasks_blocked()
            assert states == ["declined"]
        await host.decide("confirm", 409, keys=[SHOP])


@pytest.mark.exhaustive
async def test_given_names_are_the_limit():
    async with open_api(lookup=make_lookup()) as api:
        host = await MigratingHost.create(api.client, names=[SHOP.upper(), BLOG])
        await api.harness.certificates.request(ALICE, certificate_params(domain=SHOP))  # nobody has offered its key
        await host.submit(propose(UNFORWARDED), expect=400)
        status = await host.submit(propose(SHOP, DEAD), propose(BLOG, UNFORWARDED), propose("*.example.com"))
        assert [(selected["names"], selected["reused"]) for selected in status["certificates"]] == [([SHOP], False)]
        assert BLOG in status["warnings"][0]
        await host.order(SHOP)
        await host.fetch_token()
        assert await host.list_readable() == [f"{SHOP}-2"]


@pytest.mark.exhaustive
async def test_existing_key_is_shared_only_as_shown():
    async with open_api(lookup=make_lookup()) as api:
        request = api.harness.certificates.request
        await request(ALICE, certificate_params(domain=SHOP, san=BLOG))
        await request(attrs.evolve(ALICE, username="bob"), certificate_params(domain=UNFORWARDED))
        host = await MigratingHost.create(api.client)
        await host.submit(propose(BLOG, SHOP), propose(SHOP), propose(UNFORWARDED))
        reuses = [proposed["reuses"] for proposed in (await host.review())["certificates"]]
        assert reuses == [f"alice/test/{SHOP}", "", ""]
        await host.decide("confirm", keys=[BLOG, UNFORWARDED])
        await request(ALICE, certificate_params(domain=UNFORWARDED))  # takes the planned ID
        results = await host.order(BLOG, UNFORWARDED)
        assert (results[BLOG]["order"], results[UNFORWARDED]["order"]) == ("issued", "issued")
        assert len(api.harness.ca.placed) == 4
        await api.harness.certificates.update(ALICE, certificate_params(domain=SHOP, san="pay.example.com"))
        await host.fetch_token()
        assert await host.list_readable() == [f"{UNFORWARDED}-2"]
        await host.report("not_migrated", BLOG, UNFORWARDED)
        assert len(list_domains(api)) == 3


@pytest.mark.exhaustive
@pytest.mark.parametrize(("dns_challenge", "route_names"), [("", [UNFORWARDED]), ("rfc2136", [])])
async def test_reused_certificate_gets_the_route_that_its_renewals_need(dns_challenge, route_names):
    async with open_api(lookup=make_lookup()) as api:
        params = certificate_params(domain=UNFORWARDED, dns_challenge=dns_challenge)
        await api.harness.certificates.request(ALICE, params)
        (selected,) = (await (await start_confirmed(api, UNFORWARDED)).send("status"))["certificates"]
        assert (selected["reused"], selected["route_names"]) == (True, route_names)


@pytest.mark.exhaustive
async def test_wildcard_uses_the_dns_provider_that_is_added_before_the_retry(monkeypatch):
    wildcard = "*.example.com"
    providers = []
    monkeypatch.setattr(RequestChoiceService, "list_usable_providers", lambda _: providers)
    async with open_api(lookup=make_lookup()) as api:
        host = await MigratingHost.create(api.client)
        await host.submit(propose(wildcard), propose(SHOP))
        shown = [(item["selected"], item["challenge"]) for item in (await host.review())["certificates"]]
        assert shown == [(False, "DNS-01"), (True, "HTTP-01 (builtin)")]
        await host.decide("confirm", keys=[wildcard])
        assert "acme-manager dns create" in (await host.order(wildcard))[wildcard]["error"]
        await host.report("not_migrated", wildcard)
        providers.append("rfc2136")
        retried = (await host.order(wildcard))[wildcard]
        assert (retried["order"], retried["error"]) == ("issued", "")


async def test_command_needs_an_ordinary_owner_a_clear_issuer_and_valid_names():
    async with open_api() as api:
        for fields in ({"owner": SERVER_OWNER}, {"issuer": ""}, {"issuer": "typo"}, {"names": [""]}, {"name": SHOP}):
            body = {"owner": "alice", "issuer": "test", **fields}
            assert (await api.client.post("/api/v1/migrations", json=body, headers=ADMIN)).status_code == 400, fields


@pytest.mark.exhaustive
@pytest.mark.parametrize("error", [DomainValidationFailed, IssuerRateLimited, IssuerUnavailable])
async def test_failed_order_leaves_nothing_behind_and_holds_back_no_other(error, autojump_clock):
    async with open_api(lookup=make_lookup()) as api:
        answer_challenges = api.harness.ca.answer_challenges

        async def fail_for_blog(order, challenges, deadline):
            if challenges[0].identifier.value == BLOG:
                raise error("the CA says no")
            return await answer_challenges(order, challenges, deadline)

        api.harness.ca.answer_challenges = fail_for_blog
        host = await start_confirmed(api, SHOP, BLOG, DEAD)
        results = await host.order(SHOP, BLOG, DEAD)
        assert [results[name]["order"] for name in (SHOP, BLOG, DEAD)] == ["issued", "failed", "failed"]
        assert "the CA says no" in results[BLOG]["error"]
        assert "Fix: add an A or AAAA record" in results[DEAD]["error"]
        await api.settle()
        blog_id = CertificateId("alice", "test", BLOG)
        assert not api.services.orders.attempts.latest_attempts(blog_id)
        assert api.services.orders.open_orders.get_record(blog_id) is None


async def test_challenge_that_misses_the_new_route_points_to_dns(autojump_clock):
    async with open_api(lookup=make_lookup()) as api:
        error = DomainValidationFailed("status 404")
        error.runbook_key = "no challenge route"
        api.harness.ca.answer_challenges = AsyncMock(side_effect=error)
        host = await MigratingHost.create(api.client, names=[f"{UNFORWARDED},{SHOP}"])
        await host.submit(propose(UNFORWARDED, SHOP))
        advice = (await host.order(UNFORWARDED))[UNFORWARDED]["error"]
        assert "lead to this host" in advice
        assert "--drop NAME" in advice


@pytest.mark.exhaustive
async def test_certificates_that_the_host_does_not_use_are_taken_back():
    async with open_api(lookup=make_lookup()) as api:
        host = await install(api, SHOP, BLOG, UNFORWARDED, server_keys=True)
        await api.harness.tokens.create_token(token_params(username="alice", installs=(f"test/{UNFORWARDED}",)))
        await host.report("not_migrated", BLOG, UNFORWARDED)
        assert (await host.list_readable(), list_domains(api)) == ([SHOP], [UNFORWARDED, SHOP])
        await host.order(BLOG)
        await host.fetch_token()
        assert await host.list_readable() == [BLOG, SHOP]
        await api.client.post("/api/v1/certificate/report", json={"host": host.name}, headers=host.headers)
        for _ in range(2):
            await host.report("undone", SHOP, BLOG)
        assert (list_domains(api), api.harness.ca.revoked) == ([UNFORWARDED], [])
        assert not [token for token in api.harness.tokens.list_tokens() if token.enrolled_host]
        assert not api.services.hosts.reports.reports_of_host("alice", host.name)
        host.bearer = ""
        await host.report("not_migrated", SHOP)
        assert "is used up" in (await host.order(SHOP))[SHOP]["error"]
        await host.send("token", 409)


@pytest.mark.exhaustive
async def test_undo_takes_back_a_renamed_certificate():
    async with open_api(lookup=make_lookup()) as api:
        host = await install(api, SHOP, BLOG)
        for old_id, new_id in ((f"alice/test/{BLOG}", "alice/news"), ("alice/news", "alice/journal")):
            await host.report("migrated", SHOP, BLOG)
            await rename(api, old_id, new_id)
        assert await host.list_readable() == ["journal", SHOP]
        await host.report("undone", BLOG)
        assert (await host.list_readable(), list_domains(api)) == ([SHOP], [SHOP])


@pytest.mark.exhaustive
async def test_undo_deletes_a_renamed_certificate_that_the_host_has_released():
    async with open_api(lookup=make_lookup()) as api:
        host = await install(api, SHOP, BLOG)
        await host.report("migrated", SHOP, BLOG)
        await rename(api, f"alice/test/{BLOG}", "alice/news")
        await host.release(api.harness.state.certificates.get("alice/news").ref.uid)
        await host.report("undone", BLOG)
        assert list_domains(api) == [SHOP]


@pytest.mark.exhaustive
async def test_undo_keeps_a_certificate_that_another_owner_has_taken_over():
    async with open_api(lookup=make_lookup()) as api:
        host = await install(api, SHOP, BLOG)
        await api.harness.tokens.create_token(token_params(username="bob"))
        body = {"names": [BLOG], "to": "bob"}
        await api.client.post("/api/v1/operations/transfer", json=body, headers=ADMIN)
        await host.report("undone", BLOG)
        assert api.harness.state.certificates.get(f"bob/test/{BLOG}")


@pytest.mark.exhaustive
async def test_identical_selections_keep_their_certificate_until_both_are_undone():
    async with open_api(lookup=make_lookup()) as api:
        host = await MigratingHost.create(api.client, names=[SHOP, BLOG])
        await host.submit(propose(SHOP), propose(BLOG), propose(BLOG, key="copy"))
        await host.order(SHOP, BLOG)
        await host.order("copy")
        await host.fetch_token()
        await host.report("undone", BLOG)
        assert await host.list_readable() == [BLOG, SHOP]
        await host.report("undone", "copy")
        assert list_domains(api) == [SHOP]


@pytest.mark.exhaustive
async def test_host_does_not_regain_a_certificate_that_was_removed_from_its_token():
    async with open_api(lookup=make_lookup()) as api:
        host = await install(api, SHOP, BLOG)
        await host.report("migrated", SHOP, BLOG)
        (token,) = [token for token in api.harness.tokens.list_tokens() if token.enrolled_host]
        kept = [binding for binding in token.bindings if binding.key.endswith(SHOP)]
        await api.harness.tokens.change_keeping_secret(token.id, lambda current: current.with_bindings(kept))
        await host.order(SHOP, BLOG)
        await host.fetch_token()
        assert await host.list_readable() == [SHOP]


@pytest.mark.exhaustive
async def test_enrolled_host_keeps_its_token_and_its_earlier_certificates():
    async with open_api(lookup=make_lookup()) as api:
        bearer = (await install(api, SHOP)).bearer
        host = await install(api, SHOP, BLOG, bearer=bearer)
        assert (host.bearer, await host.list_readable()) == (bearer, [BLOG, SHOP])
        await attrs.evolve(host, bearer="").send("token", 409)
        await host.report("undone", SHOP, BLOG)
        assert await host.list_readable() == [SHOP]
        of_other_owner = attrs.evolve(await MigratingHost.create(api.client, owner="bob"), bearer=bearer)
        assert "only one owner" in (await of_other_owner.submit(propose(BLOG), expect=409))["detail"]


@pytest.mark.exhaustive
@pytest.mark.parametrize(("name", "certificate_count"), [("web-7", 1), ("clone", 2)])
async def test_repeated_install_command_leaves_the_certificate_with_its_holder(name, certificate_count):
    async with open_api(lookup=make_lookup()) as api:
        first = await install(api, SHOP)
        await api.client.post("/api/v1/certificate/report", json={"host": first.name}, headers=first.headers)
        (before,) = api.harness.state.certificates.records()
        second = attrs.evolve(await MigratingHost.create(api.client), name=name, bearer=first.bearer)
        await second.submit(propose(SHOP))
        await second.decide("confirm", keys=[SHOP])
        assert (await second.order(SHOP))[SHOP]["order"] == "issued"
        assert api.harness.state.certificates.get(before.key).key_token == before.key_token
        assert len(api.harness.state.certificates) == certificate_count


@pytest.mark.exhaustive
async def test_secret_replaces_a_lost_token_but_not_a_rotated_or_revoked_token():
    async with open_api(lookup=make_lookup()) as api:
        host = attrs.evolve(await install(api, SHOP), bearer="")
        await host.send("token")
        await host.fetch_token()
        assert await host.list_readable() == [SHOP]
        (token,) = [token for token in api.harness.tokens.list_tokens() if token.enrolled_host == host.name]
        host.bearer = ""
        await api.harness.tokens.rotate_secret(token.id)
        await host.send("token", 409)
        await api.harness.tokens.revoke_token(token.id)
        for step in ("token", "orders", "results"):
            await host.send(step, 403)


@pytest.mark.exhaustive
async def test_concurrent_orders_continue_on_a_new_leader_after_the_code_has_expired():
    clock = MovableClock()
    validations = trio.Semaphore(0)
    has_restarted = False

    async def hang(step):
        if step == "validate" and not has_restarted:
            validations.release()
            await trio.sleep_forever()

    async with open_api(lookup=make_lookup(), clock=clock, before=hang) as api:
        host = await start_confirmed(api, SHOP, BLOG)
        await host.start_orders(SHOP, BLOG)
        for _ in range(2):
            await validations.acquire()
    has_restarted = True
    clock.at += timedelta(hours=2)
    async with open_api(lookup=make_lookup(), clock=clock, storage=api.harness.storage, ca=api.harness.ca) as api:
        host.client = api.client
        assert b"\nmigrate=1\n" in await (await api.client.get(f"/install/{host.code}")).get_data()
        assert {selected["order"] for selected in (await host.send("status"))["certificates"]} == {"not_ordered"}
        await host.order(SHOP, BLOG)
        await host.fetch_token()
        assert (await host.list_readable(), len(api.harness.ca.placed)) == ([BLOG, SHOP], 2)
        clock.at += timedelta(days=30)
        await host.send("status", 404)


async def test_staging_certificate_never_replaces_a_trusted_certificate():
    async with open_api(lookup=make_lookup()) as api:
        confirmed = await MigratingHost.create(api.client, names=[SHOP])
        await confirmed.submit(propose(SHOP, replaces_trusted=True))
        settings = api.services.settings
        staging = attrs.evolve(settings.issuers["test"], ca_dir_url=KNOWN_CAS["letsencrypt-staging"].ca_dir_url)
        settings.apply_config(attrs.evolve(settings.config, issuers={"test": staging}))
        assert "staging" in (await confirmed.order(SHOP))[SHOP]["error"]
        host = await MigratingHost.create(api.client, issuer="")
        assert (await host.submit(propose(SHOP, replaces_trusted=True), propose(BLOG)))["staging"]
        assert [proposed["selected"] for proposed in (await host.review())["certificates"]] == [False, True]
        await host.decide("confirm", 400, keys=[SHOP])


async def test_unused_command_is_listed_and_can_be_cancelled():
    async with open_api() as api:
        host = await MigratingHost.create(api.client)
        (command,) = await (await api.client.get("/api/v1/enrollments", headers=ADMIN)).get_json()
        assert (command["id"], command["owner"], command["certificate_id"]) == (host.id, "alice", "")
        await api.client.delete(f"/api/v1/enrollments/{host.id}", headers=ADMIN)
        assert "was cancelled" in (await host.submit(propose(SHOP), expect=409))["detail"]


async def test_host_that_holds_no_keys_gets_its_key_from_the_server():
    async with open_api(lookup=make_lookup()) as api:
        host = attrs.evolve(await MigratingHost.create(api.client, names=[SHOP]), holds_keys=False)
        await host.submit(propose(SHOP))
        await host.order(SHOP)
        await host.fetch_token()
        response = await api.client.get(f"/api/v1/certificate/test/{SHOP}", headers=host.headers)
        assert (await read_json(response, 200))["private_key"]


async def test_repeated_proposal_cannot_announce_another_key():
    async with open_api(lookup=make_lookup()) as api:
        host = await MigratingHost.create(api.client)
        await host.submit(propose(SHOP, key_sha256="a" * 64))
        await host.submit(propose(SHOP, key_sha256="b" * 64), expect=409)


async def test_older_agents_get_advice():
    async with open_api() as api:
        host = await MigratingHost.create(api.client)
        response = await api.client.post("/api/v1/invitation/host", json={"code": host.code, "host": "web-1"})
        assert response.status_code == 409
        assert b"upgrades an older agent" in await response.get_data()


@pytest.mark.exhaustive
async def test_lock_out_ends_all_migrations_of_the_host():
    async with open_api(lookup=make_lookup()) as api:
        interrupted = await start_confirmed(api, BLOG)
        other_host = attrs.evolve(await MigratingHost.create(api.client), name="web-8")
        await other_host.submit(propose(BLOG))
        host = await install(api, SHOP)
        await api.client.post("/api/v1/certificate/report", json={"host": host.name}, headers=host.headers)
        await api.client.post("/api/v1/hosts/lock-out", json={"owner": "alice", "host": host.name}, headers=ADMIN)
        await interrupted.send("orders", 409, keys=[BLOG])
        listed = await (await api.client.get("/api/v1/migrations", headers=ADMIN)).get_json()
        states = {migration["id"]: migration["state"] for migration in listed}
        assert states == {interrupted.id: "declined", host.id: "ended", other_host.id: "proposed"}


@pytest.mark.exhaustive
async def test_failure_keeps_the_certificate_that_a_newer_migration_uses():
    async with open_api(lookup=make_lookup()) as api:
        older = await install(api, SHOP, BLOG)
        newer = await install(api, SHOP, bearer=older.bearer)
        await newer.report("migrated", SHOP)
        await older.report("not_migrated", SHOP, BLOG)
        assert (await newer.list_readable(), list_domains(api)) == ([SHOP], [SHOP])
        await newer.report("undone", SHOP)
        assert (await newer.list_readable(), list_domains(api)) == ([], [SHOP])
