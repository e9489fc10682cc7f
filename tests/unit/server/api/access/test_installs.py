"""Tests tokens that install certificates, and the protection of certificates that several hosts share."""

from __future__ import annotations

from datetime import timedelta

import pytest

from acme_manager.domain.access.origin import CreatorRole, CredentialOrigin
from acme_manager.domain.access.token import Scope
from acme_manager.domain.request_bodies import TokenParams
from tests.unit.server.api.harness import ADMIN, open_api
from tests.unit.server.services.certificates.helpers import csr_for
from tests.unit.server.services.harness import MovableClock

pytestmark = pytest.mark.exhaustive

ALL_SCOPES = ["create", "read", "update", "delete"]
SHARED = {"name": "shared", "issuer": "test", "domain": "example.com"}
OWN = {"name": "own", "issuer": "test", "domain": "web1.example.org"}


async def send(api, token, method, path, body=None, status=None):
    """Send a request with a token, or (None) as an administrator. Without `status`, the request must succeed."""
    headers = {"Authorization": f"Bearer {token['token']}"} if token else ADMIN
    response = await api.client.open(f"/api/v1{path}", method=method, json=body, headers=headers)
    assert response.status_code == status if status else response.status_code < 300, await response.get_data()
    return await response.get_json() if response.is_json else await response.get_data(as_text=True)


async def create_token(api, **settings):
    return await send(api, None, "POST", "/token", {"username": "alice", "scope": ALL_SCOPES, **settings})


async def update_token(api, token, **settings):
    return await send(api, None, "PUT", "/token", {"id": token["id"], "keep_secret": True, **settings})


async def create_certificate(api, request):
    return await send(api, None, "POST", "/certificate?owner=alice", request)


async def rename(api, old_id, new_id):
    await send(api, None, "POST", "/certificate/rename", {"id": old_id, "new_id": new_id})


async def list_granted_ids(api, token):
    return {entry["name"]: entry.get("granted_as") for entry in await send(api, token, "GET", "/certificate/metadata")}


@pytest.mark.parametrize("domains", [[], ["web1.example.org"], ["*"]])
async def test_token_follows_but_never_changes_its_certificate(domains):
    async with open_api() as api:
        await create_certificate(api, SHARED)
        token = await create_token(api, installs=["alice/shared"], domains=domains)
        await send(api, token, "PUT", "/certificate", {**SHARED, "csr": csr_for("example.com")}, 403)
        await send(api, token, "POST", "/certificate/renew", {"name": "shared"}, 403)
        await send(api, token, "DELETE", "/certificate/shared?revoke=true", status=403)
        await send(api, token, "POST", "/certificate", OWN, 201 if domains else 403)

        await send(api, None, "PUT", "/certificate?owner=alice", {**SHARED, "san": "more.example.net"})
        await rename(api, "alice/shared", "alice/www")
        assert (await update_token(api, token, installs=["shared"]))["installs"] == ["shared"]
        assert await list_granted_ids(api, token) == {"www": "shared", **({"own": None} if domains else {})}
        assert (await send(api, token, "GET", "/certificate/www"))["private_key"]

        await send(api, None, "DELETE", "/certificate/www?owner=alice")
        await send(api, token, "POST", "/certificate", {**SHARED, "name": "www"}, 403)


async def test_token_that_loses_its_last_binding_can_access_nothing():
    async with open_api() as api:
        await create_certificate(api, SHARED)
        await create_token(api, username="carol")
        cleared = await create_token(api, installs=["shared"])
        transferred = await create_token(api, installs=["shared"])
        await update_token(api, cleared, installs=[])
        assert await list_granted_ids(api, cleared) == {}
        await rename(api, "alice/shared", "carol/shared")
        await rename(api, "carol/shared", "alice/shared")
        await update_token(api, transferred, purpose="edited")
        assert await list_granted_ids(api, transferred) == {}


async def add_host(api, host, certificate=None, *, listed=False, only_installs=False, token=None, **settings):
    """Report that a host has a certificate, or none. Return the token, which is new by default."""
    token = token or await create_token(api, **settings)
    installed = []
    if certificate:
        fields = {name: certificate[name] for name in (*SHARED, "fingerprint", "serial")}
        installed.append({**fields, "listed": listed, "only_installs": only_installs})
    await send(api, token, "POST", "/certificate/report", {"host": host, "certificates": installed})
    return token


@pytest.mark.parametrize("change", ["rename", "rights"])
async def test_report_replaces_the_entry_that_the_token_no_longer_covers(change):
    async with open_api() as api:
        certificate = await create_certificate(api, SHARED)
        token = await add_host(api, "web1", certificate, installs=["shared"])
        if change == "rename":
            await add_host(api, "web1", certificate)  # the host has used two tokens
            await rename(api, "alice/shared", "alice/own")
        else:
            await create_certificate(api, OWN)
            await update_token(api, token, installs=["own"])
        await send(api, token, "POST", "/certificate/report", {"host": "web1", "certificates": [{"name": "own"}]})
        (host,) = api.services.hosts.reports.reports_of_host("alice", "web1")
        assert [installed.name for installed in host.report.certificates] == ["own"]


async def test_only_a_person_takes_the_key_from_installing_hosts():
    async with open_api() as api:
        certificate = await create_certificate(api, SHARED)
        await add_host(api, "web1", certificate)
        web2 = await add_host(api, "web2", certificate)
        update = {**SHARED, "csr": csr_for("example.com")}
        for token in (web2, await create_token(api)):
            assert "web1" in str(await send(api, token, "PUT", "/certificate", update, 403))
        await send(api, web2, "DELETE", "/certificate/shared", status=403)
        await send(api, None, "PUT", "/certificate?owner=alice", update, 400)
        await send(api, None, "PUT", "/certificate?owner=alice", update | {"allow_in_use": True})


async def test_single_host_and_reinstalled_requester_can_replace_the_key():
    async with open_api() as api:

        async def replace_key(token, status=None):
            return await send(api, token, "PUT", "/certificate", {**SHARED, "csr": csr_for("example.com")}, status)

        certificate = await replace_key(await add_host(api, "web1", await create_certificate(api, SHARED)))
        requester = await add_host(api, "web1", certificate, listed=True)
        await add_host(api, "web2", certificate, installs=["shared"])
        await replace_key(await add_host(api, "web3"), 403)
        await replace_key(requester)
        await replace_key(await add_host(api, "web1"))


async def test_preview_names_hosts_that_lose_the_certificate_or_gain_a_name():
    async with open_api() as api:
        certificate = await create_certificate(api, SHARED)
        await add_host(api, "by-name", certificate, domains=["example.com"])
        await add_host(api, "bound", certificate, installs=["shared"])
        update = {"id": "alice/shared", "names": ["example.com", "example.net"]}
        response = await send(api, None, "POST", "/impact", {"action": "update", "certificate_updates": [update]})
        [impact] = response["impacts"]
        assert [dependent["name"] for dependent in impact["dependents"]] == ["by-name"]
        assert impact["warnings"] == ["These hosts get a key that is also valid for example.net: bound."]


@pytest.mark.parametrize("has_host_key", [False, True])
@pytest.mark.parametrize("shares_token", [False, True])
async def test_host_cannot_delete_what_another_host_installs(has_host_key, shares_token):
    async with open_api() as api:
        certificate = await create_certificate(api, {**SHARED, "csr": csr_for("example.com") if has_host_key else ""})
        token = await add_host(api, "web1", certificate, listed=True)
        await add_host(api, "web2", certificate, only_installs=True, token=token if shares_token else None)
        for query in ("", "?revoke=true"):
            assert "web2" in str(await send(api, token, "DELETE", f"/certificate/shared{query}", status=403))
        path = "/certificate/shared?revoke=true&reason=keyCompromise"
        await send(api, token, "DELETE", path, status=None if has_host_key else 403)


async def test_hosts_that_have_all_removed_their_request_can_delete_the_certificate():
    async with open_api() as api:
        certificate = await create_certificate(api, {**SHARED, "csr": csr_for("example.com")})
        await add_host(api, "web1", certificate)
        await send(api, await add_host(api, "web2", certificate), "DELETE", "/certificate/shared")


async def test_previews_predict_no_outage_for_hosts_that_follow():
    async with open_api() as api:

        async def preview(action, **objects):
            return (await send(api, None, "POST", "/impact", {"action": action, **objects}))["impacts"][0]

        certificate = await create_certificate(api, SHARED)
        await add_host(api, "bound", certificate, only_installs=True, installs=["shared"])
        await add_host(api, "unbound", certificate, only_installs=True)
        update = {"id": "alice/shared", "names": ["example.com", "example.net"]}
        for impact in (
            await preview("update", certificate_updates=[update]),
            await preview("update", certificate_updates=[{**update, "issuer": "other"}]),
            await preview("rename", certificates=["alice/shared"]),
        ):
            assert (impact["in_use"], impact["summary"]) == (False, "The change causes no outage for bound, unbound.")
        await add_host(api, "older", certificate, installs=["shared"])
        assert (await preview("rename", certificates=["alice/shared"]))["hosts"] == ["older"]
        assert (await preview("transfer", certificates=["alice/shared"]))["hosts"] == ["bound", "older", "unbound"]


async def enroll_host(api):
    """Return the token that an install command gives a host for the shared certificate."""
    certificate = api.services.impact.deps.state.certificates.get("alice/shared")
    params = TokenParams(username="alice", scope=(Scope.READ,), domains=("example.com",), issuers=("test",))
    token, bearer = await api.services.access.tokens.create_token(
        params, (certificate.ref,), origin=CredentialOrigin(role=CreatorRole.ADMINISTRATOR), host="web1"
    )
    return {"id": token.id, "token": bearer}


@pytest.mark.parametrize("revoke", ["true", "false"])
@pytest.mark.parametrize("has_unrelated_successor", [False, True])
async def test_replacement_is_compared_with_the_last_names(revoke, has_unrelated_successor):
    async with open_api() as api:
        await create_certificate(api, SHARED)
        tokens = [await enroll_host(api), await create_token(api, installs=["shared"])]
        edited = {**SHARED, "san": "more.example.net"}
        await send(api, None, "PUT", "/certificate?owner=alice", edited)
        await send(api, None, "DELETE", f"/certificate/shared?owner=alice&revoke={revoke}")
        if has_unrelated_successor:
            for _ in range(2):  # the second certificate replaces the first, which was never granted
                await create_certificate(api, {**SHARED, "san": "secret.example.net"})
                assert [await list_granted_ids(api, token) for token in tokens] == [{}, {}]
                await send(api, None, "DELETE", "/certificate/shared?owner=alice")
        await create_certificate(api, edited)
        for token in tokens:
            assert (await send(api, token, "GET", "/certificate/shared"))["private_key"]


@pytest.mark.parametrize("name", ["shared", "www"])
async def test_granting_a_successor_repairs_the_entry_with_the_first_name(name):
    async with open_api() as api:
        await create_certificate(api, SHARED)
        tokens = [await enroll_host(api), await create_token(api, installs=["shared"])]
        if name != "shared":
            await rename(api, "alice/shared", f"alice/{name}")
        await send(api, None, "DELETE", f"/certificate/{name}?owner=alice")
        await create_certificate(api, {**OWN, "name": name})
        for token in tokens:
            await update_token(api, token, purpose="edited")
            assert await list_granted_ids(api, token) == {}
            assert (await update_token(api, token, installs=[name]))["installs"] == [name]
            assert await list_granted_ids(api, token) == {name: None if name == "shared" else "shared"}


async def test_earlier_granted_name_lasts_until_its_new_certificate_is_granted():
    async with open_api() as api:
        await create_certificate(api, SHARED)
        token = await create_token(api, installs=["shared"])
        await rename(api, "alice/shared", "alice/www")
        await create_certificate(api, {**OWN, "name": "shared"})
        both = {"id": token["id"], "keep_secret": True, "installs": ["www", "shared"]}
        assert "without 'shared' first" in str(await send(api, None, "PUT", "/token", both, 400))
        await update_token(api, token, installs=["alice/www"])
        assert await list_granted_ids(api, token) == {"www": "shared"}
        await update_token(api, token, installs=["www", "shared"])
        assert await list_granted_ids(api, token) == {"www": None, "shared": None}


@pytest.mark.parametrize(("program", "dependent_count"), [("acme-manager-client/1", 0), ("curl", 1)])
async def test_agent_that_dropped_a_certificate_is_not_an_api_client(program, dependent_count):
    async with open_api() as api:
        token = await add_host(api, "web1", await create_certificate(api, SHARED))
        headers = {"Authorization": f"Bearer {token['token']}", "User-Agent": program}
        await api.client.get("/api/v1/certificate/shared", headers=headers)
        await api.services.activity.fetches.flush()
        await add_host(api, "web1", await create_certificate(api, OWN), token=token)
        response = await send(api, None, "POST", "/impact", {"action": "delete", "certificates": ["alice/shared"]})
        assert len(response["impacts"][0]["dependents"]) == dependent_count


async def test_retired_agent_is_not_an_api_client():
    async with open_api() as api:
        await create_certificate(api, SHARED)
        for program, is_revoked in (("acme-manager-client/1", True), ("acme-manager-client/2", False), ("curl", True)):
            token = await create_token(api)
            headers = {"Authorization": f"Bearer {token['token']}", "User-Agent": program}
            await api.client.get("/api/v1/certificate/shared", headers=headers)
            await api.services.activity.fetches.flush()
            if is_revoked:
                await send(api, None, "DELETE", f"/token/{token['id']}")
        response = await send(api, None, "POST", "/impact", {"action": "delete", "certificates": ["alice/shared"]})
        programs = {dependent["name"].split()[0] for dependent in response["impacts"][0]["dependents"]}
        assert programs == {"acme-manager-client/2", "curl"}


async def test_hosts_that_follow_are_listed_under_the_new_id_before_their_next_report():
    async with open_api() as api:

        def list_hosts(name):
            return set(api.services.hosts.reports.host_keys_with_certificate(f"alice/{name}"))

        certificate = await create_certificate(api, SHARED)
        token = await add_host(api, "bound", certificate, only_installs=True, installs=["shared"])
        await add_host(api, "unbound", certificate, only_installs=True)
        await add_host(api, "older", certificate, installs=["shared"])
        await add_host(api, "no-access", certificate, only_installs=True, scope=["create"])
        for old, new in (("shared", "wiki"), ("wiki", "docs"), ("docs", "wiki")):
            await rename(api, f"alice/{old}", f"alice/{new}")
            assert list_hosts(new) == {"alice/bound", "alice/unbound"}
            # The report of a run that began before the rename.
            await add_host(api, "bound", {**certificate, "name": old}, only_installs=True, token=token)
            assert list_hosts(new) == {"alice/bound", "alice/unbound"}
            assert list_hosts("shared") == {"alice/older", "alice/no-access"}


@pytest.mark.parametrize(
    ("minutes", "san", "has_alert"),
    [(1, "old.example.com", False), (15, "old.example.com", True), (1, "x.example.com", True)],
)
async def test_prompt_undo_of_an_added_name_raises_no_alert(minutes, san, has_alert):
    clock = MovableClock()
    async with open_api(clock=clock) as api:
        certificate = await create_certificate(api, {**SHARED, "san": "old.example.com"})
        await send(api, await create_token(api), "GET", f"/certificate/{certificate['name']}")  # a script
        await api.services.activity.fetches.flush()
        for names in ("old.example.com,new.example.com", san):
            clock.at += timedelta(minutes=minutes)
            await send(api, None, "PUT", "/certificate?owner=alice", {**SHARED, "san": names})
        assert ("Names were removed" in str(await send(api, None, "GET", "/alerts"))) is has_alert
