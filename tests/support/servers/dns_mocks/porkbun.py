"""Porkbun's API v3. Every call is a POST with the keys in its body, and a short TTL is raised to the minimum."""

from __future__ import annotations

from collections.abc import Mapping

from tests.support.faults import Reply
from tests.support.servers.dns_apis import reply
from tests.support.servers.dns_mocks.base import ApiCall, DnsApiMock

_MIN_TTL_SECONDS = 600


class PorkbunMock(DnsApiMock):
    hosts = ("api.porkbun.com",)
    fields: Mapping[str, str] = {"PORKBUN_API_KEY": "pk1_mock-key", "PORKBUN_SECRET_API_KEY": "sk1_mock-secret"}

    async def handle(self, call: ApiCall) -> Reply:
        body = call.json if call.method == "POST" else {}
        keys = (body.get("apikey"), body.get("secretapikey"))
        if keys != (self.fields["PORKBUN_API_KEY"], self.fields["PORKBUN_SECRET_API_KEY"]):
            return _error("Invalid API key. (002)")
        match call.segments:
            case ["api", "json", "v3", "dns", "create", self.zone] if body["type"] == "TXT":
                record = self.add(body["name"], body["content"], max(int(body["ttl"]), _MIN_TTL_SECONDS))
                return reply(200, {"status": "SUCCESS", "id": record.id})
            case ["api", "json", "v3", "dns", "delete", self.zone, record_id]:
                if not self.delete(int(record_id)):
                    return _error("Invalid record ID.")
                return reply(200, {"status": "SUCCESS"})
        return _error("Invalid domain.")


def _error(message: str) -> Reply:
    return reply(400, {"status": "ERROR", "message": message})
