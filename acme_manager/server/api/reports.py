"""`/api/v1/reports`: the inventory of issuers, keys and lifetimes, and the compliance report."""

from __future__ import annotations

from typing import Annotated, Literal

import msgspec
from quart import Blueprint, Response

from acme_manager.domain.discovery.discovered import DiscoveredCertificateStatus
from acme_manager.domain.times import format_rfc3339
from acme_manager.server.actions.access.permissions import require_viewer
from acme_manager.server.actions.reports.compliance import make_compliance_csv, make_cyclonedx_download
from acme_manager.server.actions.reports.inventory import count_discovered_weaknesses, make_inventory_csv
from acme_manager.server.actions.schemas import CertificateReference, build_certificate_reference
from acme_manager.server.http_server.openapi import ANY_CALLER, Csv, CycloneDx, describe_route
from acme_manager.server.http_server.requests.auth import describe_admin_route
from acme_manager.server.http_server.requests.query import describe_choices, parse_query
from acme_manager.server.http_server.requests.request import current_services
from acme_manager.server.http_server.responses.json import build_struct_from_attributes, json_response
from acme_manager.server.services.monitoring.catalogue.row import WEAKNESSES
from acme_manager.server.services.monitoring.reports.compliance import AUDIT_LOOKBACK_DAYS, ComplianceReport

routes = Blueprint("inventory_reports", __name__, url_prefix="/api/v1/reports")

_INVENTORY_FORMATS = ("json", "csv")
_COMPLIANCE_FORMATS = ("json", "csv", "cyclonedx")
_COMPLIANCE_FILE_STEM = "compliance"


class WeaknessCount(msgspec.Struct, frozen=True, kw_only=True):
    """The number of `managed` and of `discovered` certificates that have a weakness."""

    code: str
    description: str
    managed: int
    discovered: int


class InventoryResponse(msgspec.Struct, frozen=True, kw_only=True):
    """The number of managed certificates for each value of a property. An empty key means that no value is set.

    `hosts` counts the hosts that report, and `reported` the certificates that they report. `labels` has the 100 most
    frequent values of each label.
    """

    total: int
    hosts: int
    reported: int
    issuers: dict[str, int]
    issued_by: dict[str, int]
    key_types: dict[str, int]
    key_sources: dict[str, int]
    lifetimes: dict[str, int]
    profiles: dict[str, int]
    challenges: dict[str, int]
    acme_clients: dict[str, int]
    owners: dict[str, int]
    labels: dict[str, dict[str, int]]
    weaknesses: list[WeaknessCount]


class RenewalLoadResponse(msgspec.Struct, frozen=True, kw_only=True):
    """The renewals per day at a CA if certificates lasted `lifetime_days`; 0 stands for the current lifetimes.

    `limit_used` is the share of the CA's tightest rate `limit` that these renewals take; null if there is no limit.
    """

    issuer: str
    certificates: int
    lifetime_days: int
    renewals_per_day: float
    limit: str
    limit_used: float | None


class AuditLogIntegrity(msgspec.Struct, frozen=True, kw_only=True):
    """The result of verifying the audit log's hash chain. `digest` is the hash of its newest segment.

    `gap_count` is the number of periods in which entries may be missing, even if the chain is intact.
    """

    state: Literal["intact", "altered", "partly_checked"]
    digest: str
    gap_count: int


class ComplianceResponse(msgspec.Struct, frozen=True, kw_only=True):
    """The compliance report.

    - `unread`: the certificates that could not be read in time, and are missing from `cryptography`. Repeat the request
      to read more of them.
    - `discovered`: the number of `unmanaged` and of `ignored` discovered certificates.
    - `manual_actions`: the manual interventions in the last `manual_actions_days` days. `manual_actions_complete` is
      false if the audit log could not be read that far back.
    - `cryptography`: the number of certificates by property, such as `key` or `signature`, and then by value.
    - `losing_client_auth`: certificates whose successors from a public CA will not be valid for TLS clients.
    """

    at: str
    certificates: int
    unread: int
    automation: dict[str, int]
    discovered: dict[str, int]
    discovered_key_types: dict[str, int]
    manual_actions: dict[str, int]
    manual_actions_days: int
    manual_actions_complete: bool
    cryptography: dict[str, dict[str, int]]
    renewal_load: list[RenewalLoadResponse]
    losing_client_auth: list[CertificateReference]
    audit_log: AuditLogIntegrity


class InventoryQuery(msgspec.Struct, frozen=True, kw_only=True):
    """The query string of GET `/api/v1/reports/inventory`."""

    format: Annotated[str, describe_choices("The format of the response; JSON by default", _INVENTORY_FORMATS)] = ""


class ComplianceQuery(msgspec.Struct, frozen=True, kw_only=True):
    """The query string of GET `/api/v1/reports/compliance`."""

    format: Annotated[str, describe_choices("The format of the response; JSON by default", _COMPLIANCE_FORMATS)] = ""


@routes.get("/inventory")
@describe_route(
    {200: (InventoryResponse, Csv)}, query=InventoryQuery, security=ANY_CALLER, problems=(400, 401, 403, 503)
)
async def get_inventory() -> Response:
    """Count certificates by issuer, key type, lifetime and other properties.

    With a token, the counts cover the certificates that the token can see. `/api/v1/certificates` lists the
    certificates behind each count.
    """
    viewer = await require_viewer()
    if parse_query(InventoryQuery).format == "csv":
        return await make_inventory_csv(viewer)
    inventory = await current_services().monitoring.catalogue.certificates.build_crypto_inventory(viewer.read_access)
    managed = {weakness.code: weakness.count for weakness in inventory.weaknesses}
    discovered = await count_discovered_weaknesses(viewer)
    weaknesses = [
        WeaknessCount(
            code=code, description=rule.description, managed=managed.get(code, 0), discovered=discovered.get(code, 0)
        )
        for code, rule in WEAKNESSES.items()
        if code in managed or code in discovered
    ]
    return json_response(
        build_struct_from_attributes(
            InventoryResponse,
            inventory,
            key_sources=inventory.keys,
            acme_clients=inventory.clients,
            weaknesses=weaknesses,
        )
    )


@routes.get("/compliance")
@describe_admin_route({200: (ComplianceResponse, Csv, CycloneDx)}, query=ComplianceQuery, problems=(400, 401, 503))
async def get_compliance_report() -> Response:
    """Get the compliance report.

    With `format=cyclonedx`, the response is a cryptographic bill of materials (CycloneDX 1.6) that lists every managed
    and discovered certificate. A read-only admin API key is sufficient.
    """
    response_format = parse_query(ComplianceQuery).format
    report = await current_services().monitoring.compliance.build_report()
    if response_format == "csv":
        return make_compliance_csv(report, _COMPLIANCE_FILE_STEM)
    if response_format == "cyclonedx":
        response = make_cyclonedx_download(report, _COMPLIANCE_FILE_STEM)
        response.content_type = CycloneDx.value
        return response
    return json_response(_convert_compliance_report(report))


def _convert_compliance_report(report: ComplianceReport) -> ComplianceResponse:
    renewal_load = [
        RenewalLoadResponse(
            issuer=projection.issuer,
            certificates=projection.certificates,
            lifetime_days=projection.days,
            renewals_per_day=projection.per_day,
            limit=projection.limit,
            limit_used=projection.used,
        )
        for projection in report.paces
    ]
    losing_client_auth = report.list_certificates_losing_client_auth(current_services().settings.issuers)
    return ComplianceResponse(
        at=format_rfc3339(report.at),
        certificates=report.total,
        unread=report.unread,
        automation=dict(report.automation),
        discovered={
            "unmanaged": report.elsewhere.get(DiscoveredCertificateStatus.UNMANAGED, 0),
            "ignored": report.elsewhere.get(DiscoveredCertificateStatus.IGNORED, 0),
        },
        discovered_key_types=dict(report.discovered_keys),
        manual_actions=dict(report.by_hand),
        manual_actions_days=AUDIT_LOOKBACK_DAYS,
        manual_actions_complete=report.all_counted,
        cryptography={name: dict(counts) for name, counts in report.counts.items()},
        renewal_load=renewal_load,
        losing_client_auth=[build_certificate_reference(certificate) for certificate in losing_client_auth],
        audit_log=AuditLogIntegrity(
            state=_get_audit_log_state(report), digest=report.audit.digest, gap_count=len(report.audit.gaps)
        ),
    )


def _get_audit_log_state(report: ComplianceReport) -> Literal["intact", "altered", "partly_checked"]:
    if report.audit.breaks:
        return "altered"
    return "partly_checked" if report.audit.next else "intact"
