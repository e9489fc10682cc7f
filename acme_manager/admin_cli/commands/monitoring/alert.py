"""`acme-manager alert`: active alerts."""

from __future__ import annotations

from functools import partial
from urllib.parse import parse_qsl, urlsplit

import click

from acme_manager.admin_cli.api.client import JsonObject, build_path
from acme_manager.admin_cli.api.session import Session
from acme_manager.admin_cli.commands.certificates.lookup import (
    CertificateRef,
    complete_certificate_command,
    format_certificate_command,
)
from acme_manager.admin_cli.local_io.output import Columns, color_by_severity, print_fields, print_json, print_line
from acme_manager.admin_cli.messages.advice import format_remedy
from acme_manager.admin_cli.messages.errors import CliError
from acme_manager.admin_cli.messages.text import (
    format_command,
    format_count,
    format_relative_time,
    format_time_with_distance,
)
from acme_manager.admin_cli.parsing.command import Group
from acme_manager.admin_cli.parsing.durations import Duration
from acme_manager.admin_cli.parsing.object_names import format_id, format_owner
from acme_manager.admin_cli.parsing.options import limit_option, search_argument
from acme_manager.common.portable.object_ids import DEFAULT_OWNER

_MAX_SUMMARIZED_CERTIFICATES = 3
_STEP_SEPARATOR = "\n" + " " * len("Fix: ")
_SERVER_CERTIFICATE = CertificateRef("acme-server", name="api.tls")
_COLUMNS: Columns = {
    "ID": "id",
    "Severity": lambda alert: color_by_severity(alert["severity"], alert["severity"]),
    "Since": lambda alert: format_relative_time(alert["since"]),
    "Alert": lambda alert: alert["title"] + (" (silenced)" if alert.get("silenced_until") else ""),
}
_SILENCE_COLUMNS: Columns = {
    "ID": "id",
    "Ends": lambda silence: format_relative_time(silence["expires_at"]),
    "Owner": "owner",
    "Created by": "created_by",
    "Reason": "reason",
    "Alert": "title",
}

group = Group(
    "alert",
    help="List active alerts, and see how to fix them. To send alerts to Slack or by email, see 'receiver'.",
    examples="""
    acme-manager alert list
    acme-manager alert show 3f2a9c41d07e
    """,
)
_id_argument = click.argument("alert_id", metavar="ID")


def _describe_consequences(alert: JsonObject) -> list[str]:
    lines = [f"Consequence: {consequence['title']}" for consequence in alert.get("consequences", ())]
    unlisted_count = alert.get("consequence_count", 0) - len(lines)
    if unlisted_count:
        lines.append(f"And {format_count(unlisted_count, 'more consequence')}.")
    return lines


def _describe_fix(alert: JsonObject) -> str:
    if len(alert["certificates"]) != 1:
        return format_remedy(alert, separator=_STEP_SEPARATOR)
    complete_command = partial(complete_certificate_command, alert["certificates"][0]["id"])
    return format_remedy(alert, separator=_STEP_SEPARATOR, complete_command=complete_command)


def _format_certificate(certificate_id: str) -> str:
    """Like `format_id`, but also omit the owner of the server's own certificate."""
    if certificate_id == _SERVER_CERTIFICATE.id and not format_owner(DEFAULT_OWNER):
        return _SERVER_CERTIFICATE.name
    return format_id(certificate_id)


def _format_follow_up(verb: str, certificate_id: str) -> str:
    if certificate_id == _SERVER_CERTIFICATE.id:
        return format_command("certificate", verb, _format_certificate(certificate_id))
    return format_certificate_command(verb, certificate_id)


def print_alert(alert: JsonObject, server_url: str) -> None:
    """Print an alert with its fix, the commands that follow it up, and the link to its runbook."""
    print_line(f"{alert['severity'].upper()}: {alert['title']}", color_by_severity("", alert["severity"]).color)
    lines = [alert["cause"]]
    lines.append(alert.get("who_can_fix") if alert.get("who_can_fix") != alert["remedy"] else "")
    lines += _describe_consequences(alert)
    if alert.get("error"):
        lines.append(f"Error: {alert['error']}")
    if alert.get("silenced_until"):
        lines.append(f"Silenced until {format_time_with_distance(alert['silenced_until'])}")
    if alert.get("move_from_issuer"):
        command = format_command("operation", "move", "--issuer", alert["move_from_issuer"], "--new-issuer", "ISSUER")
        lines.append(f"Move to another issuer: {command}")
    if alert["remedy"]:
        lines.append(f"Fix: {_describe_fix(alert)}")
    certificate_ids = [certificate["id"] for certificate in alert["certificates"][:_MAX_SUMMARIZED_CERTIFICATES]]
    lines += [f"Details: {_format_follow_up('show', id)}" for id in certificate_ids]
    if alert["certificate_count"] > _MAX_SUMMARIZED_CERTIFICATES:
        lines.append(f"All {alert['certificate_count']} certificates: acme-manager alert show {alert['id']}")
    for action in alert["actions"]:
        if action["name"] in {"retry", "dismiss"}:
            lines.append(f"{action['label']}: {format_command('alert', action['name'], alert['id'])}")
        elif action["name"] in {"renew", "restore"}:
            query = dict(parse_qsl(urlsplit(action["path"]).query))
            reference = CertificateRef.from_json(query | action["body"])
            lines.append(f"{action['label']}: {_format_follow_up(action['name'], reference.id)}")
    lines.append(alert["runbook"] and f"Runbook: {server_url}/{alert['runbook'].lstrip('/')}")
    for line in filter(None, lines):
        print_line("  " + line.replace("\n", "\n  "))


@group.command(
    "list",
    examples="""
    acme-manager alert list
    acme-manager alert list --severity critical --json
    """,
)
@search_argument
@click.option("--severity", type=click.Choice(["critical", "warning"]), help="Only alerts with this severity.")
@limit_option
@click.pass_obj
def list_alerts(session: Session, words: tuple[str, ...], severity: str | None, limit: int | None) -> None:
    """List active alerts, most urgent first."""
    alerts = session.client.get_all("/alerts", {"q": " ".join(words), "severity": severity}, limit=limit)
    session.print_list(alerts, _COLUMNS, empty="No alerts.")


@group.command("show", examples="acme-manager alert show 3f2a9c41d07e")
@_id_argument
@click.pass_obj
def show_alert(session: Session, alert_id: str) -> None:
    """Show an alert with its cause, its fix and the affected certificates."""
    alert = session.client.get(build_path("alerts", alert_id))
    if session.json:
        print_json(alert)
        return
    print_alert(alert, session.context.urls[0])
    print_line()
    print_fields(
        [
            ("Since", format_time_with_distance(alert["since"])),
            ("Outage", format_time_with_distance(alert["outage_at"])),
            ("Next attempt", format_time_with_distance(alert["next_attempt_at"])),
            ("Certificates", [_format_certificate(certificate["id"]) for certificate in alert["certificates"]]),
        ]
    )


@group.command("retry", examples="acme-manager alert retry 3f2a9c41d07e")
@_id_argument
@click.pass_obj
def retry_alert(session: Session, alert_id: str) -> None:
    """Retry the failed renewals of an alert now, after you have fixed the cause. Fails if any can't be retried."""
    result = session.client.post(build_path("alerts", alert_id, "retry"))
    session.print_result(result, f"Retrying {format_count(result['certificates'], 'certificate')}.")
    if result.get("skipped"):
        reasons = "".join(f"\n  {certificate_id}: {reason}" for certificate_id, reason in result["errors"].items())
        raise CliError(f"{format_count(result['skipped'], 'certificate')} could not be retried:{reasons}")


@group.command("dismiss", examples="acme-manager alert dismiss 3f2a9c41d07e")
@_id_argument
@click.pass_obj
def dismiss_alert(session: Session, alert_id: str) -> None:
    """Dismiss an alert about failed requests or edits, or about a past event such as a leaked key."""
    result = session.client.post(build_path("alerts", alert_id, "dismiss"))
    dismissed = format_count(result["certificates"], "failed request") if result["certificates"] else "the alert"
    session.print_result(result, f"Dismissed {dismissed}.")


@group.command("silence", examples="acme-manager alert silence 3f2a9c41d07e --duration 12h --reason 'CA maintenance'")
@_id_argument
@click.option("--duration", "seconds", type=Duration(), required=True, help="How long, such as 12h. At most 30d.")
@click.option("--reason", required=True, help="Why. The reason is recorded in the audit log.")
@click.pass_obj
def silence_alert(session: Session, alert_id: str, seconds: int, reason: str) -> None:
    """Stop the notifications about an alert for a time, or until the alert ends or gets worse."""
    body = {"duration": f"{seconds}s", "reason": reason}
    silence = session.client.post(build_path("alerts", alert_id, "silence"), body)
    session.print_result(
        silence, f"Silenced until {format_time_with_distance(silence['expires_at'])}: {silence['title']}"
    )


@group.command("list-silences", examples="acme-manager alert list-silences")
@click.pass_obj
def list_silences(session: Session) -> None:
    """List the active silences."""
    session.print_list(session.client.get("/silences"), _SILENCE_COLUMNS, empty="No silences.")


@group.command("unsilence", examples="acme-manager alert unsilence 3f2a9c41d07e")
@click.argument("id", metavar="ID")
@click.pass_obj
def end_silence(session: Session, id: str) -> None:
    """End a silence now. ID is the ID of the silence, or of its alert."""
    silences = [silence for silence in session.client.get("/silences") if id in {silence["id"], silence["alert_id"]}]
    if len(silences) != 1:
        problem = "several silences have" if silences else "no silence has"
        raise CliError(f"{problem} the ID '{id}': use an ID from `acme-manager alert list-silences`")
    (silence,) = silences
    session.client.delete(build_path("silences", silence["id"]))
    session.print_result(silence, f"Ended the silence: {silence['title']}")
