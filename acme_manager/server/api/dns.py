"""`/api/v1/dns`: the DNS providers, credentials and plugins for DNS-01 challenges, and a test with a real record."""

from __future__ import annotations

from typing import Annotated

import attrs
import msgspec
from msgspec import Meta
from quart import Blueprint, Response

from acme_manager.domain.alerts.advice import Steps
from acme_manager.domain.limits.sizes import validate_field_sizes
from acme_manager.server.actions.access.permissions import Viewer, require_viewer
from acme_manager.server.actions.dns import DnsTestResult, JsonObject, run_dns_provider_test, summarize_dns_setup
from acme_manager.server.actions.schemas import (
    SEVERITY_LEVELS,
    CertificateReference,
    SeverityLevel,
    build_certificate_reference,
    format_optional_time,
)
from acme_manager.server.http_server.forwarding.forward import (
    LEADER_TIMEOUT_SECONDS,
    runs_on_leader,
    serve_on_leader_or_locally,
)
from acme_manager.server.http_server.openapi import ANY_CALLER, WRITE_PROBLEMS, describe_route
from acme_manager.server.http_server.requests.auth import describe_admin_route
from acme_manager.server.http_server.requests.bodies import read_json_body
from acme_manager.server.http_server.requests.query import parse_query
from acme_manager.server.http_server.responses.json import json_response
from acme_manager.server.services.monitoring.alerts.grouping import CertificateCaseGroup

routes = Blueprint("dns", __name__, url_prefix="/api/v1/dns")


class IssuerChallengeResponse(msgspec.Struct, frozen=True, kw_only=True):
    """The default challenge of an issuer.

    `source` says what writes its DNS records; `error` why that is not `usable`.
    """

    name: str
    dns_challenge: str
    http_challenge: str
    source: str
    usable: bool
    error: str = ""


class DnsCredentialsResponse(msgspec.Struct, frozen=True, kw_only=True):
    """A set of DNS credentials. `variables` maps each name to the place of its value, and never has the value."""

    name: str
    provider: str
    zones: list[str]
    owners: list[str] = []
    variables: dict[str, str] = {}


class DnsPluginResponse(msgspec.Struct, frozen=True, kw_only=True):
    """A plugin. `/api/v1/plugins` has its settings and its last run."""

    name: str
    type: str
    summary: str
    missing_variables: list[str]


class DnsProviderResponse(msgspec.Struct, frozen=True, kw_only=True):
    """A built-in DNS provider. It is `ready` if the server has a variable with credentials for it.

    `installed` is false if the node lacks the library in `source`.
    """

    name: str
    summary: str
    support_level: str
    source: str
    alias_of: str
    installed: bool
    ready: bool
    variables: list[str] = []
    set_variables: list[str]


class DnsZoneChecksResponse(msgspec.Struct, frozen=True, kw_only=True):
    """How the propagation of records in a zone is checked. An empty `zone` stands for all other zones.

    `required_servers` lists which servers must return the record: `authoritative` and `resolvers`.
    """

    zone: str
    required_servers: list[str]
    servers: list[str]
    resolvers: list[str]
    wait_seconds: float
    timeout_seconds: float
    interval_seconds: float


class DnsRecordChangesResponse(msgspec.Struct, frozen=True, kw_only=True):
    """The number of records that a provider has written and removed since the leader started."""

    provider: str
    written: int
    not_written: int
    removed: int
    not_removed: int
    left_behind: int


class DnsProblemResponse(msgspec.Struct, frozen=True, kw_only=True):
    """A DNS problem, and the certificates that fail because of it."""

    severity: SeverityLevel
    detail: str
    remedy: str
    steps: Steps
    next_attempt_at: str | None
    certificates: list[CertificateReference]


class DnsSetupResponse(msgspec.Struct, frozen=True, kw_only=True):
    """The DNS setup. A token sees what it may use, without variables, errors, `zones` and `record_changes`."""

    issuers: list[IssuerChallengeResponse]
    credentials: list[DnsCredentialsResponse]
    plugins: list[DnsPluginResponse]
    providers: list[DnsProviderResponse]
    zones: list[DnsZoneChecksResponse]
    record_changes: list[DnsRecordChangesResponse]
    problems: list[DnsProblemResponse]


class DnsSetupQuery(msgspec.Struct, frozen=True, kw_only=True):
    """The query string of GET `/api/v1/dns`."""

    q: Annotated[str, Meta(description="Only the built-in providers that contain all of these words")] = ""


@attrs.frozen(kw_only=True)
class DnsTestParams:
    """The body of POST `/api/v1/dns/test`.

    `provider` is a value for `dns_challenge`: a provider, a plugin or a set of credentials. `owner` selects the
    credentials that are reserved for an owner.
    """

    provider: str = ""
    domain: str = ""
    owner: str = ""


@routes.get("")
@describe_route({200: DnsSetupResponse}, query=DnsSetupQuery, security=ANY_CALLER, problems=(401, 403, 503))
async def show_dns_setup() -> Response:
    """Show the DNS providers, credentials and plugins, and the current DNS problems."""
    viewer = await require_viewer()
    if viewer.is_admin_or_auditor:  # only the leader writes records, and counts the changes
        return await serve_on_leader_or_locally(
            lambda: _build_setup_response(viewer), timeout_seconds=LEADER_TIMEOUT_SECONDS
        )
    return await _build_setup_response(viewer)


@routes.post("/test")
@runs_on_leader("dns.test")
@describe_admin_route({200: DnsTestResult}, body=DnsTestParams, problems=(*WRITE_PROBLEMS, 403))
async def check_dns_provider() -> Response:
    """Test a DNS provider with a real record.

    Writes a TXT record for the domain, waits until the name servers return it, and removes it. This takes up to 90
    seconds. The status is 200 even if the test fails: see `ok` in the response.
    """
    params = await read_json_body(DnsTestParams, strict=True)
    validate_field_sizes(params)
    return json_response(await run_dns_provider_test(params.provider, params.domain, params.owner))


async def _build_setup_response(viewer: Viewer) -> Response:
    summary = await summarize_dns_setup(viewer, parse_query(DnsSetupQuery).q)
    data = summary.data
    setup = DnsSetupResponse(
        issuers=[
            msgspec.convert(issuer | {"source": issuer["by"]}, IssuerChallengeResponse) for issuer in data["issuers"]
        ],
        credentials=msgspec.convert(data["credentials"], list[DnsCredentialsResponse]),
        plugins=[
            msgspec.convert(plugin | {"missing_variables": plugin.get("missing", ())}, DnsPluginResponse)
            for plugin in data["plugins"]
        ],
        providers=[_convert_provider(provider) for provider in data["known"]],
        zones=[_convert_zone_checks(zone) for zone in data.get("zones", ())],
        record_changes=msgspec.convert(data.get("changes", ()), list[DnsRecordChangesResponse]),
        problems=[_convert_problem(group, is_admin=viewer.admin) for group in summary.problems],
    )
    return json_response(setup)


def _convert_provider(provider: JsonObject) -> DnsProviderResponse:
    return DnsProviderResponse(
        name=provider["name"],
        summary=provider["summary"],
        support_level=provider["level"],
        source=provider["source"],
        alias_of=provider["same_as"],
        installed=not provider["extra"],
        ready=provider["ready"],
        variables=list(provider.get("variables", ())),
        set_variables=list(provider.get("set", ())),
    )


def _convert_zone_checks(zone: JsonObject) -> DnsZoneChecksResponse:
    return DnsZoneChecksResponse(
        zone=zone["zone"],
        required_servers=zone["must_show"],
        servers=zone["servers"],
        resolvers=zone["resolvers"],
        wait_seconds=zone["wait"],
        timeout_seconds=zone["timeout"],
        interval_seconds=zone["interval"],
    )


def _convert_problem(group: CertificateCaseGroup, *, is_admin: bool) -> DnsProblemResponse:
    return DnsProblemResponse(
        severity=SEVERITY_LEVELS[group.condition.severity],
        detail=group.condition.sentence,
        remedy=group.condition.render_advice(is_admin=is_admin),
        steps=group.condition.select_steps(is_admin=is_admin),
        next_attempt_at=format_optional_time(group.next_try),
        certificates=[build_certificate_reference(case.id) for case in group.cases],
    )
