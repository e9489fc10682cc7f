"""Connects the Cloudflare API that the plugin's own tests use to the zone of the common contract."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from tests.support.faults import Reply
from tests.support.servers.dns_apis import Cloudflare
from tests.support.servers.dns_mocks.base import ApiCall, DnsApiMock, Record, parse_txt, quote_txt

_ZONE_ID = "0123456789abcdef0123456789abcdef"
_RECORDS_PER_PAGE = 100  # on tiny pages, one of two concurrent removals could move the other's record out of sight


class CloudflareMock(DnsApiMock):
    hosts = ("api.cloudflare.com",)
    fields: Mapping[str, str] = {"CLOUDFLARE_DNS_API_TOKEN": "mock-cloudflare-token-0123456789abcdefgh"}

    async def handle(self, call: ApiCall) -> Reply:
        records = {f"{record.id:032x}": self._describe(record) for record in self.records}
        api = Cloudflare(
            _ZoneWriter(self, call),
            {_ZONE_ID: records},
            {_ZONE_ID: {"id": _ZONE_ID, "name": self.zone, "status": "active"}},
            largest_page=_RECORDS_PER_PAGE,
            tokens={self.fields["CLOUDFLARE_DNS_API_TOKEN"]: "zone dns"},
        )
        return await api.answer(call.request)

    def _describe(self, record: Record) -> dict[str, Any]:
        name = f"{record.name}.{self.zone}"
        return {
            "id": f"{record.id:032x}",
            "type": "TXT",
            "name": name,
            "content": quote_txt(record.value),
            "ttl": record.ttl,
        }


class _ZoneWriter:
    """Applies a call that the API has accepted to the mock's zone."""

    def __init__(self, mock: DnsApiMock, call: ApiCall) -> None:
        self.zones = (mock.zone,)
        self._mock = mock
        self._call = call

    async def add(self, zone: str, name: str, rdtype: str, value: str) -> None:
        self._mock.add(name.removesuffix(f".{zone}"), parse_txt(value), self._call.json["ttl"])

    async def remove(self, zone: str, name: str, rdtype: str, *values: str) -> None:
        self._mock.delete(int(self._call.segments[-1], 16))
