"""The routes with which administrators add, change, test and delete issuers and DNS credentials."""

from __future__ import annotations

from contextlib import suppress
from typing import Annotated

import attrs
import msgspec
from msgspec import Meta
from quart import Blueprint, Response

from acme_manager.common.config.dns_provider_forms import DnsProviderForm
from acme_manager.common.config.known_cas import KNOWN_CAS, KnownCa
from acme_manager.common.config.stored_dns_credentials import DnsCredentialsParams
from acme_manager.common.config.stored_issuer import IssuerParams
from acme_manager.common.errors import NotFound
from acme_manager.domain.refs import ObjectKind, Ref
from acme_manager.server.actions import dns_credentials, issuer_settings
from acme_manager.server.actions.dns import DnsTestResult
from acme_manager.server.actions.dns_credentials import DnsCredentialsSettingsResponse
from acme_manager.server.actions.issuer_settings import IssuerSettingsResponse, IssuerTestResult
from acme_manager.server.http_server.forwarding.forward import runs_on_leader
from acme_manager.server.http_server.openapi import IMPACT_PREVIEW, WRITE_PROBLEMS, Nothing
from acme_manager.server.http_server.requests.auth import describe_admin_route
from acme_manager.server.http_server.requests.bodies import read_json_body, read_sent_field_names
from acme_manager.server.http_server.requests.query import parse_query
from acme_manager.server.http_server.requests.request import current_request
from acme_manager.server.http_server.responses.json import json_response
from acme_manager.server.http_server.responses.paging import PageQuery, paginate_as_json

routes = Blueprint("issuer_settings", __name__, url_prefix="/api/v1")


class ForcedDeletionQuery(msgspec.Struct, frozen=True, kw_only=True):
    """The query string for deleting an issuer or DNS credentials."""

    force: Annotated[bool, Meta(description="Delete the entry even if certificates depend on it")] = False


class SaveSettingsQuery(msgspec.Struct, frozen=True, kw_only=True):
    """The query string for saving an issuer or DNS credentials."""

    keep_working: Annotated[
        bool, Meta(description="Test a replaced secret, and keep the previous settings if the test fails")
    ] = False


class SaveIssuerQuery(SaveSettingsQuery, frozen=True, kw_only=True):
    """The query string for saving an issuer."""

    allow_in_use: Annotated[
        bool, Meta(description="Add an issuer of the private CA even if existing services would admit its clients")
    ] = False


@routes.get("/known-cas")
@describe_admin_route({200: list[KnownCa]}, problems=(401, 503))
async def list_known_cas() -> Response:
    """List well-known public CAs, with the URLs of their ACME directories."""
    return json_response(list(KNOWN_CAS.values()))


@routes.get("/issuer-settings")
@describe_admin_route({200: list[IssuerSettingsResponse]}, query=PageQuery, problems=(400, 401, 503))
async def list_issuer_settings() -> Response:
    """List the settings of all issuers, including those in `config.yml`."""

    async def load_issuers() -> list[IssuerSettingsResponse]:
        return issuer_settings.list_issuer_settings()

    return await paginate_as_json(load_issuers, lambda issuer: (issuer.name,), lambda issuer: issuer)


@routes.get("/issuers/<name>")
@describe_admin_route({200: IssuerSettingsResponse}, problems=(401, 404, 503))
async def get_issuer(name: str) -> Response:
    """Show the settings of an issuer."""
    return json_response(await issuer_settings.get_issuer_settings_with_inheritance(name))


@routes.put("/issuers/<name>")
@runs_on_leader("issuer.change")
@describe_admin_route(
    {200: IssuerSettingsResponse, 201: IssuerSettingsResponse},
    body=IssuerParams,
    query=SaveIssuerQuery,
    problems=(*WRITE_PROBLEMS, 409),
)
async def put_issuer(name: str) -> Response:
    """Create an issuer, or replace its settings.

    The change applies to all nodes without a restart. The server then registers an account at the CA, and thereby
    accepts the CA's terms of service. Omitted fields other than `hmac` and `default_key_type` get their defaults.

    A new issuer whose clients existing services would admit fails with 400, unless `allow_in_use` is true.
    """
    current_request().set_audit_subject(Ref(kind=ObjectKind.ISSUER, name=name))
    params = await read_json_body(IssuerParams, strict=True)
    if "default_key_type" not in await read_sent_field_names():
        with suppress(NotFound):
            params = attrs.evolve(params, default_key_type=issuer_settings.get_issuer_settings(name).default_key_type)
    query = parse_query(SaveIssuerQuery)
    issuer, is_new = await issuer_settings.save_issuer_with_audit(
        name, params, keep_working=query.keep_working, allow_in_use=query.allow_in_use
    )
    return json_response(issuer, 201 if is_new else 200)


@routes.delete("/issuers/<name>")
@runs_on_leader("issuer.delete")
@describe_admin_route(
    {204: Nothing}, query=ForcedDeletionQuery, problems=(400, 401, 404, 409, 503), preview=IMPACT_PREVIEW
)
async def delete_issuer(name: str) -> Response:
    """Delete a stored issuer. Its certificates, its ACME account and the keys of the private CA are kept."""
    await issuer_settings.delete_issuer_with_audit(name, force=parse_query(ForcedDeletionQuery).force)
    return Response(b"", 204)


@routes.put("/issuers/<name>/default")
@runs_on_leader("issuer.set_default")
@describe_admin_route({204: Nothing}, problems=(401, 404, 409, 503))
async def set_default_issuer(name: str) -> Response:
    """Make an issuer the default.

    New requests without an issuer then use this issuer, which may be in `config.yml`. Existing certificates keep their
    issuer, and no token gains access to a restricted issuer.
    """
    await issuer_settings.set_default_issuer_with_audit(name, is_default=True)
    return Response(b"", 204)


@routes.delete("/issuers/<name>/default")
@runs_on_leader("issuer.set_default")
@describe_admin_route({204: Nothing}, problems=(401, 404, 409, 503), preview="GET /api/v1/issuers")
async def unset_default_issuer(name: str) -> Response:
    """Stop using an issuer as the default. If another issuer is the default, nothing changes."""
    await issuer_settings.set_default_issuer_with_audit(name, is_default=False)
    return Response(b"", 204)


@routes.post("/issuers/<name>/inherit")
@runs_on_leader("issuer.change")
@describe_admin_route({204: Nothing}, problems=(401, 404, 503), preview="GET /api/v1/issuers/{name}")
async def inherit_issuer_grants(name: str) -> Response:
    """Inherit the grants for earlier issuers with the same name.

    Tokens, teams, approvals and silences for these issuers then apply to this issuer, which may be in `config.yml`.
    """
    await issuer_settings.inherit_issuer_grants_with_audit(name)
    return Response(b"", 204)


@routes.post("/issuers/<name>/test")
@runs_on_leader("issuer.test")
@describe_admin_route({200: IssuerTestResult}, problems=(401, 404, 503))
async def check_issuer(name: str) -> Response:
    """Test an issuer.

    Checks the connection to the CA and the account, and orders no certificate. This takes up to 60 seconds. The status
    is 200 even if the test fails: see `ok` in the response.
    """
    return json_response(await issuer_settings.run_issuer_test(name))


@routes.get("/dns/provider-forms")
@describe_admin_route({200: list[DnsProviderForm]}, problems=(401, 503))
async def list_dns_provider_forms() -> Response:
    """List the providers for stored DNS credentials, with their fields and the permissions that they need."""
    return json_response(dns_credentials.list_provider_forms())


@routes.get("/dns/credentials")
@describe_admin_route({200: list[DnsCredentialsSettingsResponse]}, query=PageQuery, problems=(400, 401, 503))
async def list_dns_credentials() -> Response:
    """List the DNS credentials, including those in `config.yml`."""

    async def load_credentials() -> list[DnsCredentialsSettingsResponse]:
        return dns_credentials.list_dns_credentials()

    return await paginate_as_json(load_credentials, lambda entry: (entry.name,), lambda entry: entry)


@routes.get("/dns/credentials/<name>")
@describe_admin_route({200: DnsCredentialsSettingsResponse}, problems=(401, 404, 503))
async def get_dns_credentials(name: str) -> Response:
    """Show DNS credentials, without their secrets."""
    return json_response(dns_credentials.get_dns_credentials(name))


@routes.put("/dns/credentials/<name>")
@runs_on_leader("dns_credentials.change")
@describe_admin_route(
    {200: DnsCredentialsSettingsResponse, 201: DnsCredentialsSettingsResponse},
    body=DnsCredentialsParams,
    query=SaveSettingsQuery,
    problems=(*WRITE_PROBLEMS, 409),
)
async def put_dns_credentials(name: str) -> Response:
    """Create DNS credentials, or replace their settings.

    The change applies to all nodes without a restart. Omitted fields other than secrets and `owners` get their
    defaults. If certificates can no longer use the credentials, the response has an `impact`, and an alert is raised.
    """
    current_request().set_audit_subject(Ref(kind=ObjectKind.DNS_CREDENTIALS, name=name))
    params = await read_json_body(DnsCredentialsParams, strict=True)
    if "owners" not in await read_sent_field_names():
        with suppress(NotFound):
            params = attrs.evolve(params, owners=tuple(dns_credentials.get_dns_credentials(name).owners))
    credentials, is_new = await dns_credentials.save_dns_credentials_with_audit(
        name, params, keep_working=parse_query(SaveSettingsQuery).keep_working
    )
    return json_response(credentials, 201 if is_new else 200)


@routes.delete("/dns/credentials/<name>")
@runs_on_leader("dns_credentials.delete")
@describe_admin_route(
    {204: Nothing}, query=ForcedDeletionQuery, problems=(400, 401, 404, 409, 503), preview=IMPACT_PREVIEW
)
async def delete_dns_credentials(name: str) -> Response:
    """Delete stored DNS credentials, and destroy their secrets."""
    await dns_credentials.delete_dns_credentials_with_audit(name, force=parse_query(ForcedDeletionQuery).force)
    return Response(b"", 204)


@routes.post("/dns/credentials/<name>/test")
@runs_on_leader("dns.test")
@describe_admin_route({200: DnsTestResult}, problems=(400, 401, 404, 503))
async def check_dns_credentials(name: str) -> Response:
    """Test DNS credentials with real records.

    Writes and removes a TXT record in each of the first five zones. This takes up to 90 seconds. The status is 200 even
    if the test fails: see `ok` in the response.
    """
    return json_response(await dns_credentials.run_dns_credentials_test(name))
