"""Fake HTTP APIs of DNS providers, modeled on their documentation, in front of a real name server.

Records written through an API appear in a BIND zone, where a CA can validate them.
"""

from __future__ import annotations

import base64
import hashlib
import itertools
import json
import math
import re
import secrets
import uuid
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from typing import Any, Protocol
from urllib.parse import parse_qs, urlsplit

import attrs

from tests.support.faults import FaultProxy, Reply, Request, faulty_server
from tests.support.servers.dns_server import DnsServer


class Writable(Protocol):
    """The destination of written records: a name server, or an in-memory fake."""

    @property
    def zones(self) -> tuple[str, ...]:
        """Return the zone names, without a final dot."""
        ...

    async def add(self, zone: str, name: str, rdtype: str, value: str) -> None:
        """Add a record."""
        ...

    async def remove(self, zone: str, name: str, rdtype: str, *values: str) -> None:
        """Remove the records with these values, or all of a name and type."""
        ...


_VALUE = re.compile(r"[A-Za-z0-9_-]{43}")


def zone_of(zones: Sequence[str], name: str) -> str:
    """Return the longest zone that contains a name."""
    return max((zone for zone in zones if name == zone or name.endswith(f".{zone}")), key=len)


def header(request: Request, name: str) -> str:
    """Return a header's value, or an empty string if the header is missing."""
    return dict(request.headers).get(name.lower().encode(), b"").decode()


def reply(status: int, document: object, **headers: str) -> Reply:
    """Return a JSON response."""
    given = tuple((name.replace("_", "-").encode(), value.encode()) for name, value in headers.items())
    return Reply(
        status=status, headers=((b"Content-Type", b"application/json"), *given), body=json.dumps(document).encode()
    )


# --- acme-dns ----------------------------------------------------------------------------------------------------


@attrs.define
class AcmeDns:
    """A fake acme-dns (https://github.com/joohoi/acme-dns). Accounts hold two values; an update replaces the older."""

    dns: Writable
    zone: str
    registration: bool = True
    accounts: dict[str, dict[str, Any]] = attrs.field(factory=dict)  # by user name
    values: dict[str, list[str]] = attrs.field(factory=dict)  # by subdomain, the older first

    def account(self, allowed: Sequence[str] = ()) -> dict[str, Any]:
        """Register an account."""
        subdomain, username = str(uuid.uuid4()), str(uuid.uuid4())
        account = {
            "username": username,
            "password": secrets.token_urlsafe(30),
            "fulldomain": f"{subdomain}.{self.zone}",
            "subdomain": subdomain,
            "allowfrom": list(allowed),
        }
        self.accounts[username], self.values[subdomain] = account, []
        return account

    async def answer(self, request: Request) -> Reply:
        """Handle an API request."""
        if request.line == "POST /register" and self.registration:
            return reply(201, self.account((json.loads(request.body or b"{}") or {}).get("allowfrom") or ()))
        if request.line != "POST /update":
            return reply(404, {"error": "not found"})
        account = self.accounts.get(header(request, "X-Api-User"), {})
        update = json.loads(request.body)
        if account.get("password") != header(request, "X-Api-Key") or account["subdomain"] != update["subdomain"]:
            return reply(401, {"error": "forbidden"})
        if not _VALUE.fullmatch(update["txt"]):
            return reply(400, {"error": "bad_txt"})
        await self._update(account, update["txt"])
        return reply(200, {"txt": update["txt"]})

    async def _update(self, account: Mapping[str, Any], value: str) -> None:
        values = self.values[account["subdomain"]]
        values[:] = [*values, value][-2:]
        await self.dns.remove(self.zone, account["fulldomain"], "TXT")
        for txt_value in values:
            await self.dns.add(self.zone, account["fulldomain"], "TXT", f'"{txt_value}"')


@asynccontextmanager
async def acme_dns(dns: Writable, zone: str) -> AsyncIterator[tuple[AcmeDns, FaultProxy]]:
    """Start a fake acme-dns for a zone."""
    server = AcmeDns(dns, zone)
    async with faulty_server(server.answer) as at:
        yield server, at


# --- httpreq -----------------------------------------------------------------------------------------------------


@attrs.define
class HttpReq:
    """The endpoint for lego's provider `httpreq`, in both modes, with basic authentication."""

    dns: Writable
    user: str = "lego"
    password: str = attrs.field(factory=lambda: secrets.token_urlsafe(20), repr=False)
    bodies: list[dict[str, str]] = attrs.field(factory=list)

    async def answer(self, request: Request) -> Reply:
        """Handle an API request."""
        login = base64.b64encode(f"{self.user}:{self.password}".encode()).decode()
        if header(request, "Authorization") != f"Basic {login}":
            return Reply(status=401, body=b"who are you?")
        body = json.loads(request.body)
        self.bodies.append(body)
        name, value = body.get("fqdn", "").rstrip("."), body.get("value", "")
        if "keyAuth" in body:
            assert body["keyAuth"].split(".")[0] == body["token"]
            name, value = f"_acme-challenge.{body['domain']}", _digest(body["keyAuth"])
        change = self.dns.add if request.line == "POST /present" else self.dns.remove
        await change(zone_of(self.dns.zones, name), name, "TXT", f'"{value}"')
        return Reply(status=200)


@asynccontextmanager
async def httpreq(dns: Writable) -> AsyncIterator[tuple[HttpReq, FaultProxy]]:
    """Start an httpreq endpoint for all zones of a name server."""
    server = HttpReq(dns)
    async with faulty_server(server.answer) as at:
        yield server, at


def _digest(key_authorization: str) -> str:
    return base64.urlsafe_b64encode(hashlib.sha256(key_authorization.encode()).digest()).rstrip(b"=").decode()


# --- Cloudflare --------------------------------------------------------------------------------------------------


@attrs.define
class Cloudflare:
    """A fake Cloudflare API (https://developers.cloudflare.com/api), with its envelopes, pagination and error codes."""

    dns: Writable
    records: dict[str, dict[str, dict[str, Any]]]  # by zone id and record id
    zones: dict[str, dict[str, str]]  # by id
    largest_page: int = 2  # small, to force pagination
    left: int | None = (
        None  # requests left in the next 300 seconds, reported in every response; None: an old API version
    )
    email: str = "ops@example.org"
    key: str = attrs.field(factory=lambda: secrets.token_hex(18), repr=False)
    # Token to its permissions: `zone`, `dns`, `zone dns`; with `some`, for these zones but not for all of an account.
    tokens: dict[str, str] = attrs.field(factory=dict, repr=False)
    _ids: itertools.count[int] = attrs.field(factory=itertools.count)

    def token(self, permissions: str) -> str:
        """Create an API token."""
        token = secrets.token_urlsafe(30)
        self.tokens[token] = permissions
        return token

    async def answer(self, request: Request) -> Reply:
        """Handle an API request."""
        given = await self._answer(request)
        if self.left is None:
            return given
        self.left -= 1
        quota = (
            (b"Ratelimit", b'"default";r=%d;t=300' % self.left),
            (b"Ratelimit-Policy", b'"default";q=1200;w=300'),
        )
        return attrs.evolve(given, headers=(*given.headers, *quota))

    async def _answer(self, request: Request) -> Reply:
        url = urlsplit(request.target)
        query = {name: values[0] for name, values in parse_qs(url.query).items()}
        path = url.path.removeprefix("/client/v4").strip("/").split("/")
        permission = self._permissions(request)
        if isinstance(permission, Reply):
            return permission
        if path == ["zones"]:
            zones = [zone for zone in self.zones.values() if zone["name"] == query.get("name", zone["name"])]
            if "some" in permission and not zones:
                return _errors(
                    403, (0, "Actor requires permission 'com.cloudflare.api.account.zone.list' to list zones")
                )
            return self._page(zones if "zone" in permission else [], query)
        if len(path) < 3 or path[1] not in self.zones or path[2] != "dns_records":
            return _errors(404, (7003, f"Could not route to {url.path}, perhaps your object identifier is invalid?"))
        if "dns" not in permission:
            return _errors(403, (10000, "Authentication error"))
        records = self.records[path[1]]
        match request.method, path[3:]:
            case "GET", []:
                filters = {name: query[name] for name in ("type", "name") if name in query}
                return self._page([record for record in records.values() if filters.items() <= record.items()], query)
            case "POST", []:
                return await self._create(self.zones[path[1]]["name"], records, json.loads(request.body))
            case "DELETE", [record_id]:
                if record_id not in records:
                    return _errors(404, (81044, "Record does not exist."))
                removed = records.pop(record_id)
                await self.dns.remove(self.zones[path[1]]["name"], removed["name"], "TXT", removed["content"])
                return _result({"id": record_id})
            case _:
                return _errors(405, (10405, "Method not allowed for this authentication scheme"))

    def _permissions(self, request: Request) -> str | Reply:
        if header(request, "X-Auth-Key"):
            if (header(request, "X-Auth-Email"), header(request, "X-Auth-Key")) == (self.email, self.key):
                return "zone dns"
            return _errors(403, (9103, "Unknown X-Auth-Key or X-Auth-Email"))
        kind, _, token = header(request, "Authorization").partition(" ")
        if kind != "Bearer" or len(token) < 30:
            return _errors(400, (6003, "Invalid request headers"), (6111, "Invalid format for Authorization header"))
        if token not in self.tokens:
            return _errors(403, (9109, "Invalid access token"))
        return self.tokens[token]

    async def _create(self, zone: str, records: dict[str, dict[str, Any]], body: dict[str, Any]) -> Reply:
        if body["type"] != "TXT" or not (body["ttl"] == 1 or 60 <= body["ttl"] <= 86400):
            return _errors(400, (9021, "Invalid TTL. Must be between 60 and 86400 seconds, or 1 for Automatic."))
        same = {name: body[name] for name in ("type", "name", "content")}
        if any(same.items() <= existing.items() for existing in records.values()):
            return _errors(400, (81058, "An identical record already exists."))
        record = {"id": f"{next(self._ids):032x}", **body}
        records[record["id"]] = record
        await self.dns.add(zone, body["name"], "TXT", body["content"])
        return _result(record)

    def _page(self, items: Sequence[object], query: Mapping[str, str]) -> Reply:
        page, size = int(query.get("page", 1)), min(int(query.get("per_page", 100)), self.largest_page)
        page_items = items[(page - 1) * size : page * size]
        info = {
            "page": page,
            "per_page": size,
            "count": len(page_items),
            "total_count": len(items),
            "total_pages": math.ceil(len(items) / size),
        }
        return _result(page_items, result_info=info)


def _result(result: object, **more: object) -> Reply:
    return reply(200, {"success": True, "errors": [], "messages": [], "result": result, **more})


def _errors(status: int, first: tuple[int, str], *chain: tuple[int, str]) -> Reply:
    error: dict[str, Any] = {"code": first[0], "message": first[1]}
    if chain:
        error["error_chain"] = [{"code": code, "message": message} for code, message in chain]
    return reply(status, {"success": False, "errors": [error], "messages": [], "result": None})


@asynccontextmanager
async def cloudflare(dns: Writable, *, secure: bool = False) -> AsyncIterator[tuple[Cloudflare, FaultProxy]]:
    """Start a fake Cloudflare API for the zones of a name server."""
    zones = {hashlib.md5(zone.encode()).hexdigest(): {"name": zone, "status": "active"} for zone in dns.zones}
    for identifier, zone in zones.items():
        zone["id"] = identifier
    server = Cloudflare(dns, {identifier: {} for identifier in zones}, zones)
    async with faulty_server(server.answer, secure=secure) as at:
        yield server, at


# --- exec --------------------------------------------------------------------------------------------------------

_PROGRAM = """#!{python}
import base64, hashlib, sys
import dns.query, dns.tsigkeyring, dns.update
action, *rest = sys.argv[1:]
if rest[0] == "--":
    _, domain, token, key_authorization = rest
    assert key_authorization.split(".")[0] == token
    name = "_acme-challenge." + domain + "."
    digest = hashlib.sha256(key_authorization.encode()).digest()
    value = base64.urlsafe_b64encode(digest).rstrip(b"=").decode()
else:
    name, value = rest
print("a program may say what it likes")
assert sys.stdin.read() == ""
zone = max((one for one in {zones!r} if name.endswith("." + one + ".")), key=len)
update = dns.update.UpdateMessage(zone, keyring=dns.tsigkeyring.from_text({{{key.name!r}: {key.secret!r}}}))
(update.add if action == "present" else update.delete)(name, *([1] if action == "present" else []), "TXT", value)
sys.exit(dns.query.tcp(update, {address!r}, port={port}, timeout=5).rcode())
"""


def exec_program(dns: DnsServer, python: str) -> str:
    """Write a program for lego's provider `exec`, in both modes, that updates a name server."""
    return _PROGRAM.format(python=python, zones=dns.zones, key=dns.key, address=dns.address, port=dns.port)
