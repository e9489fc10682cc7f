"""The sentences of released agents mean what they meant to released servers."""

from __future__ import annotations

import json
from pathlib import Path

from acme_manager.domain.hosts.host_report import InstalledCertificate, ServedCertificateProbe

RECORDED_PROBES = Path(__file__).parents[3] / "data" / "probes_format_31.json"


def test_recorded_probes_keep_their_meaning() -> None:
    for recorded in json.loads(RECORDED_PROBES.read_text()):
        probe = ServedCertificateProbe(ok=recorded["ok"], why=recorded["why"])
        assert set(probe.failing_sites) == set(recorded["failing_sites"]), probe.why
        assert probe.lacks_name == recorded["lacks_name"], probe.why
        assert InstalledCertificate(served=probe).lacks_chain == recorded["lacks_chain"], probe.why
