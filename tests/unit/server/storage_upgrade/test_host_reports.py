"""Reports that have only sentences get their facts when they are read."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from msgspec.structs import replace

from acme_manager.domain.hosts.facts import ManualStepCode
from acme_manager.domain.hosts.host_report import AgentHostReport, InstalledCertificate, ServedCertificateProbe
from acme_manager.domain.hosts.report_phrases import FAILED_RELOAD_ERROR
from acme_manager.server.services.hosts.reports.record import HOST_REPORTS, MAX_REPORT_BYTES, check_report_size
from acme_manager.server.storage_upgrade.records.host_reports import convert_host_report

RECORDED_PROBES = Path(__file__).parents[3] / "data" / "probes_format_31.json"
WRONG_CERTIFICATE = "nginx serves the certificate of app.test for shop.test: configure it"


def encode_report(why, count=1):
    certificates = [{"name": f"site{number}", "served": {"why": why}} for number in range(count)]
    report = {"host": "web", "certificates": certificates, "undone": [f"site0: {FAILED_RELOAD_ERROR}"]}
    return json.dumps({"at": 1, "report": report}).encode()


def test_stored_sentences_become_facts():
    report = HOST_REPORTS.parse("alice/web", encode_report(WRONG_CERTIFICATE)).report
    assert report.certificates[0].served.failing_sites == ["shop.test"]
    assert [(step.code, step.certificate) for step in report.manual_steps] == [(ManualStepCode.RELOAD_FAILED, "site0")]


def test_recorded_probes_keep_their_meaning():
    for recorded in json.loads(RECORDED_PROBES.read_text()):
        sent = InstalledCertificate(served=ServedCertificateProbe(ok=recorded["ok"], why=recorded["why"]))
        (installed,) = convert_host_report(AgentHostReport(certificates=(sent,))).certificates
        assert set(installed.served.failing_sites) == set(recorded["failing_sites"]), recorded["why"]
        assert installed.served.lacks_name == recorded["lacks_name"], recorded["why"]
        assert installed.lacks_chain == recorded["lacks_chain"], recorded["why"]


@pytest.mark.exhaustive
def test_derived_facts_never_make_a_report_too_large():
    encoded = encode_report(WRONG_CERTIFICATE.ljust(400, "."), count=1000)
    host = HOST_REPORTS.parse("alice/web", encoded)
    assert len(encoded) < MAX_REPORT_BYTES < host.size
    disconnected = replace(host, disconnected_at=2)
    check_report_size(disconnected)
    assert HOST_REPORTS.parse("alice/web", HOST_REPORTS.encode("alice/web", disconnected)).report == host.report
