"""Gandi's LiveDNS API v5. It stores record sets, and adds quotes to values that have none."""

from __future__ import annotations

from collections.abc import Mapping

from tests.support.faults import Reply
from tests.support.servers.dns_apis import reply
from tests.support.servers.dns_mocks.base import ApiCall, DnsApiMock, is_quoted, parse_txt, quote_txt

_MIN_TTL_SECONDS = 300


class GandiMock(DnsApiMock):
    hosts = ("api.gandi.net",)
    fields: Mapping[str, str] = {"GANDIV5_PERSONAL_ACCESS_TOKEN": "mock-gandi-token"}

    async def handle(self, call: ApiCall) -> Reply:
        if not call.has_bearer_token(self.fields["GANDIV5_PERSONAL_ACCESS_TOKEN"]):
            return _error(403, "Forbidden", "Access was denied to this resource.")
        match call.segments:
            case ["v5", "livedns", "domains", self.zone, "records", name, "TXT"]:
                return self._handle_record_set(call, name)
        return _error(404, "Not Found", "The resource could not be found.")

    def _handle_record_set(self, call: ApiCall, name: str) -> Reply:
        if call.method == "PUT":
            if call.json["rrset_ttl"] < _MIN_TTL_SECONDS:
                return _error(400, "Bad Request", f"rrset_ttl is less than minimum value {_MIN_TTL_SECONDS}")
            values = {parse_txt(text) if is_quoted(text) else text for text in call.json["rrset_values"]}
            self.replace_set(name, sorted(values), call.json["rrset_ttl"])
            return reply(201, {"message": "DNS Record Created"})
        if call.method == "DELETE" and self.delete_set(name):
            return Reply(status=204)
        records = self.find(name)
        if call.method == "GET" and records:
            quoted = [quote_txt(record.value) for record in records]
            return reply(
                200, {"rrset_name": name, "rrset_type": "TXT", "rrset_ttl": records[0].ttl, "rrset_values": quoted}
            )
        return _error(404, "Not Found", f"Can't find the DNS record {name}/TXT in the zone")


def _error(status: int, cause: str, message: str) -> Reply:
    return reply(status, {"code": status, "cause": cause, "message": message, "object": "dns-record"})
