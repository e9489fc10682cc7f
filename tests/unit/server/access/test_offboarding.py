"""Access reviews and offboarding, through the API, the web UI and the command line."""

from __future__ import annotations

import re
from contextlib import asynccontextmanager
from datetime import timedelta
from unittest.mock import AsyncMock

import attrs
import msgspec
import pytest
import trio
import trio.testing

from acme_manager.admin_cli.commands.access.access_review import print_access_review
from acme_manager.common.config.model import ApiKey
from acme_manager.common.errors import AccessDenied, LoginDenied, StorageUnavailable
from acme_manager.common.storage import keys
from acme_manager.common.util.concurrency import run_in_background
from acme_manager.domain.access.approval import ApprovalParticipant
from acme_manager.domain.access.origin import CredentialOrigin, Person
from acme_manager.domain.access.token import hash_secret
from acme_manager.domain.audit.access_events import extract_access_events
from acme_manager.domain.audit.entries import AuditRecord
from acme_manager.domain.endpoints.endpoint import MonitoredEndpoint
from acme_manager.server.services.access.offboarding.access_history import AccessHistory
from acme_manager.server.services.audit.log import AuditLog
from tests.support.admin_cli import run_cli
from tests.unit.server.access.credential_model import (
    ISSUER,
    MEMBERS,
    PROTECTED_CERTIFICATE,
    TEAM,
    Site,
    bearer_headers,
    get_account_id,
)
from tests.unit.server.acme_server.harness import open_acme_test_server
from tests.unit.server.api.audit.helpers import audited, entries
from tests.unit.server.api.harness import ADMIN
from tests.unit.server.api.socket_server import serving
from tests.unit.server.services.backup.helpers import create_backup_bytes, replace_data, restore_as_snapshot
from tests.unit.server.services.certificates.helpers import csr_for
from tests.unit.server.services.certificates.interrupted_requests import finish_requests
from tests.unit.server.services.harness import NOW, token_params
from tests.unit.server.web.browser import administrator

pytestmark = pytest.mark.exhaustive

SERVER_KEY = f"{TEAM}/{ISSUER}/www.example.com"
DOWNLOAD = f"/api/v1/certificate/{ISSUER}/www.example.com"
OFFBOARD = "/api/v1/users/offboard"


class FirstChoice:
    """Takes the place of the model's random generator, so that every step is done by the first member."""

    def choice(self, items):
        return items[0]

    def random(self):
        return 0.0


@asynccontextmanager
async def open_site(*, serve=False):
    """Ann has a token that a host uses, an enrolled host, an ACME account and an open install command."""
    assert MEMBERS[0] == "ann"
    site = Site(FirstChoice())
    async with open_acme_test_server(serve=serve, storage=site.storage) as acme_site:
        await site.connect(acme_site)
        async with audited(site.api):
            await site.prepare()
            await site.member_creates_token()
            await site.register_account()
            await site.member_creates_command()
            await site.enroll_host()
            await site.member_creates_command()
            headers = bearer_headers(site.tokens[0].bearer)
            await site.api.client.post("/api/v1/certificate/report", json={"host": "db1"}, headers=headers)
            yield site


async def can_download(site, bearer):
    return (await site.api.client.get(DOWNLOAD, headers=bearer_headers(bearer))).status_code == 200


async def offboard(site, query="", **body):
    response = await site.api.client.post(OFFBOARD + query, json={"user": "ann", **body}, headers=ADMIN)
    return response.status_code, await response.get_json()


async def test_review_lists_credentials_and_keys_also_after_the_token_is_gone():
    async with open_site() as site:
        token = site.tokens[0]
        request = {"issuer": ISSUER, "domain": "laptop.example.com", "csr": csr_for("laptop.example.com")}
        await site.api.client.post("/api/v1/certificate", json=request, headers=bearer_headers(token.bearer))
        await site.administer("POST", "/certificate?owner=blog", {"issuer": ISSUER, "domain": "blog.example.com"})
        review = await site.administer("GET", "/access-review?user=ann")
        assert {entry["id"]: (entry["hosts"], entry["keeps_secret"]) for entry in review["tokens"]} == {
            token.id: (["db1"], False),
            site.hosts[0].token_id: ([], True),
        }
        assert (len(review["acme_accounts"]), len(review["install_commands"])) == (1, 1)
        assert (await offboard(site, in_use="end"))[0] == 200
        for subject in ("user=ann", f"token={token.id}"):
            review = await site.administer("GET", f"/access-review?{subject}")
            assert (review["tokens"], review["history_complete"]) == ([], True)
            assert review["downloadable_keys"] == {"total": 1, "ids": [SERVER_KEY]}
            assert review["own_keys"]["ids"] == [f"{TEAM}/{ISSUER}/laptop.example.com"]
        await site.delete_team()
        assert (await site.administer("GET", f"/access-review?team={TEAM}"))["downloadable_keys"]["ids"] == [SERVER_KEY]


async def test_review_follows_transferred_and_deleted_certificates():
    async with open_site() as site:
        token = site.tokens[0]
        for domain in ("moved.example.com", "deleted.example.com", "both.example.com", "revoked.example.com"):
            await site.administer("POST", f"/certificate?owner={TEAM}", {"issuer": ISSUER, "domain": domain})
        await site.administer("POST", "/certificate?owner=news", {"issuer": ISSUER, "domain": "other.example.com"})
        for owner in ("blog", "news"):
            await site.administer("PUT", f"/team/{owner}", {})
            body = {"names": ["moved.example.com", "both.example.com"], "to": owner}
            await site.administer("POST", "/operations/transfer", body)
        await site.administer("DELETE", f"/certificate/{ISSUER}/both.example.com?owner=news")
        await site.administer("DELETE", f"/certificate/{ISSUER}/deleted.example.com?owner={TEAM}")
        await site.administer("DELETE", f"/certificate/{ISSUER}/revoked.example.com?owner={TEAM}&revoke=true")
        deleted = {f"news/{ISSUER}/both.example.com", f"{TEAM}/{ISSUER}/deleted.example.com"}
        for subject in ("user=ann", f"token={token.id}", f"team={TEAM}"):
            review = await site.administer("GET", f"/access-review?{subject}")
            assert set(review["downloadable_keys"]["ids"]) == {SERVER_KEY, f"news/{ISSUER}/moved.example.com"}
            assert set(review["deleted_certificates"]["ids"]) == deleted
        page = await (await administrator(site.api)).get(f"access-review?team={TEAM}")
        assert "deleted.example.com" in page.id("deleted-certificates").text


@pytest.mark.parametrize("decision", ["end", "hand_over"])
async def test_host_to_which_a_user_added_a_certificate_counts_as_the_users(decision):
    async with open_site() as site:
        [host] = site.hosts
        await site.administer("POST", f"/certificate?owner={TEAM}", {"issuer": ISSUER, "domain": "second.example.com"})
        browser = site.browsers["bob"]
        form = (await browser.get(f"host-add?certificate={TEAM}/{ISSUER}/second.example.com")).form("host-add")
        code = re.search(r"/install/([\w-]+)", (await browser.submit(form)).text)[1]
        body = {"code": code, "host": site.api.services.access.tokens.get_token(host.token_id).enrolled_host}
        await site.api.client.post("/api/v1/invitation/host", json=body, headers=bearer_headers(host.bearer))

        assert (await offboard(site, user="bob"))[0] == 409
        _, result = await offboard(site, user="bob", in_use=decision)
        assert (result["ended" if decision == "end" else "handed_over"], result["new_secrets"]) == ([host.token_id], [])
        assert await can_download(site, host.bearer) == (decision == "hand_over")
        assert (await site.administer("GET", "/access-review?user=bob"))["tokens"] == []
        anns_tokens = (await site.administer("GET", "/access-review?user=ann"))["tokens"]
        assert (host.token_id in [token["id"] for token in anns_tokens]) == (decision == "hand_over")


async def test_lock_out_names_the_certificates_that_the_hosts_token_ordered_through_acme():
    async with open_site(serve=True) as site:
        await site.accounts[0].client.certificate("hidden.example.com")
        result = await site.administer("POST", "/hosts/lock-out", {"owner": TEAM, "host": "db1"})
        assert [key for key in result["not_revoked"] if "hidden.example.com" in key]


async def test_readmitted_user_needs_new_eab_credentials():
    async with open_site() as site:
        await site.administrator_creates_token()
        old_credentials = await site.get_members_eab_credentials("ann", site.tokens[-1])
        await site.offboard_user()
        await site.readmit_user()
        new_credentials = await site.get_members_eab_credentials("ann", site.tokens[-1])
        responses = [await site.acme_site.client().register(eab) for eab in (old_credentials, new_credentials)]
        assert [response.status_code for response, _ in responses] == [403, 201]


async def test_member_cannot_approve_the_order_of_her_own_acme_account():
    async with open_site() as site:
        await site.revoke_token()  # so that the account is for a token that Ann did not create
        await site.administrator_creates_token()
        await site.register_account()
        await site.accounts[-1].client.order(PROTECTED_CERTIFICATE["domain"])
        [request] = site.api.services.features.approvals.list_requests()
        assert site.api.services.features.approvals.is_applicant(ApprovalParticipant(name="oidc ann"), request)
        assert not site.api.services.features.approvals.is_applicant(ApprovalParticipant(name="oidc bob"), request)


@pytest.mark.parametrize("knows_all_teams", [True, False])
async def test_snapshot_that_changes_no_token_ends_sessions_and_opens_a_review(monkeypatch, knows_all_teams):
    async with open_site() as site:
        if not knows_all_teams:
            site.api.harness.cluster.remove("collection/teams")
        services = site.api.services
        sessions = services.access.sessions
        with services.access.restore_reviews.watch_reviews(sessions.request_key_reload):
            async with run_in_background(sessions.run_key_refresh_loop):
                await trio.testing.wait_all_tasks_blocked()
                await site.storage.put(keys.TEAM.build_path("certificates", "deleted"), {"contact": "x"}, expected=0)
                monkeypatch.setattr(site.api.harness.cluster.storage, "is_rolled_back", AsyncMock(return_value=True))
                await site.api.harness.reconciler.resync()
                await trio.testing.wait_all_tasks_blocked()
        assert (await site.browsers["ann"].get("certificates")).goes_to.startswith("login")
        review = await site.administer("GET", "/restore-review")
        assert (review["tokens"], review["teams"]) == ([], [] if knows_all_teams else ["deleted"])
        assert ("deleted" not in services.access.teams.list_teams()) == knows_all_teams
        assert await site.administer("GET", "/enrollments") == []


async def test_snapshot_brings_a_removed_host_back_and_the_review_shows_the_next_use_of_its_token(monkeypatch):
    async with open_site() as site:
        services = site.api.services
        token = site.tokens[0]
        await services.activity.fetches.flush()
        site.api.harness.cluster.remove(f"report/{TEAM}/db1")  # storage still has the host, as after a snapshot restore
        monkeypatch.setattr(site.api.harness.cluster.storage, "is_rolled_back", AsyncMock(return_value=True))
        with services.access.restore_reviews.watch_reviews(lambda: None):
            await site.api.harness.reconciler.resync()
            await services.access.restore_reviews.record_rollback([token.id], [])
        monkeypatch.setattr(type(services.clock), "now", lambda _: NOW + timedelta(minutes=1))
        assert await can_download(site, token.bearer)
        await services.activity.fetches.flush()
        assert [entry["used_since"] for entry in (await site.administer("GET", "/restore-review"))["tokens"]] == [True]
        await site.administer("POST", "/hosts/lock-out", {"owner": TEAM, "host": "db1"})
        assert not await can_download(site, token.bearer)


async def test_deactivated_account_stays_deactivated_in_storage_after_a_snapshot(monkeypatch):
    async with open_site() as site:
        path = keys.ACME_ACCOUNT.build_path("certificates", get_account_id(site.accounts[0]))
        before = await site.storage.get(path)
        await offboard(site, in_use="end")
        await site.storage.put(path, before.value, expected=(await site.storage.get(path)).version)
        monkeypatch.setattr(site.api.harness.cluster.storage, "is_rolled_back", AsyncMock(return_value=True))
        await site.api.harness.reconciler.resync()
        assert (await site.storage.get(path)).value["status"] == "deactivated"


async def test_install_command_is_refused_for_a_later_certificate_with_other_names():
    async with open_site() as site:
        await site.administer("DELETE", f"/certificate/{ISSUER}/www.example.com?owner={TEAM}&revoke=true")
        request = {"issuer": ISSUER, "domain": "www.example.com", "san": "ceo.example.com"}
        await site.administer("POST", f"/certificate?owner={TEAM}", request)
        body = {"code": site.commands[-1].code, "host": "web9"}
        response = await site.api.client.post("/api/v1/invitation/host", json=body)
        assert (response.status_code, "other names" in await response.get_data(as_text=True)) == (409, True)


async def test_host_stays_in_the_review_of_its_enroller_after_a_rotation():
    async with open_site() as site:
        rotated = await site.administer("POST", f"/token/{site.hosts[0].token_id}/rotate")
        await offboard(site, in_use="end")
        assert not await can_download(site, rotated["token"])


async def test_tokens_of_unknown_origin_are_named_but_stay_valid():
    async with open_site() as site:
        legacy, bearer = await site.api.services.access.tokens.create_token(token_params(username=TEAM))
        await site.api.services.access.tokens.create_token(token_params(username="blog"))
        _, result = await offboard(site, in_use="end")
        assert result["review"]["unattributed_tokens"] == [legacy.id]
        assert await can_download(site, bearer)


async def test_mistakes_change_nothing():
    async with open_site() as site:
        account_id = site.accounts[0].client.account.rpartition("/")[2]
        assert (await offboard(site))[0] == 409
        assert (await offboard(site, user="anne", in_use="end"))[0] == 400
        assert (await offboard(site, in_use="keep"))[0] == 400
        assert (await offboard(site, "?preview=true", in_use="end"))[0] == 400
        assert (await offboard(site, in_use="end", preview=True))[0] == 400
        assert (await offboard(site, in_use="end", hand_over=["unknown"]))[0] == 400
        assert (await offboard(site, in_use="end", hand_over=[account_id]))[0] == 400
        assert await site.administer("GET", "/users/offboarded") == []
        await site.check_all_credentials()


async def test_web_ui_hands_over_what_is_in_use_and_shows_the_new_secret_once():
    async with open_site() as site:
        browser = await administrator(site.api)
        page = await browser.get("user-offboard?user=ann")
        assert ("db1" in page.text, "www.example.com" in page.text) == (True, True)
        form = page.form("user-offboard")
        refused = await browser.submit(form, typed="ann")
        assert refused.status == 409
        assert "Decide for each credential below" in refused.said
        assert "hand_over" not in refused.said
        undecided = {name for name in re.findall(r'name="(choice-[^"]+)"', page.body) if not form.values.get(name)}
        page = await browser.submit(form, typed="ann", **dict.fromkeys(undecided, "hand_over"))
        assert f"Token ID: {site.tokens[0].id}" in page.id("new-secrets").text
        [new_bearer] = re.findall(r"[A-Za-z0-9+/]{100,}=*", page.text)
        bearers = (site.tokens[0].bearer, new_bearer, site.hosts[0].bearer)
        assert [await can_download(site, bearer) for bearer in bearers] == [False, True, True]
        assert (await site.browsers["ann"].get("certificates")).goes_to.startswith("login")
        assert (await site.browsers["bob"].get("certificates")).status == 200
        with pytest.raises(LoginDenied, match="offboarded"):
            await site.log_in("Ann")
        assert await site.administer("GET", "/token?created_by=ann") == []
        actions = [entry["action"] for entry in await entries(site.api) if "ann" in entry.get("detail", "")]
        assert {"token.hand_over", "acme_account.deactivate", "host.cancel_invitation"} <= set(actions)
        await browser.submit((await browser.get("offboarding")).form("user-readmit"))
        await site.log_in("ann")
        assert (await site.browsers["ann"].get("certificates")).status == 200


async def test_member_gets_lasting_eab_credentials_only_if_the_team_is_allowed():
    async with open_site() as site:
        access = site.api.services.access
        params = token_params(username=TEAM, scope=("create",), domains=("example.com",), machine="acme-client")
        token, _ = await access.tokens.create_token(params)
        browser = site.browsers["ann"]
        form = {"id": token.id, "form_token": (await browser.get("tokens")).form("logout").values["form_token"]}
        assert (await browser.post("acme-key", form)).status == 403
        await access.teams.update_team(TEAM, lambda team: msgspec.structs.replace(team, allow_lasting_tokens=True))
        assert (await browser.post("acme-key", form)).status == 200


async def test_token_that_is_being_created_does_not_outlive_the_offboarding(monkeypatch):
    async with open_site() as site:
        tokens = site.api.services.access.tokens
        params = token_params(username=TEAM, duration="90d")
        origin = CredentialOrigin.for_member("ann", TEAM)
        storage_answers = trio.Event()
        put = type(site.storage).put

        async def put_token_slowly(storage, key, value, **options):
            if key.startswith("tokens/") and value:
                await storage_answers.wait()
            return await put(storage, key, value, **options)

        monkeypatch.setattr(type(site.storage), "put", put_token_slowly)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(lambda: tokens.create_token(params, origin=origin))
            await trio.testing.wait_all_tasks_blocked()
            nursery.start_soon(lambda: offboard(site, in_use="end"))
            await trio.testing.wait_all_tasks_blocked()
            storage_answers.set()
        with pytest.raises(AccessDenied):
            await tokens.create_token(params, origin=origin)
        assert tokens.list_tokens() == []


async def test_new_secret_is_returned_even_if_a_later_hand_over_fails(monkeypatch):
    async with open_site() as site:
        await site.member_creates_token()
        tokens = site.api.services.access.tokens
        rotate = tokens.rotate_secret

        async def fail(*_arguments, **_options):
            raise StorageUnavailable("storage is sealed")

        async def rotate_only_once(*arguments, **options):
            monkeypatch.setattr(tokens, "rotate_secret", fail)
            return await rotate(*arguments, **options)

        monkeypatch.setattr(tokens, "rotate_secret", rotate_only_once)
        _, first = await offboard(site, in_use="hand_over", hand_over=[site.tokens[1].id])
        assert "storage is sealed" in first["error"]
        monkeypatch.undo()
        remaining_ids = {token.id for token in site.tokens} - set(first["handed_over"])
        _, second = await offboard(site, hand_over=list(remaining_ids))
        secrets = [secret["token"] for secret in first["new_secrets"] + second["new_secrets"]]
        assert [await can_download(site, bearer) for bearer in secrets] == [True, True]


async def test_holder_of_an_api_key_is_offboarded_once_the_key_is_removed():
    async with open_site() as site:
        settings = site.api.services.settings
        without_key = settings.config
        common = attrs.evolve(settings.common, api_keys=(ApiKey(hash=hash_secret("ben"), purpose="Ben"),))
        settings.apply_config(attrs.evolve(without_key, common=common))
        body = {"username": TEAM, "scope": ["read"]}
        created = await site.api.client.post("/api/v1/token", json=body, headers={"X-API-Key": "ben"})
        status, problem = await offboard(site, user="", api_key="Ben")
        assert (status, "still valid" in problem["detail"]) == (409, True)
        settings.apply_config(without_key)
        _, result = await offboard(site, user="", api_key="Ben")
        assert result["ended"] == [(await created.get_json())["id"]]


async def test_interrupted_offboarding_raises_an_alert_until_it_is_repeated():
    async with open_site() as site:
        users = site.api.services.access.offboarding.users
        await users.offboard("Ann", "admin")
        assert "still have valid tokens" in str(await site.administer("GET", "/alerts"))
        await offboard(site, in_use="hand_over")
        assert not list(users.find_problems())


@pytest.mark.parametrize(
    ("in_use", "is_readmitted", "still_valid"),
    [("end", False, False), ("hand_over", False, True), ("end", True, True)],
)
async def test_leader_finishes_an_interrupted_offboarding_as_confirmed(monkeypatch, in_use, is_readmitted, still_valid):
    async with open_site() as site:
        offboarding = site.api.services.access.offboarding
        with monkeypatch.context() as patch:
            patch.setattr(offboarding.tokens, "wait_for_running_changes", AsyncMock(side_effect=StorageUnavailable("")))
            assert (await offboard(site, in_use=in_use))[0] == 503
        if is_readmitted:
            await offboarding.users.readmit("ann", "admin")
        await finish_requests(site.api.harness)
        for holder in (site.tokens[0], site.hosts[0]):
            assert await can_download(site, holder.bearer) == still_valid
        review = await site.administer("GET", "/access-review?user=ann")
        assert bool(review["install_commands"]) == is_readmitted
        if in_use == "hand_over":  # nobody would receive this token's new secret
            assert [token["id"] for token in review["tokens"]] == [site.tokens[0].id]
            assert list(offboarding.users.find_problems())


async def test_command_line(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    async with open_site() as site, serving(site.api.app) as server:

        async def run(line, expected_code=0):
            environ = {"ACME_MANAGER_URL": server.url, "ACME_MANAGER_API_KEY": "admin"}
            result = await run_cli(*line.split(), environ=environ)
            assert result.exit_code == expected_code, result
            return result.stdout + result.stderr

        token = site.tokens[0]
        for line in ("user offboard ann --dry-run", f"token review {token.id}", f"team review {TEAM}"):
            assert {token.id, "db1", SERVER_KEY} <= set((await run(line)).split())
        assert "--in-use" in await run("user offboard ann --yes", 2)
        assert "--yes" in await run("user offboard ann --in-use end", 2)
        assert await can_download(site, token.bearer)
        output = await run(f"user offboard ann --hand-over {token.id} --in-use end --yes")
        [new_bearer] = re.findall(r"^[A-Za-z0-9+/]{100,}=*$", output, re.MULTILINE)
        assert [await can_download(site, bearer) for bearer in (new_bearer, site.hosts[0].bearer)] == [True, False]
        assert "ann" in await run("user list")
        await run("user readmit ann")
        assert "is not offboarded" in await run("user readmit ann", 1)

        await site.api.services.access.restore_reviews.record_rollback([token.id], [])
        assert token.id in await run("cluster review-restore")
        assert "need a review" in await run("alert list")
        await run("cluster review-restore --complete --yes")
        assert "need a review" not in await run("alert list")


async def test_offboarding_lists_and_cancels_the_pending_csrs_for_a_key_of_the_person():
    async with open_site() as site:
        client = site.api.client
        await client.put(f"/api/v1/team/{TEAM}", json={"issuers": []}, headers=ADMIN)
        await client.put(
            "/api/v1/token", json={"id": site.tokens[0].id, "issuers": [], "keep_secret": True}, headers=ADMIN
        )
        headers = bearer_headers(site.tokens[0].bearer)
        body = {"issuer": "imported", "domain": "ev.example.com", "csr": csr_for("ev.example.com")}
        for name, caller in (("anns", headers), ("colleagues", site.api.token(username=TEAM))):
            response = await client.post("/api/v1/certificate", json={**body, "name": name}, headers=caller)
            assert response.status_code == 503, await response.get_data()
        response = await client.get("/api/v1/access-review?user=ann", headers=ADMIN)
        assert (await response.get_json())["pending_csrs"]["ids"] == [f"{TEAM}/anns"]
        page = await (await administrator(site.api)).get("user-offboard?user=ann")
        assert "anns" in page.id("pending-csrs").text
        response = await client.post(OFFBOARD, json={"user": "ann", "in_use": "end"}, headers=ADMIN)
        assert response.status_code == 200, await response.get_data()
        remaining = await site.api.services.access.offboarding.csrs.list_of_owner(TEAM)
        assert [pending.certificate.name for pending in remaining] == ["colleagues"]


def test_history_has_the_imports_of_a_person_and_the_settings_that_still_exist():
    person = Person(name="ben", has_api_key=True)
    history = AccessHistory(person=person)
    newest_first = [
        ("ann", "receiver.delete", "deleted", 204),
        ("ann", "receiver.delete", "chat", 503),
        ("ann", "issuer.change", "anns", 201),
        ("ben", "receiver.change", "deleted", 201),
        ("ben", "receiver.change", "chat", 201),
        ("ben", "dns_credentials.change", "corp", 200),
        ("ben", "issuer.change", "refused", 400),
        ("ben", "certificate.import", "web/shop", 200),
    ]
    for holder, action, name, status in newest_first:
        entry = AuditRecord(at=1, actor="API key", purpose=holder, action=action, object=name, status=status)
        for event in extract_access_events([entry]):
            history.add_event(event)
    assert history.changed_settings == {("Notification receiver", "chat"), ("DNS credentials", "corp")}
    assert history.imported_by_person == {"web/shop"}


async def test_preview_of_a_revocation_counts_the_endpoints_that_a_host_checks():
    async with open_site() as site:
        endpoints = site.api.services.features.endpoints
        await endpoints.store.save(TEAM, [MonitoredEndpoint(owner=TEAM, host="nas.test", port=443, agent="db1")])
        response = await site.api.client.post(
            "/api/v1/impact", json={"action": "revoke", "tokens": [site.tokens[0].id]}, headers=ADMIN
        )
        assert "stops checking its monitored endpoints (1)" in await response.get_data(as_text=True)


async def test_previews_of_an_offboarding_and_a_host_removal_show_endpoint_checks():
    async with open_site() as site, serving(site.api.app) as server:
        for owner in (TEAM, "blog"):
            endpoint = MonitoredEndpoint(owner=owner, host=f"{owner}.test", port=443, agent="db1")
            await site.api.services.features.endpoints.store.save(owner, [endpoint])
        environ = {"ACME_MANAGER_URL": server.url, "ACME_MANAGER_API_KEY": "admin"}
        offboarding = await run_cli("user", "offboard", "ann", "--dry-run", environ=environ)
        assert "db1 (checking 1 endpoint)" in offboarding.stdout + offboarding.stderr
        removal = await run_cli("host", "remove", "db1", "--dry-run", environ=environ)
        assert re.findall(r"The endpoint (\S+)", removal.stdout + removal.stderr) == [f"{TEAM}.test:443"]
        page = await (await administrator(site.api)).get("user-offboard?user=ann")
        assert "Needed to check 1 monitored endpoint." in page.text


async def test_offboarding_page_lists_the_settings_that_a_person_has_saved(monkeypatch):
    async def read_history(_audit, person):
        return AccessHistory(person=person, changed_settings={("Issuer", "ca"), ("Notification receiver", "<chat>")})

    monkeypatch.setattr(
        "acme_manager.server.services.access.offboarding.access_review.read_access_history", read_history
    )
    async with open_site() as site:
        page = await (await administrator(site.api)).get("user-offboard?user=ann")
    assert "Issuer: ca" in page.id("changed-settings").text
    assert "Notification receiver: <chat>" in page.id("changed-settings").text


async def test_review_lists_a_team_whose_contact_the_person_has_changed():
    async with open_site() as site:
        browser = site.browsers["ann"]
        await browser.submit(
            (await browser.get(f"team-details?owner={TEAM}")).form("team-contact"), contact="ann@home.example"
        )
        review = await site.administer("GET", "/access-review?user=ann")
        assert review["changed_settings"] == [{"kind": "Team", "name": TEAM}]
        await site.delete_team()
        assert (await site.administer("GET", "/access-review?user=ann"))["changed_settings"] == []


async def test_review_warns_about_expired_audit_entries(monkeypatch, capsys):
    async def scan_purged_log(_audit, scan):
        scan.is_complete = True
        scan.has_expired_entries = True
        scan.back_to = 1_750_000_000_000

    async with open_site() as site:
        monkeypatch.setattr(AuditLog, "scan_access_events", scan_purged_log)
        print_access_review(await site.administer("GET", f"/access-review?team={TEAM}"))
        assert "audit entries before 2025-06" in capsys.readouterr().err
        browser = await administrator(site.api)
        assert "audit entries have expired" in (await browser.get(f"access-review?team={TEAM}")).text


async def test_incomplete_review_does_not_call_its_subject_unknown(monkeypatch):
    async with open_site() as site:
        monkeypatch.setattr(AuditLog, "scan_access_events", AsyncMock(side_effect=StorageUnavailable("sealed")))
        for subject in ("user=zoe", "token=revoked", "team=deleted"):
            review = await site.administer("GET", f"/access-review?{subject}")
            assert (review["history_complete"], review["person_unknown"]) == (False, False)
        status, refusal = await offboard(site, user="zoe")
        assert status == 400
        assert "search of the audit log was incomplete" in str(refusal)
        browser = await administrator(site.api)
        assert "Unconfirmed name" in (await browser.get("user-offboard?user=zoe")).text
        for subject in ("token=revoked", "team=deleted"):
            assert "not searched completely" in (await browser.get(f"access-review?{subject}")).text


@pytest.mark.parametrize("restore", [replace_data, restore_as_snapshot])
@pytest.mark.parametrize("is_handed_over", [False, True])
async def test_restore_revives_no_credential_that_an_offboarding_has_revoked(restore, is_handed_over):
    async with open_site() as site:
        token = site.tokens[0]
        await site.administrator_creates_token()
        eab = await site.get_members_eab_credentials("ann", site.tokens[1])
        backup = await create_backup_bytes(site.storage)
        _, result = await offboard(site, in_use="end", hand_over=[token.id] if is_handed_over else [])
    await restore(backup, site.storage)
    site.offboarded = {"ann"}
    async with open_acme_test_server(serve=False, storage=site.storage) as acme_site:
        await site.connect(acme_site)
        assert not await can_download(site, token.bearer)
        assert not await can_download(site, site.hosts[0].bearer)
        assert await can_download(site, site.tokens[1].bearer)
        if is_handed_over:
            assert await can_download(site, result["new_secrets"][0]["token"])
        assert (await acme_site.client().register(eab))[0].status_code in {401, 403}
        assert acme_site.acme.accounts.get_cached_account(get_account_id(site.accounts[0])).status == "deactivated"
        review = await site.administer("GET", "/access-review?user=ann")
        assert review["tokens"] == review["acme_accounts"] == review["install_commands"] == []
