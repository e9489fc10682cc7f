"""plugins/pdns against an API whose answers a test chooses; tests/contracts runs it against PowerDNS itself."""

from __future__ import annotations

import json
import os
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import attrs
import pytest
import trio

from tests.support import tls
from tests.support.faults import Answer, Delay, FaultProxy, Reply, Request, faulty_server
from tests.support.servers.dns_apis import header, reply
from tests.unit.plugins.helpers import NAME, good, run

KEY = "the-secret-key"


@attrs.define
class Api:
    """The subset of the PowerDNS API that the plugin uses."""

    zones: tuple[str, ...] = ("example.test.", "deep.www.example.test.")
    kind: str = "Native"
    version: str = "4.7.3"
    records: list[dict[str, Any]] = attrs.field(factory=list)  # of NAME
    meanwhile: Callable[[Api], None] = attrs.field(default=lambda _: None)  # a concurrent change right before a PATCH
    patched: Callable[[Api], None] = attrs.field(default=lambda _: None)  # a concurrent change right after a PATCH
    ttl: int = 7

    async def answer(self, request: Request) -> Reply:
        path = urlsplit(request.target).path.removeprefix("/api/v1/servers/localhost")
        if header(request, "X-API-Key") != KEY:
            return Reply(status=401, body=b"Unauthorized")
        if path == "":
            return reply(200, {"id": "localhost", "version": self.version})
        zone, _, rest = path.removeprefix("/zones/").partition("/")
        if zone not in self.zones:
            return reply(404, {"error": "Not Found"})
        if rest == "notify":
            return reply(200, {"result": "Notification queued"})
        if request.method == "PATCH":
            (rrset,) = json.loads(request.body)["rrsets"]
            self.meanwhile(self)
            if rrset["changetype"] == "REPLACE":
                self.records, self.ttl = rrset["records"], rrset["ttl"]
            else:
                self._change(rrset)
            self.patched(self)
            return Reply(status=204)
        rrset = {"name": NAME, "type": "TXT", "ttl": self.ttl, "records": self.records, "comments": []}
        return reply(200, {"id": zone, "kind": self.kind, "rrsets": [rrset] if self.records else []})

    def _change(self, rrset: dict[str, Any]) -> None:
        """Add or remove a single record."""
        assert self.version not in {"4.7.3", "4.9.11", "5.0.1"}
        (record,) = rrset["records"]
        others = [
            existing
            for existing in self.records
            if existing["content"] != record["content"] and not existing["disabled"]
        ]
        assert not others or rrset["ttl"] == self.ttl
        self.records, self.ttl = others + [record] * (rrset["changetype"] == "EXTEND"), rrset["ttl"]


@attrs.frozen
class Server:
    api: Api
    at: FaultProxy

    def env(self, **more: str) -> dict[str, str]:
        return {"PDNS_API_URL": self.at.url, "PDNS_API_KEY": KEY, **more}

    @property
    def lines(self) -> list[str]:
        return [request.line.replace("/api/v1/servers/localhost", "") for request in self.at.seen]


@pytest.fixture
async def server() -> AsyncIterator[Server]:
    api = Api()
    async with faulty_server(api.answer) as at:
        yield Server(api, at)


def record(value: str, *, disabled: bool = False) -> dict[str, Any]:
    return {"content": f'"{value}"', "disabled": disabled}


@pytest.mark.exhaustive
async def test_existing_values_are_preserved(server: Server) -> None:
    server.api.records = [record("theirs"), record("asleep", disabled=True)]
    await good("pdns", "present", NAME, "ours", "example.test.", env=server.env(PDNS_TTL="60"))
    assert server.api.records == [record("theirs"), record("asleep", disabled=True), record("ours")]
    assert server.api.ttl == 60
    await good("pdns", "cleanup", NAME, "ours", "example.test.", env=server.env())
    assert server.api.records == [record("theirs"), record("asleep", disabled=True)]
    assert server.api.ttl == 60


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("version", "is_preserved"),
    [("4.9.11", False), ("4.9.12", True), ("5.0.1", False), ("5.0.2", True), ("5.1.0-rc1", True)],
)
async def test_a_server_that_changes_single_records_keeps_what_another_host_writes_at_the_same_time(
    server: Server, version: str, is_preserved: bool
) -> None:
    server.api.version, server.api.records = version, [record("theirs")]
    for action, ours in (("present", [record("ours")]), ("cleanup", [])):
        server.api.meanwhile = lambda api: api.records.append(record("late"))
        await good("pdns", action, NAME, "ours", "example.test.", env=server.env())
        assert server.api.records == [record("theirs"), *[record("late")] * is_preserved, *ours]
        server.api.records = [record("theirs"), *ours]


async def test_repeated_change_is_skipped(server: Server) -> None:
    server.api.records = [record("ours")]
    await good("pdns", "present", NAME, "ours", "example.test.", env=server.env())
    await good("pdns", "cleanup", NAME, "other", "example.test.", env=server.env())
    assert [line.split()[0] for line in server.lines] == ["GET"] * 4


async def test_a_value_that_was_disabled_is_enabled(server: Server) -> None:
    server.api.records = [record("ours", disabled=True)]
    await good("pdns", "present", NAME, "ours", "example.test.", env=server.env())
    assert server.api.records == [record("ours")]


@pytest.mark.exhaustive
@pytest.mark.parametrize("hint", ["", "elsewhere.test.", "test."])
async def test_without_a_good_hint_the_nearest_of_the_servers_zones_is_taken(server: Server, hint: str) -> None:
    await good("pdns", "present", NAME, "ours", hint, env=server.env())
    assert [line for line in server.lines if line.startswith("PATCH")] == ["PATCH /zones/example.test."]


async def test_name_outside_all_zones_is_reported(server: Server) -> None:
    outcome = await run("pdns", "present", "_acme-challenge.other.invalid.", "ours", env=server.env())
    assert (outcome.code, outcome.cause) == (1, "zone")
    assert "has no zone that contains _acme-challenge.other.invalid." in outcome.error


async def test_wrong_api_key_error_names_the_setting_to_compare(server: Server) -> None:
    outcome = await run("pdns", "present", NAME, "ours", env=server.env(PDNS_API_KEY="another-secret"))
    assert (outcome.code, outcome.cause) == (1, "credentials")
    assert "PDNS_API_KEY must be the api-key of pdns.conf" in outcome.error


async def test_unknown_server_name_is_distinguished_from_a_missing_zone() -> None:
    async def nothing(request: Request) -> Reply:
        return reply(404, {"error": "Not Found"})

    async with faulty_server(nothing) as at:
        env = {"PDNS_API_URL": at.url, "PDNS_API_KEY": KEY, "PDNS_SERVER_NAME": "elsewhere"}
        outcome = await run("pdns", "present", NAME, "ours", env=env)
        assert (outcome.code, outcome.cause) == (1, "input")
        assert "PDNS_SERVER_NAME" in outcome.error
        assert "/servers/elsewhere/" in at.seen[0].target


async def test_overwritten_change_is_retried(server: Server) -> None:
    def undo(api: Api) -> None:
        api.records, api.patched = [record("theirs")], lambda _: None

    server.api.patched = undo
    await good("pdns", "present", NAME, "ours", "example.test.", env=server.env())
    assert server.api.records == [record("theirs"), record("ours")]


async def test_retries_of_overwritten_changes_are_limited(server: Server) -> None:
    server.api.patched = lambda api: api.records.clear()
    outcome = await run("pdns", "present", NAME, "ours", "example.test.", env=server.env())
    assert (outcome.code, outcome.cause) == (1, "unavailable")
    assert "repeatedly overwritten" in outcome.error


async def test_secondaries_are_notified(server: Server) -> None:
    server.api.kind = "Master"
    await good("pdns", "present", NAME, "ours", "example.test.", env=server.env())
    assert server.lines[-1] == "PUT /zones/example.test./notify"


async def test_busy_server_error_has_retry_after(server: Server) -> None:
    server.at.plan(Answer(503, ((b"Retry-After", b"17"),)))
    outcome = await run("pdns", "present", NAME, "ours", env=server.env())
    assert outcome.response == {
        "error": f"PowerDNS at {server.at.url.removeprefix('http://')} responded with HTTP status 503",
        "cause": "unavailable",
        "retry_after": 17,
    }


async def test_api_key_echoed_by_the_server_is_masked(server: Server) -> None:
    server.at.plan(Answer(422, (), json.dumps({"error": f"what is {KEY}?"}).encode()), on="PATCH")
    outcome = await run("pdns", "present", NAME, "ours", "example.test.", env=server.env())
    assert (outcome.code, outcome.cause) == (1, "input")
    assert "what is ****?" in outcome.error


@pytest.mark.exhaustive
@pytest.mark.parametrize("body", [b"[]", b"null", b"<html>", b'{"rrsets": 7}'])
async def test_an_answer_of_another_shape_is_an_error_and_no_crash(server: Server, body: bytes) -> None:
    server.at.plan(Answer(200, (), body), on="GET", times=9)
    outcome = await run("pdns", "present", NAME, "ours", env=server.env())
    assert (outcome.code, outcome.cause) == (1, "unavailable")
    assert "unexpected format" in outcome.error


async def test_silent_server_times_out(server: Server) -> None:
    server.at.plan(Delay())
    with trio.fail_after(30):
        outcome = await run("pdns", "present", NAME, "ours", env=server.env(PDNS_HTTP_TIMEOUT="0.2"))
    assert (outcome.code, outcome.cause) == (1, "unavailable")
    assert "can't be reached: timed out" in outcome.error
    assert "webserver-allow-from in pdns.conf allow connections from this host" in outcome.error


@pytest.mark.exhaustive
async def test_the_key_goes_to_the_address_of_the_configuration_only(server: Server) -> None:
    async with faulty_server(server.api.answer) as elsewhere:
        server.at.plan(Answer(302, ((b"Location", elsewhere.url.encode()),)))
        outcome = await run("pdns", "present", NAME, "ours", env=server.env())
        assert (outcome.code, outcome.cause) == (1, "input")
        assert "redirects (HTTP status 302)" in outcome.error
        assert elsewhere.seen == []


@pytest.mark.exhaustive
async def test_server_certificate_must_be_trusted(server: Server, tmp_path: Path) -> None:
    (tmp_path / "ca.pem").write_bytes(tls.authority().cert_pem.bytes())
    async with faulty_server(server.api.answer, secure=True) as secure:
        outcome = await run("pdns", "present", NAME, "ours", env=server.env(PDNS_API_URL=secure.url))
        assert (outcome.code, outcome.cause) == (1, "input")
        assert "can't be trusted" in outcome.error
        assert secure.seen == []
        env = server.env(PDNS_API_URL=secure.url, SSL_CERT_FILE=str(tmp_path / "ca.pem"))
        await good("pdns", "present", NAME, "ours", env=env)


@pytest.mark.exhaustive
async def test_lexicon_trusts_the_same_cas(server: Server, tmp_path: Path) -> None:
    (tmp_path / "ca.pem").write_bytes(tls.authority().cert_pem.bytes())
    async with faulty_server(server.api.answer, secure=True) as secure:
        env = {
            "LEXICON_PROVIDER": "powerdns",
            "LEXICON_POWERDNS_AUTH_TOKEN": KEY,
            "LEXICON_POWERDNS_PDNS_SERVER": secure.url,
            "SSL_CERT_FILE": str(tmp_path / "ca.pem"),
        }
        await good("lexicon", "present", NAME, "ours", "example.test.", env=env)


@pytest.mark.exhaustive
async def test_a_proxy_is_used_except_for_this_host(server: Server) -> None:
    env = server.env(PDNS_API_URL="http://ns.invalid", http_proxy=server.at.url)
    await good("pdns", "present", NAME, "ours", env=env)
    assert server.at.seen[0].target.startswith("http://ns.invalid/api/v1/")
    await good("pdns", "present", NAME, "ours", env=server.env(http_proxy="http://127.0.0.1:1"))


@pytest.mark.exhaustive
async def test_variables_may_be_files(server: Server, tmp_path: Path) -> None:
    (tmp_path / "url").write_text(f"\ufeff{server.at.url}/api/v1/\r\n")  # as some editors begin and end a file
    (tmp_path / "key").write_text(f"{KEY}\n")
    env = {"PDNS_API_URL_FILE": str(tmp_path / "url"), "PDNS_API_KEY_FILE": str(tmp_path / "key")}
    await good("pdns", "present", NAME, "ours", env=env)


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("variable", "value"),
    [
        ("PDNS_API_URL", ""),
        ("PDNS_API_URL", "ns.example.test:8081"),
        ("PDNS_API_URL", "http://user:word@ns.example.test"),
        ("PDNS_API_KEY", ""),
        ("PDNS_API_KEY", "two\nlines"),
        ("PDNS_API_KEY_FILE", "/nowhere"),
        ("PDNS_TTL", "a day"),
        ("PDNS_HTTP_TIMEOUT", "0"),
        ("PDNS_API_VERSION", "2"),
    ],
)
async def test_a_variable_that_is_wrong_is_named(variable: str, value: str) -> None:
    env = {"PDNS_API_URL": "http://127.0.0.1:1", "PDNS_API_KEY": KEY, variable: value}
    if variable.endswith("_FILE"):
        del env["PDNS_API_KEY"]
    outcome = await run("pdns", "present", NAME, "ours", env=env)
    assert (outcome.code, outcome.cause) == (1, "input")
    assert outcome.error.startswith(variable)


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "arguments", [("",), ("present",), ("present", NAME), ("describe", "me"), ("remove", NAME, "x")]
)
async def test_invalid_arguments_print_the_usage(arguments: tuple[str, ...]) -> None:
    outcome = await run("pdns", *arguments, env={})
    assert outcome.code == 2
    assert outcome.stderr == "usage: pdns describe | present NAME VALUE [ZONE] | cleanup NAME VALUE [ZONE]\n"


@pytest.mark.exhaustive
async def test_state_folder_owned_by_another_user_is_not_used(server: Server, tmp_path: Path) -> None:
    (tmp_path / f"acme-manager-pdns-{os.getuid()}").symlink_to(tmp_path)
    outcome = await run("pdns", "present", NAME, "ours", env=server.env(TMPDIR=str(tmp_path)))
    assert (outcome.code, outcome.cause) == (1, "unavailable")
    assert "does not belong to this user" in outcome.error
    assert server.api.records == []
