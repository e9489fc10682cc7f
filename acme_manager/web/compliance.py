"""`/ui/readiness`: the compliance report, as a printable page, as CSV and as CycloneDX 1.6."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from datetime import UTC, datetime
from typing import Any
from uuid import NAMESPACE_OID, uuid5

import msgspec
from quart import Blueprint, Response

from acme_manager import __version__
from acme_manager.api.request import services
from acme_manager.api.responses import answer_list
from acme_manager.domain.discovery import Sighting, Verdict
from acme_manager.domain.times import rfc3339
from acme_manager.services.catalogue.compliance import LOOKS_BACK, Evidence, key_name
from acme_manager.web.discovery import VERDICTS
from acme_manager.web.page import csv_file, page
from acme_manager.web.viewer import find_overseer

routes = Blueprint("ui_readiness", __name__, url_prefix="/ui")

_ASSET = "cryptographic-asset"
_BITS = {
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
async def readiness() -> Response:
    """Show the report."""
    viewer = await find_overseer()
    report = await services().witness.report()
    discovered_counts = {VERDICTS[Verdict(name)][1]: number for name, number in report.elsewhere.items()}
    losing = report.losing(services().settings.issuers)
    return await page(
        "readiness.html", viewer, found=report, elsewhere=discovered_counts, losing=losing, looks_back=LOOKS_BACK
    )


@routes.get("/readiness-csv")
async def as_csv() -> Response:
    """Return the report's figures as CSV, with the category, value and count on each line."""
    await find_overseer()
    return csv_file("readiness", ("what", "value", "number"), (await services().witness.report()).figures)


@routes.get("/readiness-cyclonedx")
async def as_cyclonedx() -> Response:
    """Return all certificates and algorithms as a cryptographic inventory (CycloneDX 1.6)."""
    await find_overseer()
    report = await services().witness.report()
    properties = [_property(f"{category}: {value}", number) for category, value, number in report.figures]
    document = {
        "$schema": "http://cyclonedx.org/schema/bom-1.6.schema.json",
        "bomFormat": "CycloneDX",
        "specVersion": "1.6",
        "serialNumber": f"urn:uuid:{uuid5(NAMESPACE_OID, f'{report.at} {report.audit.digest} {report.total}')}",
        "version": 1,
        "metadata": {
            "timestamp": rfc3339(report.at),
            "tools": {"components": [{"type": "application", "name": "acme-manager", "version": __version__}]},
            "properties": properties,
        },
    }
    json_prefix = msgspec.json.encode(document)[:-1] + b',"components":'
    response = answer_list(_components(report), json_prefix, b"}")
    response.headers["Content-Disposition"] = 'attachment; filename="readiness.cdx.json"'
    return response


def _components(found: Evidence) -> Iterator[Mapping[str, Any]]:
    algorithms = {"key": {**found.counts["key"], **found.discovered_keys}, "signature": found.counts["signature"]}
    for kind, names in algorithms.items():
        for name in names:
            levels = {"nistQuantumSecurityLevel": 0}  # large quantum computers could break all that CAs accept
            if name in _BITS:
                levels["classicalSecurityLevel"] = _BITS[name]
            crypto = {"assetType": "algorithm", "algorithmProperties": {"primitive": "signature", **levels}}
            yield {"type": _ASSET, "bom-ref": f"{kind} {name}", "name": name, "cryptoProperties": crypto}
    for certificate, leaf in found.certificates:
        facts = {
            "subjectName": leaf.subject,
            "issuerName": leaf.issuer,
            "notValidBefore": rfc3339(leaf.begins),
            "notValidAfter": rfc3339(leaf.ends),
            "signatureAlgorithmRef": f"signature {leaf.signature}",
            "certificateFormat": "X.509",
        }
        yield {
            "type": _ASSET,
            "bom-ref": f"certificate {certificate.key}",
            "name": certificate.domain,
            "cryptoProperties": {"assetType": "certificate", "certificateProperties": facts},
            "properties": [
                _property("key", leaf.key),
                _property("purposes", leaf.purposes),
                _property("owner", certificate.owner),
            ],
        }
    yield from map(_discovered_component, found.discovered)


def _discovered_component(sighting: Sighting) -> Mapping[str, Any]:
    facts = {
        "issuerName": sighting.issuer,
        "notValidBefore": rfc3339(datetime.fromtimestamp(sighting.begins, UTC)),
        "notValidAfter": rfc3339(datetime.fromtimestamp(sighting.ends, UTC)),
        "certificateFormat": "X.509",
    }
    return {
        "type": _ASSET,
        "bom-ref": f"discovered {sighting.certificate}",
        "name": sighting.names.partition(",")[0],
        "cryptoProperties": {"assetType": "certificate", "certificateProperties": facts},
        "properties": [_property("key", key_name(sighting)), _property("discovered", "true")],
    }


def _property(name: str, value: object) -> Mapping[str, str]:
    return {"name": f"acme-manager:{name}", "value": str(value)}
