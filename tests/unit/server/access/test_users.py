"""Invited users, through the API, the web UI and the command line."""

from __future__ import annotations

import re
from contextlib import asynccontextmanager
from datetime import timedelta
from functools import partial
from unittest import mock

import attrs
import pytest
import trio

from acme_manager.admin_cli.commands.access.access_review import print_access_review
from acme_manager.common.config.model import ApiKey
from acme_manager.common.errors import Unavailable
from acme_manager.domain.access.team import Team
from acme_manager.domain.access.token import hash_secret
from acme_manager.server.acme_server import api as acme_api
from acme_manager.server.acme_server.accounts import AcmeClientAccountStore
from acme_manager.server.services.access.invitations import InvitationStore
from acme_manager.server.services.access.tokens.builder import TokenBuilder
from acme_manager.server.services.access.tokens.service import Tokens
from acme_manager.server.services.access.users.management import UserManagement
from tests.fakes.storage import MemoryStorage
from tests.support.admin_cli import run_cli
from tests.unit.server.access.credential_model import OIDC, STORAGE_PREFIXES, bearer_headers
from tests.unit.server.acme_server.harness import open_acme_test_server
from tests.unit.server.api.audit.helpers import audited
from tests.unit.server.api.harness import Api
from tests.unit.server.api.socket_server import serving
from tests.unit.server.services.backup.helpers import create_backup_bytes, restore
from tests.unit.server.services.harness import NOW, FixedClock
from tests.unit.server.web.access.helpers import configure, configure_common, copyable_texts
from tests.unit.server.web.browser import Browser, administrator

ACME_TOKEN = {"username": "web", "scope": ["create"], "domains": ["*.example.com"], "duration": "1d"}


@asynccontextmanager
async def open_api(**options):
    async with open_acme_test_server(serve=False, **options) as server:
        yield Api(harness=server.harness, services=server.harness.services, app=server.http.app)


async def call(api, method, path, body=None, *, key="admin", status=200):
    headers = {"X-API-Key": key} if key else {}
    options = {} if body is None else {"json": body}
    response = await api.client.open(f"/api/v1{path}", method=method, headers=headers, **options)
    assert response.status_code == status, await response.get_data()
    return await response.get_json()


async def invite(api, name, role="administrator", key="admin"):
    return await call(api, "POST", "/users", {"name": name, "role": role}, key=key, status=201)


async def accept(api, invitation, status=200):
    body = {"code": invitation["link"].partition("code=")[2]}
    return (await call(api, "POST", "/users/accept", body, key="", status=status)).get("api_key")


async def list_statuses(api):
    return {user["name"]: user["status"] for user in await call(api, "GET", "/users")}


@pytest.mark.exhaustive
async def test_colleague_is_added_promoted_and_removed_in_the_browser():
    async with open_api() as api, audited(api):
        admin = await administrator(api)
        link_page = await admin.submit((await admin.get("users")).form("users"), name="Anna")
        address = copyable_texts(link_page)[0].partition("/ui/")[2]
        await Browser(api).get(address)  # the preview of a chat program
        anna = Browser(api)
        welcome = await anna.get(address)
        key_page = await anna.submit(welcome.form("invitation"))
        [key] = copyable_texts(key_page)
        own_page = await anna.get("users")
        assert "Anna (you)" in own_page.text
        assert not own_page.has_form("users")
        await call(api, "POST", "/users", {"name": "eve"}, key=key, status=403)
        assert "already used" in (await Browser(api).submit(welcome.form("invitation"))).text
        assert "already used" in (await Browser(api).get(address)).text

        users_page = await admin.get("users")
        await admin.submit(users_page.form("user-role"))
        assert (await anna.get("users")).goes_to.startswith("login")
        await anna.log_in(key)
        assert (await anna.get("users")).has_form("users")

        confirmation = await admin.get("user-offboard?api_key=Anna")
        removed = await admin.submit(confirmation.form("user-offboard"), typed="Anna")
        assert "Removed Anna" in removed.text
        assert (await anna.get("users")).goes_to.startswith("login")
        assert "Anna (API key)" in (await admin.get("audit")).text
        for page in (link_page, welcome, key_page, users_page, confirmation, removed):
            assert not re.search("owner|team|leader", page.root.one("main").text, re.IGNORECASE)
        stored = repr((api.harness.storage._histories, list(api.harness.cluster.items(""))))
        assert "Anna" in stored
        assert key not in stored
        assert address.partition("code=")[2] not in stored


@pytest.mark.exhaustive
async def test_removal_ends_tokens_and_links_and_names_the_invitees():
    async with open_api() as api:
        invitation = await invite(api, "anna")
        key = await accept(api, invitation)
        body = {"username": "web", "scope": ["read"], "duration": "1d"}
        token = await call(api, "POST", "/token", body, key=key, status=201)
        bens_key = await accept(api, await invite(api, "ben", key=key))
        await invite(api, "cleo", key=bens_key)
        unused = await invite(api, "dora", key=key)
        await invite(api, "unrelated")
        result = await call(api, "POST", "/users/offboard", {"user": "ANNA", "in_use": "end"})
        assert result["review"]["related_users"] == ["ben", "cleo"]
        assert result["review"]["unused_invitations"] == ["dora"]
        assert (await api.client.get("/api/v1/whoami", headers=bearer_headers(token["token"]))).status_code == 401

        await accept(api, await invite(api, "anna"))  # a namesake revives nothing
        await call(api, "GET", "/whoami", key=key, status=401)
        await accept(api, unused, status=401)
        await call(api, "POST", f"/users/{invitation['user']['id']}/reinvite", status=404)


@pytest.mark.exhaustive
async def test_review_lists_the_invitees_of_a_removed_invitee():
    async with open_api() as api:
        annas_key = await accept(api, await invite(api, "anna"))
        bens_key = await accept(api, await invite(api, "ben", key=annas_key))
        await accept(api, await invite(api, "cleo", key=bens_key))
        await invite(api, "ended", key=bens_key)
        await invite(api, "dora", key=annas_key)
        await call(api, "POST", "/users/offboard", {"api_key": "ben"}, key=annas_key)
        review = await call(api, "GET", "/access-review?api_key=anna")
        assert (review["related_users"], review["unused_invitations"]) == (["cleo"], ["dora"])
        page = await (await administrator(api)).get("user-offboard?api_key=anna")
        assert "dora" in page.id("unused-invitations").text


@pytest.mark.exhaustive
async def test_offboarding_page_leads_to_removed_invited_users():
    async with open_api() as api, audited(api):
        await accept(api, await invite(api, "anna"))
        await call(api, "POST", "/users/offboard", {"api_key": "anna"})
        admin = await administrator(api)
        link = (await admin.get("offboarding")).id("offboarded").one("a")
        assert "anna" in (await admin.get(link["href"])).id("entries").text


async def test_chain_of_inviters_is_limited(monkeypatch):
    monkeypatch.setattr("acme_manager.server.services.access.users.store._MAX_INVITERS", 1)
    async with open_api() as api:
        key = await accept(api, await invite(api, "anna"))
        assert "config.yml" in str(await call(api, "POST", "/users", {"name": "ben"}, key=key, status=409))


async def test_inviter_is_no_second_person_after_a_new_link_from_another_key():
    async with open_api() as api:
        configure_common(api.services, api_keys=(ApiKey(hash=hash_secret("other"), purpose="Other"),))
        anna = await invite(api, "anna")
        bens_key = await accept(api, await invite(api, "ben", key=await accept(api, anna)))
        annas_key = await accept(api, await call(api, "POST", f"/users/{anna['user']['id']}/reinvite", key="other"))
        await api.services.access.teams.save_team("pay", Team(protected_names=("pay.example.com",)))
        body = {"issuer": "test", "domain": "pay.example.com"}
        await call(api, "POST", "/certificate?owner=web", body, key=bens_key, status=403)
        [approval] = await call(api, "GET", "/approvals")
        await call(api, "POST", f"/approvals/{approval['id']}/approve", {}, key=annas_key, status=409)
        await call(api, "POST", f"/approvals/{approval['id']}/approve", {}, key="other")


@pytest.mark.exhaustive
async def test_applicant_learns_who_can_approve():
    async with open_api() as api:
        annas_key = await accept(api, await invite(api, "anna"))
        anna = await Browser(api).log_in(annas_key)
        await api.services.access.teams.save_team("pay", Team(protected_names=("pay.example.com",)))
        body = {"issuer": "test", "domain": "pay.example.com"}
        await call(api, "POST", "/certificate?owner=web", body, status=403)
        [approval] = await call(api, "GET", "/approvals")
        approve = partial(call, api, "POST", f"/approvals/{approval['id']}/approve", {})
        assert "no other administrator can approve" in (await approve(key=annas_key, status=409))["detail"]
        assert "no other administrator can approve" in (await anna.get("approvals")).text

        viewer_key = ApiKey(hash=hash_secret("viewer"), purpose="Auditor", read_only=True)
        configure_common(api.services, api_keys=(ApiKey(hash=hash_secret("other"), purpose="Olga"), viewer_key))
        await accept(api, await invite(api, "ben", key="other"))
        assert "these administrators: Olga, ben." in (await anna.get("approvals")).text

        await api.services.access.teams.save_team("web", Team(approved_names=("pay.example.com",)))
        await call(api, "POST", "/certificate?owner=web", body, status=201)


@pytest.mark.exhaustive
async def test_review_warns_of_the_entries_that_a_restore_has_lost(autojump_clock, capsys):
    async with open_api() as api:
        await invite(api, "anna")
        assert (await call(api, "GET", "/access-review?api_key=anna"))["history_gaps"] == []
        backup = await create_backup_bytes(api.harness.storage, STORAGE_PREFIXES)
    storage = MemoryStorage(FixedClock())
    await restore(backup, storage, STORAGE_PREFIXES)
    async with open_api(storage=storage) as api, audited(api):
        await trio.sleep(120)
        print_access_review(await call(api, "GET", "/access-review?api_key=anna"))
        assert "(storage was restored)" in capsys.readouterr().err
        assert "(storage was restored)" in (await (await administrator(api)).get("user-offboard?api_key=anna")).text


@pytest.mark.exhaustive
async def test_removal_ends_acme_access_to_the_token_of_another_person():
    async with open_acme_test_server(serve=False) as server:
        api = Api(harness=server.harness, services=server.harness.services, app=server.http.app)
        key = await accept(api, await invite(api, "eve"))
        token = await call(api, "POST", "/token", ACME_TOKEN, status=201)
        eab = await call(api, "POST", f"/token/{token['id']}/acme-key", key=key)
        client = server.client()
        await client.register(eab)
        assert (await client.order("a.example.com"))[0].status_code == 201
        await call(api, "POST", "/users/offboard", {"api_key": "eve", "in_use": "end"})
        await accept(api, await invite(api, "eve"))  # a namesake revives nothing
        assert (await client.order("b.example.com"))[0].status_code in {401, 403}
        assert "was removed" in (await server.client().register(eab))[1]["detail"]


@asynccontextmanager
async def paused_at(owner, method_name, request, *, after=False):
    """Run the block while `request` waits before or after a method. The request resumes when all tasks wait."""
    method = getattr(owner, method_name)
    reached = trio.Event()

    async def call_late(*arguments, **options):
        result = await method(*arguments, **options) if after else None
        if not reached.is_set():
            reached.set()
            await trio.sleep(1)
        return result if after else await method(*arguments, **options)

    with mock.patch.object(owner, method_name, call_late), trio.fail_after(60):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(request)
            await reached.wait()
            yield


async def create_install_command(api, domain, creator_key):
    body = {"issuer": "test", "domain": domain}
    await call(api, "POST", "/certificate?owner=web", body, status=201)
    command = await call(api, "POST", "/enrollments?owner=web", body, key=creator_key, status=201)
    return {"code": re.search(r"/install/([\w-]+)", str(command))[1], "host": "web1"}


async def remove_eve(api, **options):
    await call(api, "POST", "/users/offboard", {"api_key": "eve", "in_use": "end", **options})


async def test_token_request_does_not_outlast_a_removal(autojump_clock):
    async with open_api() as api:
        key = await accept(api, await invite(api, "eve"))
        request = partial(call, api, "POST", "/token", ACME_TOKEN, key=key, status=403)
        async with paused_at(Tokens, "create_token", request):
            await remove_eve(api)
        assert (await call(api, "GET", "/access-review?api_key=eve"))["tokens"] == []


async def test_invitation_request_does_not_outlast_a_removal(autojump_clock):
    async with open_api() as api:
        key = await accept(api, await invite(api, "eve"))
        request = partial(call, api, "POST", "/users", {"name": "ben"}, key=key, status=409)
        async with paused_at(UserManagement, "add", request):
            await remove_eve(api)
        assert await list_statuses(api) == {}


@pytest.mark.exhaustive
@pytest.mark.parametrize("is_enrolled", [False, True])
async def test_enrollment_does_not_outlast_a_removal(autojump_clock, is_enrolled):
    async with open_api() as api:
        key = await accept(api, await invite(api, "eve"))
        enroll = partial(api.client.post, "/api/v1/invitation/host")
        if is_enrolled:
            response = await enroll(json=await create_install_command(api, "a.example.com", "admin"))
            enroll = partial(enroll, headers=bearer_headers((await response.get_json())["token"]))
        request = partial(enroll, json=await create_install_command(api, "b.example.com", key))
        step = (InvitationStore, "redeem_invitation") if is_enrolled else (TokenBuilder, "validate_params")
        async with paused_at(*step, request, after=True):
            await remove_eve(api)
        assert (await call(api, "GET", "/access-review?api_key=eve"))["tokens"] == []


@pytest.mark.exhaustive
@pytest.mark.parametrize("moment", ["registration", "before approval", "approval", "hand-over"])
async def test_new_acme_account_does_not_outlast_a_removal(autojump_clock, moment):
    async with open_acme_test_server(serve=False) as server:
        api = Api(harness=server.harness, services=server.harness.services, app=server.http.app)
        key = await accept(api, await invite(api, "eve"))
        token = await call(api, "POST", "/token", ACME_TOKEN, key=key if moment == "hand-over" else "admin", status=201)
        client = server.client()
        if moment == "hand-over":
            response = await api.client.post("/api/v1/token/self/acme-key", headers=bearer_headers(token["token"]))
            async with paused_at(Tokens, "rotate_secret", partial(remove_eve, api, hand_over=[token["id"]])):
                assert (await client.register(await response.get_json()))[0].status_code == 201
        elif moment == "registration":
            eab = await call(api, "POST", f"/token/{token['id']}/acme-key", key=key)
            async with paused_at(AcmeClientAccountStore, "create_account", partial(client.register, eab)):
                await remove_eve(api)
        else:
            config = api.services.settings.config
            acme_config = attrs.evolve(config.acme_server, approval=True)
            api.services.settings.apply_config(attrs.evolve(config, acme_server=acme_config))
            response, _ = await client.post("new-account", {"termsOfServiceAgreed": True}, kid="")
            client.account = response.headers["Location"]
            [pending] = await call(api, "GET", "/acme-account/pending")
            body = {"account": pending["id"], "token": token["id"]}
            approve = partial(call, api, "POST", "/acme-account/approve", body, key=key)
            if moment == "approval":
                pause = paused_at(AcmeClientAccountStore, "create_account", partial(approve, status=204))
            else:
                pause = paused_at(acme_api, "approve_pending_account", partial(approve, status=403))
            async with pause:
                await remove_eve(api)
        assert (await client.order("a.example.com"))[0].status_code in {401, 403}


async def test_configured_key_keeps_its_credentials_after_a_rename():
    async with open_acme_test_server(serve=False) as server:
        api = Api(harness=server.harness, services=server.harness.services, app=server.http.app)
        configure_common(api.services, api_keys=(ApiKey(hash=hash_secret("other"), purpose="Before"),))
        token = await call(api, "POST", "/token", ACME_TOKEN, key="other", status=201)
        eab = await call(api, "POST", f"/token/{token['id']}/acme-key", key="other")
        command = await create_install_command(api, "a.example.com", "other")
        configure_common(api.services, api_keys=(ApiKey(hash=hash_secret("other"), purpose="After"),))
        assert (await server.client().register(eab))[0].status_code == 201
        assert (await (await api.client.post("/api/v1/invitation/host", json=command)).get_json())["token"]


async def test_former_role_revives_no_session_or_link():
    async with open_api() as api:
        invitation = await invite(api, "ben")
        key = await accept(api, invitation)
        browser = Browser(api)
        await browser.log_in(key)
        unused = await invite(api, "cleo", key=key)
        path = f"/users/{invitation['user']['id']}/role"
        await call(api, "PUT", path, {"role": "administrator"})  # no change
        assert (await browser.get("users")).has_form("users")
        for role in ("viewer", "administrator"):
            await call(api, "PUT", path, {"role": role})
        await accept(api, unused, status=401)
        assert (await browser.get("users")).goes_to.startswith("login")
        await accept(api, await invite(api, "dora", key=key))


async def test_install_command_is_not_listed_after_a_role_change():
    async with open_api() as api:
        invitation = await invite(api, "ben")
        command = await create_install_command(api, "a.example.com", await accept(api, invitation))
        assert len(await call(api, "GET", "/enrollments")) == 1
        for role in ("viewer", "administrator"):
            await call(api, "PUT", f"/users/{invitation['user']['id']}/role", {"role": role})
            assert await call(api, "GET", "/enrollments") == []
            assert (await api.client.post("/api/v1/invitation/host", json=command)).status_code == 403


async def test_offboarding_does_not_confuse_a_user_with_a_namesake():
    async with open_api() as api:
        await invite(api, "walt")
        admin = await administrator(api)
        configure(api, oidc=OIDC, external_url="https://certificates.test")
        assert "Remove the invited user" in (await admin.get("user-offboard?user=walt")).text
        assert "user remove" in str(await call(api, "POST", "/users/offboard", {"user": "walt"}, status=409))
        configure_common(api.services, api_keys=(ApiKey(hash="a" * 64, purpose="Walt"),))
        assert "also has the name" in str(await call(api, "POST", "/users/offboard", {"api_key": "walt"}, status=409))


async def test_event_stream_of_a_removed_user_sends_nothing_more(autojump_clock):
    async with open_api() as api, trio.open_nursery() as nursery:
        key = await accept(api, await invite(api, "anna", "viewer"))

        async def remove_after_first_keepalive():
            await trio.sleep(20)
            await call(api, "POST", "/users/offboard", {"api_key": "anna"})

        nursery.start_soon(remove_after_first_keepalive)
        response = await api.client.get("/ui/events", headers={"X-API-Key": key})
        assert (await response.get_data()).count(b"still here") == 1


async def test_one_administrator_remains():
    async with open_api() as api:
        invitation = await invite(api, "anna")
        annas_key = await accept(api, invitation)
        bens_key = await accept(api, await invite(api, "ben"))
        path = f"/users/{invitation['user']['id']}"
        await call(api, "PUT", f"{path}/role", {"role": "viewer"}, key=annas_key, status=409)
        await call(api, "POST", f"{path}/reinvite", key=annas_key, status=409)
        await call(api, "POST", "/users/offboard", {"api_key": "anna"}, key=annas_key, status=409)

        async def remove(name, key):
            await api.client.post("/api/v1/users/offboard", json={"api_key": name}, headers={"X-API-Key": key})

        async with trio.open_nursery() as nursery:
            nursery.start_soon(remove, "anna", bens_key)
            nursery.start_soon(remove, "ben", annas_key)
        assert len(await list_statuses(api)) == 1


async def test_ambiguous_names_are_refused():
    async with open_api() as api:
        await invite(api, "anna")
        await call(api, "POST", "/users/offboard", {"user": "leaver", "force": True})
        for name in ("ANNA ", "Administrator", "leaver"):
            await call(api, "POST", "/users", {"name": name}, status=409)
        for name in ("", "a (API key)", "a\nb", "a" * 65):
            await call(api, "POST", "/users", {"name": name}, status=400)
        await call(api, "POST", "/users", {"name": "ben", "role": "root"}, status=400)
        assert await list_statuses(api) == {"anna": "invited"}


async def test_expired_link_is_replaced(monkeypatch):
    async with open_api() as api:
        invitation = await invite(api, "anna")
        monkeypatch.setattr(type(api.services.clock), "now", lambda _self: NOW + timedelta(days=3, hours=1))
        await accept(api, invitation, status=401)
        assert await list_statuses(api) == {"anna": "link_expired"}
        await accept(api, await call(api, "POST", f"/users/{invitation['user']['id']}/reinvite"))
        assert await list_statuses(api) == {"anna": "active"}


@pytest.mark.exhaustive
@pytest.mark.parametrize("requester", [0, 1])
async def test_invited_identity_is_no_second_person(requester):
    async with open_api() as api:
        keys = ["admin", await accept(api, await invite(api, "anna"))]
        keys.append(await accept(api, await invite(api, "ben", key=keys[1])))
        await api.client.put(
            "/api/v1/team/pay", json={"protected_names": ["pay.example.com"]}, headers={"X-API-Key": "admin"}
        )
        body = {"issuer": "test", "domain": "pay.example.com"}
        await call(api, "POST", "/certificate?owner=web", body, key=keys[requester], status=403)
        [approval] = await call(api, "GET", "/approvals")
        for key in keys:
            await call(api, "POST", f"/approvals/{approval['id']}/approve", {}, key=key, status=409)


@pytest.mark.exhaustive
async def test_restored_keys_and_links_stay_ended_after_the_review():
    async with open_api() as api:
        key = await accept(api, await invite(api, "anna"))
        unused = await invite(api, "ben")
        backup = await create_backup_bytes(api.harness.storage, STORAGE_PREFIXES)
    storage = MemoryStorage(FixedClock())
    await restore(backup, storage, STORAGE_PREFIXES)
    async with open_api(storage=storage) as api:
        assert await list_statuses(api) == {"anna": "suspended", "ben": "link_expired"}
        await call(api, "POST", "/restore-review/complete", key=key, status=401)
        assert "anna" in str((await call(api, "GET", "/restore-review"))["entries"])
        assert "need new invitation links" in (await (await administrator(api)).get("restore-review")).text
        anna, ben = await call(api, "GET", "/users")
        assert (anna["role"], ben["role"]) == ("viewer", "viewer")
        await call(api, "PUT", f"/users/{ben['id']}/role", {"role": "administrator"})
        async with serving(api.app) as server:
            environ = {"ACME_MANAGER_URL": server.url, "ACME_MANAGER_API_KEY": "admin"}
            result = await run_cli("cluster", "review-restore", "--complete", "--yes", environ=environ)
        assert "Keep the user anna suspended" in str(result)
        assert "made them viewers: anna, ben" in str(result)
        for _attempt in range(25):  # not throttled
            assert "restored from a backup" in str(await call(api, "GET", "/whoami", key=key, status=401))
        assert "restored" not in str(await call(api, "GET", "/whoami", key=key[:-8] + "x" * 8, status=401))
        browser = Browser(api)
        refusal = await browser.submit((await browser.get("login")).form("login"), secret=key)
        assert "restored from a backup" in refusal.text
        assert "new token" not in refusal.text
        assert await list_statuses(api) == {"anna": "suspended", "ben": "link_expired"}
        await accept(api, await call(api, "POST", f"/users/{anna['id']}/reinvite"))
        assert (await list_statuses(api))["anna"] == "active"
        assert [user["role"] for user in await call(api, "GET", "/users")] == ["viewer", "administrator"]
        await accept(api, unused, status=401)


@pytest.mark.exhaustive
async def test_command_line(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    async with open_api() as api, serving(api.app) as server:
        admin = {"ACME_MANAGER_URL": server.url, "ACME_MANAGER_API_KEY": "admin"}
        anna = {"ACME_MANAGER_CONFIG_DIR": str(tmp_path)}

        async def run(line, environ=admin, *, fails=False):
            result = await run_cli(*line.split(), environ=environ)
            assert bool(result.exit_code) == fails, result
            return result.stdout

        await run("user add anna")
        [link] = re.findall(r"http\S+code=\S+", await run("user reinvite anna --yes"))
        (tmp_path / "link").write_text(link)
        await run(f"login {link}", anna, fails=True)
        assert "anna" in await run(f"login {server.url} --secret-file link", anna)
        await run("user add ben", anna, fails=True)
        await run("user update anna --role admin")
        assert re.search("anna +administrator +active", await run("user list", anna))
        assert "[]" in (await run("user list --json")).splitlines()
        await run("user remove anna --dry-run")
        assert "anna" in await run("user list --current --json")
        await run("user remove anna --yes")
        repeated = await run_cli("user", "remove", "anna", "--dry-run", environ=admin)
        assert "user offboard anna --key-holder --dry-run" in repeated.stderr
        await run("whoami", anna, fails=True)


async def add_administrator_with_tokens(api):
    invitation = await invite(api, "anna")
    key = await accept(api, invitation)
    tokens = [await call(api, "POST", "/token", ACME_TOKEN, key=key, status=201) for _ in range(2)]
    return invitation["user"]["id"], key, tokens


async def is_token_valid(api, bearer):
    return (await api.client.get("/api/v1/whoami", headers=bearer_headers(bearer))).status_code == 200


@pytest.mark.exhaustive
@pytest.mark.parametrize("interface", ["browser", "command"])
async def test_demotion_ends_or_hands_over_each_token(interface):
    async with open_api() as api, audited(api), serving(api.app) as server:
        uid, key, (kept, ended) = await add_administrator_with_tokens(api)
        await call(api, "POST", f"/users/{uid}/demote", {"in_use": "end"}, key=key, status=409)
        if interface == "browser":
            admin = await administrator(api)
            form = (await admin.get(f"user-demote?id={uid}")).form("user-demote")
            page = await admin.submit(form, **{f"choice-{kept['id']}": "hand_over"})
            output = page.text
        else:
            environ = {"ACME_MANAGER_URL": server.url, "ACME_MANAGER_API_KEY": "admin"}
            update = partial(run_cli, "user", "update", "anna", "--role", "viewer", environ=environ)
            assert "keep all their permissions" in (await update()).stderr
            await update("--in-use", "end", "--dry-run")
            assert await is_token_valid(api, ended["token"])
            output = (await update("--hand-over", kept["id"], "--in-use", "end", "--yes")).stdout
        [new_bearer] = re.findall(r"[A-Za-z0-9+/]{100,}=*", output)
        bearers = (kept["token"], ended["token"], new_bearer)
        assert [await is_token_valid(api, bearer) for bearer in bearers] == [False, False, True]
        assert [user["role"] for user in await call(api, "GET", "/users", key=key)] == ["viewer"]


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("failing_step", "is_finished"),
    [
        ((Tokens, "revoke_token"), True),
        ((UserManagement, "set_role"), False),
    ],
)
async def test_leader_finishes_a_demotion_that_has_changed_the_role(failing_step, is_finished):
    async with open_api() as api:
        uid, _key, tokens = await add_administrator_with_tokens(api)
        with mock.patch.object(*failing_step, side_effect=Unavailable("storage is down")):
            await call(api, "POST", f"/users/{uid}/demote", {"in_use": "end"}, status=503)
        await api.services.access.offboarding.finish_interrupted()
        assert await is_token_valid(api, tokens[0]["token"]) is not is_finished
