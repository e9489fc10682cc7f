"""OVHcloud's API 1.0. Requests are signed, and name servers show a change only after a refresh of the zone."""

from __future__ import annotations

import hashlib
from collections.abc import Mapping

from tests.support.faults import Reply
from tests.support.servers.dns_apis import reply
from tests.support.servers.dns_mocks.base import ApiCall, DnsApiMock, parse_txt, quote_txt

_MIN_TTL_SECONDS = 60
_SERVER_TIME = 1_800_000_000  # clients sign with the time of the server


class OvhMock(DnsApiMock):
    hosts = ("eu.api.ovh.com",)
    fields: Mapping[str, str] = {
        "OVH_ENDPOINT": "ovh-eu",
        "OVH_APPLICATION_KEY": "mock-ovh-application",
        "OVH_APPLICATION_SECRET": "mock-ovh-secret",
        "OVH_CONSUMER_KEY": "mock-ovh-consumer",
    }
    publishes_automatically = False

    async def handle(self, call: ApiCall) -> Reply:
        if call.path == "/1.0/auth/time":
            return reply(200, _SERVER_TIME)
        keys = (call.headers.get("x-ovh-application"), call.headers.get("x-ovh-consumer"))
        if keys != (self.fields["OVH_APPLICATION_KEY"], self.fields["OVH_CONSUMER_KEY"]):
            return _error(403, "Forbidden", "This credential does not exist")
        if call.headers.get("x-ovh-signature") != self._sign(call):
            return _error(400, "BadRequest", "Invalid signature")
        return await self._change_zone(call)

    async def _change_zone(self, call: ApiCall) -> Reply:
        match call.method, call.segments:
            case "POST", ["1.0", "domain", "zone", self.zone, "record"]:
                body = call.json
                if body["fieldType"] != "TXT" or 0 < body["ttl"] < _MIN_TTL_SECONDS:
                    return _error(400, "BadRequest", "Invalid type or TTL")
                record = self.add(body["subDomain"], parse_txt(body["target"]), body["ttl"])
                return reply(200, {**body, "id": record.id, "zone": self.zone, "target": quote_txt(record.value)})
            case "DELETE", ["1.0", "domain", "zone", self.zone, "record", record_id] if self.delete(int(record_id)):
                return reply(200, None)
            case "POST", ["1.0", "domain", "zone", self.zone, "refresh"]:
                await self.publish()
                return reply(200, None)
        return _error(404, "NotFound", "This service does not exist")

    def _sign(self, call: ApiCall) -> str:
        parts = (
            self.fields["OVH_APPLICATION_SECRET"],
            self.fields["OVH_CONSUMER_KEY"],
            call.method,
            f"https://{self.hosts[0]}{call.request.target}",
            call.request.body.decode(),
            call.headers.get("x-ovh-timestamp", ""),
        )
        return "$1$" + hashlib.sha1("+".join(parts).encode()).hexdigest()


def _error(status: int, kind: str, message: str) -> Reply:
    return reply(status, {"class": f"Client::{kind}", "message": message})
