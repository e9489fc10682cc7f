"""`acme-manager report`: the inventory and the compliance report."""

from __future__ import annotations

from collections.abc import Callable

import click

from acme_manager.admin_cli.api.client import ApiClient, JsonObject
from acme_manager.admin_cli.api.session import Session
from acme_manager.admin_cli.local_io.files import STANDARD_STREAM
from acme_manager.admin_cli.local_io.output import print_fields, print_heading, print_or_save, print_section
from acme_manager.admin_cli.messages.errors import InvalidInput
from acme_manager.admin_cli.messages.text import format_time
from acme_manager.admin_cli.parsing.command import Group
from acme_manager.admin_cli.parsing.object_names import format_owner
from acme_manager.admin_cli.parsing.options import output_option

_AUTOMATION_LABELS = {
    "served": "Auto-renewed and verified",
    "installed": "Auto-renewed and installed",
    "renewed": "Auto-renewed",
    "manual": "Renewed manually",
    "wrong": "Needs attention",
}

group = Group(
    "report",
    help="Show the inventory, and export evidence for an audit.",
    examples="""
    acme-manager report inventory
    # Evidence for an audit: the figures, every certificate, and who did what
    acme-manager report compliance --format csv -o compliance.csv
    acme-manager report compliance --format cyclonedx -o certificates.cdx.json
    acme-manager certificate list --csv > certificates.csv
    acme-manager discovery list --csv > discovered.csv
    acme-manager audit export --since 2026-01-01 --format csv -o audit.csv
    """,
)


def _show_or_export(
    session: Session,
    client: ApiClient,
    path: str,
    *,
    file_format: str | None,
    output: str,
    print_text: Callable[[JsonObject], None],
) -> None:
    """Export a report if a file format is given, and otherwise print the report."""
    if file_format is not None:
        print_or_save(client.stream(path, {"format": file_format}), output)
    elif output != STANDARD_STREAM:
        raise InvalidInput("--output needs --format")
    else:
        session.print_details(client.get(path), print_text)


@group.command("inventory", examples="acme-manager report inventory")
@click.option("--format", "file_format", type=click.Choice(["csv", "json"]), help="Export the report in this format.")
@output_option
@click.pass_obj
def show_inventory(session: Session, file_format: str | None, output: str) -> None:
    """Count certificates by issuer and key type, and find weak keys."""
    _show_or_export(
        session,
        session.client,
        "/reports/inventory",
        file_format=file_format,
        output=output,
        print_text=_print_inventory,
    )


def _print_inventory(report: JsonObject) -> None:
    print_fields(
        [
            ("Certificates", report["total"]),
            ("Hosts", report["hosts"]),
            ("Issuers", report["issuers"]),
            ("Key types", report["key_types"]),
            ("Key sources", report["key_sources"]),
            ("Lifetimes", report["lifetimes"]),
            ("Challenges", report["challenges"]),
            ("Owners", report["owners"] if any(map(format_owner, report["owners"])) else None),
        ]
    )
    columns = {"Weakness": "description", "Managed": "managed", "Discovered": "discovered"}
    print_section("Weaknesses", report["weaknesses"], columns)


@group.command(
    "compliance",
    examples="""
    acme-manager report compliance
    acme-manager report compliance --format cyclonedx -o certificates.cdx.json
    """,
)
@click.option(
    "--format",
    "file_format",
    type=click.Choice(["csv", "json", "cyclonedx"]),
    help="Export the report. cyclonedx lists every managed and discovered certificate (CBOM).",
)
@output_option
@click.pass_obj
def show_compliance(session: Session, file_format: str | None, output: str) -> None:
    """Show or export the compliance report. Needs an admin API key, which may be read-only."""
    _show_or_export(
        session,
        session.admin_client,
        "/reports/compliance",
        file_format=file_format,
        output=output,
        print_text=_print_compliance,
    )


def _print_compliance(report: JsonObject) -> None:
    print_fields(
        [
            ("Created", format_time(report["at"])),
            ("Certificates", report["certificates"]),
            *((_AUTOMATION_LABELS.get(level, level), count) for level, count in report["automation"].items()),
            ("Discovered", report["discovered"]),
            ("Discovered key types", report["discovered_key_types"]),
            *((name.replace("_", " ").capitalize(), counts) for name, counts in report["cryptography"].items()),
            ("Losing client authentication", [certificate["id"] for certificate in report["losing_client_auth"]]),
            ("Audit log", report["audit_log"]["state"]),
            ("Gaps in the audit log", report["audit_log"].get("gap_count")),
        ]
    )
    print_heading(f"Manual actions in {report['manual_actions_days']} days")
    print_fields(report["manual_actions"].items())
