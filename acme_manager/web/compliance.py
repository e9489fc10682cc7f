"""`/ui/readiness`: the compliance report, as a printable page, as CSV and as CycloneDX 1.6."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from datetime import UTC, datetime
from typing import Any
from uuid import NAMESPACE_OID, uuid5

import msgspec
from quart import Blueprint, Response

from acme_manager import __version__
from acme_manager.api.request import current_services
from acme_manager.api.responses import stream_json_list
from acme_manager.domain.discovery import DiscoveredCertificate, DiscoveryStatus
from acme_manager.domain.times import format_rfc3339
from acme_manager.services.catalogue.compliance import AUDIT_LOOKBACK_DAYS, ComplianceReport, get_discovered_key_type
from acme_manager.web.discovery import VERDICT_BADGES
from acme_manager.web.page import make_csv_download, render_page
from acme_manager.web.viewer import require_admin_or_auditor

routes = Blueprint("ui_readiness", __name__, url_prefix="/ui")

_COMPONENT_TYPE = "cryptographic-asset"
_SECURITY_BITS = {
    "RSA-1024": 80,
    "RSA-2048": 112,
    "RSA-3072": 128,
    "RSA-4096": 152,
    "ECDSA-256": 128,
    "ECDSA-384": 192,
    "ECDSA-521": 256,
    "Ed25519": 128,
}
"""The security strength of each key type (NIST SP 800-57 part 1, table 2, and SP 800-56B, appendix D)."""


@routes.get("/readiness")
async def show_compliance_report() -> Response:
    """Show the report."""
    viewer = await require_admin_or_auditor()
    report = await current_services().witness.build_report()
    discovered_counts = {VERDICT_BADGES[DiscoveryStatus(name)][1]: number for name, number in report.elsewhere.items()}
    losing = report.list_certificates_losing_client_auth(current_services().settings.issuers)
    return await render_page(
        "readiness.html",
        viewer,
        found=report,
        elsewhere=discovered_counts,
        losing=losing,
        looks_back=AUDIT_LOOKBACK_DAYS,
    )


@routes.get("/readiness-csv")
async def export_compliance_csv() -> Response:
    """Return the report's figures as CSV, with the category, value and count on each line."""
    await require_admin_or_auditor()
    return make_csv_download(
        "readiness", ("what", "value", "number"), (await current_services().witness.build_report()).figures
    )


@routes.get("/readiness-cyclonedx")
async def export_compliance_cyclonedx() -> Response:
    """Return all certificates and algorithms as a cryptographic inventory (CycloneDX 1.6)."""
    await require_admin_or_auditor()
    report = await current_services().witness.build_report()
    properties = [
        _make_cyclonedx_property(f"{category}: {value}", number) for category, value, number in report.figures
    ]
    document = {
        "$schema": "http://cyclonedx.org/schema/bom-1.6.schema.json",
        "bomFormat": "CycloneDX",
        "specVersion": "1.6",
        "serialNumber": f"urn:uuid:{uuid5(NAMESPACE_OID, f'{report.at} {report.audit.digest} {report.total}')}",
        "version": 1,
        "metadata": {
            "timestamp": format_rfc3339(report.at),
            "tools": {"components": [{"type": "application", "name": "acme-manager", "version": __version__}]},
            "properties": properties,
        },
    }
    json_prefix = msgspec.json.encode(document)[:-1] + b',"components":'
    response = stream_json_list(_iter_cyclonedx_components(report), json_prefix, b"}")
    response.headers["Content-Disposition"] = 'attachment; filename="readiness.cdx.json"'
    return response


def _iter_cyclonedx_components(report: ComplianceReport) -> Iterator[Mapping[str, Any]]:
    algorithms = {"key": {**report.counts["key"], **report.discovered_keys}, "signature": report.counts["signature"]}
    for kind, names in algorithms.items():
        for name in names:
            levels = {"nistQuantumSecurityLevel": 0}  # large quantum computers could break all that CAs accept
            if name in _SECURITY_BITS:
                levels["classicalSecurityLevel"] = _SECURITY_BITS[name]
            crypto = {"assetType": "algorithm", "algorithmProperties": {"primitive": "signature", **levels}}
            yield {"type": _COMPONENT_TYPE, "bom-ref": f"{kind} {name}", "name": name, "cryptoProperties": crypto}
    for certificate, leaf in report.certificates:
        facts = {
            "subjectName": leaf.subject,
            "issuerName": leaf.issuer,
            "notValidBefore": format_rfc3339(leaf.begins),
            "notValidAfter": format_rfc3339(leaf.ends),
            "signatureAlgorithmRef": f"signature {leaf.signature}",
            "certificateFormat": "X.509",
        }
        yield {
            "type": _COMPONENT_TYPE,
            "bom-ref": f"certificate {certificate.key}",
            "name": certificate.domain,
            "cryptoProperties": {"assetType": "certificate", "certificateProperties": facts},
            "properties": [
                _make_cyclonedx_property("key", leaf.key),
                _make_cyclonedx_property("purposes", leaf.purposes),
                _make_cyclonedx_property("owner", certificate.owner),
            ],
        }
    yield from map(_build_discovered_cyclonedx_component, report.discovered)


def _build_discovered_cyclonedx_component(discovered: DiscoveredCertificate) -> Mapping[str, Any]:
    facts = {
        "issuerName": discovered.issuer,
        "notValidBefore": format_rfc3339(datetime.fromtimestamp(discovered.begins, UTC)),
        "notValidAfter": format_rfc3339(datetime.fromtimestamp(discovered.ends, UTC)),
        "certificateFormat": "X.509",
    }
    return {
        "type": _COMPONENT_TYPE,
        "bom-ref": f"discovered {discovered.certificate}",
        "name": discovered.names.partition(",")[0],
        "cryptoProperties": {"assetType": "certificate", "certificateProperties": facts},
        "properties": [
            _make_cyclonedx_property("key", get_discovered_key_type(discovered)),
            _make_cyclonedx_property("discovered", "true"),
        ],
    }


def _make_cyclonedx_property(name: str, value: object) -> Mapping[str, str]:
    return {"name": f"acme-manager:{name}", "value": str(value)}
