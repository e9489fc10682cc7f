"""`acme-manager status`: the health of the cluster and its certificates."""

from __future__ import annotations

from datetime import datetime, timedelta
from http import HTTPStatus

import click

from acme_manager.admin_cli.api.client import ApiClient, JsonObject
from acme_manager.admin_cli.api.session import Session
from acme_manager.admin_cli.commands.monitoring.alert import print_alert
from acme_manager.admin_cli.local_io.output import Colored, color_by_severity, print_fields, print_json, print_line
from acme_manager.admin_cli.messages.errors import ApiError, ExitCode
from acme_manager.admin_cli.messages.text import format_count, format_time, format_time_with_distance
from acme_manager.admin_cli.parsing.command import command
from acme_manager.admin_cli.parsing.object_names import format_id

_MAX_PRINTED_ALERTS = 10
_MAX_PRINTED_NAMES = 5
_MIN_DATED_OUTAGE_AGE = timedelta(minutes=1)  # the server reports the present for an unknown start


@command(
    "status",
    examples="""
    acme-manager status
    acme-manager status --json | jq -r '.active_alerts[].title'
    """,
)
@click.pass_obj
def status(session: Session) -> int:
    """Show the server's health, and the active alerts with their fixes.

    The exit code is 0 if all is well, 4 if something needs attention, and 3 if no server responds.
    """
    summary = session.client.get("/status")
    alert_count = summary["alerts"]["total"]
    limit = None if session.json else _MAX_PRINTED_ALERTS
    alerts = session.client.get_all("/alerts", limit=limit) if alert_count else []
    upgrade = _fetch_agent_upgrade(session.client)
    if session.json:
        print_json({**summary, "active_alerts": alerts, "agent_upgrade": upgrade})
    else:
        _print_summary(session.client.context.urls[0], summary, upgrade)
        for alert in alerts:
            print_line()
            print_alert(alert, session.client.context.urls[0])
        if alert_count > _MAX_PRINTED_ALERTS:
            print_line(f"\nRun 'acme-manager alert list' to see all {alert_count} alerts.")
    return ExitCode.SUCCESS if summary["ok"] and summary["cluster"]["writable"] else ExitCode.NEEDS_ATTENTION


def _fetch_agent_upgrade(client: ApiClient) -> JsonObject | None:
    """Return the notice about outdated agents; None if the server can't show its hosts to the caller."""
    try:
        upgrade: JsonObject = client.get("/hosts/upgrade")
    except ApiError as error:
        if error.status not in {HTTPStatus.FORBIDDEN, HTTPStatus.SERVICE_UNAVAILABLE}:
            raise
        return None
    return upgrade


def _print_summary(url: str, summary: JsonObject, upgrade: JsonObject | None) -> None:
    certificates = summary["certificates"]
    alerts = summary["alerts"]
    alert_text = f"{alerts['total']} ({alerts['critical']} critical)" if alerts["total"] else "none"
    operations = [
        f"{operation['kind']} (ID {operation['id']}, {operation['state']})" for operation in summary["operations"]
    ]
    print_fields(
        [
            ("Server", url),
            ("Cluster", describe_cluster_health(summary["cluster"])),
            ("Health", _describe_health_totals(summary["health"])),
            ("Certificates", f"{certificates['total']} ({certificates['with_problems']} with problems)"),
            ("Last scheduled backup", _describe_last_backup(summary.get("backups"))),
            ("Agents", _describe_outdated_agents(upgrade)),
            ("Running orders", [format_id(order["certificate"]["id"]) for order in summary["running_orders"]]),
            ("Bulk operations", operations),
            ("Outage", _describe_outage(summary["outage"], summary["at"])),
            ("Alerts", color_by_severity(alert_text, summary["severity"])),
        ]
    )


def _describe_outdated_agents(upgrade: JsonObject | None) -> str | None:
    if upgrade is None or not upgrade["outdated_hosts"]:
        return None
    hosts = format_count(upgrade["outdated_hosts"], "host")
    return f"older than {upgrade['version']} on {hosts}. For the upgrade command, run: acme-manager host upgrade"


def _describe_last_backup(backups: JsonObject | None) -> str | None:
    if backups is None or backups["schedule"] == "not_needed":  # tokens get no such field
        return None
    if backups["schedule"] == "another_way":
        return "unknown (made another way)"
    folders = {
        location["folder"]
        for location in backups["locations"]
        if location["kind"] != "before_upgrade" and not location["error"]
    }
    place = ", ".join(sorted(folders)) or backups["description"].lower()
    return f"{format_time(backups['last_backup_at']) or 'never'} ({place})"


def describe_cluster_health(cluster: JsonObject) -> Colored:
    """Return one line about the leader and the voters."""
    voters = f"{cluster['voters_up']} of {format_count(cluster['voters'], 'voter')} up"
    if not cluster["writable"]:
        return Colored(f"read-only, {voters}: {cluster['write_error']}", "red")
    if cluster["voters_up"] == cluster["voters"] == 1:
        return Colored("healthy", "green")
    if cluster["voters_up"] < cluster["voters"]:
        return Colored(f"degraded, {voters}, leader {cluster['leader']}", "yellow")
    return Colored(f"healthy, {voters}, leader {cluster['leader']}", "green")


def _describe_health_totals(health: JsonObject) -> Colored:
    if not (health["outage"] or health["at_risk"]):
        return color_by_severity(health["label"], "ok" if health["level"] == "healthy" else "info")
    counts = f"{format_count(health['outage'], 'outage')}, {health['at_risk']} at risk"
    text = f"{health['label']} ({counts}). For the list, run: acme-manager health"
    return color_by_severity(text, "critical" if health["outage"] else "warning")


def _describe_outage(outage: JsonObject | None, server_time: str) -> Colored | None:
    if outage is None:
        return None
    subject = format_id(outage["certificate"]["id"]) if outage["certificate"] else outage.get("subject")
    if outage.get("names"):
        subject = ", ".join(outage["names"][:_MAX_PRINTED_NAMES])
        if len(outage["names"]) > _MAX_PRINTED_NAMES:
            subject += f" and {len(outage['names']) - _MAX_PRINTED_NAMES} more"
    if outage["crl_issuer"]:
        subject = f"the CRL of {outage['crl_issuer']}"
    if outage["host"]:
        subject = f"{subject} on {outage['host']}"
    start = format_time_with_distance(outage["at"])
    if not outage["begun"]:
        timing = f"predicted for {start}"
    elif datetime.fromisoformat(server_time) - datetime.fromisoformat(outage["at"]) < _MIN_DATED_OUTAGE_AGE:
        timing = "in progress"
    else:
        timing = f"since {start}"
    text = f"{timing}: {subject}: {outage['reason']}"
    return Colored(text, "red" if outage["begun"] else "yellow")
