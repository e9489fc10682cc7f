"""Azure DNS, with the login at Entra ID and the list of zones in Resource Graph. Values are literal strings."""

from __future__ import annotations

from collections.abc import Mapping
from urllib.parse import parse_qsl

from tests.support.faults import Reply
from tests.support.servers.dns_apis import reply
from tests.support.servers.dns_mocks.base import ApiCall, DnsApiMock

_TENANT = "11111111-1111-4111-8111-111111111111"
_SUBSCRIPTION = "22222222-2222-4222-8222-222222222222"
_GROUP = "mock-group"
_LOGIN_HOST = "login.microsoftonline.com"
_ACCESS_TOKEN = "mock-azure-access"
_PAGE_SIZE = 1000


class AzureMock(DnsApiMock):
    hosts = (_LOGIN_HOST, "management.azure.com")
    fields: Mapping[str, str] = {
        "AZURE_TENANT_ID": _TENANT,
        "AZURE_SUBSCRIPTION_ID": _SUBSCRIPTION,
        "AZURE_RESOURCE_GROUP": _GROUP,
        "AZURE_CLIENT_ID": "33333333-3333-4333-8333-333333333333",
        "AZURE_CLIENT_SECRET": "mock-azure-secret",
    }

    async def handle(self, call: ApiCall) -> Reply:
        if call.headers["host"] == _LOGIN_HOST:
            return self._handle_login(call)
        if not call.has_bearer_token(_ACCESS_TOKEN):
            return _error(401, "InvalidAuthenticationToken", "The access token is invalid.")
        if "api-version" not in call.query:
            return _error(400, "MissingApiVersionParameter", "The api-version query parameter is required.")
        if call.path == "/providers/Microsoft.ResourceGraph/resources":
            return self._list_zones(call.json["options"])
        parent, _, name = call.path.rpartition("/TXT/")
        zones = f"/subscriptions/{_SUBSCRIPTION}/resourceGroups/{_GROUP}/providers/Microsoft.Network/dnsZones"
        if parent != f"{zones}/{self.zone}":
            return _error(404, "ParentResourceNotFound", "The parent resource could not be found.")
        return self._handle_record_set(call, name)

    def _handle_login(self, call: ApiCall) -> Reply:
        authority = f"https://{_LOGIN_HOST}/{_TENANT}"
        if call.path == "/common/discovery/instance":
            return reply(200, {"tenant_discovery_endpoint": f"{authority}/v2.0/.well-known/openid-configuration"})
        if call.path == f"/{_TENANT}/v2.0/.well-known/openid-configuration":
            configuration = {
                "issuer": f"{authority}/v2.0",
                "authorization_endpoint": f"{authority}/oauth2/v2.0/authorize",
                "token_endpoint": f"{authority}/oauth2/v2.0/token",
            }
            return reply(200, configuration)
        if call.path != f"/{_TENANT}/oauth2/v2.0/token":
            return reply(400, {"error": "invalid_tenant", "error_description": "AADSTS90002: Tenant not found."})
        expected = {
            ("grant_type", "client_credentials"),
            ("client_id", self.fields["AZURE_CLIENT_ID"]),
            ("client_secret", self.fields["AZURE_CLIENT_SECRET"]),
        }
        if not expected.issubset(parse_qsl(call.request.body.decode())):
            return reply(401, {"error": "invalid_client", "error_description": "AADSTS7000215: Invalid client secret."})
        return reply(200, {"token_type": "Bearer", "expires_in": 3599, "access_token": _ACCESS_TOKEN})

    def _list_zones(self, options: Mapping[str, int]) -> Reply:
        """List the zone on the second page."""
        names = [*(f"other{number}.test" for number in range(_PAGE_SIZE)), self.zone]
        start = options.get("$skip", 0)
        page = names[start : start + min(options.get("$top", 100), _PAGE_SIZE)]
        rows = [{"subscriptionId": _SUBSCRIPTION, "resourceGroup": _GROUP, "name": name} for name in page]
        return reply(200, {"totalRecords": len(names), "count": len(rows), "resultTruncated": "false", "data": rows})

    def _handle_record_set(self, call: ApiCall, name: str) -> Reply:
        if call.method == "DELETE":
            return Reply(status=200 if self.delete_set(name) else 204)
        status = 200 if self.find(name) else 201
        if call.method == "PUT":
            properties = call.json["properties"]
            self.replace_set(name, ["".join(record["value"]) for record in properties["TXTRecords"]], properties["TTL"])
        records = self.find(name)
        if not records:
            return _error(404, "NotFound", f"The resource record '{name}' does not exist.")
        values = [{"value": [record.value]} for record in records]
        return reply(status, {"name": name, "properties": {"TTL": records[0].ttl, "TXTRecords": values}})


def _error(status: int, code: str, message: str) -> Reply:
    return reply(status, {"error": {"code": code, "message": message}})
