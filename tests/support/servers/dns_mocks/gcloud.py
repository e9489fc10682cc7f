"""Google Cloud DNS, with a service account's login. Values are in zone file format; a deletion must match exactly."""

from __future__ import annotations

import json
from collections.abc import Sequence
from functools import cache
from typing import Any
from urllib.parse import parse_qsl

from joserfc import jwt
from joserfc.errors import JoseError
from joserfc.jwk import RSAKey

from tests.support.faults import Reply
from tests.support.servers.dns_apis import reply
from tests.support.servers.dns_mocks.base import (
    ApiCall,
    DnsApiMock,
    Publisher,
    parse_txt,
    quote_txt,
)

_PROJECT = "mock-project"
_ACCOUNT = f"dns@{_PROJECT}.iam.gserviceaccount.com"
_TOKEN_URL = "https://oauth2.googleapis.com/token"
_ACCESS_TOKEN = "mock-google-access"


class GoogleCloudMock(DnsApiMock):
    hosts = ("oauth2.googleapis.com", "dns.googleapis.com")

    def __init__(self, zone: str, publisher: Publisher) -> None:
        super().__init__(zone, publisher)
        self.fields = {"GCE_SERVICE_ACCOUNT": _format_key_file(_get_account_key())}

    def build_wrong_secret(self) -> str:
        return _format_key_file(RSAKey.generate_key(2048))

    async def handle(self, call: ApiCall) -> Reply:
        if call.path == "/token":
            return _log_in(dict(parse_qsl(call.request.body.decode()))["assertion"])
        if not call.has_bearer_token(_ACCESS_TOKEN):
            return _error(401, "authError", "Request had invalid authentication credentials.")
        if call.segments[:5] != ["dns", "v1", "projects", _PROJECT, "managedZones"]:
            return _error(403, "forbidden", "Forbidden")
        return self._handle_zones(call)

    def _handle_zones(self, call: ApiCall) -> Reply:
        match call.method, call.segments[5:]:
            case "GET", []:
                zones = [
                    {"name": kind, "dnsName": f"{self.zone}.", "visibility": kind} for kind in ("private", "public")
                ]
                return reply(
                    200, {"managedZones": [zone for zone in zones if zone["dnsName"] == call.query["dnsName"]]}
                )
            case "GET", ["public", "rrsets"]:
                return reply(200, {"rrsets": self._list_record_sets(call.query["name"])})
            case "POST", ["public", "changes"]:
                return self._apply(call.json.get("deletions", []), call.json.get("additions", []))
            case "GET", ["public", "changes", "1"]:
                return reply(200, {"id": "1", "status": "done"})
        return _error(404, "notFound", "The resource does not exist.")

    def _list_record_sets(self, name: str) -> list[object]:
        records = self.find(self.relativize(name))
        if not records:
            return []
        values = [quote_txt(record.value) for record in records]
        return [{"name": name, "type": "TXT", "ttl": records[0].ttl, "rrdatas": values}]

    def _apply(self, deletions: Sequence[Any], additions: Sequence[Any]) -> Reply:
        deleted = {self.relativize(record_set["name"]): record_set for record_set in deletions}
        added = {self.relativize(record_set["name"]): record_set for record_set in additions}
        for name, record_set in deleted.items():
            if not self.find(name):
                return _error(404, "notFound", "The 'entity.change.deletions' resource does not exist.")
            if not self.matches_set(name, map(parse_txt, record_set["rrdatas"]), record_set["ttl"]):
                return _error(412, "conditionNotMet", "Precondition not met for 'entity.change.deletions'")
        if any(self.find(name) for name in added.keys() - deleted.keys()):
            return _error(409, "alreadyExists", "The resource 'entity.change.additions' already exists")
        for name in deleted:
            self.delete_set(name)
        for name, record_set in added.items():
            self.replace_set(name, map(parse_txt, record_set["rrdatas"]), record_set["ttl"])
        return reply(200, {"id": "1", "status": "pending"})


@cache
def _get_account_key() -> RSAKey:
    return RSAKey.generate_key(2048)


def _format_key_file(key: RSAKey) -> str:
    content = {
        "type": "service_account",
        "project_id": _PROJECT,
        "private_key": key.as_pem(private=True).decode(),
        "client_email": _ACCOUNT,
        "token_uri": _TOKEN_URL,
    }
    return json.dumps(content, indent=2)


def _log_in(assertion: str) -> Reply:
    try:
        claims = jwt.decode(assertion, _get_account_key(), ["RS256"]).claims
    except JoseError:
        return reply(400, {"error": "invalid_grant", "error_description": "Invalid JWT Signature."})
    if (claims["iss"], claims["aud"]) != (_ACCOUNT, _TOKEN_URL):
        return reply(400, {"error": "invalid_grant", "error_description": "Invalid grant: account not found"})
    return reply(200, {"access_token": _ACCESS_TOKEN, "token_type": "Bearer", "expires_in": 3599})


def _error(status: int, reason: str, message: str) -> Reply:
    return reply(
        status, {"error": {"code": status, "message": message, "errors": [{"reason": reason, "message": message}]}}
    )
