"""Formats the status of a certificate, an endpoint or a host, in the words of the web UI."""

from __future__ import annotations

from acme_manager.admin_cli.client import JsonObject
from acme_manager.admin_cli.output import Colored, color_by_severity


def format_status(subject: JsonObject) -> Colored:
    """Return the status with its reason."""
    status = subject.get("display_status") or _build_status_of_older_server(subject)
    text = f"{status['label']}: {status['reason']}" if status.get("reason") else status["label"]
    return color_by_severity(text, status["severity"])


def _build_status_of_older_server(subject: JsonObject) -> JsonObject:
    if "health" in subject:
        has_problem = subject.get("severity") in {"critical", "warning"}
        return {**subject["health"], "reason": subject["status_label"] if has_problem else ""}
    return {"label": subject.get("status_label", subject["status"]), "severity": subject["severity"]}
