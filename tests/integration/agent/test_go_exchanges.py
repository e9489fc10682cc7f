"""Compatibility with the Go agent: requests as Go's HTTP client writes them, and the response fields that it reads.

Successful responses match those of the Go server exactly. Problem documents have additional members and their own media
type. The Go agent only evaluates the status, and displays the text.
"""

from __future__ import annotations

import base64
import hashlib
import json
import re
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from typing import Any

import attrs
import pytest
import trio

from acme_manager.common.config.model import CommonConfig
from acme_manager.common.errors import AcmeProblemDocument, IssuanceFailed
from acme_manager.domain.access.token import COMBINABLE_SCOPES, Token
from tests.integration.site import csr_for
from tests.unit.server.api.socket_server import SOON, Server, open_server

# fmt: off
ORDER = [
    "domain", "issuer", "bundle", "san", "days", "renewal_days", "renewal_date", "dns_challenge",
    "http_challenge", "expires", "fingerprint", "owner", "csr", "labels", "encryption", "serial",
    "key_type", "profile", "updated_at", "deleted_at", "renewal_count", "name",
]
# fmt: on
# The Go original skips these fields.
OURS = ["issued_at", "issued_by", "leaf_sha256", "others", "still_valid", "ca", "uid", "key_certified_at"]
ALWAYS = ["cert", "ca_issuer", "url"]
PATH = "/api/v1/certificate"
SECRET = "s3cret"
BEARER = "Bearer " + base64.b64encode(f"agent:{SECRET}".encode()).decode()


@attrs.frozen
class Answer:
    status: int
    headers: Mapping[str, str]
    body: bytes

    def json(self) -> Any:
        return json.loads(self.body)

    def record(self, status: int) -> dict[str, Any]:
        """A certificate as Go encodes it: compact, in the order of its declaration, zero values left out."""
        assert self.status == status, self.body
        assert self.headers["content-type"] == "application/json"
        record: dict[str, Any] = self.json()
        assert self.body == go_json(record)  # without a newline at its end
        go_fields = [field for field in record if field not in OURS]
        assert go_fields == [field for field in ORDER if field in record] + ALWAYS
        assert all(record[field] for field in record if field not in ALWAYS)
        return record

    def error(self, status: int, message: str) -> None:
        """Return the error that does not concern a specific certificate."""
        assert (self.status, self.json()["error"]) == (status, message)
        assert self.body.endswith(b"\n")

    def error_about(self, status: int, message: str, **context: str) -> None:
        """Return the error about a certificate, and the certificate that it concerns."""
        assert (self.status, self.json()["err"]) == (status, message)
        assert {field: self.json()[field] for field in context} == context
        assert self.body.endswith(b"\n")


@attrs.frozen
class GoClient:
    """A persistent connection of the Go agent."""

    stream: trio.SocketStream
    address: str

    async def send(self, method: str, target: str, body: Any = None, **headers: str) -> Answer:
        """Send a request with the Go agent's header order and spelling.

        Given headers override them, and an empty value removes one.
        """
        content = b"" if body is None else body if isinstance(body, bytes) else go_json(body)
        fields = {"Host": self.address, "User-Agent": "Go-http-client/1.1"}
        if content or method in {"POST", "PUT"}:
            fields["Content-Length"] = str(len(content))
        fields |= {"Authorization": BEARER, "Content-Type": "application/json", "Accept-Encoding": "gzip"}
        fields |= {name.replace("_", "-"): value for name, value in headers.items()}
        head = "".join(f"{name}: {value}\r\n" for name, value in fields.items() if value)
        await self.stream.send_all(f"{method} {target} HTTP/1.1\r\n{head}\r\n".encode() + content)
        with trio.fail_after(SOON):
            return await self._receive(bodiless=method == "HEAD")

    async def _receive(self, *, bodiless: bool) -> Answer:
        received = b""
        while b"\r\n\r\n" not in received:
            received += await self._more()
        head, _, content = received.partition(b"\r\n\r\n")
        first, *lines = head.decode().split("\r\n")
        headers = {name.lower(): value for name, _, value in (line.partition(": ") for line in lines)}
        status = int(first.split(" ")[1])
        length = 0 if bodiless or status == 204 else int(headers["content-length"])
        while len(content) < length:
            content += await self._more()
        assert len(content) == length
        return Answer(status, headers, content)

    async def _more(self) -> bytes:
        data = bytes(await self.stream.receive_some(65536))
        assert data, "the server closed the connection"
        return data


def go_json(value: Any) -> bytes:
    """Encode JSON as Go's encoder does."""
    text = json.dumps(value, separators=(",", ":"), ensure_ascii=False)
    for character in "<>&\u2028\u2029":
        text = text.replace(character, f"\\u{ord(character):04x}")
    return text.encode()


@asynccontextmanager
async def opened(**options: Any) -> AsyncIterator[tuple[Server, GoClient]]:
    """Start a node that has the agent's token hashed with SHA-1, as early Go versions stored it."""
    async with open_server(**options) as server:
        token_hash = hashlib.sha1(SECRET.encode(), usedforsecurity=False).hexdigest()
        token = Token(id="agent", token_hash=token_hash, username="web", scope=COMBINABLE_SCOPES)
        server.api.harness.state.tokens.put(token.id, token)
        yield server, GoClient(await server.connect(), server.address)


def go_request(domain: str = "www.example.com", *more: str, **facts: Any) -> dict[str, Any]:
    """Return a request as the Go agent builds it from its configuration, with zero values omitted."""
    san = {"san": ",".join(more)} if more else {}
    return {"domain": domain, "issuer": "test", **san, "csr": csr_for(domain, *more), "key_type": "ec256", **facts}


async def test_first_run_of_the_go_agent() -> None:
    async with opened() as (_, go):
        listed = await go.send("GET", f"{PATH}/metadata")
        assert (listed.status, listed.headers["content-type"]) == (200, "application/json")
        assert not listed.json()  # null or a list of nothing: the same to Go's decoder

        request = go_request("www.example.com", "example.com", labels="env=a&b,team=<x>", bundle=True)
        created = await go.send("POST", PATH, request)
        record = created.record(201)
        assert created.headers["owner"] == "web"
        assert re.fullmatch(r"req_[0-9a-f]{32}", created.headers["x-request-id"])
        assert {field: record[field] for field in request} == request
        assert record["owner"] == "web"
        assert record["fingerprint"] == hashlib.sha256(record["cert"].encode()).hexdigest()
        assert record["encryption"] == "ECDSA-256"
        assert re.fullmatch(r"[1-9a-f][0-9a-f]*", record["serial"])
        time = r"\d{4}-\d\d-\d\d \d\d:\d\d:\d\d \+0000 UTC"
        assert all(re.fullmatch(time, record[field]) for field in ("expires", "renewal_date"))
        assert "private_key" not in record  # it never left the host

        (listed_one,) = (await go.send("GET", f"{PATH}/metadata")).json()
        assert not {*ALWAYS, "private_key"} & set(listed_one)
        assert {**record, "updated_at": 0} | listed_one == {
            **record,
            "updated_at": listed_one["updated_at"],
        } | listed_one
        assert listed_one["csr"] == request["csr"]


async def test_redundant_body_of_read_requests_is_accepted() -> None:
    async with opened() as (_, go):
        await go.send("POST", PATH, go_request())
        await go.send("POST", PATH, go_request(name="front", domain="front.example.com"))
        of_one = {"domain": "www.example.com", "issuer": "test"}
        first = (await go.send("GET", f"{PATH}/test/www.example.com", of_one)).record(200)
        assert (first["domain"], "name" in first) == ("www.example.com", False)
        named = {"domain": "front.example.com", "issuer": "test", "name": "front"}
        for target in (f"{PATH}/test/front.example.com?name=front", f"{PATH}/front"):
            assert (await go.send("GET", target, named)).record(200)["name"] == "front"
        (metadata,) = (await go.send("GET", f"{PATH}/metadata?issuer=test&domain=www.example.com", of_one)).json()
        assert metadata["fingerprint"] == first["fingerprint"]
        (metadata,) = (await go.send("GET", f"{PATH}/metadata?issuer=test&domain=front.example.com&name=front")).json()
        assert metadata["name"] == "front"
        assert len((await go.send("GET", f"{PATH}/metadata?issuer=test")).json()) == 2  # half of a question is none
        assert (await go.send("HEAD", f"{PATH}/test/www.example.com")).status == 200


async def test_a_wildcard_goes_into_the_path_as_it_is() -> None:
    async with opened() as (server, go):
        (await go.send("POST", PATH, go_request("*.example.com", dns_challenge="memory"))).record(201)
        for target in (f"{PATH}/test/*.example.com", f"{PATH}/test/%2A.example.com"):
            assert (await go.send("GET", target, {"domain": "*.example.com", "issuer": "test"})).record(200)
        assert (await go.send("DELETE", f"{PATH}/test/*.example.com?revoke=false")).status == 204
        assert server.api.harness.ca.revoked == []


async def test_update_sends_the_stored_record_with_one_changed_field() -> None:
    async with opened() as (server, go):
        (await go.send("POST", PATH, go_request(renewal_days="20-30"))).record(201)
        (stored,) = (await go.send("GET", f"{PATH}/metadata")).json()
        stored.pop("renewal")  # the Go agent drops unknown fields
        stored = {field: stored[field] for field in ORDER if field in stored}
        for change in ({"labels": "env=prod"}, {"renewal_days": "10-15"}):
            changed = (await go.send("PUT", PATH, stored | change)).record(200)
            assert {field: changed[field] for field in change} == change
            assert changed["fingerprint"] == stored["fingerprint"]
            stored |= change
        assert len(server.api.harness.ca.requests) == 1  # none of these changes needs a new order

        await go.send("PUT", PATH, {field: value for field, value in stored.items() if field != "labels"})
        assert "labels" not in (await go.send("GET", f"{PATH}/test/www.example.com")).record(200)


async def test_changed_names_or_key_reissue_and_optionally_revoke() -> None:
    async with opened() as (server, go):
        old = (await go.send("POST", PATH, go_request())).record(201)
        more = (await go.send("PUT", PATH, go_request("www.example.com", "example.com"))).record(200)
        assert (more["san"], more["fingerprint"] == old["fingerprint"]) == ("example.com", False)
        assert server.api.harness.ca.revoked == []
        other_key = (await go.send("PUT", PATH, go_request("www.example.com", "example.com", revoke=True))).record(200)
        assert other_key["serial"] != more["serial"]
        assert len(server.api.harness.ca.revoked) == 2  # both earlier ones
        assert "revoke" not in other_key
        absent = await go.send("PUT", PATH, go_request("absent.example.com"))
        absent.error(404, "certificate 'web/test/absent.example.com' not found")


async def test_a_named_certificate_may_get_another_domain() -> None:
    async with opened() as (_, go):
        (await go.send("POST", PATH, go_request(name="front"))).record(201)
        moved = (await go.send("PUT", PATH, go_request("new.example.com", name="front"))).record(200)
        assert (moved["name"], moved["domain"]) == ("front", "new.example.com")
        assert len((await go.send("GET", f"{PATH}/metadata")).json()) == 1
        assert (await go.send("DELETE", f"{PATH}/test/new.example.com?name=front&revoke=true")).status == 204
        assert not (await go.send("GET", f"{PATH}/metadata")).json()


async def test_delete_removes_and_optionally_revokes() -> None:
    async with opened() as (server, go):
        (await go.send("POST", PATH, go_request())).record(201)
        deleted = await go.send("DELETE", f"{PATH}/test/www.example.com?revoke=true")
        assert (deleted.status, deleted.body) == (204, b"")
        assert not {"content-type", "content-length"} & set(deleted.headers)
        assert len(server.api.harness.ca.revoked) == 1
        again = await go.send("DELETE", f"{PATH}/test/www.example.com?revoke=true")
        again.error(404, "certificate 'web/test/www.example.com' not found")
        missing = await go.send("GET", f"{PATH}/test/www.example.com", {"domain": "www.example.com", "issuer": "test"})
        missing.error_about(
            404,
            "certificate 'web/test/www.example.com' not found",
            issuer="test",
            domain="www.example.com",
            name="",
            owner="web",
        )
        (await go.send("POST", PATH, go_request())).record(201)  # immediately: the certificate is not pending


async def test_post_is_retried_after_a_failure_or_a_lost_response() -> None:
    failing = [True]

    async def before(_step: str) -> None:
        if failing:
            failing.pop()
            raise IssuanceFailed(
                "the CA is out of order", AcmeProblemDocument("urn:ietf:params:acme:error:serverInternal", "oops")
            )

    async with opened(before=before) as (server, go):
        request = go_request()
        about = {"issuer": "test", "domain": "www.example.com", "name": "", "owner": "web"}
        failed = await go.send("POST", PATH, request)
        failed.error_about(500, failed.json()["err"], **about)
        assert "the CA is out of order" in failed.json()["err"]
        (await go.send("POST", PATH, request)).record(201)
        (await go.send("POST", PATH, request)).error_about(409, "certificate already exists", **about)
        assert len(server.api.harness.ca.placed) == 1


async def test_rate_limit_response_has_retry_after() -> None:
    common = CommonConfig(rate_limit_enabled=True, rate_limit_window=600.0, rate_limit_max_requests=1)
    async with opened(common=common) as (_, go):
        (await go.send("POST", PATH, go_request())).record(201)
        limited = await go.send("PUT", PATH, go_request("www.example.com", "example.com"))
        limited.error_about(429, "rate limit exceeded, retry after 600s", domain="www.example.com", owner="web")
        assert limited.headers["retry-after"] == "600"


async def test_bodies_are_read_as_go_reads_them() -> None:
    async with opened() as (_, go):
        spelled = {field.upper(): value for field, value in go_request().items()}
        body = go_json(spelled | {"unknown": {"a": [1]}, "SAN": None}) + b'\n{"issuer":"other"}'
        (await go.send("POST", PATH, body)).record(201)
        (await go.send("POST", PATH, go_request("plain.example.com"), Content_Type="")).record(201)


@pytest.mark.parametrize(
    ("authorization", "message"),
    [
        ("", "authorization Header is missing or empty"),
        ("Basic YTpi", "invalid token format"),
        ("Bearer !", "invalid token format"),
        ("Bearer " + base64.b64encode(b"agent").decode(), "invalid token format"),
        ("Bearer " + base64.b64encode(b"other:x").decode(), "token id 'other' not found"),
        ("Bearer " + base64.b64encode(b"agent:x").decode(), "invalid token"),
    ],
)
async def test_authentication_failure_gives_the_reason(authorization: str, message: str) -> None:
    async with opened() as (_, go):
        for method, target in (("GET", f"{PATH}/metadata"), ("POST", PATH), ("DELETE", f"{PATH}/a/b?revoke=true")):
            (await go.send(method, target, Authorization=authorization)).error(401, message)
        assert (await go.send("GET", f"{PATH}/metadata", Authorization=f"anything {BEARER}")).status == 200


async def test_invalid_request_gives_the_reason() -> None:
    async with opened() as (server, go):
        whole = go_request()
        for changes, message in (
            ({"domain": ""}, "missing 'issuer' and/or 'domain' parameter"),
            ({"issuer": "no"}, "invalid issuer 'no' must be one of [bare test]"),
            ({"name": "a/b"}, "invalid 'name' parameter: name \"a/b\" must not contain a path separator"),
            ({"days": 10, "renewal_days": "10-20"}, "'renewal_days' (10-20) should be lower than 'days' (10)"),
            (
                {"dns_challenge": "x", "http_challenge": "kvring"},
                "'dns_challenge' and 'http_challenge' are mutually exclusive",
            ),
            (
                {"labels": "1=b"},
                "[invalid Label Name '1'. Must match the regex '^[a-zA-Z_][a-zA-Z0-9_]*$']",
            ),
            ({"csr": csr_for("b.example.com")}, None),
        ):
            refused = await go.send("POST", PATH, whole | changes)
            refused.error(400, refused.json()["error"])
            assert refused.json()["error"].startswith(message or "")  # a remedy may follow
        assert "CSR Common Name should match 'domain' parameter" in refused.json()["error"]
        (await go.send("POST", PATH, b"")).error(400, "the body is empty (EOF): it must be a JSON object")

        agent = server.api.harness.state.tokens.get("agent")
        assert agent is not None
        server.api.harness.state.tokens.put("agent", attrs.evolve(agent, scope=()))
        for method, target, scope in (
            ("POST", PATH, "create"),
            ("PUT", PATH, "update"),
            ("GET", f"{PATH}/a/b", "read"),
        ):
            refused = await go.send(method, target, whole)
            refused.error(403, f"invalid scope, missing '{scope}' scope")
        assert (await go.send("GET", f"{PATH}/metadata")).status == 200  # any token may


async def test_agent_can_read_the_owner_of_its_token() -> None:
    async with opened() as (_, go):
        own = (await go.send("GET", "/api/v1/token/self")).json()
        assert own["username"] == "web"
        assert own["scope"][:4] == ["create", "read", "update", "delete"]
        assert own["expires"] == "Never"
        assert len(own["tokenHash"]) == 40
