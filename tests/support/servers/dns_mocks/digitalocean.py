"""DigitalOcean's API v2. Values are literal, and a name is relative unless it ends with a dot."""

from __future__ import annotations

from collections.abc import Mapping

from tests.support.faults import Reply
from tests.support.servers.dns_apis import reply
from tests.support.servers.dns_mocks.base import ApiCall, DnsApiMock

_MIN_TTL_SECONDS = 30


class DigitalOceanMock(DnsApiMock):
    hosts = ("api.digitalocean.com",)
    fields: Mapping[str, str] = {"DO_AUTH_TOKEN": "mock-digitalocean-token"}

    async def handle(self, call: ApiCall) -> Reply:
        if not call.has_bearer_token(self.fields["DO_AUTH_TOKEN"]):
            return _error(401, "unauthorized", "Unable to authenticate you.")
        match call.method, call.segments:
            case "POST", ["v2", "domains", self.zone, "records"]:
                body = call.json
                if body["type"] != "TXT" or body["ttl"] < _MIN_TTL_SECONDS:
                    return _error(422, "unprocessable_entity", "Invalid type or TTL.")
                record = self.add(self.relativize(body["name"]), body["data"], body["ttl"])
                return reply(201, {"domain_record": {**body, "id": record.id, "name": record.name}})
            case "DELETE", ["v2", "domains", self.zone, "records", record_id] if self.delete(int(record_id)):
                return Reply(status=204)
        return _error(404, "not_found", "The resource you requested could not be found.")


def _error(status: int, code: str, message: str) -> Reply:
    return reply(status, {"id": code, "message": message})
