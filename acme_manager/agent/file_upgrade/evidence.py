"""Completes the verification results of an earlier release. The next write stores the result."""

from __future__ import annotations

from typing import Any

import msgspec

from acme_manager.domain.hosts.legacy_reports import translate_probe_message


def upgrade_evidence(evidence: dict[str, Any]) -> None:
    """Add the facts to each failure of a certificate that was stored only as a sentence."""
    for failure in (evidence.get("host_failure"), *evidence.get("check_failures", {}).values()):
        if failure and not failure.get("faults"):
            failure["faults"] = msgspec.to_builtins(translate_probe_message(failure.get("message", ""), ok=False))
