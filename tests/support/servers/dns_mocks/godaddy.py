"""GoDaddy's Domains API v1. Values are literal, and PUT replaces all records that its path selects."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from tests.support.faults import Reply
from tests.support.servers.dns_apis import reply
from tests.support.servers.dns_mocks.base import ApiCall, DnsApiMock, select_page

_MIN_TTL_SECONDS = 600
_PAGE_SIZE = 500


class GoDaddyMock(DnsApiMock):
    hosts = ("api.godaddy.com",)
    fields: Mapping[str, str] = {"GODADDY_API_KEY": "mock-godaddy-key", "GODADDY_API_SECRET": "mock-godaddy-secret"}

    async def handle(self, call: ApiCall) -> Reply:
        if call.headers.get("authorization") != "sso-key {GODADDY_API_KEY}:{GODADDY_API_SECRET}".format_map(
            self.fields
        ):
            return _error(401, "UNABLE_TO_AUTHENTICATE", "Unauthorized : Could not authenticate API key/secret")
        if call.segments[:4] != ["v1", "domains", self.zone, "records"]:
            return _error(404, "UNKNOWN_DOMAIN", "The given domain is not registered, or does not have a zone file")
        match call.method, call.segments[4:]:
            case "GET", ["TXT", name]:
                page = select_page(self.find(name), int(call.query.get("offset", 1)), _PAGE_SIZE)
                return reply(
                    200, [{"type": "TXT", "name": name, "data": record.value, "ttl": record.ttl} for record in page]
                )
            case "PUT", ["TXT", name]:
                return self._replace(name, call.json)
            case "DELETE", ["TXT", name] if self.delete_set(name):
                return Reply(status=204)
        return _error(404, "NOT_FOUND", "Resource not found")

    def _replace(self, name: str, records: Sequence[Any]) -> Reply:
        if not records or any(record["ttl"] < _MIN_TTL_SECONDS for record in records):
            return _error(422, "INVALID_BODY", "Request body doesn't fulfill schema, see details in `fields`")
        if len({record["data"] for record in records}) < len(records):
            return _error(422, "DUPLICATE_RECORD", "Another record with the same attributes already exists")
        self.delete_set(name)
        for record in records:
            self.add(name, record["data"], record["ttl"])
        return Reply(status=200)


def _error(status: int, code: str, message: str) -> Reply:
    return reply(status, {"code": code, "message": message})
