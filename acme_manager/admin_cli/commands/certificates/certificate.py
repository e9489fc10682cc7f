"""`acme-manager certificate`: the group, and the commands that list and show certificates."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import click

from acme_manager.admin_cli.api.client import JsonObject
from acme_manager.admin_cli.api.session import Session
from acme_manager.admin_cli.commands.certificates import deleted as certificate_deleted
from acme_manager.admin_cli.commands.certificates import download as certificate_download
from acme_manager.admin_cli.commands.certificates import imports as certificate_import
from acme_manager.admin_cli.commands.certificates import move_key as certificate_move_key
from acme_manager.admin_cli.commands.certificates import order as certificate_order
from acme_manager.admin_cli.commands.certificates import pause as certificate_pause
from acme_manager.admin_cli.commands.certificates import rename as certificate_rename
from acme_manager.admin_cli.commands.certificates import renew as certificate_renew
from acme_manager.admin_cli.commands.certificates import request as certificate_request
from acme_manager.admin_cli.commands.certificates import revocation as certificate_revocation
from acme_manager.admin_cli.commands.certificates import update as certificate_update
from acme_manager.admin_cli.commands.certificates.lookup import (
    can_dismiss_alert,
    certificate_argument,
    complete_certificate_command,
    find_certificate_or_order,
    format_certificate_command,
)
from acme_manager.admin_cli.local_io.files import STANDARD_STREAM
from acme_manager.admin_cli.local_io.output import (
    Columns,
    color_by_severity,
    print_fields,
    print_heading,
    print_items,
    print_json,
    print_line,
    print_note,
    print_or_save,
    print_section,
)
from acme_manager.admin_cli.messages.advice import format_remedy
from acme_manager.admin_cli.messages.errors import ApiError, CliError, ExitCode
from acme_manager.admin_cli.messages.text import (
    format_challenge,
    format_command,
    format_count,
    format_relative_time,
    format_time,
    format_time_with_distance,
    format_value,
)
from acme_manager.admin_cli.parsing.command import Group
from acme_manager.admin_cli.parsing.object_names import format_id
from acme_manager.admin_cli.parsing.options import (
    csv_option,
    expires_within_option,
    limit_option,
    list_option,
    search_argument,
)
from acme_manager.admin_cli.resources.status import (
    format_health,
    format_status,
    merge_status_columns,
    merge_status_fields,
)
from acme_manager.common.portable.key_types import normalize_key_type

_MAX_SHORT_LIST_ROWS = 20
_MAX_FAILED_REQUESTS = 5


def _describe_issuer(certificate: JsonObject) -> str:
    """Return a certificate's actual issuer, and the original issuer if the two differ after a move or a fallback."""
    issuer: str = certificate["issuer"]
    return issuer if certificate["issued_by"] == issuer else f"{certificate['issued_by']} (instead of {issuer})"


_COLUMNS: Columns = {
    "Certificate": lambda certificate: certificate["name"] or certificate["domain"],
    "Owner": "owner",
    "Issuer": _describe_issuer,
    "Key": "key_type",
    "Expires": lambda certificate: format_relative_time(certificate["expires_at"]),
    "Status": lambda certificate: color_by_severity(certificate["status_label"], certificate["severity"]),
    "Health": format_health,
}


def _format_deployment_deadline(deployment: JsonObject) -> str:
    """Return the deadline of a pending deployment. For an outdated certificate, the API repeats its expiry instead."""
    is_expiry = deployment["deadline"] == deployment["served_expires_at"]
    return "" if is_expiry else format_time(deployment["deadline"])


def _describe_version(version: JsonObject) -> str:
    if version.get("unrevoked"):
        return f"not revoked yet: {version['unrevoked']}"
    problem = version.get("error") or version.get("revocation_unknown")
    if problem:
        return str(problem)
    if version.get("revoked"):
        return "revoked"
    if version.get("destroyed") and not version.get("valid"):
        return "removed from storage, usually after revocation or expiry"
    return ""


_DEPLOYMENT_COLUMNS: Columns = {
    "Status": lambda deployment: color_by_severity(deployment["status_label"], deployment["severity"]),
    "Endpoint": "endpoint",
    "Served serial": "served_serial",
    "Served expires": lambda deployment: format_relative_time(deployment["served_expires_at"]),
    "Deploy by": _format_deployment_deadline,
}
_PLACE_COLUMNS: Columns = {
    "Location": "place",
    "Status": format_status,
    "Expires": lambda place: format_relative_time(place["expires_at"]),
    "Replaced by": lambda place: place["replaced_by"].replace("acme_client", "ACME client"),
    "Evidence": lambda place: place["last_seen"] and f"{place['evidence']} {format_relative_time(place['last_seen'])}",
}
_VERSION_COLUMNS: Columns = {
    "Version": lambda version: version["version"] or "earlier",
    "Serial": "serial",
    "Created": lambda version: format_time(version["created"]),
    "Valid": lambda version: "unknown" if version.get("revocation_unknown") else version.get("valid", False),
    "Note": _describe_version,
}

group = Group(
    "certificate",
    help="""Request, import, download, renew and revoke certificates.

    CERTIFICATE is a certificate's primary domain, its name, or its full ID.
    """,
    examples="""
    acme-manager certificate list
    acme-manager certificate request www.example.com example.com
    acme-manager certificate show www.example.com
    # After a key has leaked
    acme-manager certificate replace-key www.example.com
    """,
)


@group.command(
    "list",
    examples="""
    acme-manager certificate list
    acme-manager certificate list shop --expires-within 14d
    # Find all RSA-2048 certificates, managed and discovered
    acme-manager certificate list --key-type rsa2048
    acme-manager discovery list --key-type rsa2048
    acme-manager certificate list --csv > certificates.csv
    """,
)
@search_argument
@click.option("--owner", metavar="OWNER", help="Only certificates of this owner.")
@click.option("--issuer", metavar="ISSUER", help="Only certificates from this issuer.")
@list_option("--status", metavar="CODE", help="Only with this status, such as expired, failing or old_served.")
@click.option("--health", metavar="LEVEL", help="Only this level: outage, at_risk, not_verified or healthy.")
@click.option("--key-type", type=normalize_key_type, metavar="TYPE", help="Only this key type, such as rsa2048.")
@list_option("--label", metavar="KEY[=VALUE]", help="Only with this label.")
@expires_within_option
@click.option("--serial", metavar="HEX", help="Only the certificate with this serial number.")
@click.option("--sort", metavar="FIELD", help="Sort by status, domain, owner, issued or expires. -FIELD reverses.")
@limit_option
@csv_option
@click.pass_obj
def list_certificates(
    session: Session, /, words: tuple[str, ...], limit: int | None, as_csv: bool, **filters: Any
) -> None:
    """List the certificates that you can access."""
    query = {**filters, "q": " ".join(words)}
    if as_csv:
        print_or_save(
            session.client.stream("/certificates", {**query, "limit": limit, "format": "csv"}), STANDARD_STREAM
        )
        return
    certificates = session.client.get_all("/certificates", query, limit=limit)
    session.print_list(certificates, _choose_columns(certificates), empty="No certificates.")
    is_complete = not limit and not any(query.values())
    if is_complete and not session.json and len(certificates) <= _MAX_SHORT_LIST_ROWS:
        _print_failed_first_requests(session, certificates)
    key_type = filters["key_type"]
    if key_type and session.client.get_all("/discovery", {"key_type": key_type}, limit=1):
        discovery_command = format_command("discovery", "list", "--key-type", key_type)
        print_note(f"Discovered certificates have this key type too. Run: {discovery_command}")


def _choose_columns(certificates: Sequence[JsonObject]) -> Columns:
    """Return the list's columns. Only their hosts tell the certificates of a pair or a moved site apart."""
    columns = dict(_COLUMNS)
    if any(certificate["name"] for certificate in certificates):
        columns["Domain"] = "domain"
    counts = Counter(certificate["domain"] for certificate in certificates)
    if any(certificate.get("key_host") and counts[certificate["domain"]] > 1 for certificate in certificates):
        columns["Key kept on"] = lambda certificate: certificate["key_host"]
    return merge_status_columns(columns)


def _print_failed_first_requests(session: Session, certificates: Sequence[JsonObject]) -> None:
    """Point to the failed requests that have left no certificate, given the complete list of certificates."""
    try:
        alerts = session.client.get_all("/alerts")
    except CliError:  # the list is correct without this note
        return
    listed_ids = {certificate["id"] for certificate in certificates}
    failed_ids = dict.fromkeys(
        affected["id"]
        for alert in alerts
        if can_dismiss_alert(alert)
        for affected in alert["certificates"]
        if affected["id"] not in listed_ids
    )
    for failed_id in list(failed_ids)[:_MAX_FAILED_REQUESTS]:
        command = format_certificate_command("show", failed_id)
        print_note(f"The request for {format_id(failed_id)} has failed. To see why, run: {command}")


@group.command(
    "show",
    examples="""
    # Why does a site show an old certificate? See the status, the fix and the hosts
    acme-manager certificate show www.example.com
    acme-manager certificate show www.example.com --json
    """,
)
@certificate_argument
@click.pass_obj
def show_certificate(session: Session, /, **selection: Any) -> int:
    """Show a certificate: its status, where it is deployed, its orders and its versions.

    If the certificate does not exist because its first order is running or has failed, the command shows that
    order, and the exit code is 4.
    """
    reference = find_certificate_or_order(session.client, **selection)
    try:
        details = session.client.get("/certificates/details", reference.query)
    except ApiError as error:
        attempts = session.client.get("/certificate/attempts", reference.query) if error.status == 404 else []
        if not attempts:
            raise
        session.print_result({"id": reference.id, "attempts": attempts}, f"{reference.label} does not exist.")
        if not session.json:
            _print_attempt(attempts[0])
        return ExitCode.NEEDS_ATTENTION
    if session.json:
        print_json(details)
    else:
        _print_details(details)
    return ExitCode.SUCCESS


def print_deployments(subject: str, deployments: Sequence[JsonObject], get_name: Callable[[JsonObject], str]) -> None:
    """Print a table with a row for each service of each host or certificate. Errors are long, and follow the table."""
    rows = [
        {**deployment, **service}
        for deployment in deployments
        for service in deployment["services"] or [{"name": ""}]  # not every report names services
    ]
    service_column = {"Service": "name"} if any(row["name"] for row in rows) else {}
    print_section(f"{subject}s", rows, {subject: get_name, **service_column, **_DEPLOYMENT_COLUMNS})
    for row in rows:
        if row["error"]:
            place = f"{get_name(row)} ({row['name']})" if row["name"] else get_name(row)
            print_line(format_value(f"{place}: {row['error']}"))


def _print_details(details: JsonObject) -> None:
    _print_summary(details)
    print_deployments("Host", details["deployments"], lambda deployment: deployment["host"])
    places = [place for place in details["places"] if place["kind"] != "host"]
    print_section("Deployments without an agent", places, _PLACE_COLUMNS)
    for attempt in details["attempts"][:1]:
        _print_attempt(attempt)
    print_section("Versions", details["versions"], _VERSION_COLUMNS)


def _describe_deployment_progress(details: JsonObject) -> str:
    if not details["online_hosts"]:
        return ""
    hosts = format_count(details["online_hosts"], "online host")
    return f"current version verified on {details['verified_hosts']:,} of {hosts}"


def _print_summary(details: JsonObject) -> None:
    renewal = details["renewal"] or {}
    health = details.get("health", {})
    format_fix = partial(format_remedy, complete_command=partial(complete_certificate_command, details["id"]))
    other_reasons = [reason for reason in health.get("reasons", ()) if reason["message"] not in details["message"]]
    leaf: JsonObject = next(iter(details["chain"]), {})
    key_origin = "stored on" if details["settings"].get("imported") else "generated by"
    print_fields(
        [
            ("ID", format_id(details["id"])),
            ("Names", details["names"]),
            ("Missing names", details.get("missing_names")),
            *merge_status_fields(
                details,
                ("Health", format_health(details)),
                ("Outage", format_time_with_distance(health.get("outage_at"))),
                ("Status", color_by_severity(details["status_label"], details["severity"])),
            ),
            ("Message", details["message"]),
            ("Fix", format_fix(details)),
            *(("Reason", f"{reason['message']} {format_fix(reason)}".strip()) for reason in other_reasons),
            *(("Warning", warning) for warning in details.get("warnings", ())),
            ("Deployment", _describe_deployment_progress(details)),
            ("Issuer", _describe_issuer(details)),
            ("Issued by", leaf.get("issuer")),
            ("Usage", leaf.get("usages")),
            ("Key", details["key_type"] and f"{details['key_type']}, {key_origin} the {details['key_source']}"),
            ("Key kept on", details.get("key_host")),
            ("Key first used", format_time_with_distance(details.get("key_certified_at"))),
            ("Serial", details["serial"]),
            ("SHA-256", details["sha256"]),
            ("Issued", format_time_with_distance(details["issued_at"])),
            ("Expires", format_time_with_distance(details["expires_at"])),
            (
                "First reminder" if details["settings"].get("imported") else "Renewal",
                "paused" if renewal.get("code") == "paused" else format_time_with_distance(details["renews_at"]),
            ),
            ("Renewal reason", renewal.get("reason")),
            ("Renewal note", details["settings"].get("renewal_note")),
            ("Renewal error", renewal.get("last_error")),
            ("Renewal test", _describe_renewal_test(details.get("renewal_test"))),
            ("Challenge", format_challenge(details["challenge"])),
            ("ACME client", details["acme_client"]),
            ("Labels", details["labels"]),
            ("Storage error", details["storage_error"]),
        ]
    )


def _describe_renewal_test(result: JsonObject | None) -> str | None:
    if not result:
        return None
    return "; ".join([f"{result['outcome']}, {format_time_with_distance(result['tested_at'])}", *result["failures"]])


def _print_attempt(attempt: JsonObject) -> None:
    print_heading("Latest order")
    print_fields(
        [
            ("Started", format_time_with_distance(attempt["began"])),
            ("Outcome", attempt["outcome"]),
            ("Steps", [step["step"] for step in attempt["steps"]]),
            ("DNS records", sorted({record["name"] for record in attempt["records"]})),
            ("Waiting for DNS", f"{attempt['dns_wait_seconds']} s" if attempt.get("dns_wait_seconds") else None),
            ("Waiting for", attempt.get("csr_wait") and certificate_order.describe_csr_wait(attempt["csr_wait"])),
            ("Retrying after", attempt.get("retry_error")),
            ("Error", attempt.get("error")),
            ("Cause", attempt.get("cause")),
        ]
    )
    responses = [{**server, "record": record["name"]} for record in attempt["records"] for server in record["servers"]]
    if responses and attempt["outcome"] != "issued":
        print_line()
        print_items(responses, {"Record": "record", "Name server": "server", "Response": "words"})


for _command in (
    certificate_request.request_certificate,
    certificate_download.download_certificate,
    certificate_download.forget_copy,
    certificate_update.update_certificate,
    certificate_rename.rename_certificate,
    certificate_renew.renew_certificate,
    certificate_pause.pause_renewal,
    certificate_pause.resume_renewal,
    certificate_order.cancel_order,
    certificate_import.import_certificate,
    certificate_import.print_csr,
    certificate_import.list_csrs,
    certificate_import.cancel_csr,
    certificate_import.automate_renewal,
    certificate_revocation.replace_key,
    certificate_move_key.move_key,
    certificate_revocation.revoke_certificate,
    certificate_revocation.delete_certificate,
    certificate_deleted.list_deleted_certificates,
    certificate_deleted.revoke_deleted_clients,
    certificate_revocation.restore_certificate,
):
    group.add_command(_command)
