"""Removing a host ends its access and raises no alert, but never takes a token away from another host."""

from __future__ import annotations

from datetime import timedelta

import pytest

from acme_manager.domain.access.token import Scope
from tests.unit.server.api.audit.helpers import audited, entries
from tests.unit.server.api.harness import ADMIN, Api, open_api
from tests.unit.server.services.harness import ALICE, MovableClock, certificate_params
from tests.unit.server.web.browser import administrator
from tests.unit.server.web.hosts.enrollment import enroll_machine

AGENT = {"User-Agent": "acme-manager-client/0.7.0"}


async def enroll(api: Api, *hosts: str) -> list[dict[str, str]]:
    await api.harness.certificates.request(ALICE, certificate_params())
    return [await enroll_machine(api, "example.com", host) for host in hosts]


async def gets_key(api: Api, headers: dict[str, str]) -> bool:
    response = await api.client.get("/api/v1/certificate/test/example.com", headers=headers | AGENT)
    return "PRIVATE KEY" in await response.get_data(as_text=True)


async def remove(api: Api, host: str, headers: dict[str, str] = ADMIN) -> None:
    assert (await api.client.delete(f"/api/v1/hosts/alice/{host}", headers=headers)).status_code == 204


async def send_report(api: Api, headers: dict[str, str], host: str) -> None:
    report = {"host": host, "version": "1", "certificates": []}
    assert (await api.client.post("/api/v1/certificate/report", json=report, headers=headers)).status_code == 204


async def raises_alert(api: Api, clock: MovableClock, headers: dict[str, str]) -> bool:
    """Let a refused agent run for an hour."""
    for _ in range(3):
        assert not await gets_key(api, headers)
        clock.at += timedelta(minutes=20)
    return "unknown tokens" in await (await api.client.get("/api/v1/alerts", headers=ADMIN)).get_data(as_text=True)


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("query", "keeps_access"), [("", False), ("?revoke_tokens=true", False), ("?revoke_tokens=false", True)]
)
async def test_removal_revokes_the_token_by_default(query: str, keeps_access: bool) -> None:
    async with open_api() as api, audited(api):
        removed, other = await enroll(api, "web-1", "web-2")
        await remove(api, f"web-1{query}")
        assert (await gets_key(api, removed), await gets_key(api, other)) == (keeps_access, True)
        assert len(await entries(api, "?action=host.dismiss")) == 1
        assert len(await entries(api, "?action=token.revoke")) == int(not keeps_access)


@pytest.mark.exhaustive
async def test_shared_token_is_revoked_with_its_last_host() -> None:
    async with open_api() as api:
        (shared,) = await enroll(api, "web-1")
        own = await enroll_machine(api, "example.com", "web-1")
        await send_report(api, shared, "clone")
        await remove(api, "web-1")
        assert (await gets_key(api, shared), await gets_key(api, own)) == (True, False)
        await remove(api, "clone")
        assert not await gets_key(api, shared)


async def test_removal_keeps_an_ordinary_api_token() -> None:
    async with open_api() as api:
        await enroll(api)
        manual = api.token()
        await send_report(api, manual, "web-1")
        await remove(api, "web-1")
        assert await gets_key(api, manual)


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("other_use", "days", "reason"),
    [
        ("", 0, ""),
        ("host", 31, "still in use on web-2"),
        ("host", 34, ""),
        ("client", 0, "API client"),
        ("client", 31, "API client"),
        ("client", 34, ""),
        ("lost records", 31, "unknown"),
    ],
)
async def test_removal_revokes_an_agent_token_from_a_person_unless_it_may_be_needed(other_use, days, reason) -> None:
    async with open_api(clock=(clock := MovableClock())) as api:
        await enroll(api)
        body = {"username": "alice", "machine": "agent", "scope": ["read"], "domains": ["example.com"]}
        created = await (await api.client.post("/api/v1/token", json=body, headers=ADMIN)).get_json()
        headers = {"Authorization": f"Bearer {created['token']}"}
        fetches = api.services.activity.fetches
        if other_use == "host":
            await send_report(api, headers | AGENT, "web-2")
        elif other_use == "client":
            await api.client.get("/api/v1/certificate/metadata", headers=headers | {"User-Agent": "Go-http-client/1.1"})
        elif other_use == "lost records":
            fetches.record_first_uses_after(clock.at + timedelta(seconds=1))
        if days:
            await fetches.flush()
            clock.at += timedelta(days=days)
            api.services.hosts.reports.mark_offline_hosts()
        await send_report(api, headers | AGENT, "web-1")
        removal = (await (await api.client.get("/api/v1/hosts/alice/web-1", headers=ADMIN)).get_json())["removal"]
        assert removal["revoked_token_ids"] == ([] if reason else [created["id"]])
        assert reason in removal["keep_reasons"].get(created["id"], "")
        assert reason in (await (await administrator(api)).get("hosts-dismiss?owner=alice&host=web-1")).text
        await remove(api, "web-1" if reason or days else "web-1?revoke_tokens=true")  # as the CLI sends it
        assert await gets_key(api, headers) is bool(reason)


async def test_api_token_revokes_nothing() -> None:
    async with open_api(clock=(clock := MovableClock())) as api:
        (host,) = await enroll(api, "web-1")
        clock.at += timedelta(days=8)
        api.services.hosts.reports.mark_offline_hosts()
        await remove(api, "web-1", api.token(Scope.READ, Scope.UPDATE))
        assert await gets_key(api, host)


@pytest.mark.exhaustive
async def test_preview_names_the_certificates_that_no_other_host_has() -> None:
    async with open_api() as api:
        await enroll(api, "web-1", "web-2")

        async def list_unused() -> list[str]:
            host = await (await api.client.get("/api/v1/hosts/alice/web-1", headers=ADMIN)).get_json()
            return list(host["removal"]["unused_certificates"])

        assert await list_unused() == []
        await remove(api, "web-2")
        assert await list_unused() == ["alice/test/example.com"]
        admin = await administrator(api)
        for page in ("hosts-dismiss", "host-remove"):
            text = (await admin.get(f"{page}?owner=alice&host=web-1")).id("unused-certificates").text
            assert "example.com" in text
            assert "no longer renewed" not in text


@pytest.mark.exhaustive
@pytest.mark.parametrize("keeps_tokens", [False, True])
async def test_page_revokes_the_token_unless_it_is_kept(keeps_tokens: bool) -> None:
    async with open_api() as api:
        (host,) = await enroll(api, "web-1")
        admin = await administrator(api)
        form = (await admin.get("hosts-dismiss?owner=alice&host=web-1")).form("hosts-dismiss")
        await admin.submit(form, **({"keep_tokens": "on"} if keeps_tokens else {}))
        assert await gets_key(api, host) is keeps_tokens


@pytest.mark.exhaustive
@pytest.mark.parametrize("way", ["default", "explicit", "revoked before", "revoked afterwards"])
async def test_running_agent_of_a_removed_host_raises_no_alert(way: str) -> None:
    clock = MovableClock()
    async with open_api(clock=clock) as api:
        (host,) = await enroll(api, "web-1")
        (token,) = api.harness.tokens.list_tokens()
        if way == "revoked before":
            await api.harness.tokens.revoke_token(token.id)
            await raises_alert(api, clock, host)
        query = {"explicit": "?revoke_tokens=true", "revoked afterwards": "?revoke_tokens=false"}.get(way, "")
        await remove(api, f"web-1{query}")
        if way == "revoked afterwards":
            await api.harness.tokens.revoke_token(token.id)
        assert not await raises_alert(api, clock, host)
    async with open_api(storage=api.harness.storage, clock=clock) as restarted:
        assert not await raises_alert(restarted, clock, host)
        assert await raises_alert(restarted, clock, {"Authorization": "Bearer unknown"})


async def test_pruned_host_that_returns_is_refused_with_an_alert() -> None:
    async with open_api(clock=(clock := MovableClock())) as api:
        (host,) = await enroll(api, "web-1")
        clock.at += timedelta(days=8)
        api.services.hosts.reports.mark_offline_hosts()
        result = await (await api.client.post("/api/v1/hosts/dismiss-offline", headers=ADMIN)).get_json()
        assert (result["hosts"], len(result["removal"]["revoked_token_ids"])) == (1, 1)
        assert await raises_alert(api, clock, host)
