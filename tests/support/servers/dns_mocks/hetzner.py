"""The Hetzner Cloud API. Values need quotes, a record set has one TTL, and each change is an action."""

from __future__ import annotations

from collections.abc import Mapping

from tests.support.faults import Reply
from tests.support.servers.dns_apis import reply
from tests.support.servers.dns_mocks.base import ApiCall, DnsApiMock, is_quoted, parse_txt

_MIN_TTL_SECONDS = 60


class HetznerMock(DnsApiMock):
    hosts = ("api.hetzner.cloud",)
    fields: Mapping[str, str] = {"HETZNER_API_TOKEN": "mock-hetzner-token"}

    async def handle(self, call: ApiCall) -> Reply:
        if not call.has_bearer_token(self.fields["HETZNER_API_TOKEN"]):
            return _error(401, "unauthorized", "the token you have provided is invalid")
        match call.method, call.segments:
            case "GET", ["v1", "actions", "1"]:
                return _action(200, "success")
            case "POST", ["v1", "zones", self.zone, "rrsets", name, "TXT", "actions", action]:
                texts = [record["value"] for record in call.json["records"]]
                if not all(map(is_quoted, texts)):
                    return _error(422, "invalid_input", "TXT records must be fully escaped with double quotes")
                values = set(map(parse_txt, texts))
                if action == "add_records":
                    return self._add_values(name, values, call.json["ttl"])
                if action == "remove_records":
                    return self._remove_values(name, values)
        return _error(404, "not_found", "Zone not found")

    def _add_values(self, name: str, values: set[str], ttl: int) -> Reply:
        records = self.find(name)
        if ttl < _MIN_TTL_SECONDS:
            return _error(422, "invalid_input", "invalid input in field 'ttl'")
        if any(record.ttl != ttl for record in records):
            return _error(422, "invalid_input", "RRSet has differing record TTLs")
        if any(record.value in values for record in records):
            return _error(409, "uniqueness_error", "duplicate value")
        for value in values:
            self.add(name, value, ttl)
        return _action(201, "running")

    def _remove_values(self, name: str, values: set[str]) -> Reply:
        if not self.find(name):
            return _error(404, "not_found", "RRSet not found")
        for record in self.find(name):
            if record.value in values:
                self.delete(record.id)
        return _action(201, "running")


def _action(status: int, state: str) -> Reply:
    return reply(status, {"action": {"id": 1, "status": state, "error": None}})


def _error(status: int, code: str, message: str) -> Reply:
    return reply(status, {"error": {"code": code, "message": message, "details": None}})
