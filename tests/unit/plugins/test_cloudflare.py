from __future__ import annotations

import os
from collections.abc import AsyncIterator
from pathlib import Path

import attrs
import pytest
import trio

from tests.support.faults import Answer, FaultProxy
from tests.support.servers.dns_apis import Cloudflare, cloudflare
from tests.unit.plugins.helpers import NAME, VALUE, Zones, good, run

pytestmark = pytest.mark.exhaustive


@attrs.frozen
class Server:
    api: Cloudflare
    at: FaultProxy
    dns: Zones
    memory: Path

    def env(self, token: str = "zone dns", **more: str) -> dict[str, str]:
        return {"CLOUDFLARE_DNS_API_TOKEN": self.api.token(token), **self.bare(), **more}

    def bare(self) -> dict[str, str]:
        return {"CLOUDFLARE_BASE_URL": f"{self.at.url}/client/v4", "TMPDIR": str(self.memory)}

    @property
    def txt_values(self) -> list[str]:
        return self.dns.records.get(NAME.rstrip("."), [])


@pytest.fixture
async def server(tmp_path: Path) -> AsyncIterator[Server]:
    dns = Zones(("example.test", "other.test", "third.test", "münchen.test"))
    async with cloudflare(dns) as (api, at):
        yield Server(api, at, dns, tmp_path)


async def test_a_token_in_curly_quotes_works(server: Server) -> None:
    damaged = f"\ufeff\u201c{server.api.token('zone dns')}\u201d\n"
    await good("cloudflare", "present", NAME, VALUE, env={"CLOUDFLARE_DNS_API_TOKEN": damaged, **server.bare()})
    assert server.txt_values != []


async def test_a_value_is_added_beside_others_and_removed_alone(server: Server) -> None:
    await good("cloudflare", "present", NAME, VALUE, "example.test.", env=server.env(CLOUDFLARE_TTL="300"))
    await good("cloudflare", "present", NAME, "w" * 43, "example.test.", env=server.env())
    assert server.txt_values == [f'"{VALUE}"', f'"{"w" * 43}"']
    for ttl in ("1", "2"):  # Cloudflare takes no others below 60
        await good("cloudflare", "present", f"{ttl}.{NAME}", VALUE, "example.test.", env=server.env(CLOUDFLARE_TTL=ttl))
    ttls = [record["ttl"] for records in server.api.records.values() for record in records.values()]
    assert ttls == [300, 120, 1, 60]
    await good("cloudflare", "cleanup", NAME, VALUE, "example.test.", env=server.env())
    assert server.txt_values == [f'"{"w" * 43}"']


async def test_a_zone_is_found_although_cloudflare_has_its_name_in_unicode(server: Server) -> None:
    name = "_acme-challenge.www.xn--mnchen-3ya.test"
    for hint in ("xn--mnchen-3ya.test.", ""):
        await good("cloudflare", "present", f"{name}.", VALUE, hint, env=server.env())
        assert server.dns.records == {name: [f'"{VALUE}"']}
        await good("cloudflare", "cleanup", f"{name}.", VALUE, hint, env=server.env())  # another token
        assert server.dns.records == {}


async def test_present_and_cleanup_are_idempotent(server: Server) -> None:
    for action, left in (("present", [f'"{VALUE}"']), ("cleanup", [])):
        for _ in range(2):
            await good("cloudflare", action, NAME, VALUE, "example.test.", env=server.env())
        assert server.txt_values == left


async def test_a_record_costs_two_requests_and_its_zone_one_more(server: Server) -> None:
    env = server.env()
    for value in ("a" * 43, "b" * 43):
        for action in ("present", "cleanup"):
            await good("cloudflare", action, NAME, value, "example.test.", env=env)
    assert server.txt_values == []
    assert [request.line.split()[0] for request in server.at.seen] == ["GET", "POST", "DELETE", "POST", "DELETE"]


async def test_stale_cache_entry_is_looked_up_again(server: Server) -> None:
    env = server.env()
    await good("cloudflare", "present", NAME, VALUE, "example.test.", env=env)
    (old,) = (zone_id for zone_id, zone in server.api.zones.items() if zone["name"] == "example.test")
    server.api.zones = {"new": {**server.api.zones.pop(old), "id": "new"}, **server.api.zones}
    (record,) = server.api.records.pop(old).values()
    server.api.records["new"] = {"other": {**record, "id": "other"}}
    await good("cloudflare", "cleanup", NAME, VALUE, "example.test.", env=env)
    assert server.txt_values == []


async def test_invalid_zone_hint_does_not_affect_other_names(server: Server) -> None:
    env = server.env("zone dns some")
    await good("cloudflare", "present", NAME, VALUE, "test.", env=env)
    await good("cloudflare", "present", "_acme-challenge.other.test.", VALUE, "test.", env=env)
    assert sorted(server.dns.records) == ["_acme-challenge.other.test", NAME.rstrip(".")]


async def test_requests_are_spread_when_little_of_the_quota_is_left(server: Server) -> None:
    env = server.env()
    server.api.left = 1000
    await good("cloudflare", "present", NAME, VALUE, "example.test.", env=env)
    server.api.left = 400
    began = trio.current_time()
    for letter in "ab":
        await good("cloudflare", "present", NAME, letter * 43, "example.test.", env=env)
    assert trio.current_time() - began >= 300 / 400
    server.api.left = 3
    await good("cloudflare", "present", NAME, "e" * 43, "example.test.", env=env)
    before = len(server.at.seen)
    outcome = await run("cloudflare", "present", NAME, "f" * 43, "example.test.", env=env)
    assert (outcome.code, outcome.cause) == (1, "unavailable")
    assert 90 <= outcome.response["retry_after"] <= 150
    assert len(server.at.seen) == before


async def test_nothing_is_cached_without_a_private_folder(server: Server) -> None:
    (server.memory / f"acme-manager-cloudflare-{os.getuid()}").symlink_to(server.memory)
    env = server.env()
    for action, left in (("present", [f'"{VALUE}"']), ("cleanup", [])):
        await good("cloudflare", action, NAME, VALUE, "example.test.", env=env)
        assert server.txt_values == left
    assert [path.name for path in server.memory.iterdir()] == [f"acme-manager-cloudflare-{os.getuid()}"]


async def test_a_value_on_a_later_page_is_found(server: Server) -> None:
    values = [letter * 43 for letter in "abcde"]
    for value in values:
        await good("cloudflare", "present", NAME, value, "example.test.", env=server.env())
    assert server.at.count("^GET .*page=3") == 0
    await good("cloudflare", "cleanup", NAME, values[-1], "example.test.", env=server.env())  # another token
    assert server.at.count("^GET .*page=3") == 1
    assert server.txt_values == [f'"{value}"' for value in values[:-1]]


async def test_concurrent_identical_change_is_not_an_error(server: Server) -> None:
    await good("cloudflare", "present", NAME, VALUE, "example.test.", env=server.env())
    await good("cloudflare", "present", NAME, VALUE, "example.test.", env=server.env())
    not_found = b'{"success": false, "errors": [{"code": 81044, "message": "Record does not exist."}]}'
    server.at.plan(Answer(404, (), not_found), on="^DELETE")
    await good("cloudflare", "cleanup", NAME, VALUE, "example.test.", env=server.env())
    assert server.at.count("^POST") == 2
    assert server.at.count("^DELETE") >= 1


@pytest.mark.parametrize("hint", ["", "test.", "elsewhere.test."])
async def test_without_a_good_hint_the_zone_is_looked_for(server: Server, hint: str) -> None:
    await good("cloudflare", "present", NAME, VALUE, hint, env=server.env())
    assert server.txt_values == [f'"{VALUE}"']


async def test_of_two_zones_of_one_name_the_active_one_is_taken(server: Server) -> None:
    server.api.zones = {"moved": {"id": "moved", "name": "example.test", "status": "moved"}, **server.api.zones}
    await good("cloudflare", "present", NAME, VALUE, "example.test.", env=server.env())
    assert server.txt_values == [f'"{VALUE}"']


async def test_zones_may_be_looked_up_with_another_token(server: Server) -> None:
    env = server.bare() | {"CF_DNS_API_TOKEN": server.api.token("dns"), "CF_ZONE_API_TOKEN": server.api.token("zone")}
    await good("cloudflare", "present", NAME, VALUE, "example.test.", env=env)


@pytest.mark.parametrize("names", [("CLOUDFLARE_EMAIL", "CLOUDFLARE_API_KEY"), ("CF_API_EMAIL", "CF_API_KEY")])
async def test_email_and_global_api_key_are_accepted(server: Server, names: tuple[str, str]) -> None:
    env = server.bare() | dict(zip(names, (server.api.email, server.api.key), strict=True))
    await good("cloudflare", "present", NAME, VALUE, "example.test.", env=env)
    outcome = await run("cloudflare", "present", NAME, VALUE, env=env | {names[1]: "0" * 37})
    assert (outcome.code, outcome.cause) == (1, "credentials")
    assert "Unknown X-Auth-Key or X-Auth-Email (9103)" in outcome.error


async def test_token_without_zone_access_error_names_the_permission(server: Server) -> None:
    outcome = await run("cloudflare", "present", NAME, VALUE, "example.test.", env=server.env("dns"))
    assert (outcome.code, outcome.cause) == (1, "zone")
    assert "needs Zone:Read" in outcome.error


@pytest.mark.parametrize(
    ("token", "words"),
    [
        ("x" * 40, "Invalid access token (9109)"),
        ("short", "Invalid request headers (6003); Invalid format for Authorization header (6111)"),
    ],
)
async def test_rejected_token_is_reported(server: Server, token: str, words: str) -> None:
    outcome = await run("cloudflare", "present", NAME, VALUE, env=server.bare() | {"CLOUDFLARE_DNS_API_TOKEN": token})
    assert (outcome.code, outcome.cause) == (1, "credentials")
    assert words in outcome.error


async def test_token_without_write_permission_is_reported(server: Server) -> None:
    outcome = await run("cloudflare", "present", NAME, VALUE, "example.test.", env=server.env("zone"))
    assert (outcome.code, outcome.cause) == (1, "credentials")
    assert "Authentication error (10000); check that the token is active" in outcome.error


async def test_rate_limit_error_has_retry_after(server: Server) -> None:
    body = b'{"success": false, "errors": [{"code": 971, "message": "Please wait."}]}'
    server.at.plan(Answer(429, ((b"Retry-After", b"42"),), body))
    outcome = await run("cloudflare", "present", NAME, VALUE, env=server.env())
    assert (outcome.cause, outcome.response["retry_after"]) == ("unavailable", 42)


async def test_missing_credentials_error_names_the_variables(server: Server) -> None:
    outcome = await run("cloudflare", "present", NAME, VALUE, env=server.bare())
    assert (outcome.code, outcome.cause) == (1, "input")
    assert outcome.error.startswith("CLOUDFLARE_DNS_API_TOKEN is not set; it must be an API token")
