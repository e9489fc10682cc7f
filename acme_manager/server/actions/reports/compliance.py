"""Exports the compliance report as CSV and as CycloneDX 1.6."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from datetime import UTC, datetime
from typing import Any
from uuid import NAMESPACE_OID, uuid5

import msgspec
from quart import Response

from acme_manager import __version__
from acme_manager.domain.discovery.discovered import DiscoveredCertificate
from acme_manager.domain.times import format_rfc3339
from acme_manager.server.http_server.responses.downloads import make_csv_download
from acme_manager.server.http_server.responses.json import stream_json_list
from acme_manager.server.services.monitoring.reports.compliance import ComplianceReport, get_discovered_key_type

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


def make_compliance_csv(report: ComplianceReport, file_stem: str) -> Response:
    """Return the report's figures as a CSV download, with the category, value and count on each line."""
    return make_csv_download(file_stem, ("what", "value", "number"), report.figures)


def make_cyclonedx_download(report: ComplianceReport, file_stem: str) -> Response:
    """Return all certificates and algorithms as a cryptographic inventory."""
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
    response.headers["Content-Disposition"] = f'attachment; filename="{file_stem}.cdx.json"'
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
            "notValidBefore": format_rfc3339(leaf.not_before),
            "notValidAfter": format_rfc3339(leaf.not_after),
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
        "notValidBefore": format_rfc3339(datetime.fromtimestamp(discovered.not_before, UTC)),
        "notValidAfter": format_rfc3339(datetime.fromtimestamp(discovered.not_after, UTC)),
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
