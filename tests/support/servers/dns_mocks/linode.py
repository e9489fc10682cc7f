"""Linode's API v4. Lists have pages and a filter in a header, and a TTL is rounded up to a valid value."""

from __future__ import annotations

import json
import math
from collections.abc import Mapping, Sequence

from tests.support.faults import Reply
from tests.support.servers.dns_apis import reply
from tests.support.servers.dns_mocks.base import ApiCall, DnsApiMock, Record, select_page

_VALID_TTLS = (0, 30, 120, 300, 3600, 7200, 14400, 28800, 57600, 86400, 172800, 345600, 604800, 1209600, 2419200)
_DEFAULT_PAGE_SIZE = 100
_MAX_PAGE_SIZE = 500


class LinodeMock(DnsApiMock):
    hosts = ("api.linode.com",)
    fields: Mapping[str, str] = {"LINODE_TOKEN": "mock-linode-token"}

    async def handle(self, call: ApiCall) -> Reply:
        if not call.has_bearer_token(self.fields["LINODE_TOKEN"]):
            return _error(401, "Invalid Token")
        match call.method, call.segments:
            case "GET", ["v4", "domains"]:
                return _list(call, [{"id": 1, "domain": f"other-{self.zone}"}, {"id": 2, "domain": self.zone}])
            case "GET", ["v4", "domains", "2", "records"]:
                return _list(call, [_describe(record) for record in self.records])
            case "POST", ["v4", "domains", "2", "records"] if call.json["type"] == "TXT":
                body = call.json
                ttl = min(valid for valid in _VALID_TTLS if valid >= body["ttl_sec"])
                return reply(200, _describe(self.add(body["name"].removesuffix(f".{self.zone}"), body["target"], ttl)))
            case "DELETE", ["v4", "domains", "2", "records", record_id] if self.delete(int(record_id)):
                return reply(200, {})
        return _error(404, "Not found")


def _describe(record: Record) -> dict[str, object]:
    return {"id": record.id, "type": "TXT", "name": record.name, "target": record.value, "ttl_sec": record.ttl}


def _list(call: ApiCall, items: Sequence[Mapping[str, object]]) -> Reply:
    filters = json.loads(call.headers.get("x-filter", "{}"))
    matches = [item for item in items if filters.items() <= item.items()]
    page = int(call.query.get("page", 1))
    size = min(int(call.query.get("page_size", _DEFAULT_PAGE_SIZE)), _MAX_PAGE_SIZE)
    pages = max(1, math.ceil(len(matches) / size))
    return reply(200, {"data": select_page(matches, page, size), "page": page, "pages": pages, "results": len(matches)})


def _error(status: int, reason: str) -> Reply:
    return reply(status, {"errors": [{"reason": reason}]})
